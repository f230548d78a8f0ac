//! The messages that a group can deliver now, by priority.

use std::collections::{BTreeMap, btree_map::Entry};

use skein_node_planted::{Bug, is_planted};

use crate::offsets::{OffsetRange, OffsetRuns};

/// Messages with the attempts so far, the highest priority first, and the lowest offset first within a priority. Lower
/// priorities can have a share of their own: while they wait, one in every few messages is the one with the lowest
/// offset among them.
#[derive(Debug)]
pub(super) struct PriorityQueues {
    /// No queue is empty.
    by_priority: BTreeMap<u8, OffsetRuns<u32>>,
    /// The share of lower priorities.
    lower_percent: u32,
    /// The share still owed to lower priorities, in hundredths of a message. Less than 100.
    owed_percent: u32,
}

impl PriorityQueues {
    pub(super) const fn new(lower_percent: u32) -> Self {
        Self { by_priority: BTreeMap::new(), lower_percent, owed_percent: 0 }
    }

    /// Changes the share of lower priorities. They are owed nothing from before.
    pub(super) fn set_lower_percent(&mut self, percent: u32) {
        if percent != self.lower_percent {
            self.lower_percent = percent;
            self.owed_percent = 0;
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.by_priority.values().map(OffsetRuns::len).sum()
    }

    pub(super) fn run_count(&self) -> usize {
        self.by_priority.values().map(OffsetRuns::run_count).sum()
    }

    /// Whether the fields are as their comments say.
    pub(super) fn is_consistent(&self) -> bool {
        self.owed_percent < 100
            && self.by_priority.values().all(|queue| !queue.is_empty() && queue.is_consistent())
    }

    /// Whether there are messages of several priorities, so that the delivery order matters.
    pub(super) fn are_several(&self) -> bool {
        self.by_priority.len() > 1
    }

    /// Whether lower priorities have a share of their own.
    pub(super) const fn are_shared(&self) -> bool {
        self.lower_percent > 0
    }

    /// Returns all messages, with their attempts and priority; within a priority, the lowest offsets first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (OffsetRange, u32, u8)> {
        self.by_priority.iter().flat_map(|(&priority, queue)| {
            queue.iter().map(move |(range, &attempts)| (range, attempts, priority))
        })
    }

    /// Returns all messages: the highest priority first, and then the lowest offsets.
    pub(super) fn in_order(&self) -> impl Iterator<Item = OffsetRange> {
        self.by_priority.values().rev().flat_map(|queue| queue.iter().map(|(range, _)| range))
    }

    pub(super) fn clear(&mut self) {
        self.by_priority.clear();
    }

    /// Returns the messages that come next, with their attempts.
    pub(super) fn first(&self) -> Option<(OffsetRange, u32)> {
        let (range, &attempts) = self.by_priority.get(&self.next_priority()?)?.first()?;
        let count_max = if self.lower_percent == 0 || self.by_priority.len() < 2 {
            u64::MAX
        } else {
            // One message of a lower priority, or as many of the highest priority as come before the next lower one.
            (100 - self.lower_percent)
                .saturating_sub(self.owed_percent)
                .div_ceil(self.lower_percent)
                .max(1)
                .into()
        };
        Some((OffsetRange::new(range.first, range.count.min(count_max)), attempts))
    }

    /// Returns the priority of the next messages.
    fn next_priority(&self) -> Option<u8> {
        let (&highest, _) = self.by_priority.last_key_value()?;
        if self.lower_percent == 0 || self.owed_percent < 100 - self.lower_percent {
            return Some(highest);
        }
        let lower = self.by_priority.range(..highest);
        let oldest = lower.min_by_key(|(_, queue)| queue.first().map(|(range, _)| range.first));
        Some(oldest.map_or(highest, |(&priority, _)| priority))
    }

    /// Returns the parts of a range that can be delivered, lowest offsets first.
    pub(super) fn overlapping(&self, range: OffsetRange) -> Vec<(OffsetRange, u32)> {
        let parts = self.by_priority.values().flat_map(|queue| queue.overlapping(range));
        let mut parts: Vec<_> = parts.map(|(part, &attempts)| (part, attempts)).collect();
        parts.sort_unstable_by_key(|(part, _)| part.first);
        parts
    }

    /// Adds messages, none of which may be there already.
    pub(super) fn insert(&mut self, range: OffsetRange, attempts: u32, priority: u8) {
        let priority = if is_planted(Bug::PriorityIgnored) { 0 } else { priority };
        if !range.is_empty() {
            self.by_priority.entry(priority).or_default().insert(range, attempts);
        }
    }

    /// Removes messages of the run that comes next. Unlike [`PriorityQueues::remove`], looks only into its queue.
    pub(super) fn take_first(&mut self, range: OffsetRange) {
        let Some(priority) = self.next_priority() else { return };
        let is_highest = self.by_priority.last_key_value().is_some_and(|(&highest, _)| highest == priority);
        if !is_highest {
            self.owed_percent -= 100 - self.lower_percent;
        } else if self.by_priority.len() > 1 {
            // The range never extends past the point at which the lower priorities are due.
            let count = u32::try_from(range.count).unwrap_or(u32::MAX);
            self.owed_percent += count.saturating_mul(self.lower_percent);
        }
        if let Entry::Occupied(mut queue) = self.by_priority.entry(priority) {
            queue.get_mut().remove(range);
            if queue.get().is_empty() {
                queue.remove();
            }
        }
    }

    pub(super) fn remove(&mut self, range: OffsetRange) {
        self.by_priority.retain(|_, queue| {
            queue.remove(range);
            !queue.is_empty()
        });
    }
}
