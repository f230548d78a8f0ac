//! Moves dead letters to their queue's dead-letter queue, or along its dead-letter route.
//!
//! The core keeps them, with a sequence each, until the leader says that they are in the other queue. If a leader fails
//! in between, its successor publishes them again, and the other queue still takes each of them once. For that, all
//! dead letters of a group come from one producer, whose id depends only on their origin. Each belongs to a part and
//! has a place in it; both depend only on its sequence, whichever others are published with it.

mod routed;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use prost::Message as _;
use skein_node_core::{
    batch,
    broker::{BlockSlice, Command, DeadLetter, DeadLetterReason, DeadLetterRoute, QueueChange},
    dispatch::GroupKey,
};
use skein_node_env::telemetry::LogLimit;
use skein_node_planted::{Bug, is_planted};
use skein_node_raft::{ProposeError, ProposedCommand, RaftGroup};
use skein_proto::{
    dead_letter,
    ids::{Offset, ProducerId, QueueId, Sequence},
    limits::{self, NAME_BYTES_MAX},
    names, partitions,
    schema::broker::Message,
};
use tokio::{
    sync::mpsc,
    time::{self, Instant},
};

use self::routed::{RoundOutcome, StallTimer};
// Former names. A type alias could neither be implemented nor used as a constructor.
#[doc(hidden)]
pub use super::internal_client::{InternalClient as Courier, InternalClientError as CourierError};
pub use super::internal_client::{RouteOutcome, RoutedBatch, RoutedLetters};
use super::{
    annotations,
    bodies::{Bodies, BodyError},
    internal_client::{DeadLetterBatch, FilterPredicate, InternalClient, InternalClientError},
};

/// The pause after a failed publish; a dead-letter queue without a leader gets one within a second or two.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The most rounds at once, each of a different group: some may wait for a queue whose leader is gone.
const ROUNDS_AT_ONCE: usize = 16;

/// If a step of a round takes longer, the round is restarted, which stores nothing twice.
const STEP_WAIT_MAX: Duration = Duration::from_secs(5);

/// The most that [`origin`] adds to a message, in bytes: two names, four numbers, a reason, seven header names and what
/// protobuf puts around them; and the headers from an earlier origin, each no longer than a name; two errors; and
/// the annotations.
const ORIGIN_BYTES_MAX: usize = 1_024
    + (dead_letter::HEADER_ANNOTATIONS_BYTES_MAX + 64)
    + 2 * (limits::ERROR_BYTES_MAX + 64)
    + dead_letter::HEADERS.len() * (NAME_BYTES_MAX + 64);

