//! One round of a redrive, on the leader of the dead-letter queue: reads messages, publishes them, and removes them.
//!
//! Reading consumes nothing. From publishing to removal, the queue is suspended, so that no message is delivered,
//! expires or is moved by another redrive meanwhile. A message that is published again after a failure has the same
//! producer, which depends only on its offset, and is stored once.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message as _;
use skein_node_core::{
    batch,
    broker::Queue,
    offsets::{OffsetRange, OffsetSet},
};
use skein_node_env::tasks;
use skein_node_peer::forward::{RedriveRoundRequest, RedriveRoundResponse};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, errors,
    resolver::{QueueRef, Resolver},
    router::Router,
    shards::LocalShards,
};
use skein_node_service_writer::PublishService;
use skein_node_shard::{BodyError, Suspension};
use skein_proto::{
    features::FeatureLevel,
    ids::{Offset, ProducerId, Sequence},
    limits, names,
    schema::{
        broker::Message,
        node::{Reason, Routed, SendRequest, SendResponse},
    },
};
use tokio::{
    sync::Semaphore,
    time::{self, Instant},
};

use super::{interrupted, letter, saturated};

/// This many messages with consecutive offsets share a producer: a queue remembers 10,000 producers. It is also the
/// most that a round moves. This and the two salts match older clients, whose moves are thus recognised.
const PART_MESSAGES: u32 = 256;
const PART_PRODUCER_SALT: u64 = 0x7265_6472_7061_7274;
const SINGLE_PRODUCER_SALT: u64 = 0x7265_6472_6976_6521;

/// The most bytes that a round moves, unless it is a single message.
const ROUND_BYTES_MAX: usize = 1 << 20;

/// A round looks at no more offsets and bytes than these, which takes some tens of milliseconds.
const SCAN_OFFSETS_MAX: u64 = 16_384;
const SCAN_BYTES_MAX: usize = 16 << 20;

/// A round sends nothing more after this time, since the queue's consumers are waiting.
const SUSPEND_FOR: Duration = Duration::from_millis(250);

/// How long a target has to store a batch: time for a failover and a large message.
const SEND_WAIT_MAX: Duration = Duration::from_secs(5);
const SEND_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// The most rounds at once on a node. Each holds the block that it reads, and the messages that it moves.
const ROUNDS_AT_ONCE: usize = 16;

/// Runs the rounds of all redrives. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Rounds {
    router: Router,
    resolver: Resolver,
    shards: LocalShards,
    publishing: PublishService,
    slots: Arc<Semaphore>,
}

/// One round.
struct Round {
    rounds: Rounds,
    context: RequestContext,
    source: QueueRef,
    request: RedriveRoundRequest,
    /// The targets that were looked up, by unqualified name; `None` for one that does not exist.
    targets: BTreeMap<String, Option<Arc<Target>>>,
    /// The messages that stay because their queue or group is gone.
    gone: OffsetSet,
    done: RedriveRoundResponse,
}

struct Target {
    /// The qualified name.
    name: String,
    /// The queue, or its first partition.
    queue: QueueRef,
}

/// A message to be moved.
struct Letter {
    offset: Offset,
    producer: ProducerId,
    target: Arc<Target>,
    /// The only group that gets it; `None` for all.
    group: Option<String>,
    /// The message, as a batch.
    batch: Bytes,
}

impl Rounds {
    pub(crate) fn new(handles: &NodeHandles, router: &Router, publishing: &PublishService) -> Self {
        Self {
            resolver: Resolver::new(handles),
            shards: LocalShards::new(handles),
            router: router.clone(),
            publishing: publishing.clone(),
            slots: Arc::new(Semaphore::new(ROUNDS_AT_ONCE)),
        }
    }

    /// Runs a round on the leader of its queue.
    pub(crate) async fn run(
        &self,
        context: &RequestContext,
        request: RedriveRoundRequest,
    ) -> Result<RedriveRoundResponse, Error> {
        let source = self.resolver.find_queue_with_id(&request.queue, request.queue_id).await?;
        let shard = source.shard;
        let local = |request| {
            let (targets, gone, done) = Default::default();
            let (rounds, context) = (self.clone(), context.delegated());
            Box::pin(Round { rounds, context, source, request, targets, gone, done }.run())
        };
        self.router.on_shard(context, shard, request, local).await
    }
}

