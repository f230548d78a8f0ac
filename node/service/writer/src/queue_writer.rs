//! Checks, admits and proposes batches for the queues that this node leads.

use std::sync::Arc;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use skein_node_core::{
    batch::{self, Allowances, CheckedBatch, Fields, MessageLimits},
    broker::{self, BatchRun, IdHash, MessageMeta, Outcome},
    offsets::OffsetSet,
};
use skein_node_env::{
    clock::Clock,
    telemetry::{TRACES, TraceId},
};
use skein_node_raft::{CommandOutcome, ProposeError, ProposedCommand, RaftGroup};
use skein_node_service_base::{
    Admission, Error, ErrorKind, NodeHandles,
    disk_watermark::DiskWatermark,
    errors,
    filter::{self, Filter},
    partition::Expansion,
    quota::Quotas,
    resolver::QueueRef,
    shards::LocalShards,
    trace_parents::trace_parents,
};
use skein_node_shard::dead_letters::DEAD_LETTER_BYTES_MAX;
use skein_proto::{
    ids::{ProducerId, Sequence},
    limits,
    node::{Confirm, Reason, Routed, RoutedBatch, SendRequest, SendResponse},
};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// A batch to store.
pub(crate) struct Submission {
    pub producer: u64,
    pub sequence: u64,
    pub batch: Bytes,
    /// Which part of a larger batch it is; `None` for a batch that was published to this very queue.
    pub routed: Option<Routed>,
    /// How many partitions its publisher spreads messages over; 0 if it does not.
    pub partitions: u32,
    /// Whether its messages are stored whatever their ids.
    pub ignores_ids: bool,
    pub source: Source,
}

/// Where a batch comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Publisher,
    /// A publisher for which a full queue stores the first messages that fit.
    PartialPublisher,
    /// They have grown by the headers that say where they come from.
    DeadLetters,
    /// A redrive to one group. It has the limits of a publisher, who could have written the dead letters.
    Redrive,
}

/// The rules for a batch, derived from its queue's settings.
pub(crate) struct Rules {
    pub limits: MessageLimits,
    pub allowances: Allowances,
    /// Whether messages need a key, and each becomes a block of its own.
    pub compacts: bool,
    rejects_when_full: bool,
    counts_body_bytes: bool,
}

/// The leader's part of publishing.
pub(crate) struct QueueWriter {
    shards: LocalShards,
    expansion: Expansion,
    clock: Clock,
    pub admission: Admission,
    pub watermark: DiskWatermark,
    pub quotas: Arc<Quotas>,
    /// The largest message that clients may publish.
    pub message_bytes_max: usize,
}

impl QueueWriter {
    pub(crate) fn new(handles: &NodeHandles, expansion: &Expansion, quotas: &Arc<Quotas>) -> Self {
        Self {
            shards: LocalShards::new(handles),
            expansion: expansion.clone(),
            clock: handles.clock.clone(),
            admission: handles.admission.clone(),
            watermark: DiskWatermark::new(handles),
            quotas: Arc::clone(quotas),
            message_bytes_max: handles.message_bytes_max,
        }
    }

    /// Makes a queue ready for a publisher that knows of so many partitions, and returns its shard's group.
    pub(crate) async fn prepare(&self, queue: &QueueRef, partitions: u32) -> Result<&Arc<RaftGroup>, Error> {
        self.expansion.ensure_open(queue).await?;
        self.expansion.check_partitions(queue, partitions)?;
        self.shards.group(queue.shard)
    }

    /// Publishes one batch to a queue whose shard this node leads.
    /// With a `recipient`, only that consumer group gets it.
    pub(crate) async fn send(
        &self,
        queue: &QueueRef,
        request: SendRequest,
        source: Source,
        recipient: Option<&str>,
    ) -> Result<SendResponse, Error> {
        let SendRequest { producer_id: producer, sequence, batch, partitions, routed, .. } = request;
        let ignores_ids = request.ignore_message_ids || recipient.is_some();
        let group = self.prepare(queue, partitions).await?;
        if let Some(recipient) = recipient {
            require_filter_match(group, queue, recipient, &batch)?;
        }
        let submission = Submission { producer, sequence, batch, routed, partitions, ignores_ids, source };
        let pending = self.submit(group, queue, submission, recipient).await?;
        let outcome = pending.await.unwrap_or(Err(ProposeError::OutcomeUnknown));
        let confirm = confirm(sequence, outcome, &queue.name)?;
        Ok(SendResponse { confirm: Some(confirm), also: Vec::new() })
    }