/// The largest dead letter below feature level 4. Its queue takes it whatever publishers may send now: a larger message
/// may have been accepted before, and would hold up all later ones for ever.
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
    #[error("no answer in time")]
    Late,
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error(transparent)]
    InternalClient(#[from] InternalClientError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// A group whose dead letters have to be moved.
struct PendingGroup {
    key: GroupKey,
    /// How many are moved at once at most: fewer after a failure, since a queue that is nearly full takes some of them.
    letters_max: usize,
    /// When the next round may begin: later after a failure.
    not_before: Instant,
    /// Whether it waits only because the route leads nowhere for any of its letters. It may for a new one.
    wakes_early: bool,
    stall_timer: StallTimer,
}

/// Where a queue's dead letters go.
enum Destination {
    Queue(String),
    Route(DeadLetterRoute),
}

/// Dead letters of a group that belong to one part, with all that is needed to move them.
struct Round {
    producer: ProducerId,
    letters: Vec<(DeadLetter, BlockSlice)>,
    /// The errors that consumers have reported for them.
    errors: BTreeMap<Offset, String>,
    annotations: BTreeMap<Offset, Bytes>,
    /// The name of the queue; for a partition, that of the whole queue.
    from_queue: String,
    from_partition: Option<u32>,
    from_group: String,
    to: Destination,
    /// Whether these are not dead letters, but the messages of a delayed exchange that are due.
    is_release: bool,
    /// Whether the group has no dead letters behind these.
    is_last: bool,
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
    let mut waiting: VecDeque<PendingGroup> = VecDeque::new();
    // The groups with a round under way. They are looked at again afterwards, whether or not they are named meanwhile.
    let mut busy = BTreeSet::new();
    let mut moving = FuturesUnordered::new();
    let log_limit = LogLimit::default();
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
                let moved = match &round.to {
                    Destination::Queue(to) => move_round(group, bodies, client, next.key, &round, to).await,
                    Destination::Route(route) => {
                        route_round(group, bodies, client, &next, &round, route).await
                    }
                };
                (moved, next, round)
            });
        }
        let due = waiting.iter().map(|waiting| waiting.not_before).min();
        tokio::select! {
            named = pending.recv() => match named {
                Some(key) if busy.contains(&key) => {}
                Some(key) => match waiting.iter_mut().find(|waiting| waiting.key == key) {
                    Some(known) if known.wakes_early => known.not_before = Instant::now(),
                    Some(_) => {}
                    None => waiting.push_back(PendingGroup::new(key)),
                },
                None => return,
            },
            Some((moved, before, round)) = moving.next() => {
                busy.remove(&before.key);
                if let Ok(verdict) = &moved {
                    report_obstacle(&round, verdict, &log_limit);
                }
                waiting.push_back(before.after(&round, moved));
            }
            () = time::sleep_until(due.unwrap_or(now)), if due.is_some() && moving.len() < ROUNDS_AT_ONCE => {}
        }
    }
}

/// Tells the operator of letters that wait, or that a full queue has missed. Dropped ones are logged with all drops.
fn report_obstacle(round: &Round, verdict: &RoundOutcome, limit: &LogLimit) {
    let Destination::Route(route) = &round.to else { return };
    let obstacle = match verdict {
        RoundOutcome { met_full_queue: true, is_blocked: true, .. } => "dead letters wait for a full queue",
        RoundOutcome { met_full_queue: true, .. } => "a full queue has refused dead letters",
        RoundOutcome { is_progress: false, .. } => "dead letters wait, because their route leads nowhere",
        _ => return,
    };
    if limit.allows() {
        let (namespace, queue) = (names::namespace(&round.from_queue), names::local(&round.from_queue));
        tracing::warn!(namespace, queue, group = round.from_group, topic = route.topic, "{obstacle}");
    }
}

/// Returns how long storing dead letters of this size may take: a second more for each MiB.
pub fn send_wait_max(bytes: usize) -> Duration {
    STEP_WAIT_MAX + Duration::from_secs((bytes >> 20) as u64)
}

impl PendingGroup {
    fn new(key: GroupKey) -> Self {
        let (letters_max, stall_timer) = (PART_LETTERS as usize, StallTimer::default());
        Self { key, letters_max, not_before: Instant::now(), wakes_early: false, stall_timer }
    }

    /// Returns the entry for a group's next round, after one has ended.
    fn after(mut self, round: &Round, moved: Result<RoundOutcome, MoveError>) -> Self {
        let now = Instant::now();
        self.wakes_early = moved.as_ref().is_ok_and(|verdict| round.is_last && !verdict.met_full_queue);
        let (letters_max, pause) = match moved {
            Ok(verdict) => (self.letters_max * 2, self.stall_timer.after(&verdict, now)),
            Err(error) => {
                tracing::warn!(
                    namespace = names::namespace(&round.from_queue),
                    queue = names::local(&round.from_queue),
                    group = round.from_group,
                    letters = round.letters.len(),
                    offset = %round.letters[0].0.offset,
                    to = match &round.to {
                        Destination::Queue(queue) => names::local(queue),
                        Destination::Route(route) => route.topic.as_str(),
                    },
                    %error,
                    "dead letters could not be moved; trying again"
                );
                (round.letters.len() / 2, RETRY_AFTER)
            }
        };
        Self { letters_max: letters_max.clamp(1, PART_LETTERS as usize), not_before: now + pause, ..self }
    }
}

