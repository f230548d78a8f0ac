//! Tells readers which queues of a shard have grown, and wakes those that wait for them.

use std::{
    collections::VecDeque,
    sync::{Arc, MutexGuard},
};

use skein_node_core::broker::{Command, Outcome, Shard, TransactionCommand};
use skein_node_env::lock::Mutex;
use skein_proto::ids::QueueId;
use tokio::sync::Notify;

/// How many appends are remembered, in 32 KiB. A reader that has missed more looks at all its queues.
const RECENT_MAX: usize = 4_096;

/// The recent appends of one replica, and the readers that wait for more.
#[derive(Default)]
pub(super) struct AppendWaiters(Mutex<State>);

#[derive(Default)]
struct State {
    waiters: Vec<(QueueBits, Arc<Waiter>)>,
    /// The queue of each recent append, oldest first.
    recent: VecDeque<QueueId>,
    append_count: u64,
}

struct Waiter {
    /// Sorted. Empty for all queues.
    queues: Vec<QueueId>,
    woken: Arc<Notify>,
}

/// A set of queues, with one bit for all whose ids hash alike. So an entry costs one instruction for most readers.
type QueueBits = u128;

/// Keeps a reader among those that are woken.
pub struct AppendWatch<'a> {
    waiters: &'a AppendWaiters,
    waiter: Arc<Waiter>,
}

impl AppendWaiters {
    pub(super) fn watch(
        &self,
        queues: impl Iterator<Item = QueueId>,
        woken: &Arc<Notify>,
    ) -> AppendWatch<'_> {
        let mut queues: Vec<_> = queues.collect();
        queues.sort_unstable();
        let bits = if queues.is_empty() { QueueBits::MAX } else { bits_of(&queues) };
        let waiter = Arc::new(Waiter { queues, woken: Arc::clone(woken) });
        self.lock().waiters.push((bits, Arc::clone(&waiter)));
        AppendWatch { waiters: self, waiter }
    }

    pub(super) fn since(&self, seen_count: &mut u64) -> Option<Vec<QueueId>> {
        let state = self.lock();
        let missed = state.append_count - std::mem::replace(seen_count, state.append_count);
        let first = state.recent.len().checked_sub(missed.try_into().ok()?)?;
        Some(state.recent.range(first..).copied().collect())
    }

    /// Wakes the readers of the queues that these commands have appended to, and those of [`resolved_by`].
    pub(super) fn wake(&self, commands: &[Command], outcomes: &[Outcome], resolved: Vec<QueueId>) {
        let mut grown = resolved;
        if !commands.iter().zip(outcomes).all(|(command, outcome)| add_grown(command, outcome, &mut grown)) {
            return self.wake_all();
        }
        if grown.is_empty() {
            return;
        }
        grown.dedup();
        let (bits, mut state) = (bits_of(&grown), self.lock());
        state.append_count += grown.len() as u64;
        for queue in &grown {
            if state.recent.len() == RECENT_MAX {
                state.recent.pop_front();
            }
            state.recent.push_back(*queue);
        }
        for (_, waiter) in state.waiters.iter().filter(|(watched, _)| watched & bits != 0) {
            if waiter.queues.is_empty()
                || grown.iter().any(|queue| waiter.queues.binary_search(queue).is_ok())
            {
                waiter.woken.notify_one();
            }
        }
    }

    /// Notes that any queue may have grown.
    pub(super) fn wake_all(&self) {
        let mut state = self.lock();
        state.recent.clear();
        state.append_count += 1;
        state.waiters.iter().for_each(|(_, waiter)| waiter.woken.notify_one());
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl Drop for AppendWatch<'_> {
    fn drop(&mut self) {
        let waiters = &mut self.waiters.lock().waiters;
        // Readers of busy queues come and go at the end.
        if let Some(place) = waiters.iter().rposition(|(_, waiter)| Arc::ptr_eq(waiter, &self.waiter)) {
            waiters.swap_remove(place);
        }
    }
}

/// Returns the queues whose stable offsets these commands may move. Must be called before they are applied, since the
/// shard then forgets the queues of a resolved transaction.
pub(super) fn resolved_by(shard: &Shard, commands: &[Command]) -> Vec<QueueId> {
    let open = shard.participant().transactions();
    if open.is_empty() {
        return Vec::new();
    }
    let resolved = commands.iter().filter_map(|command| match step_of(command)? {
        TransactionCommand::Resolve { id, .. } => open.get(id),
        _ => None,
    });
    resolved.flat_map(|staged| &staged.queues).copied().collect()
}

fn step_of(command: &Command) -> Option<&TransactionCommand> {
    let Command::Transaction(step) = command else { return None };
    Some(step)
}

/// Adds the queues that a command has appended to. Returns false if they are unknown.
fn add_grown(command: &Command, outcome: &Outcome, grown: &mut Vec<QueueId>) -> bool {
    if !matches!(
        outcome,
        Outcome::Published { .. } | Outcome::Deduplicated { .. } | Outcome::PublishedTogether { .. }
    ) {
        return true;
    }
    match command {
        Command::Publish { queue, .. }
        | Command::PublishEach { queue, .. }
        | Command::Change { queue, .. } => grown.push(*queue),
        Command::PublishTogether { parts, .. } => grown.extend(parts.iter().map(|part| part.queue)),
        _ => match step_of(command) {
            Some(TransactionCommand::Stage { command, .. }) => return add_grown(command, outcome, grown),
            _ => return false,
        },
    }
    true
}

/// The ids of a shard's queues are often a multiple of the number of shards apart.
fn bits_of(queues: &[QueueId]) -> QueueBits {
    queues.iter().fold(0, |bits, queue| bits | 1 << (queue.get().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 57))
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
            waiters.wake(&commands, &shard.apply_entry(entry.head.at(index), &commands), resolved);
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
            waiters.wake(&[publish], std::slice::from_ref(outcome), Vec::new());
            woken.notified().now_or_never().is_some()
        };
        let stored = Outcome::Published { first_offset: Offset::ZERO, count: 1, duplicate: false };
        let watch = waiters.watch([1, 9].map(QueueId::new).into_iter(), &woken);
        assert!(wakes(1, &stored) && wakes(9, &stored));
        assert!(!wakes(17, &stored) && !wakes(1, &Outcome::QueueFull));
        drop(watch);
        assert!(!wakes(1, &stored));
        let _watch = waiters.watch((1..1_000).map(QueueId::new), &woken);
        assert!(!wakes(1_000, &stored), "although all bits are set");
    }

    #[test]
    fn a_reader_learns_what_has_grown_or_that_it_has_missed_too_much() {
        let (waiters, mut seen_count) = (AppendWaiters::default(), 0);
        for count in [2, 0, RECENT_MAX, RECENT_MAX + 1, 1] {
            let grown: Vec<_> = (1..).map(QueueId::new).take(count).collect();
            waiters.wake(&[], &[], grown.clone());
            assert_eq!(waiters.since(&mut seen_count), (count <= RECENT_MAX).then_some(grown));
        }
        waiters.wake_all();
        assert_eq!(waiters.since(&mut seen_count), None);
    }
}