    /// Returns the rules for the messages of a batch. They are checked one by one if their ids count. Takes the
    /// batch's permit, so that the queue's settings are read after the wait for it, during which they may change.
    pub(crate) fn rules(
        &self,
        _admitted: &OwnedSemaphorePermit,
        group: &RaftGroup,
        queue: &QueueRef,
        bytes_max: usize,
        ignores_ids: bool,
    ) -> Rules {
        let (deliver_at_ms_max, level) = (self.clock.wall_ms() + limits::DELAY_MS_MAX, group.feature_level());
        group.replica().with_messages(|shard| {
            let settings = shard.queue(queue.id).map_or(&*queue.settings, broker::Queue::settings);
            let one_by_one = settings.dedup_window_ms.is_some() && !ignores_ids;
            Rules {
                limits: MessageLimits {
                    bytes_max,
                    deliver_at_ms_max,
                    by_key: settings.order_by_key,
                    one_by_one,
                },
                allowances: Allowances::new(settings.priority_max, level),
                compacts: settings.compaction.is_some(),
                rejects_when_full: settings.rejects_when_full(),
                counts_body_bytes: settings.counts_body_bytes(),
            }
        })
    }

    /// Checks and admits a batch, and proposes it.
    pub(crate) async fn submit(
        &self,
        group: &RaftGroup,
        queue: &QueueRef,
        submission: Submission,
        recipient: Option<&str>,
    ) -> Result<oneshot::Receiver<Result<CommandOutcome, ProposeError>>, Error> {
        self.admit_to_quota(queue, submission.source)?;
        let permit = self.admission.admit(submission.bytes()).await.map_err(errors::from_over_budget)?;
        let (publish, trace) = self.command(&permit, group, queue, submission)?;
        let publish = match recipient {
            Some(recipient) => publish.only_for(recipient),
            None => publish,
        };
        Ok(group.propose_followed(publish, permit, trace).await)
    }

    /// Like [`Self::submit`], for batches to several queues of a shard. They share an admission and an entry, and have
    /// an outcome each. None is proposed if one is refused here.
    pub(crate) async fn submit_all(
        &self,
        group: &RaftGroup,
        submissions: Vec<(Arc<QueueRef>, Submission)>,
    ) -> Result<oneshot::Receiver<Result<Vec<CommandOutcome>, ProposeError>>, Error> {
        let (commands, permit) = self.admit_all(group, submissions).await?;
        Ok(group.propose_all(commands, permit).await)
    }

    /// Checks and admits batches. Returns their commands and traces, to be proposed at once with the permit.
    pub(super) async fn admit_all(
        &self,
        group: &RaftGroup,
        submissions: Vec<(Arc<QueueRef>, Submission)>,
    ) -> Result<(Vec<(ProposedCommand, Option<TraceId>)>, OwnedSemaphorePermit), Error> {
        let mut bytes = 0;
        for (queue, submission) in &submissions {
            self.admit_to_quota(queue, submission.source)?;
            bytes += submission.bytes();
        }
        let permit =
            self.admission.admit_all(submissions.len(), bytes).await.map_err(errors::from_over_budget)?;
        let mut commands = Vec::with_capacity(submissions.len());
        for (queue, submission) in submissions {
            match self.command(&permit, group, &queue, submission) {
                Ok(command) => commands.push(command),
                Err(refused) => {
                    commands.into_iter().filter_map(|(_, trace)| trace).for_each(|id| TRACES.give_up(id));
                    return Err(refused);
                }
            }
        }
        Ok((commands, permit))
    }

    fn admit_to_quota(&self, queue: &QueueRef, source: Source) -> Result<(), Error> {
        match source {
            Source::Publisher | Source::PartialPublisher | Source::Redrive => self.quotas.admit_bytes(queue),
            Source::DeadLetters => self.quotas.admit_dead_letters(queue),
        }
    }