impl Round {
    async fn run(mut self) -> Result<RedriveRoundResponse, Error> {
        let slot = Arc::clone(&self.rounds.slots).acquire_owned().await;
        self.rounds.shards.open(&self.source).await?;
        let end = self.read(Queue::stable_offset)?.min(Offset::new(self.request.end_offset));
        let range = OffsetRange::between(Offset::new(self.request.from_offset), end);
        self.done.next_offset = end.get();
        let mut letters = Vec::new();
        if self.request.messages_max > 0 {
            let waiting;
            (letters, waiting) = self.scan(range).await?;
            if letters.is_empty() {
                return Ok(self.finish(&waiting));
            }
        }
        let delivery = self.rounds.shards.delivery(self.source.shard).await?;
        let suspension = delivery.suspend(self.source.id).await.ok_or_else(errors::leader_moved)?;
        // In a task of its own, so that published messages are also removed if the caller goes away.
        let moving = tasks::spawn(async move { (self.move_all(suspension, letters).await, slot).0 });
        moving.await.map_err(|_| errors::shutting_down())?
    }

    /// Returns the first messages of a range that are to be moved, and the redrivable ones among which they were
    /// found. Notes how far it has looked.
    async fn scan(&mut self, range: OffsetRange) -> Result<(Vec<Letter>, OffsetSet), Error> {
        let (window, waiting) = self.read(|queue| {
            let first = queue.skip_unredrivable(range.first);
            let window = OffsetRange::new(first, SCAN_OFFSETS_MAX).intersect(range);
            (window, queue.redrivable_in(window))
        })?;
        self.done.next_offset = if range.is_empty() { self.request.end_offset } else { window.end().get() };
        let mut reader = self.rounds.shards.server(self.source.shard)?.bodies().reader();
        let letters_max = self.request.messages_max.min(PART_MESSAGES) as usize;
        let (mut letters, mut letter_bytes, mut scanned_bytes) = (Vec::new(), 0, 0);
        let slices: Vec<_> =
            self.read(|queue| waiting.iter().flat_map(|it| queue.locate_kept(it)).collect())?;
        for slice in slices {
            let messages: Vec<_> = match reader.read(self.source.id, &slice).await {
                Ok(read) => batch::messages(&read).collect(),
                Err(BodyError::Gone { .. }) => continue,
                Err(_) if reader.is_lost(slice.index) => continue,
                Err(error) => return Err(errors::from_body(&error)),
            };
            for (encoded, position) in messages.into_iter().zip(u64::from(slice.skip)..) {
                let offset = slice.block_first.plus(position);
                let is_full = letters.len() >= letters_max
                    || scanned_bytes >= SCAN_BYTES_MAX
                    || (!letters.is_empty() && letter_bytes + encoded.len() > ROUND_BYTES_MAX);
                scanned_bytes += encoded.len();
                if !is_full && let Some(letter) = self.examine(offset, slice.index, encoded).await? {
                    letter_bytes += letter.batch.len();
                    letters.push(letter);
                }
                if is_full || !self.done.blocked_by.is_empty() {
                    self.done.next_offset = offset.get();
                    return Ok((letters, waiting));
                }
            }
        }
        Ok((letters, waiting))
    }

    /// Returns how a message is moved; `None` if it stays, or if its target has to be authorised first.
    async fn examine(&mut self, offset: Offset, index: u64, encoded: Bytes) -> Result<Option<Letter>, Error> {
        let RedriveRoundRequest { to, reason, headers, targets, .. } = &self.request;
        let message = Message::decode(encoded).ok().filter(|it| letter::is_selected(it, reason, headers));
        let Some(message) = message else { return Ok(None) };
        let whole =
            self.source.as_partition().map_or(self.source.name.as_str(), |(whole, _)| whole).to_owned();
        let origin = letter::origin(&message);
        let name = match origin {
            _ if !to.is_empty() => to.clone(),
            Some(origin) if origin != names::local(&whole) => origin.to_owned(),
            _ => return Ok(None),
        };
        // A name with a control character could reach into another namespace.
        if !limits::is_valid_name(&name) {
            self.gone.insert(OffsetRange::new(offset, 1));
            return Ok(None);
        }
        let Some(&may_consume) = targets.get(&name) else {
            self.done.blocked_by = name;
            return Ok(None);
        };
        let Some(target) = self.target(&name).await? else {
            self.gone.insert(OffsetRange::new(offset, 1));
            return Ok(None);
        };
        // Anybody can write headers into a queue of their own, and must not get a message past a group that way.
        let is_trusted = may_consume || target.queue.settings.dead_letter_queue.as_ref() == Some(&whole);
        let group = letter::group(&message).filter(|_| is_trusted && origin == Some(name.as_str()));
        let group = group.map(str::to_owned);
        let batch = batch::single(&letter::revive(message, &name).encode_to_vec(), &[]);
        let producer = self.producer(offset, index, &target)?;
        Ok(Some(Letter { offset, producer, target, group, batch }))
    }