/// Returns the oldest dead letters of a group; `None` if there are none.
fn next_round(group: &RaftGroup, key: GroupKey, letters_max: usize) -> Option<Round> {
    group.replica().with_messages(|shard| {
        let queue = shard.queue(key.queue)?;
        let group = queue.group(key.group)?;
        let batch_of = |letter: &DeadLetter| {
            (
                shard.epoch().dead_letter_producer(key.queue, key.group, letter.sequence),
                part_of(letter.sequence),
            )
        };
        let (producer, part) = batch_of(&group.dead_letters().next()?);
        let of_part = group.dead_letters().take_while(|letter| batch_of(letter) == (producer, part));
        let located = of_part.map_while(|letter| Some((letter, queue.locate(letter.offset, 1)?)));
        let letters: Vec<_> = located.take(letters_max).collect();
        if letters.is_empty() {
            return None;
        }
        let partition = partitions::parse(queue.name()).filter(|_| queue.settings().partitions > 0);
        let to = match &queue.settings().dead_letter_route {
            Some(route) => Destination::Route(route.clone()),
            None => Destination::Queue(queue.settings().dead_letter_queue.clone()?),
        };
        let error_of = |offset| Some((offset, group.last_error(offset)?.to_owned()));
        let annotations_of = |offset| Some((offset, group.annotations().get(&offset)?.clone()));
        Some(Round {
            annotations: letters.iter().filter_map(|(letter, _)| annotations_of(letter.offset)).collect(),
            errors: letters.iter().filter_map(|(letter, _)| error_of(letter.offset)).collect(),
            producer,
            is_release: queue.settings().is_delay_queue(queue.name()),
            is_last: letters.len() as u64 == group.dead_letter_count(),
            letters,
            from_queue: partition.map_or(queue.name(), |(whole, _)| whole).to_owned(),
            from_partition: partition.map(|(_, number)| number),
            from_group: group.name().to_owned(),
            to,
            filter: group.filter().cloned(),
        })
    })
}

/// Moves dead letters to a dead-letter queue.
async fn move_round(
    group: &RaftGroup,
    bodies: &Bodies,
    client: &dyn InternalClient,
    key: GroupKey,
    round: &Round,
    to_queue: &str,
) -> Result<RoundOutcome, MoveError> {
    let read = read_round(bodies, client, key.queue, round, |letter, message| {
        let batch = with_origin(round, letter, message);
        (batch.len(), batch)
    });
    let read = within(STEP_WAIT_MAX, read).await?;
    let up_to = read.last().expect("a round has a letter").0;
    let messages: Vec<_> =
        read.into_iter().filter_map(|(sequence, batch)| Some((place_of(sequence), batch?))).collect();
    if !messages.is_empty() {
        let wait_max = send_wait_max(messages.iter().map(|(_, batch)| batch.len()).sum());
        let letters = DeadLetterBatch { producer: round.producer, part: part_of(up_to), messages };
        if is_planted(Bug::DeadLetterDoubled) {
            let somebody_else =
                DeadLetterBatch { producer: ProducerId::mixed([round.producer.get()]), ..letters.clone() };
            within(wait_max, client.publish(to_queue.to_owned(), somebody_else)).await?;
        }
        within(wait_max, client.publish(to_queue.to_owned(), letters)).await?;
    }
    let moved = Command::DeadLettersMoved { queue: key.queue, group: key.group, up_to };
    group.freezer().allow_removal().await;
    within(STEP_WAIT_MAX, group.proposals().propose(ProposedCommand::for_shard(&moved))).await?;
    Ok(RoundOutcome { up_to: Some(up_to), is_progress: true, ..RoundOutcome::default() })
}

