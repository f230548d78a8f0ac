//! Wakes readers that wait for some queues of a shard to grow, and few of those that wait for others.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skein_node_core::broker::{Command, Coordination, Outcome, Shard, TransactionCommand};
use skein_proto::ids::QueueId;
use tokio::sync::Notify;

/// The readers that wait at one replica.
#[derive(Default)]
pub(super) struct AppendWaiters(Mutex<Vec<(QueueBits, Arc<Notify>)>>);

/// A set of queues, with one bit for all whose ids hash alike. So an entry costs one instruction for each reader.
type QueueBits = u128;

/// Keeps a reader among those that are woken.
pub struct AppendWatch<'a> {
    waiters: &'a AppendWaiters,
    waiter: (QueueBits, Arc<Notify>),
}

impl AppendWaiters {
    pub(super) fn watch(
        &self,
        queues: impl Iterator<Item = QueueId>,
        woken: &Arc<Notify>,
    ) -> AppendWatch<'_> {
        let waiter = (queues.fold(0, |bits, queue| bits | bit_of(queue)), Arc::clone(woken));
        self.lock().push(waiter.clone());
        AppendWatch { waiters: self, waiter }
    }

    /// Wakes the readers of the queues that these commands have appended to, and those of [`resolved_by`].
    pub(super) fn wake(&self, commands: &[Command], outcomes: &[Outcome], resolved: QueueBits) {
        let grown = commands
            .iter()
            .zip(outcomes)
            .fold(resolved, |bits, (command, outcome)| bits | grown_by(command, outcome));
        if grown != 0 {
            self.lock()
                .iter()
                .filter(|(bits, _)| bits & grown != 0)
                .for_each(|(_, woken)| woken.notify_one());
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(QueueBits, Arc<Notify>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for AppendWatch<'_> {
    fn drop(&mut self) {
        let mut waiters = self.waiters.lock();
        let is_own = |(bits, woken): &(QueueBits, Arc<Notify>)| {
            *bits == self.waiter.0 && Arc::ptr_eq(woken, &self.waiter.1)
        };
        // Readers of busy queues come and go at the end.
        if let Some(place) = waiters.iter().rposition(is_own) {
            waiters.swap_remove(place);
        }
    }
}

/// Returns the queues whose stable offsets these commands may move. Must be called before they are applied, since the
/// shard then forgets the queues of a resolved transaction.
pub(super) fn resolved_by(shard: &Shard, commands: &[Command]) -> QueueBits {
    let open = shard.participant().transactions();
    if open.is_empty() {
        return 0;
    }
    let resolved = commands.iter().filter_map(|command| match step_of(command)? {
        TransactionCommand::Resolve { id, .. } => open.get(id),
        _ => None,
    });
    resolved.flat_map(|staged| &staged.queues).fold(0, |bits, queue| bits | bit_of(*queue))
}

fn step_of(command: &Command) -> Option<&TransactionCommand> {
    let Command::Coordinate { change: Coordination::Transaction(step), .. } = command else { return None };
    Some(step)
}

fn grown_by(command: &Command, outcome: &Outcome) -> QueueBits {
    if !matches!(
        outcome,
        Outcome::Published { .. } | Outcome::Deduplicated { .. } | Outcome::PublishedTogether { .. }
    ) {
        return 0;
    }
    match command {
        Command::Publish { queue, .. }
        | Command::PublishEach { queue, .. }
        | Command::Change { queue, .. } => bit_of(*queue),
        Command::PublishTogether { parts, .. } => {
            parts.iter().fold(0, |bits, part| bits | bit_of(part.queue))
        }
        _ => match step_of(command) {
            Some(TransactionCommand::Stage { command, .. }) => grown_by(command, outcome),
            _ => QueueBits::MAX,
        },
    }
}

/// The ids of a shard's queues are often a multiple of the number of shards apart.
const fn bit_of(queue: QueueId) -> QueueBits {
    1 << (queue.get().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 57)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use skein_node_core::broker::BlockSpan;
    use skein_proto::ids::Offset;

    use super::*;
    use crate::{
        codec::{Commands, decode_entry},
        testing::fuzz::seeds,
    };

    #[test]
    fn transactions_wake_the_readers_of_their_queues_when_they_stage_and_resolve() {
        let (waiters, mut shard) = (AppendWaiters::default(), Shard::new());
        let (own, other) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let _watches = [(1, &own), (2, &other)]
            .map(|(queue, woken)| waiters.watch([QueueId::new(queue)].into_iter(), woken));
        let wakes = (1..).zip(seeds::transaction_entries()).map(|(index, payload)| {
            let entry = decode_entry(&payload).unwrap();
            let Commands::Shard(commands) = entry.commands else { panic!("the entry is for the catalog") };
            let resolved = resolved_by(&shard, &commands);
            waiters.wake(&commands, &shard.apply(entry.head.at(index), &commands), resolved);
            own.notified().now_or_never().is_some()
        });
        assert_eq!(wakes.collect::<Vec<_>>(), [true, false, true, true, true]);
        assert!(other.notified().now_or_never().is_none());
    }

    #[test]
    fn a_reader_is_woken_for_what_is_stored_in_its_queues_while_it_watches() {
        let (waiters, woken) = (AppendWaiters::default(), Arc::new(Notify::new()));
        let wakes = |queue, outcome: &Outcome| {
            let (queue, block) = (QueueId::new(queue), BlockSpan { position: 0, length: 1 });
            let publish =
                Command::Publish { queue, producer: None, count: 1, block, runs: Vec::new(), partitions: 0 };
            waiters.wake(&[publish], std::slice::from_ref(outcome), 0);
            woken.notified().now_or_never().is_some()
        };
        let stored = Outcome::Published { first_offset: Offset::ZERO, count: 1, duplicate: false };
        let watch = waiters.watch([1, 9].map(QueueId::new).into_iter(), &woken);
        assert!(wakes(1, &stored) && wakes(9, &stored));
        assert!(!wakes(17, &stored) && !wakes(1, &Outcome::QueueFull));
        drop(watch);
        assert!(!wakes(1, &stored));
    }
}
