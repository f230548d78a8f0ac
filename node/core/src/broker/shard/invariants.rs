//! The invariants of a shard: those of its queues, and that its indexes list them.

use super::{Queue, QueueId, Shard};
use crate::invariants::{Verdict, require};

impl Shard {
    /// Checks the invariants, if this is a debug build and a check is due. Does not panic, since a state that was just
    /// loaded may come from damaged records.
    pub(super) fn verify_if_due(&mut self) -> Result<(), (QueueId, &'static str)> {
        if !self.checks.step() || !self.checks.admit(self.stored_queues().map(Queue::item_count).sum()) {
            return Ok(());
        }
        let mut whole = self.stored_queues().filter(|queue| !self.staging.is_partial(queue.id()));
        whole.try_for_each(|queue| {
            queue.verify().and_then(|()| self.verify_indexes(queue)).map_err(|broken| (queue.id(), broken))
        })
    }

    fn verify_indexes(&self, queue: &Queue) -> Verdict {
        let id = queue.id();
        if self.staging.has(id) {
            return require(!self.aging_queues.contains(&id), "it ages before it is open");
        }
        let is_listed = |transaction| {
            self.participant
                .transactions()
                .get(&transaction)
                .is_some_and(|staged| staged.queues.contains(&id))
        };
        require(
            queue.staged_changes().all(|(transaction, _)| is_listed(transaction)),
            "its transaction is not indexed",
        )?;
        require(!self.closed_queues.contains(id), "it is both open and closed")?;
        require(
            !queue.has_parked() || self.parking_queues.contains(&id),
            "its parked messages are not indexed",
        )?;
        require(
            queue.legacy_group().is_none() || self.legacy_queues.contains(&id),
            "its legacy group is not indexed",
        )
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;
    use crate::broker::{EntryMeta, RestoreError, Settings};

    #[test]
    #[should_panic(expected = "it is both open and closed")]
    fn a_broken_state_is_refused_when_loaded_and_panics_after_an_entry() {
        let mut shard = Shard::new();
        shard.open_queue(QueueId::new(1), "jobs", &Settings::default(), 1, 1);
        shard.closed_queues.insert(QueueId::new(1));
        assert!(matches!(Shard::from_records(shard.all_records()), Err(RestoreError::Contradiction { .. })));
        shard.apply_entry(EntryMeta { index: 2, leader_time_ms: 0, replicated_index: 0 }, &[]);
    }
}