/// Moves dead letters along a route.
async fn route_round(
    group: &RaftGroup,
    bodies: &Bodies,
    client: &dyn InternalClient,
    waiting: &PendingGroup,
    round: &Round,
    route: &DeadLetterRoute,
) -> Result<RoundOutcome, MoveError> {
    let key = waiting.key;
    let read = read_round(bodies, client, key.queue, round, |letter, message| {
        let message = for_route(round, route, letter, message);
        (message.encoded_len(), message)
    });
    let read = within(STEP_WAIT_MAX, read).await?;
    let is_last = round.is_last && read.len() == round.letters.len();
    let matches: Vec<_> = read.iter().map(|(sequence, message)| (*sequence, message.is_some())).collect();
    let letters = RoutedBatch {
        namespace: names::split(&round.from_queue).0.to_owned(),
        topic: route.topic.clone(),
        producer: round.producer,
        part: part_of(round.letters[0].0.sequence),
        messages: read.into_iter().filter_map(|(sequence, it)| Some((place_of(sequence), it?))).collect(),
    };
    // The client bounds the wait for each queue; there may be thousands.
    let mut results = client.route_batch(letters).await?.into_iter();
    let result_of = |(sequence, is_match)| (sequence, if is_match { results.next() } else { None });
    let results: Vec<_> = matches.into_iter().map(result_of).collect();
    let mut verdict = waiting.stall_timer.judge(&results, route.hold_unroutable, is_last, Instant::now());
    if let Some(up_to) = verdict.up_to {
        let (unroutable, postponed) =
            (std::mem::take(&mut verdict.dropped), std::mem::take(&mut verdict.postponed));
        let change = QueueChange::DeadLettersRouted { group: key.group, up_to, unroutable, postponed };
        let routed = ProposedCommand::for_shard(&Command::Change { queue: key.queue, change });
        group.freezer().allow_removal().await;
        within(STEP_WAIT_MAX, group.proposals().propose(routed)).await?;
    }
    Ok(verdict)
}

async fn within<T, E: Into<MoveError>>(
    wait_max: Duration,
    step: impl Future<Output = Result<T, E>>,
) -> Result<T, MoveError> {
    time::timeout(wait_max, step).await.map_err(|_| MoveError::Late)?.map_err(Into::into)
}

/// Reads the first letters of a round, at least one, and returns each with its message as converted by `prepare`, which
/// also reports the converted size. A letter that does not match the group's filter has no message.
async fn read_round<T>(
    bodies: &Bodies,
    client: &dyn InternalClient,
    queue: QueueId,
    round: &Round,
    prepare: impl Fn(&DeadLetter, &Bytes) -> (usize, T),
) -> Result<Vec<(Sequence, Option<T>)>, MoveError> {
    let mut reader = bodies.nonblocking_reader();
    let matches = round.filter.as_ref().map(|filter| client.filter(filter));
    let mut read = Vec::new();
    let mut bytes = 0;
    for (letter, slice) in &round.letters {
        let message = match reader.read(queue, slice).await {
            Ok(batch) => Some(batch::messages(&batch).next().unwrap_or_default()),
            Err(_) if reader.is_lost(slice.index) => None,
            Err(error) if read.is_empty() => return Err(error.into()),
            // The dead letters before it need not wait for it.
            Err(_) => break,
        };
        // A message that does not match the group's filter is dropped silently, as its delivery would have been
        // skipped. An unreadable message cannot be tested against the filter.
        let is_match = |message: &Bytes| matches.as_ref().is_none_or(|matches| matches(message));
        // Each further group of a delay queue would release the message once more.
        if !message.as_ref().is_none_or(is_match)
            || round.is_release && round.from_group != names::DEFAULT_GROUP
        {
            read.push((letter.sequence, None));
            continue;
        }
        let (prepared_bytes, prepared) = prepare(letter, &message.unwrap_or_else(damaged));
        bytes += prepared_bytes;
        if bytes > ROUND_BYTES_MAX && !read.is_empty() {
            break;
        }
        read.push((letter.sequence, Some(prepared)));
        if bytes > ROUND_BYTES_MAX {
            break;
        }
    }
    Ok(read)
}