    /// Returns the producer of a message, which lies in the entry at `index`.
    fn producer(&self, offset: Offset, index: u64, target: &Target) -> Result<ProducerId, Error> {
        let base = ProducerId::mixed(if target.is_partitioned() {
            // Its partition may have changed since an earlier attempt, so each message has a producer of its own.
            [SINGLE_PRODUCER_SALT, self.source.id.get(), offset.get()]
        } else {
            [PART_PRODUCER_SALT, self.source.id.get(), offset.get() / u64::from(PART_MESSAGES)]
        });
        let replica = self.rounds.shards.group(self.source.shard)?.replica();
        Ok(replica.with_messages(|shard| shard.epoch().redrive_producer(base, index)))
    }

    async fn target(&mut self, local_name: &str) -> Result<Option<Arc<Target>>, Error> {
        if let Some(known) = self.targets.get(local_name) {
            return Ok(known.clone());
        }
        let (resolver, name) =
            (&self.rounds.resolver, names::qualify(names::split(&self.source.name).0, local_name));
        let partitions = resolver.partition_names(&name).await.unwrap_or_default();
        let found = resolver.find_queue(partitions.first().unwrap_or(&name)).await;
        let target = match found {
            Ok(queue) => Some(Arc::new(Target { name, queue })),
            Err(error) if error.reason_code() == Some(Reason::QueueNotFound) => None,
            Err(error) => return Err(error),
        };
        self.targets.insert(local_name.to_owned(), target.clone());
        Ok(target)
    }

    /// Moves the given letters that still wait in the queue.
    async fn move_all(
        mut self,
        mut suspension: Suspension,
        mut letters: Vec<Letter>,
    ) -> Result<RedriveRoundResponse, Error> {
        let [from, end] = [self.request.from_offset, self.done.next_offset].map(Offset::new);
        let waiting = suspension.redrivable_in(OffsetRange::between(from, end));
        letters
            .retain(|letter| waiting.contains(letter.offset) && !suspension.held().contains(letter.offset));
        let (moved, failure) = self.send_all(&letters).await;
        suspension.remove(&moved).await.map_err(errors::from_propose)?;
        // Only the count at the beginning waits for that group's dead letters.
        suspension.clear_legacy_group(self.request.messages_max == 0).await.map_err(errors::from_propose)?;
        match failure {
            // Otherwise the next round meets the failure, and this one's counts are not lost.
            Some(error) if moved.is_empty() => Err(interrupted(error.message())),
            _ => Ok(self.finish(&waiting)),
        }
    }

    /// Sends letters in order, until one fails or the time is up. Returns the offsets of the stored letters, and any
    /// transient failure.
    async fn send_all(&mut self, letters: &[Letter]) -> (OffsetSet, Option<Error>) {
        let (began, mut moved, mut failure) = (Instant::now(), OffsetSet::new(), None);
        let (mut rest, mut count_max) = (letters, usize::MAX);
        let mut refusal = None;
        while let Some(first) = rest.first() {
            let count =
                1 + rest[1..].iter().take(count_max - 1).take_while(|it| first.shares_batch(it)).count();
            let (sent, after) = rest.split_at(count);
            match self.send(sent).await {
                Ok(new_count) => {
                    sent.iter().for_each(|letter| moved.insert(OffsetRange::new(letter.offset, 1)));
                    self.done.moved += new_count;
                    self.done.duplicates += saturated(count as u64).saturating_sub(new_count);
                    self.done.sent_bytes += sent.iter().map(|letter| letter.batch.len() as u64).sum::<u64>();
                }
                Err(error) if is_transient(&error) => {
                    failure = Some(error);
                    break;
                }
                // The target may accept some of them.
                Err(_) if count > 1 => {
                    count_max = 1;
                    continue;
                }
                Err(error) if error.kind() == ErrorKind::NotFound && self.request.to.is_empty() => {
                    self.gone.insert(OffsetRange::new(first.offset, 1));
                }
                Err(error) => {
                    refusal = Some(error);
                    break;
                }
            }
            rest = after;
            if began.elapsed() >= SUSPEND_FOR {
                break;
            }
        }
        if let Some(next) = rest.first() {
            self.end_at(next, refusal);
        }
        (moved, failure)
    }

