//! Moves dead letters to their queue's dead-letter queue.
//!
//! The core keeps them, with a sequence each, until the leader says that they are in the other queue. If a leader fails
//! in between, its successor publishes them again, and the other queue still takes each of them once. For that, all
//! dead letters of a group come from one producer, whose id depends only on their origin. Each belongs to a part and
//! has a place in it; both depend only on its sequence, whichever others are published with it.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use prost::Message as _;
use skein_proto::{
    broker::Message,
    dead_letter,
    ids::{ProducerId, QueueId, Sequence},
    limits::{self, NAME_BYTES_MAX},
    names, partitions,
};
use tokio::{
    sync::mpsc,
    time::{self, Instant},
};

// Former names. A type alias could neither be implemented nor used as a constructor.
#[doc(hidden)]
pub use super::internal_client::{InternalClient as Courier, InternalClientError as CourierError};
use super::{
    bodies::{Bodies, BodyError},
    internal_client::{DeadLetterBatch, FilterPredicate, InternalClient, InternalClientError},
};
use crate::{
    batch,
    broker::{BlockSlice, Command, DeadLetter, DeadLetterReason},
    dispatch::GroupKey,
    planted::{Bug, is_planted},
    raft::{ProposeError, Proposed, RaftGroup},
};

/// The pause after a failed publish; a dead-letter queue without a leader gets one within a second or two.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The most rounds at once, each of a different group: some may wait for a queue whose leader is gone.
const ROUNDS_AT_ONCE: usize = 16;

/// A round that takes longer is restarted, which stores nothing twice.
const ROUND_WAIT_MAX: Duration = Duration::from_secs(5);

/// The most that [`origin`] adds to a message, in bytes: two names, four numbers, a reason, seven header names and what
/// protobuf puts around them; and the headers from an earlier origin, each no longer than a name.
const ORIGIN_BYTES_MAX: usize = 1_024 + dead_letter::HEADERS.len() * (NAME_BYTES_MAX + 64);

/// The largest dead letter. Its queue takes it whatever publishers may send now: a larger message may have been
/// accepted before, and would hold up all later ones for ever.
pub const DEAD_LETTER_BYTES_MAX: usize = limits::MESSAGE_BYTES_MAX_CEILING + ORIGIN_BYTES_MAX;

/// `ttl_ms`, `deliver_at_ms` and `delay_ms`, fields 8 to 10 of a message, each as the number 0.
const NO_TIMES: [u8; 6] = [8 << 3, 0, 9 << 3, 0, 10 << 3, 0];

/// How many messages with consecutive sequences form a part. No more than one part is moved at once: some 100 KiB if
/// messages are small, which is worth two commits.
const PART_LETTERS: u64 = 256;

/// The most bytes that are moved at once, unless it is a single message.
const ROUND_BYTES_MAX: usize = 1 << 20;

const _: () = assert!(ROUND_BYTES_MAX + limits::MESSAGE_BYTES_MAX_CEILING <= limits::BATCH_BYTES_MAX);

/// The former name of [`DeadLetterBatch`].
#[deprecated(since = "0.2.0", note = "use `shard::DeadLetterBatch`")]
pub type Letters = DeadLetterBatch;

/// The former name of [`FilterPredicate`].
#[deprecated(since = "0.2.0", note = "use `shard::FilterPredicate`")]
pub type Wants = FilterPredicate;