/// Returns a dead letter for a dead-letter queue, as a batch.
fn with_origin(round: &Round, letter: &DeadLetter, message: &[u8]) -> Bytes {
    batch::single(message, &origin(round, letter, batch::Fields::of(message)))
}

/// Returns a dead letter for a route. It is encoded anew, or it would grow with every turn of a retry loop.
fn for_route(round: &Round, route: &DeadLetterRoute, letter: &DeadLetter, encoded: &Bytes) -> Message {
    let mut message = Message::decode(encoded.clone())
        .or_else(|_| Message::decode(&batch::without_later_fields(encoded)[..]))
        .unwrap_or_else(|_| Message::decode(damaged()).expect("it was just encoded"));
    if round.is_release {
        // One that has reached the exchange through another still has its `x-delay`, and now begins to wait.
        return Message { delay_ms: 0, deliver_at_ms: 0, ..message };
    }
    let queue = names::local(&round.from_queue);
    skein_amqp::dead_letter::add_death(&mut message, queue, reason_of(letter), letter.given_up.at_ms);
    message.merge(&origin(round, letter, batch::Fields::of(encoded))[..]).expect("it was just encoded");
    message.topic.clone_from(&route.topic);
    if let Some(key) = &route.key {
        message.key = key.clone();
        message.extra_keys.clear();
        if let Some(record) = &mut message.kafka {
            record.has_empty_key = false;
        }
    }
    message
}

/// Returns the placeholder that is moved instead of a message that no replica can read any more: it must not vanish
/// without a trace, and the dead letters behind it do not wait for it.
fn damaged() -> Bytes {
    let headers = [(dead_letter::HEADER_DAMAGED.to_owned(), Bytes::from_static(b"true"))].into();
    Message { headers, ..Message::default() }.encode_to_vec().into()
}

/// Returns the encoded fields to append to the message: header fields, which protobuf merges with those that it has,
/// and zeros for the times at which it would expire or be due, which replace those before them. These times are over,
/// and must not count in the dead-letter queue.
fn origin(round: &Round, letter: &DeadLetter, message: batch::Fields<'_>) -> Vec<u8> {
    let given_up = letter.given_up;
    let headers = [
        (dead_letter::HEADER_QUEUE, names::local(&round.from_queue).to_owned()),
        (dead_letter::HEADER_GROUP, round.from_group.clone()),
        (dead_letter::HEADER_OFFSET, letter.offset.to_string()),
        (dead_letter::HEADER_ATTEMPTS, given_up.attempts.to_string()),
        (dead_letter::HEADER_REASON, reason_of(letter).to_owned()),
        (dead_letter::HEADER_TIME, given_up.at_ms.to_string()),
    ];
    // A partition number that the message has from before, of another queue, is no longer true. A header cannot be
    // removed, so it is set to an empty value.
    let has_partition = message.header(dead_letter::HEADER_PARTITION).is_some();
    let partition = round.from_partition.map(|number| number.to_string()).or(has_partition.then(String::new));
    let partition = partition.map(|number| (dead_letter::HEADER_PARTITION, number));
    let has_error = message.header(dead_letter::HEADER_ERROR).is_some();
    let error = round.errors.get(&letter.offset).cloned().or(has_error.then(String::new));
    let headers =
        headers.into_iter().chain(partition).chain(error.map(|text| (dead_letter::HEADER_ERROR, text)));
    let headers = headers.map(|(name, value)| (name.to_owned(), value.into()));
    let own = round.annotations.get(&letter.offset).map(|encoded| &encoded[..]);
    let annotated = annotations::for_dead_letter(own, message.header(dead_letter::HEADER_ANNOTATIONS));
    let annotated = annotated.map(|encoded| (dead_letter::HEADER_ANNOTATIONS.to_owned(), encoded));
    let headers = headers.chain(first_origin(message)).chain(annotated).collect();
    let mut origin = Message { headers, ..Message::default() }.encode_to_vec();
    origin.extend(NO_TIMES);
    assert!(origin.len() <= ORIGIN_BYTES_MAX, "names are shorter than NAME_BYTES_MAX");
    origin
}

