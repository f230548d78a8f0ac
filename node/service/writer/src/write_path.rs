//! The one path by which every protocol stores messages on a shard's leader.
//!
//! Its steps are, in this order: the quota of stored bytes, the memory budget, the protocol's own check, the disk
//! watermark, the trace, and the proposal. Each step returns the only value that offers the next one.

use std::sync::Arc;

use skein_node_env::telemetry::{TRACES, TraceId, TraceParent};
use skein_node_raft::{CommandOutcome, ProposeError, ProposedCommand, RaftGroup};
use skein_node_service_base::{
    Admission, Error, NodeHandles, disk_watermark::DiskWatermark, errors, quota::Quotas, resolver::QueueRef,
};
use skein_proto::ids::ShardId;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// Receives the outcome of a proposal. If it is closed without one, the outcome is unknown.
pub type PendingOutcome<T = CommandOutcome> = oneshot::Receiver<Result<T, ProposeError>>;

/// The limits that every write of a node has to pass.
pub struct WritePath {
    quotas: Arc<Quotas>,
    memory: Admission,
    watermark: DiskWatermark,
}

/// Where a batch comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchOrigin {
    Publisher,
    /// A publisher for which a full queue stores the first messages that fit.
    PartialPublisher,
    /// They have grown by the headers that say where they come from.
    DeadLetters,
    /// A redrive to one group. It has the limits of a publisher, who could have written the dead letters.
    Redrive,
}

/// A write whose queues are within their quotas.
pub struct WithinQuota<'a> {
    path: &'a WritePath,
    group: &'a RaftGroup,
}

/// A write that has its memory. It keeps that until its outcome is known.
pub struct Admitted<'a> {
    watermark: &'a DiskWatermark,
    group: &'a RaftGroup,
    permit: OwnedSemaphorePermit,
}

/// A write that has passed every check.
pub struct Accepted<'a> {
    group: &'a RaftGroup,
    permit: OwnedSemaphorePermit,
    write: WriteCommand<'a>,
}

/// The result of a protocol's check: the command that stores the messages.
pub struct WriteCommand<'a> {
    pub command: ProposedCommand,
    /// `None` for a command that is never traced.
    pub traced: Option<TracedBatch<'a>>,
}

/// The batch that a trace describes, if one is taken.
pub struct TracedBatch<'a> {
    pub queue: &'a QueueRef,
    pub bytes: usize,
    /// The publishers' traces to continue, by the position of their messages.
    pub parents: Vec<(u32, TraceParent)>,
}

impl WritePath {
    pub fn new(handles: &NodeHandles, quotas: &Arc<Quotas>) -> Self {
        Self {
            quotas: Arc::clone(quotas),
            memory: handles.admission.clone(),
            watermark: DiskWatermark::new(handles),
        }
    }

    /// Begins a write to queues of a shard that this node leads. Fails if one is over its quota of stored bytes.
    pub fn begin<'a, 'q>(
        &'a self,
        group: &'a RaftGroup,
        queues: impl IntoIterator<Item = (&'q QueueRef, BatchOrigin)>,
    ) -> Result<WithinQuota<'a>, Error> {
        for (queue, origin) in queues {
            match origin {
                BatchOrigin::Publisher | BatchOrigin::PartialPublisher | BatchOrigin::Redrive => {
                    self.quotas.admit_bytes(queue)?;
                }
                BatchOrigin::DeadLetters => self.quotas.admit_dead_letters(queue)?,
            }
        }
        Ok(WithinQuota { path: self, group })
    }

    /// Refuses a new stream to a shard, or to one of its queues, whose batches would be refused again and again.
    pub(crate) fn check_stream(&self, group: &RaftGroup, queue: Option<&QueueRef>) -> Result<(), Error> {
        self.watermark.admit(group)?;
        queue.map_or(Ok(()), |queue| self.quotas.admit_bytes(queue))
    }
}

impl<'a> WithinQuota<'a> {
    /// Waits for the memory of so many batches, which have these bytes in all.
    pub async fn admit(self, batch_count: usize, bytes: usize) -> Result<Admitted<'a>, Error> {
        let Self { path, group } = self;
        let permit = path.memory.admit_all(batch_count, bytes).await.map_err(errors::from_over_budget)?;
        Ok(Admitted { watermark: &path.watermark, group, permit })
    }
}

impl<'a> Admitted<'a> {
    /// Runs the protocol's check, and then looks at the disks. Settings that `check` reads are those after the wait for
    /// memory, during which they may change.
    pub fn check(
        self,
        check: impl FnOnce() -> Result<WriteCommand<'a>, Error>,
    ) -> Result<Accepted<'a>, Error> {
        let write = check()?;
        self.check_disks()?;
        Ok(Accepted { group: self.group, permit: self.permit, write })
    }

    /// Like [`Self::check`] and [`Accepted::propose`], for batches that share an entry and have an outcome each. They
    /// follow `commands`, which store no messages. Nothing is proposed if one is refused here.
    pub(crate) async fn check_and_propose_all<T>(
        self,
        mut commands: Vec<(ProposedCommand, Option<TraceId>)>,
        batches: Vec<(Arc<QueueRef>, T)>,
        check: impl Fn(&QueueRef, T) -> Result<WriteCommand<'_>, Error>,
    ) -> Result<PendingOutcome<Vec<CommandOutcome>>, Error> {
        commands.reserve_exact(batches.len());
        for (queue, batch) in batches {
            match check(&queue, batch).and_then(|write| self.check_disks().map(|()| write)) {
                Ok(write) => commands.push(write.with_trace()),
                Err(refused) => {
                    commands.into_iter().filter_map(|(_, trace)| trace).for_each(|id| TRACES.give_up(id));
                    return Err(refused);
                }
            }
        }
        Ok(self.group.proposals().propose_all(commands, self.permit).await)
    }

    fn check_disks(&self) -> Result<(), Error> {
        // The catalog stores no messages.
        if self.group.shard() == ShardId::CATALOG { Ok(()) } else { self.watermark.admit(self.group) }
    }
}

impl<'a> Accepted<'a> {
    /// Queues the command to be proposed, in the order of calls. Waits while the proposer's mailbox is full.
    pub fn propose(self) -> impl Future<Output = PendingOutcome> + use<'a> {
        let (command, trace) = self.write.with_trace();
        self.group.proposals().propose_traced(command, self.permit, trace)
    }

    /// Proposes a command that has no stream to keep in order. It waits briefly for a quorum, and then for the outcome.
    pub async fn propose_and_wait(self) -> Result<CommandOutcome, ProposeError> {
        let Self { group, permit: _permit, write } = self;
        group.proposals().propose(write.command).await
    }
}

impl WriteCommand<'_> {
    fn with_trace(self) -> (ProposedCommand, Option<TraceId>) {
        let take = |TracedBatch { queue, bytes, parents }| {
            TRACES.take_with_parents(queue.shard, (queue.id, &queue.name), bytes, parents)
        };
        (self.command, self.traced.and_then(take))
    }
}