    /// Checks an admitted batch. Returns the command that stores it, and its trace if it is traced.
    fn command(
        &self,
        permit: &OwnedSemaphorePermit,
        group: &RaftGroup,
        queue: &QueueRef,
        submission: Submission,
    ) -> Result<(ProposedCommand, Option<TraceId>), Error> {
        let Submission { producer, sequence, batch, routed, partitions, ignores_ids, source } = submission;
        let message_bytes_max = match source {
            Source::Publisher | Source::PartialPublisher | Source::Redrive => self.message_bytes_max,
            Source::DeadLetters => DEAD_LETTER_BYTES_MAX,
        };
        let Rules { limits: mut message_limits, allowances, compacts, rejects_when_full, counts_body_bytes } =
            self.rules(permit, group, queue, message_bytes_max, ignores_ids);
        let allowances = Allowances { is_dead_letter: source == Source::DeadLetters, ..allowances };
        let dedups = message_limits.one_by_one;
        let is_partial = source == Source::PartialPublisher && rejects_when_full;
        message_limits.one_by_one |= routed.is_some() || is_partial || counts_body_bytes || compacts;
        message_limits.one_by_one |= source == Source::Redrive;
        let one_by_one = message_limits.one_by_one;
        let CheckedBatch { count, runs } =
            batch::check_with(&batch, &message_limits, allowances).map_err(errors::from_batch)?;
        // A dead letter has nobody to be refused to. Without a key it is stored, and compaction leaves it alone.
        if compacts && source != Source::DeadLetters {
            require_keys(&batch, &queue.name)?;
        }
        self.watermark.admit(group)?;
        let producer = (producer != 0).then(|| (ProducerId::new(producer), Sequence::new(sequence)));
        let take_trace = |batch: &Bytes| {
            TRACES.take_with_parents(queue.shard, (queue.id, &queue.name), batch.len(), trace_parents(batch))
        };
        if !one_by_one {
            let trace = take_trace(&batch);
            return Ok((
                ProposedCommand::publish(queue.id, producer, count, batch, &runs, partitions),
                trace,
            ));
        }
        let follows = |routed: &Routed| (routed.follows != 0).then(|| Sequence::new(routed.follows));
        let origin = routed.as_ref().map(|routed| broker::Routed { follows: follows(routed) });
        let places = routed.map_or_else(|| (0..count).collect(), |routed| routed.places);
        let messages = each_message(&places, &runs, &batch, dedups)?;
        let trace = take_trace(&batch);
        let body_lengths = if counts_body_bytes { body_lengths(&batch) } else { Vec::new() };
        let publish = ProposedCommand::publish_each(queue.id, producer, batch, &messages, origin, partitions);
        Ok((publish.fitted(is_partial, body_lengths), trace))
    }
}

impl Submission {
    fn bytes(&self) -> usize {
        admitted_bytes(&self.batch, self.routed.as_ref().map_or(0, |routed| routed.places.len()))
    }
}

/// Returns the bytes charged for a batch in flight. Messages routed by a topic are tracked individually.
pub(super) const fn admitted_bytes(batch: &[u8], routed_count: usize) -> usize {
    batch.len() + routed_count * size_of::<MessageMeta>()
}

/// Returns which messages of a producer's newest batches a queue has got through a topic.
pub(crate) fn routed_by(group: &RaftGroup, queue: &QueueRef, producer: u64) -> Vec<RoutedBatch> {
    group.replica().with_messages(|shard| {
        let Some(queue) = shard.queue(queue.id) else { return Vec::new() };
        let batch = |(sequence, places): (Sequence, &OffsetSet)| {
            let places = places.iter().flat_map(|range| range.first.get()..range.end().get());
            // No batch has more messages than a u32 counts.
            let places = places.filter_map(|index| u32::try_from(index).ok()).collect();
            RoutedBatch { sequence: sequence.get(), places }
        };
        queue.routed_by(ProducerId::new(producer)).map(batch).collect()
    })
}

