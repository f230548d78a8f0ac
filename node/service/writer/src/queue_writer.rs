//! Checks batches of native messages, and takes them along the write path to the queues that this node leads.

use std::sync::Arc;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use skein_node_core::{
    batch::{self, Allowances, CheckedBatch, Fields, MessageLimits},
    broker::{self, BatchRun, IdHash, MessageMeta, Outcome, Ticket},
    offsets::OffsetSet,
};
use skein_node_env::clock::Clock;
use skein_node_raft::{CommandOutcome, ProposeError, ProposedCommand, RaftGroup};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, errors,
    filter::{self, Filter},
    partition::Expansion,
    resolver::QueueRef,
    shards::LocalShards,
    trace_parents::trace_parents,
};
use skein_node_shard::dead_letters::DEAD_LETTER_BYTES_MAX;
use skein_proto::{
    ids::{ProducerId, Sequence},
    limits,
    schema::node::{Confirm, Reason, Routed, RoutedBatch, SendRequest, SendResponse},
};

use super::write_path::{BatchOrigin, PendingOutcome, TracedBatch, WriteCommand, WritePath};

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
    pub origin: BatchOrigin,
}

/// The rules for a batch, derived from its queue's settings.
pub(crate) struct QueueRules {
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
    path: Arc<WritePath>,
    /// The largest message that clients may publish.
    pub message_bytes_max: usize,
}

impl QueueWriter {
    pub(crate) fn new(handles: &NodeHandles, expansion: &Expansion, path: &Arc<WritePath>) -> Self {
        Self {
            shards: LocalShards::new(handles),
            expansion: expansion.clone(),
            clock: handles.clock.clone(),
            path: Arc::clone(path),
            message_bytes_max: handles.message_bytes_max,
        }
    }

    pub(crate) fn path(&self) -> &WritePath {
        &self.path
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
        origin: BatchOrigin,
        recipient: Option<&str>,
    ) -> Result<SendResponse, Error> {
        let SendRequest { producer_id: producer, sequence, batch, partitions, routed, .. } = request;
        let ignores_ids = request.ignore_message_ids || recipient.is_some();
        let group = self.prepare(queue, partitions).await?;
        if let Some(recipient) = recipient {
            require_filter_match(group, queue, recipient, &batch)?;
        }
        let submission = Submission { producer, sequence, batch, routed, partitions, ignores_ids, origin };
        let pending = self.submit(group, queue, submission, recipient).await?;
        let outcome = pending.await.unwrap_or(Err(ProposeError::OutcomeUnknown));
        let confirm = confirm(sequence, outcome, &queue.name)?;
        Ok(SendResponse { confirm: Some(confirm), also: Vec::new() })
    }

