//! Skips filtered-out messages for groups without consumers; otherwise filtering happens on delivery.

use super::Dispatcher;
use crate::{
    dispatch::{GroupKey, Stored},
    offsets::{OffsetRange, OffsetSet},
};

impl Dispatcher {
    /// Notes that a group's filter has changed.
    pub fn change_filter(&mut self, key: GroupKey, is_filtered: bool) {
        if let Some(group) = self.groups.get_mut(&key) {
            group.is_filtered = is_filtered;
            group.scanned.clear();
            self.work.insert(key);
        }
    }

    /// Schedules a filter scan for a group, if it has no consumers and was not scanned completely.
    pub fn schedule_filter_scan(&mut self, key: GroupKey) {
        if let Some(group) = self.groups.get_mut(&key)
            && !group.unscanned().is_empty()
            && !std::mem::replace(&mut group.is_scan_scheduled, true)
        {
            self.scan_queue.push_back(key);
        }
    }

    /// Returns a filtered group without consumers, and the messages from the first on that was not scanned yet. The
    /// groups take turns.
    pub fn next_filter_scan(&mut self) -> Option<(GroupKey, OffsetRange)> {
        while let Some(key) = self.scan_queue.pop_front() {
            let Some(group) = self.groups.get_mut(&key) else { continue };
            group.is_scan_scheduled = false;
            let range = group.unscanned();
            if !range.is_empty() {
                return Some((key, range));
            }
        }
        None
    }

    /// Notes that a range was scanned for a group, and removes its `unmatched` messages. Returns the removed ones,
    /// which the core has to ack. The rest is leased to a consumer or on its way back to the core, and is scanned again
    /// if it comes back.
    pub fn finish_filter_scan(
        &mut self,
        key: GroupKey,
        range: OffsetRange,
        unmatched: &OffsetSet,
        stored: &dyn Stored,
    ) -> Vec<OffsetRange> {
        let Some(group) = self.groups.get_mut(&key) else { return Vec::new() };
        let taken: OffsetSet = unmatched.iter().flat_map(|part| group.pass_over(part)).collect();
        group.scanned.insert(range);
        self.timers.set(key, group.sort(key.queue, stored), stored);
        // The next messages may be small enough for a consumer for which these were too large.
        self.work.insert(key);
        taken.iter().collect()
    }
}