/// Turns the outcome of a batch into the confirm for its publisher.
pub(crate) fn confirm(
    sequence: u64,
    outcome: Result<CommandOutcome, ProposeError>,
    queue: &str,
) -> Result<Confirm, Error> {
    match outcome.map_err(errors::from_propose)? {
        CommandOutcome::Shard(Outcome::Published { first_offset, count, duplicate }) => {
            Ok(Confirm { sequence, first_offset: first_offset.get(), count, duplicate, ..Confirm::default() })
        }
        CommandOutcome::Shard(Outcome::Deduplicated { first_offset, count, discarded }) => Ok(Confirm {
            sequence,
            first_offset: first_offset.get(),
            count,
            duplicate: discarded == count,
            discarded_messages: discarded,
            ..Confirm::default()
        }),
        CommandOutcome::Shard(outcome) => Err(errors::from_outcome(&outcome, queue)),
        CommandOutcome::Catalog(outcome) => unreachable!("a message shard answered {outcome:?}"),
    }
}

/// Refuses a batch for one consumer group if that is gone, or if its filter would drop a message that nobody else gets.
fn require_filter_match(
    group: &RaftGroup,
    queue: &QueueRef,
    recipient: &str,
    batch: &[u8],
) -> Result<(), Error> {
    let refused = |outcome: &Outcome| errors::from_outcome(outcome, &queue.name);
    let stored_filter = group.replica().with_messages(|shard| {
        let stored = shard.queue(queue.id).ok_or(Outcome::QueueNotFound)?;
        stored.redrive_recipient(recipient).map(|found| found.and_then(|found| found.filter().cloned()))
    });
    let stored_filter = stored_filter.map_err(|outcome| refused(&outcome))?;
    // The filter was checked before it was replicated.
    let Some(filter) =
        stored_filter.and_then(|stored_filter| Filter::new(&filter::decode(&stored_filter)?).ok())
    else {
        return Ok(());
    };
    let is_match = batch::encoded_messages(batch).all(|(_, message)| filter.matches(&Fields::of(message)));
    if is_match { Ok(()) } else { Err(refused(&Outcome::GroupNotFound)) }
}

/// Refuses a checked batch for a queue with compaction, if a message has no key.
pub(super) fn require_keys(batch: &[u8], queue: &str) -> Result<(), Error> {
    let lacks_key = |(_, message)| Fields::of(message).compaction_key().is_none();
    batch::encoded_messages(batch).position(lacks_key).map_or(Ok(()), |position| Err(no_key(position, queue)))
}

pub(super) fn no_key(position: usize, queue: &str) -> Error {
    let message = format!(
        "message {position} of the batch has no key, and queue {queue:?} is compacted by key; give each message a key"
    );
    Error::new(ErrorKind::InvalidArgument, Reason::InvalidProperty, message)
}

/// Returns each message of a batch with its index in the batch that was published, and with its id if ids count.
fn each_message(
    places: &[u32],
    runs: &[BatchRun],
    batch: &[u8],
    with_ids: bool,
) -> Result<Vec<MessageMeta>, Error> {
    // Queues remember these indexes, so their range must be bounded.
    let is_possible = places.last().is_none_or(|last| (*last as usize) < limits::BATCH_MESSAGES_MAX);
    if places.len() != runs.len() || !is_possible || !places.is_sorted_by(|before, after| before < after) {
        let message = "the places of a routed batch are not one for each message, rising, within a batch";
        return Err(Error::new(ErrorKind::InvalidArgument, Reason::MalformedMessage, message));
    }
    let mut messages = batch::encoded_messages(batch);
    let each = places.iter().zip(runs).map(|(&index, run)| {
        let BatchRun { length, properties, delay_ms, .. } = *run;
        let id = messages.next().filter(|_| with_ids).and_then(|(_, message)| id_of(message));
        MessageMeta { place: index, length, properties, delay_ms, id }
    });
    Ok(each.collect())
}

fn body_lengths(batch: &[u8]) -> Vec<u32> {
    let lengths = batch::encoded_messages(batch).map(|(_, message)| Fields::of(message).body().len());
    lengths.map(|length| u32::try_from(length).expect("a checked message is far smaller")).collect()
}

/// Returns the hash that stands for the id of a message, if it has one.
fn id_of(message: &[u8]) -> Option<IdHash> {
    let id = Fields::of(message).message_id();
    if id.is_empty() {
        return None;
    }
    let hash = Sha256::digest(id);
    let half = hash.first_chunk().expect("a SHA-256 has 32 bytes");
    Some(IdHash(*half))
}
