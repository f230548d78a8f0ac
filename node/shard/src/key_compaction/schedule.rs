//! Decides when a queue is compacted, and which of its tombstones are due. Pure.
//!
//! A pass reads the clean part again. It is soon due if the uncleaned part is as large, so that the work is linear in
//! what is published. Otherwise it waits so long that reading the clean part takes a small share of the time.

use std::{collections::VecDeque, time::Duration};

use skein_node_core::offsets::OffsetRange;
use skein_node_env::clock::millis;
use skein_proto::ids::Offset;

use super::pass::Summary;

/// How much a pass reads in a second. The unit of cost is a byte.
const COST_PER_S: u64 = 64 << 20;

/// The fixed cost per message, added to its size: finding it, hashing its key, and looking that up.
const MESSAGE_COST: u64 = 128;

/// The least wait for a pass, in which a burst of messages ends.
const WAIT_MS_MIN: u64 = 2_000;

/// Passes that have little to do take one part in so many of the time.
const IDLE_PARTS: u64 = 100;

/// The wait after messages could not be read.
const RETRY_AFTER_MS: u64 = 30_000;

/// A tombstone stays up to one part in so many longer than it must. Bounds the marks, and the passes for tombstones.
const MARK_PARTS: u64 = 16;

/// The queue state that the schedule depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueueView {
    pub(super) cleaned_below: Offset,
    /// The uncleaned messages that are older than the queue's lag, and not in its active segment.
    pub(super) old: OffsetRange,
    pub(super) next: Offset,
    /// When the next message will be that old.
    pub(super) next_old_in_ms: Option<u64>,
    /// Tombstones from here on stay, however old they are.
    pub(super) spared_from: Offset,
    pub(super) message_count: u64,
    pub(super) bytes: u64,
    pub(super) tombstone_ms: u64,
}

/// A leader's compaction schedule for one queue. Times are by the monotonic clock.
#[derive(Debug)]
pub(super) struct Schedule {
    /// By each time, the queue was clean below the offset. A tombstone's time counts from there and not from its
    /// publishing: until then, a reader could still get the message that it deletes. A new leader counts anew.
    marks: VecDeque<(Offset, u64)>,
    /// When the last mark was added. For a while, it is moved instead of adding another.
    marked_at_ms: u64,
    last: Summary,
    /// Since when there is work.
    waiting_since_ms: Option<u64>,
    not_before_ms: u64,
}

pub(super) const fn cost_of(bytes: u64, message_count: u64) -> u64 {
    bytes.saturating_add(message_count.saturating_mul(MESSAGE_COST))
}

pub(super) const fn time_for(cost: u64) -> Duration {
    Duration::from_micros(cost.saturating_mul(1_000) / (COST_PER_S / 1_000))
}

/// Returns `whole * part / all`.
fn share(whole: u64, part: u64, all: u64) -> u64 {
    u64::try_from(u128::from(whole) * u128::from(part) / u128::from(all.max(1))).unwrap_or(whole)
}

impl Schedule {
    pub(super) fn new(view: &QueueView) -> Self {
        let clean_count = view.message_count.saturating_sub(view.next.since(view.old.first));
        let last = Summary {
            clean_cost: share(cost_of(view.bytes, view.message_count), clean_count, view.message_count),
            // Any message that an earlier leader has left may be one.
            first_tombstone: (view.cleaned_below > Offset::ZERO).then_some(Offset::ZERO),
            first_unmapped: None,
        };
        Self { marks: VecDeque::new(), marked_at_ms: 0, last, waiting_since_ms: None, not_before_ms: 0 }
    }

    /// Returns when a pass is due, or the queue has to be looked at again. `None`: not before the queue changes.
    pub(super) fn due_at_ms(&mut self, view: &QueueView, now_ms: u64) -> Option<u64> {
        self.mark(view, now_ms);
        let tombstone_due_ms =
            self.last.first_tombstone.filter(|first| *first < view.spared_from).and_then(|first| {
                let (_, at_ms) = self.marks.iter().find(|(below, _)| *below > first)?;
                Some(at_ms.saturating_add(view.tombstone_ms))
            });
        let next_old_ms = view.next_old_in_ms.map(|in_ms| now_ms.saturating_add(in_ms.max(1)));
        if view.old.is_empty() && tombstone_due_ms.is_none_or(|due_ms| due_ms > now_ms) {
            self.waiting_since_ms = None;
            return tombstone_due_ms.into_iter().chain(next_old_ms).min();
        }
        let cost = cost_of(view.bytes, view.message_count);
        let clean_cost = self.last.clean_cost.min(cost);
        let old_cost = share(cost - clean_cost, view.old.count, view.next.since(view.old.first));
        let idle_ms = if old_cost >= clean_cost { 0 } else { millis(time_for(clean_cost)) * IDLE_PARTS };
        let due_ms = *self.waiting_since_ms.get_or_insert(now_ms) + WAIT_MS_MIN + idle_ms;
        Some(due_ms.max(self.not_before_ms).min(next_old_ms.unwrap_or(u64::MAX)))
    }

    pub(super) fn tombstones_due_below(&self, view: &QueueView, now_ms: u64) -> Offset {
        let due =
            self.marks.iter().take_while(|(_, at_ms)| at_ms.saturating_add(view.tombstone_ms) <= now_ms);
        due.last().map_or(Offset::ZERO, |(below, _)| view.spared_from.min(*below))
    }

    /// Returns where the due tombstones lie that the next pass must map again.
    pub(super) fn unmapped_tombstones(&self, view: &QueueView, now_ms: u64) -> OffsetRange {
        let end = self.tombstones_due_below(view, now_ms).min(view.cleaned_below);
        OffsetRange::between(self.last.first_unmapped.unwrap_or(end).min(end), end)
    }

    pub(super) const fn passed(&mut self, summary: Summary) {
        (self.last, self.waiting_since_ms) = (summary, None);
    }

    /// Notes a pass whose last command may have been applied or not.
    pub(super) const fn interrupted(&mut self) {
        (self.last.first_tombstone, self.waiting_since_ms) = (Some(Offset::ZERO), None);
    }

    pub(super) const fn failed(&mut self, now_ms: u64) {
        self.not_before_ms = now_ms + RETRY_AFTER_MS;
    }

    fn mark(&mut self, view: &QueueView, now_ms: u64) {
        if self.marks.back().is_some_and(|(below, _)| *below > view.cleaned_below) {
            self.marks.clear();
        }
        let is_recent = now_ms <= self.marked_at_ms.saturating_add(view.tombstone_ms / MARK_PARTS);
        match self.marks.back_mut() {
            Some((below, _)) if *below == view.cleaned_below => {}
            Some(last) if is_recent => *last = (view.cleaned_below, now_ms),
            _ => {
                self.marks.push_back((view.cleaned_below, now_ms));
                self.marked_at_ms = now_ms;
            }
        }
        while self.marks.get(1).is_some_and(|(_, at_ms)| at_ms.saturating_add(view.tombstone_ms) <= now_ms) {
            self.marks.pop_front();
        }
    }
}