/// Why a dead letter was not moved.
#[derive(Debug, thiserror::Error)]
enum MoveError {
    #[error("no answer within {ROUND_WAIT_MAX:?}")]
    Late,
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error(transparent)]
    InternalClient(#[from] InternalClientError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// A group whose dead letters have to be moved.
struct Waiting {
    key: GroupKey,
    /// How many are moved at once at most: fewer after a failure, since a queue that is nearly full takes some of them.
    letters_max: usize,
    /// When the next round may begin: later after a failure.
    not_before: Instant,
}

/// Dead letters of a group that belong to one part, with all that is needed to move them.
struct Round {
    letters: Vec<(DeadLetter, BlockSlice)>,
    /// The name of the queue; for a partition, that of the whole queue.
    from_queue: String,
    from_partition: Option<u32>,
    from_group: String,
    to_queue: String,
    /// The filter of the group; `None` if it wants every message.
    filter: Option<Arc<[u8]>>,
}

/// Moves the dead letters of each group that is named in `pending`. The groups take turns, with several rounds at once,
/// so that dead letters that cannot be moved hold up no other group. Runs until `pending` closes.
pub(super) async fn run(
    group: Arc<RaftGroup>,
    bodies: Bodies,
    client: Arc<dyn InternalClient>,
    mut pending: mpsc::UnboundedReceiver<GroupKey>,
) {
    let mut waiting: VecDeque<Waiting> = VecDeque::new();
    // The groups with a round under way. They are looked at again afterwards, whether or not they are named meanwhile.
    let mut busy = BTreeSet::new();
    let mut moving = FuturesUnordered::new();
    loop {
        let now = Instant::now();
        while moving.len() < ROUNDS_AT_ONCE
            && let Some(place) = waiting.iter().position(|waiting| waiting.not_before <= now)
            && let Some(next) = waiting.remove(place)
        {
            let Some(round) = next_round(&group, next.key, next.letters_max) else { continue };
            busy.insert(next.key);
            let (group, bodies, client) = (&*group, &bodies, client.as_ref());
            moving.push(async move {
                let moved = move_round(group, bodies, client, next.key, &round);
                let moved = time::timeout(ROUND_WAIT_MAX, moved).await.unwrap_or(Err(MoveError::Late));
                (moved, next, round)
            });
        }
        let due = waiting.iter().map(|waiting| waiting.not_before).min();
        tokio::select! {
            named = pending.recv() => match named {
                Some(key) if busy.contains(&key) || waiting.iter().any(|waiting| waiting.key == key) => {}
                Some(key) => waiting.push_back(Waiting::new(key)),
                None => return,
            },
            Some((moved, Waiting { key, letters_max, .. }, round)) = moving.next() => {
                busy.remove(&key);
                waiting.push_back(Waiting::after(key, letters_max, &round, moved));
            }
            () = time::sleep_until(due.unwrap_or(now)), if due.is_some() && moving.len() < ROUNDS_AT_ONCE => {}
        }
    }
}

impl Waiting {
    fn new(key: GroupKey) -> Self {
        Self { key, letters_max: PART_LETTERS as usize, not_before: Instant::now() }
    }

    /// Returns the entry for a group's next round, after one has ended.
    fn after(key: GroupKey, letters_max: usize, round: &Round, moved: Result<(), MoveError>) -> Self {
        let now = Instant::now();
        let (letters_max, not_before) = match moved {
            Ok(()) => (letters_max * 2, now),
            Err(error) => {
                tracing::warn!(
                    namespace = names::namespace(&round.from_queue),
                    queue = names::local(&round.from_queue),
                    group = round.from_group,
                    letters = round.letters.len(),
                    offset = %round.letters[0].0.offset,
                    to = names::local(&round.to_queue),
                    %error,
                    "dead letters could not be moved; trying again"
                );
                (round.letters.len() / 2, now + RETRY_AFTER)
            }
        };
        Self { key, letters_max: letters_max.clamp(1, PART_LETTERS as usize), not_before }
    }
}

/// Returns the oldest dead letters of a group; `None` if there are none.
fn next_round(group: &RaftGroup, key: GroupKey, letters_max: usize) -> Option<Round> {
    group.replica().with_messages(|shard| {
        let queue = shard.queue(key.queue)?;
        let group = queue.group(key.group)?;
        let part = part_of(group.dead_letters().next()?.sequence);
        let of_part = group.dead_letters().take_while(|letter| part_of(letter.sequence) == part);
        let located = of_part.map_while(|letter| Some((letter, queue.locate(letter.offset, 1)?)));
        let letters: Vec<_> = located.take(letters_max).collect();
        if letters.is_empty() {
            return None;
        }
        let partition = partitions::parse(queue.name()).filter(|_| queue.settings().partitions > 0);
        Some(Round {
            letters,
            from_queue: partition.map_or(queue.name(), |(whole, _)| whole).to_owned(),
            from_partition: partition.map(|(_, number)| number),
            from_group: group.name().to_owned(),
            to_queue: queue.settings().dead_letter_queue.clone()?,
            filter: group.filter().cloned(),
        })
    })
}

async fn move_round(
    group: &RaftGroup,
    bodies: &Bodies,
    client: &dyn InternalClient,
    key: GroupKey,
    round: &Round,
) -> Result<(), MoveError> {
    let (messages, up_to) = read_round(bodies, client, key.queue, round).await?;
    if !messages.is_empty() {
        let part = part_of(up_to);
        let letters = DeadLetterBatch { producer: producer(key), part, messages };
        if is_planted(Bug::DeadLetterDoubled) {
            let somebody_else =
                DeadLetterBatch { producer: ProducerId::mixed([producer(key).get()]), ..letters.clone() };
            client.publish(round.to_queue.clone(), somebody_else).await?;
        }
        client.publish(round.to_queue.clone(), letters).await?;
    }
    let GroupKey { queue, group: group_id } = key;
    group.propose(Proposed::shard(&Command::DeadLettersMoved { queue, group: group_id, up_to })).await?;
    Ok(())
}

/// Returns the messages to publish, with their places, and the last dead letter that is done once they are published.
async fn read_round(
    bodies: &Bodies,
    client: &dyn InternalClient,
    queue: QueueId,
    round: &Round,
) -> Result<(Vec<(u32, Bytes)>, Sequence), MoveError> {
    let mut reader = bodies.reader();
    let matches = round.filter.as_ref().map(|filter| client.filter(filter));
    let mut messages = Vec::new();
    let mut bytes = 0;
    let mut up_to = None;
    for (letter, slice) in &round.letters {
        let message = match reader.read(queue, slice).await {
            Ok(batch) => Some(batch::messages(&batch).next().unwrap_or_default()),
            Err(_) if bodies.is_lost(slice.index) => None,
            // The dead letters before it need not wait for it.
            Err(error) => match up_to {
                Some(up_to) => return Ok((messages, up_to)),
                None => return Err(error.into()),
            },
        };
        // What the group does not want is dropped without a trace, as its delivery would have been skipped. Whether it
        // wants what nobody can read is not known.
        let is_wanted = |message: &Bytes| matches.as_ref().is_none_or(|matches| matches(message));
        if message.as_ref().is_none_or(is_wanted) {
            let message = message.unwrap_or_else(damaged);
            let batch = batch::single(&message, &origin(round, letter, batch::Fields::of(&message)));
            bytes += batch.len();
            if bytes > ROUND_BYTES_MAX
                && let Some(up_to) = up_to
            {
                return Ok((messages, up_to));
            }
            messages.push((place_of(letter.sequence), batch));
        }
        up_to = Some(letter.sequence);
    }
    Ok((messages, up_to.expect("a round has a letter")))
}

/// Returns what is moved in the place of a message that no replica can read any more: it must not vanish without a
/// trace, and the dead letters behind it do not wait for it.
fn damaged() -> Bytes {
    let headers = [(dead_letter::HEADER_DAMAGED.to_owned(), Bytes::from_static(b"true"))].into();
    Message { headers, ..Message::default() }.encode_to_vec().into()
}

/// Returns what to add, encoded, at the end of the message: header fields, which protobuf merges with those that it
/// has, and zeros for the times at which it would expire or be due, which replace those before them. These times are
/// over, and must not count in the dead-letter queue.
fn origin(round: &Round, letter: &DeadLetter, message: batch::Fields<'_>) -> Vec<u8> {
    let given_up = letter.given_up;
    let reason = match given_up.reason {
        DeadLetterReason::MaxDeliveries => dead_letter::REASON_MAX_DELIVERIES,
        DeadLetterReason::Expired => dead_letter::REASON_EXPIRED,
        DeadLetterReason::Overflow => dead_letter::REASON_OVERFLOW,
        DeadLetterReason::Rejected => dead_letter::REASON_REJECTED,
    };
    let headers = [
        (dead_letter::HEADER_QUEUE, names::local(&round.from_queue).to_owned()),
        (dead_letter::HEADER_GROUP, round.from_group.clone()),
        (dead_letter::HEADER_OFFSET, letter.offset.to_string()),
        (dead_letter::HEADER_ATTEMPTS, given_up.attempts.to_string()),
        (dead_letter::HEADER_REASON, reason.to_owned()),
        (dead_letter::HEADER_TIME, given_up.at_ms.to_string()),
    ];
    // A partition number that the message has from before, of another queue, is no longer true. A header cannot be
    // removed, so it is set to an empty value.
    let has_partition = message.header(dead_letter::HEADER_PARTITION).is_some();
    let partition = round.from_partition.map(|number| number.to_string()).or(has_partition.then(String::new));
    let partition = partition.map(|number| (dead_letter::HEADER_PARTITION, number));
    let headers = headers.into_iter().chain(partition);
    let headers = headers.map(|(name, value)| (name.to_owned(), value.into()));
    let headers = headers.chain(first_origin(message)).collect();
    let mut origin = Message { headers, ..Message::default() }.encode_to_vec();
    origin.extend(NO_TIMES);
    assert!(origin.len() <= ORIGIN_BYTES_MAX, "names are shorter than NAME_BYTES_MAX");
    origin
}

/// Returns headers that say where a message first came from, if it was a dead letter before and has no such headers.
fn first_origin(message: batch::Fields<'_>) -> Vec<(String, Bytes)> {
    let has = |name: &str| message.header(name).is_some();
    if !has(dead_letter::HEADER_QUEUE) || has(&dead_letter::first(dead_letter::HEADER_QUEUE)) {
        return Vec::new();
    }
    let told = dead_letter::HEADERS.into_iter().filter_map(|name| {
        // Any client can publish headers of these names, of any size.
        let value = message.header(name).filter(|value| value.len() <= NAME_BYTES_MAX)?;
        Some((dead_letter::first(name), Bytes::copy_from_slice(value)))
    });
    told.collect()
}

/// Returns the producer that publishes a group's dead letters, the same under every leader.
fn producer(key: GroupKey) -> ProducerId {
    ProducerId::mixed([key.queue.get(), u64::from(key.group.get())])
}

/// Returns which part a dead letter belongs to: 1, 2, 3, ...
fn part_of(sequence: Sequence) -> Sequence {
    Sequence::new((sequence.get() - Sequence::FIRST.get()) / PART_LETTERS + Sequence::FIRST.get())
}

/// Returns the place of a dead letter in its part, from 0 on.
fn place_of(sequence: Sequence) -> u32 {
    let place = (sequence.get() - Sequence::FIRST.get()) % PART_LETTERS;
    u32::try_from(place).expect("less than PART_LETTERS")
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;
    use skein_proto::ids::Offset;

    use super::*;
    use crate::{
        broker::DeadLetterInfo,
        raft::testing::{Alone, QUEUE, send, snapshot_without_entries},
    };

    /// FilterPredicate no message, and has no other answer.
    struct Unwilling;

    impl InternalClient for Unwilling {
        fn publish(
            &self,
            _: String,
            _: DeadLetterBatch,
        ) -> BoxFuture<'static, Result<(), InternalClientError>> {
            unreachable!("nothing is published here")
        }

        fn filter(&self, _: &[u8]) -> FilterPredicate {
            Box::new(|_| false)
        }

        fn is_needed(&self, _: &str) -> bool {
            unreachable!("nothing is deleted here")
        }

        fn delete(&self, _: String, _: QueueId) -> BoxFuture<'static, Result<(), InternalClientError>> {
            unreachable!("nothing is deleted here")
        }
    }

    #[tokio::test]
    async fn what_no_replica_can_read_leaves_an_empty_dead_letter() {
        let node = Alone::start(None).await;
        send(node.group(), snapshot_without_entries()).await.unwrap();
        let slice = node.group().replica().with_messages(|shard| shard.locate(QUEUE, Offset::ZERO, 1));
        let given_up = DeadLetterInfo { attempts: 3, reason: DeadLetterReason::Expired, at_ms: 5 };
        let letter = DeadLetter { sequence: Sequence::FIRST, offset: Offset::ZERO, given_up };
        let round = Round {
            letters: vec![(letter, slice.unwrap())],
            from_queue: "orders".to_owned(),
            from_partition: None,
            from_group: "mail".to_owned(),
            to_queue: "dead".to_owned(),
            filter: Some(Arc::new([1])),
        };
        let bodies = Bodies::new(node.log.clone(), Arc::clone(node.group()));
        let (messages, up_to) = read_round(&bodies, &Unwilling, QUEUE, &round).await.unwrap();
        assert_eq!((messages.len(), up_to), (1, Sequence::FIRST));
        let message = batch::messages(&messages[0].1).next().unwrap();
        let header = |name| batch::Fields::of(&message).header(name).map(<[u8]>::to_vec);
        assert_eq!(header(dead_letter::HEADER_DAMAGED), Some(b"true".to_vec()));
        assert_eq!(header(dead_letter::HEADER_QUEUE), Some(b"orders".to_vec()));
    }
}
