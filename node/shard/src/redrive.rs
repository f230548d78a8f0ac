//! Removes redriven messages from their dead-letter queue, and deletes the legacy groups that earlier redrives left.

use std::{sync::Arc, time::Duration};

use skein_node_core::{
    broker::{Command, Outcome, Position, Queue, QueueChange},
    dispatch::GroupKey,
    offsets::{OffsetRange, OffsetSet},
};
use skein_node_raft::{CommandOutcome, ProposeError, ProposedCommand, RaftGroup};
use skein_proto::{
    features::FeatureLevel,
    ids::QueueId,
    names::{self, REDRIVE_GROUP},
};
use tokio::{
    sync::oneshot,
    time::{self, Instant},
};

use super::pending_settlements::{COMMAND_RANGES_MAX, PendingSettlements};

/// A group cannot be deleted until its dead letters are moved, which takes two commits.
const DEAD_LETTERS_WAIT_MAX: Duration = Duration::from_millis(500);
const DEAD_LETTERS_WAIT_STEP: Duration = Duration::from_millis(20);

/// While this exists, a queue neither delivers nor expires messages, and no other redrive takes any.
pub struct Suspension {
    group: Arc<RaftGroup>,
    queue: QueueId,
    /// Messages leased to connected consumers at its start, in the groups that a redrive takes messages from.
    held: OffsetSet,
    /// Whether an older client is redriving the queue.
    pub(super) is_legacy_group_in_use: bool,
    /// The messages that were acked since, of which the dispatcher learns at the end.
    acked: OffsetSet,
    end: Option<oneshot::Sender<OffsetSet>>,
}

impl Suspension {
    /// Also returns a future of its end, with the messages that were acked.
    pub(super) fn new(
        group: Arc<RaftGroup>,
        queue: QueueId,
        held: OffsetSet,
        is_legacy_group_in_use: bool,
    ) -> (Self, oneshot::Receiver<OffsetSet>) {
        let (end, ended) = oneshot::channel();
        (Self { group, queue, held, is_legacy_group_in_use, acked: OffsetSet::new(), end: Some(end) }, ended)
    }

    /// Returns the messages of a range that wait in the queue, and were not moved yet.
    pub fn redrivable_in(&self, range: OffsetRange) -> OffsetSet {
        self.read(|queue| queue.redrivable_in(range))
    }

    /// Returns the messages that consumers are handling, and that must stay.
    pub const fn held(&self) -> &OffsetSet {
        &self.held
    }

    /// Removes messages that their target has stored. Must not be cancelled: the dispatcher would miss the acks.
    pub async fn remove(&mut self, moved: &OffsetSet) -> Result<(), ProposeError> {
        if moved.is_empty() {
            return Ok(());
        }
        // A backup that has frozen the target already must find the messages here.
        self.group.freezer().allow_removal().await;
        if !self.can_mark() {
            return self.remove_by_acks(moved).await;
        }
        for ranges in moved.iter().collect::<Vec<_>>().chunks(COMMAND_RANGES_MAX) {
            ranges.iter().for_each(|range| self.acked.insert(*range));
            let change = QueueChange::Redriven { ranges: ranges.to_vec() };
            self.propose(&Command::Change { queue: self.queue, change }).await?;
        }
        Ok(())
    }

    /// Removes the messages that the legacy group has moved, and deletes it unless it is still needed. If `waits`,
    /// its own dead letters get a moment to be moved. Must not be cancelled either.
    pub async fn clear_legacy_group(&mut self, waits: bool) -> Result<(), ProposeError> {
        let found = self
            .read(|queue| Some((queue.legacy_group()?.id(), queue.legacy_moves(), queue.name().to_owned())));
        let Some((group, moved, name)) = found.filter(|_| !self.is_legacy_group_in_use) else {
            return Ok(());
        };
        self.remove(&moved).await?;
        let can_mark = self.can_mark();
        let is_needed = |queue: &Queue| {
            queue.is_legacy_group_sole_keeper()
                || (!can_mark && queue.has_waiting_without_legacy_group(&queue.legacy_moves()))
        };
        if self.read(is_needed) {
            return Ok(());
        }
        let deadline = Instant::now() + if waits { DEAD_LETTERS_WAIT_MAX } else { Duration::ZERO };
        while self.read(|queue| queue.group(group).is_some_and(|group| group.dead_letter_count() > 0)) {
            if Instant::now() >= deadline {
                return Ok(());
            }
            time::sleep(DEAD_LETTERS_WAIT_STEP).await;
        }
        let outcome = self.propose(&Command::DeleteGroup { queue: self.queue, group }).await?;
        if outcome == Outcome::GroupDeleted && can_mark {
            let (namespace, queue) = (names::namespace(&name), names::local(&name));
            tracing::info!(namespace, queue, "deleted the group {REDRIVE_GROUP} of an earlier redrive");
        }
        Ok(())
    }

    /// Below feature level 7, only a group's acks can tell that a kept message was moved.
    async fn remove_by_acks(&mut self, moved: &OffsetSet) -> Result<(), ProposeError> {
        self.ack(moved).await?;
        if self.read(|queue| queue.legacy_group().is_none() && queue.has_waiting_without_legacy_group(moved))
        {
            let (name, start) = (REDRIVE_GROUP.to_owned(), Position::First);
            self.propose(&Command::CreateGroup { queue: self.queue, name, start, filter: Vec::new() })
                .await?;
            self.ack(moved).await?;
        }
        Ok(())
    }

    async fn ack(&mut self, moved: &OffsetSet) -> Result<(), ProposeError> {
        for (group, acks) in self.read(|queue| queue.redrive_acks(moved)) {
            acks.iter().for_each(|range| self.acked.insert(*range));
            let seek_count = self.read(|queue| queue.group(group).map_or(0, |group| group.seek_count()));
            let settlements = PendingSettlements { acks, ..PendingSettlements::default() };
            for command in settlements.into_commands(GroupKey { queue: self.queue, group }, seek_count) {
                self.propose(&command).await?;
            }
        }
        Ok(())
    }

    fn can_mark(&self) -> bool {
        self.group.feature_level() >= FeatureLevel::GROUP_REDRIVE
    }

    /// Returns the default value if the queue is gone.
    fn read<T: Default>(&self, read: impl FnOnce(&Queue) -> T) -> T {
        self.group.replica().with_messages(|shard| shard.queue(self.queue).map(read)).unwrap_or_default()
    }

    async fn propose(&self, command: &Command) -> Result<Outcome, ProposeError> {
        match self.group.proposals().propose(ProposedCommand::for_shard(command)).await? {
            CommandOutcome::Shard(outcome) => Ok(outcome),
            CommandOutcome::Catalog(outcome) => unreachable!("a message shard answered {outcome:?}"),
        }
    }
}

impl Drop for Suspension {
    fn drop(&mut self) {
        if let Some(end) = self.end.take() {
            // Fails if this node has stopped leading.
            let _ = end.send(std::mem::take(&mut self.acked));
        }
    }
}
