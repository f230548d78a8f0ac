//! The messages that a group has parked: they exhausted their attempts, and wait for an operator or for their time to
//! end.

use skein_proto::ids::Offset;

use crate::{
    broker::rewind::Restamp,
    offsets::{OffsetRange, OffsetRuns},
};

/// The most separate ranges of parked messages in a group. With the acked ranges between them, these take some 5 MB of
/// memory, and 2 MB in each checkpoint of the group.
pub const PARKED_RANGES_MAX: usize = 65_536;

/// Neighbours that are parked within the same one of this many parts of the parking time form one range, which has the
/// later time. So an outage that parks a whole backlog takes few ranges, and no message goes early.
const TIME_PARTS: u64 = 64;

/// Parked messages, each with the core's time when it was parked.
#[derive(Debug, Default)]
pub(super) struct ParkedMessages(pub(super) OffsetRuns<u64>);

impl ParkedMessages {
    pub(super) fn push(&mut self, range: OffsetRange, now_ms: u64, park_ms: u64) {
        let part = |at_ms: u64| at_ms / (park_ms / TIME_PARTS).max(1);
        let before = range.first.get().checked_sub(1).map(Offset::new);
        for neighbour in before.into_iter().chain([range.end()]) {
            if let Some((run, &at_ms)) = self.0.get(neighbour)
                && part(at_ms) == part(now_ms)
            {
                self.0.insert(run, now_ms);
            }
        }
        self.0.insert(range, now_ms);
    }

    /// Returns whether any time has changed.
    pub(super) fn restamp(&mut self, restamp: &Restamp) -> bool {
        let inside = self.0.iter().filter(|(_, at_ms)| restamp.times_ms.contains(at_ms));
        let ranges: Vec<_> = inside.map(|(range, _)| range).collect();
        ranges.iter().for_each(|range| self.0.insert(*range, restamp.to_ms));
        !ranges.is_empty()
    }

    /// Returns the range with the lowest offsets, if there are too many.
    pub(super) fn excess(&self) -> Option<OffsetRange> {
        self.0.first().filter(|_| self.0.run_count() > PARKED_RANGES_MAX).map(|(range, _)| range)
    }

    /// Returns the messages that have been parked for `park_ms`.
    pub(super) fn expired(&self, now_ms: u64, park_ms: u64) -> impl Iterator<Item = OffsetRange> {
        let expired = self.0.iter().filter(move |(_, at_ms)| at_ms.saturating_add(park_ms) <= now_ms);
        expired.map(|(range, _)| range)
    }

    /// Removes and returns up to `count_max` messages of a range, lowest first.
    pub(super) fn take(&mut self, within: OffsetRange, mut count_max: u64) -> Vec<OffsetRange> {
        let parts = self.0.overlapping(within).map_while(|(part, _)| {
            let count = part.count.min(count_max);
            count_max -= count;
            (count > 0).then(|| OffsetRange::new(part.first, count))
        });
        let parts: Vec<_> = parts.collect();
        parts.iter().for_each(|part| self.0.remove(*part));
        parts
    }
}