const fn reason_of(letter: &DeadLetter) -> &'static str {
    match letter.given_up.reason {
        DeadLetterReason::MaxDeliveries => dead_letter::REASON_MAX_DELIVERIES,
        DeadLetterReason::Expired => dead_letter::REASON_EXPIRED,
        DeadLetterReason::Overflow => dead_letter::REASON_OVERFLOW,
        DeadLetterReason::Rejected => dead_letter::REASON_REJECTED,
    }
}

/// Returns headers that say where a message first came from, if it was a dead letter before and has no such headers.
fn first_origin(message: batch::Fields<'_>) -> Vec<(String, Bytes)> {
    let has = |name: &str| message.header(name).is_some();
    if !has(dead_letter::HEADER_QUEUE) || has(&dead_letter::first(dead_letter::HEADER_QUEUE)) {
        return Vec::new();
    }
    let names = dead_letter::HEADERS.map(|name| (name, NAME_BYTES_MAX)).into_iter();
    let told = names.chain([(dead_letter::HEADER_ERROR, limits::ERROR_BYTES_MAX)]).filter_map(
        |(name, bytes_max)| {
            // Any client can publish headers of these names, of any size.
            let value = message.header(name).filter(|value| value.len() <= bytes_max)?;
            Some((dead_letter::first(name), Bytes::copy_from_slice(value)))
        },
    );
    told.collect()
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
    use skein_node_core::broker::DeadLetterInfo;
    use skein_node_raft::testing::{IsolatedNode, QUEUE, send, snapshot_without_entries};

    use super::*;
    use crate::bodies::Conversions;

    /// Matches no message, and has no other answer.
    struct NoMatchClient;

    impl InternalClient for NoMatchClient {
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
    async fn a_message_that_no_replica_can_read_leaves_an_empty_dead_letter() {
        let node = IsolatedNode::start(None).await;
        send(node.group(), snapshot_without_entries()).await.unwrap();
        let slice = node.group().replica().with_messages(|shard| shard.locate(QUEUE, Offset::ZERO, 1));
        let given_up = DeadLetterInfo { attempts: 3, reason: DeadLetterReason::Expired, at_ms: 5 };
        let letter = DeadLetter { sequence: Sequence::FIRST, offset: Offset::ZERO, given_up };
        let round = Round {
            producer: ProducerId::mixed([1]),
            letters: vec![(letter, slice.unwrap())],
            errors: BTreeMap::new(),
            annotations: BTreeMap::new(),
            from_queue: "orders".to_owned(),
            from_partition: None,
            from_group: "mail".to_owned(),
            to: Destination::Queue("dead".to_owned()),
            is_release: false,
            is_last: true,
            filter: Some(Arc::new([1])),
        };
        let bodies = Bodies::new(
            node.log.clone(),
            Arc::clone(node.group()),
            Conversions::new(),
            skein_node_raft::archive::ColdReader::default(),
        );
        let read = read_round(&bodies, &NoMatchClient, QUEUE, &round, |letter, message| {
            (message.len(), with_origin(&round, letter, message))
        });
        let [(Sequence::FIRST, Some(batch))] = &read.await.unwrap()[..] else { panic!("no letter") };
        let message = batch::messages(batch).next().unwrap();
        let header = |name| batch::Fields::of(&message).header(name).map(<[u8]>::to_vec);
        assert_eq!(header(dead_letter::HEADER_DAMAGED), Some(b"true".to_vec()));
        assert_eq!(header(dead_letter::HEADER_QUEUE), Some(b"orders".to_vec()));
    }
}