    /// Ends the round before a letter that was not stored.
    fn end_at(&mut self, letter: &Letter, refusal: Option<Error>) {
        let done = &mut self.done;
        done.next_offset = letter.offset.get();
        done.blocked_by.clear();
        if let Some(error) = refusal {
            names::local(&letter.target.name).clone_into(&mut done.blocked_by);
            (done.code, done.reason) = (error.kind() as i32, error.reason_code().unwrap_or_default().into());
            error.message().clone_into(&mut done.message);
        }
    }

    /// Publishes letters that share a batch, and returns how many were not stored before.
    async fn send(&self, letters: &[Letter]) -> Result<u32, Error> {
        let Letter { producer, target, group, .. } = &letters[0];
        let places = letters.iter().map(|letter| saturated(letter.offset.get() % u64::from(PART_MESSAGES)));
        let routed = (!target.is_partitioned()).then(|| Routed { follows: 0, places: places.collect() });
        let request = SendRequest {
            queue: target.name.clone(),
            queue_id: target.queue.id.get(),
            producer_id: producer.get(),
            sequence: Sequence::FIRST.get(),
            batch: letters.iter().map(|letter| &letter.batch[..]).collect::<Vec<_>>().concat().into(),
            routed,
            ignore_message_ids: true,
            ..SendRequest::default()
        };
        // The target may have stored the batch before it failed, so the queue stays suspended until that is known.
        let deadline = Instant::now() + SEND_WAIT_MAX;
        let context = self.context.clone().with_timeout(Some(SEND_WAIT_MAX));
        loop {
            let attempt = Box::pin(self.publish(&context, request.clone(), group.as_deref(), letters.len()));
            match context.until_deadline(attempt).await {
                Ok(sent) => return Ok(sent.confirm.filter(|it| !it.duplicate).map_or(0, |it| it.count)),
                Err(error) if error.kind() != ErrorKind::Unavailable => return Err(error),
                Err(error) if Instant::now() + SEND_AGAIN_AFTER >= deadline => return Err(error),
                Err(_) => time::sleep(SEND_AGAIN_AFTER).await,
            }
        }
    }

    /// Makes one attempt to publish a batch of `count` messages: for their group, where that is possible.
    async fn publish(
        &self,
        context: &RequestContext,
        request: SendRequest,
        group: Option<&str>,
        count: usize,
    ) -> Result<SendResponse, Error> {
        let Rounds { publishing, resolver, .. } = &self.rounds;
        let has_level =
            resolver.with_catalog(|catalog| catalog.feature_level() >= FeatureLevel::GROUP_REDRIVE);
        if let Some(group) = group.filter(|_| has_level) {
            let sent = Box::pin(publishing.send_to_group(context, request.clone(), group)).await;
            let lacks_group = sent.as_ref().is_err_and(|it| it.reason_code() == Some(Reason::GroupNotFound));
            // A caller that names the queue wants the message there, even if its group is gone.
            if !lacks_group || self.request.to.is_empty() || count > 1 {
                return sent;
            }
        }
        Box::pin(publishing.send(context, request)).await
    }

    /// Counts the messages that were looked at and stay.
    fn finish(self, waiting: &OffsetSet) -> RedriveRoundResponse {
        let looked_at = OffsetRange::between(Offset::ZERO, Offset::new(self.done.next_offset));
        let count = |set: &OffsetSet| set.overlapping(looked_at).map(|range| range.count).sum::<u64>();
        let left = count(waiting).saturating_sub(u64::from(self.done.moved + self.done.duplicates));
        RedriveRoundResponse { left, gone: saturated(count(&self.gone)), ..self.done }
    }

    fn read<T>(&self, read: impl FnOnce(&Queue) -> T) -> Result<T, Error> {
        let replica = self.rounds.shards.group(self.source.shard)?.replica();
        let read = replica.with_messages(|shard| shard.queue(self.source.id).map(read));
        read.ok_or_else(|| errors::queue_not_found(&self.source.name))
    }
}

impl Target {
    fn is_partitioned(&self) -> bool {
        self.name != self.queue.name
    }
}

impl Letter {
    fn shares_batch(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.target, &other.target)
            && self.group == other.group
            && self.producer == other.producer
    }
}

fn is_transient(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::DeadlineExceeded)
        || error.reason_code() == Some(Reason::OverBudget)
}