    /// Returns the rules for the messages of a batch. They are checked one by one if their ids count. Call it in
    /// the check of the write path, which comes after the wait for memory.
    pub(crate) fn rules(
        &self,
        group: &RaftGroup,
        queue: &QueueRef,
        bytes_max: usize,
        ignores_ids: bool,
    ) -> QueueRules {
        let (deliver_at_ms_max, level) = (self.clock.wall_ms() + limits::DELAY_MS_MAX, group.feature_level());
        group.replica().with_messages(|shard| {
            let settings = shard.queue(queue.id).map_or(&*queue.settings, broker::Queue::settings);
            let one_by_one = settings.dedup_window_ms.is_some() && !ignores_ids;
            QueueRules {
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

    /// Takes a batch along the write path.
    pub(crate) async fn submit(
        &self,
        group: &RaftGroup,
        queue: &QueueRef,
        submission: Submission,
        recipient: Option<&str>,
    ) -> Result<PendingOutcome, Error> {
        let admitted =
            self.path.begin(group, [(queue, submission.origin)])?.admit(1, submission.bytes()).await?;
        let check = || {
            let mut write = self.check(group, queue, submission)?;
            if let Some(recipient) = recipient {
                write.command = write.command.only_for(recipient);
            }
            Ok(write)
        };
        let proposing = admitted.check(check)?.propose();
        Ok(proposing.await)
    }

    /// Like [`Self::submit`], for batches to several queues of a shard. They share an admission and an entry, and have
    /// an outcome each. None is proposed if one is refused here. In a transaction, they are staged after its acks.
    pub(crate) async fn submit_all(
        &self,
        group: &RaftGroup,
        submissions: Vec<(Arc<QueueRef>, Submission)>,
        transaction: Option<(Ticket, Vec<ProposedCommand>)>,
    ) -> Result<PendingOutcome<Vec<CommandOutcome>>, Error> {
        let (mut ticket, mut acks) = (None, Vec::new());
        if let Some((of_transaction, settles)) = transaction {
            ticket = Some(of_transaction);
            acks.extend(settles.into_iter().map(|settle| (settle.staged(of_transaction), None)));
        }
        let bytes = submissions.iter().map(|(_, submission)| submission.bytes()).sum();
        let within_quota =
            self.path.begin(group, submissions.iter().map(|(queue, it)| (&**queue, it.origin)))?;
        let admitted = within_quota.admit(submissions.len(), bytes).await?;
        let proposing = admitted.check_and_propose_all(acks, submissions, |queue, submission| {
            let mut write = self.check(group, queue, submission)?;
            if let Some(ticket) = ticket {
                write.command = write.command.staged(ticket);
            }
            Ok(write)
        });
        proposing.await
    }

    /// Checks an admitted batch, and returns the command that stores it.
    fn check<'q>(
        &self,
        group: &RaftGroup,
        queue: &'q QueueRef,
        submission: Submission,
    ) -> Result<WriteCommand<'q>, Error> {
        let Submission { producer, sequence, batch, routed, partitions, ignores_ids, origin } = submission;
        let message_bytes_max = match origin {
            BatchOrigin::Publisher | BatchOrigin::PartialPublisher | BatchOrigin::Redrive => {
                self.message_bytes_max
            }
            BatchOrigin::DeadLetters => DEAD_LETTER_BYTES_MAX,
        };
        let QueueRules {
            limits: mut message_limits,
            allowances,
            compacts,
            rejects_when_full,
            counts_body_bytes,
        } = self.rules(group, queue, message_bytes_max, ignores_ids);
        let allowances = Allowances { is_dead_letter: origin == BatchOrigin::DeadLetters, ..allowances };
        let dedups = message_limits.one_by_one;
        let is_partial = origin == BatchOrigin::PartialPublisher && rejects_when_full;
        message_limits.one_by_one |= routed.is_some() || is_partial || counts_body_bytes || compacts;
        message_limits.one_by_one |= origin == BatchOrigin::Redrive;
        let one_by_one = message_limits.one_by_one;
        let CheckedBatch { count, runs } =
            batch::check_with(&batch, &message_limits, allowances).map_err(errors::from_batch)?;
        // A dead letter has nobody to be refused to. Without a key it is stored, and compaction leaves it alone.
        if compacts && origin != BatchOrigin::DeadLetters {
            require_keys(&batch, &queue.name)?;
        }
        let producer = (producer != 0).then(|| (ProducerId::new(producer), Sequence::new(sequence)));
        let traced = Some(TracedBatch { queue, bytes: batch.len(), parents: trace_parents(&batch) });
        if !one_by_one {
            let command = ProposedCommand::publish(queue.id, producer, count, batch, &runs, partitions);
            return Ok(WriteCommand { command, traced });
        }
        let follows = |routed: &Routed| (routed.follows != 0).then(|| Sequence::new(routed.follows));
        let sequencing = routed.as_ref().map(|routed| broker::Routed { follows: follows(routed) });
        let places = routed.map_or_else(|| (0..count).collect(), |routed| routed.places);
        let messages = each_message(&places, &runs, &batch, dedups)?;
        let body_lengths = if counts_body_bytes { body_lengths(&batch) } else { Vec::new() };
        let publish =
            ProposedCommand::publish_each(queue.id, producer, batch, &messages, sequencing, partitions);
        Ok(WriteCommand { command: publish.fitted(is_partial, body_lengths), traced })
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
        stored.group_for_redrive(recipient).map(|found| found.and_then(|found| found.filter().cloned()))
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

pub fn no_key(position: usize, queue: &str) -> Error {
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
