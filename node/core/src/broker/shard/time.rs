//! Advances a shard's time, and [corrects](crate::broker::rewind) it in steps.

use skein_proto::limits::SETTLE_DURATION_MS_MAX;

use super::{Event, Outcome, Shard};
use crate::broker::{Rewind, rewind::Restamp};

/// How many pages one step changes. They stay in memory until the next checkpoint: about 2.5 MiB.
const PAGES_PER_STEP: usize = 512;

impl Shard {
    /// Returns the rewind of its time, until the clocks have reached the former time.
    #[doc(hidden)]
    pub const fn rewind(&self) -> Option<Rewind> {
        self.rewind
    }

    /// Returns the time by which its messages age while the leader's clock shows `now_ms`.
    #[doc(hidden)]
    pub fn aging_ms(&self, now_ms: u64) -> u64 {
        self.rewind.map_or(now_ms, |rewind| rewind.aging_ms(now_ms))
    }

    /// Whether its messages do not age until the leader has proposed another step of a correction.
    #[doc(hidden)]
    pub fn awaits_time_correction(&self, now_ms: u64) -> bool {
        self.rewind.is_some_and(|rewind| rewind.is_over(now_ms))
    }

    /// Returns the time by which the current entry enforces limits of age.
    pub(super) fn limits_ms(&self) -> u64 {
        // Between the steps of a rewind, the highest time is still in the future.
        self.rewind.map_or(self.time.highest_ms, |rewind| rewind.aging_ms(self.time.leader_ms))
    }

    pub(super) fn advance_time(&mut self, leader_ms: u64) {
        let before = self.time;
        self.time = before.at(leader_ms);
        let Some(rewind) = self.rewind else { return };
        self.rewind = rewind.after(before.leader_ms, leader_ms);
        if self.rewind.is_some_and(|now| now != rewind) {
            // The jump is no time that has passed, and must not make the queues forget the ids of their messages.
            (self.time.passed_ms, self.time.passed_at_highest_ms) = (before.passed_ms, before.passed_ms);
        }
    }

    /// Takes one step in undoing a rewind, or else in setting the shard's time to that of the entry.
    pub(super) fn correct_time(&mut self) -> Outcome {
        let (now_ms, highest_ms) = (self.time.leader_ms, self.time.highest_ms);
        if let Some(Rewind { to_ms, undo_to_ms: Some(undo_to_ms), .. }) = self.rewind {
            if self.restamp(&Restamp { times_ms: to_ms..undo_to_ms, to_ms: undo_to_ms }) {
                self.rewind = None;
            }
        } else if now_ms < highest_ms {
            let (from_ms, to_ms) = self.rewind.map_or((highest_ms, now_ms), |earlier| {
                (earlier.from_ms.max(highest_ms), earlier.to_ms.min(now_ms))
            });
            self.rewind = Some(Rewind { from_ms, to_ms, undo_to_ms: None });
            if self.restamp(&Restamp { times_ms: now_ms + 1..u64::MAX, to_ms: now_ms }) {
                (self.time.highest_ms, self.time.passed_at_highest_ms) = (now_ms, self.time.passed_ms);
                self.hasten_redeliveries(highest_ms - now_ms);
            }
        }
        Outcome::TimeCorrected
    }

    /// Corrects the redeliveries that are further away than any delay allows. A nearer one may be right.
    fn hasten_redeliveries(&mut self, by_ms: u64) {
        let after_ms = self.time.leader_ms + u64::from(SETTLE_DURATION_MS_MAX);
        let of_queues = self.queues.iter_mut().flat_map(|(&id, queue)| {
            queue.hasten_redeliveries(after_ms, by_ms).into_iter().map(move |hastened| (id, hastened))
        });
        for (queue, (group, hastened)) in of_queues.collect::<Vec<_>>() {
            self.changed_queues.insert(queue);
            self.note_taken_back(queue, group, hastened);
        }
    }

    /// Replaces the times of some pages, and with the last of them all other times. Returns whether none is left.
    fn restamp(&mut self, restamp: &Restamp) -> bool {
        let (mut pages_left, mut changed) = (PAGES_PER_STEP, Vec::new());
        for (&id, queue) in &mut self.queues {
            // The blocks that a restore has yet to bring could be older than those that were set forward.
            let is_spared = self.staging.has(id) && !restamp.is_backward();
            if !is_spared && queue.restamp_blocks(restamp, &mut pages_left) {
                changed.push(id);
            }
        }
        let is_done = pages_left > 0;
        if is_done {
            self.coordinated.restamp(restamp);
            let queues = self.queues.iter_mut();
            changed.extend(queues.filter_map(|(&id, queue)| queue.restamp_parked(restamp).then_some(id)));
        }
        for queue in changed {
            self.changed_queues.insert(queue);
            if self.queue(queue).is_some_and(|open| !open.is_retired()) {
                // The dispatcher reads again when the messages expire.
                self.note(Event::QueueOpened { queue });
            }
        }
        is_done
    }
}
