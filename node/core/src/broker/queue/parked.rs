//! Finds the parked messages of a queue's groups, and ends their parking.

use skein_proto::ids::{GroupId, Offset};

use super::Queue;
use crate::{
    broker::{Group, Unpark, group::ReturnOutcome, rewind::Restamp},
    offsets::OffsetRange,
};

impl Queue {
    /// Whether any group has parked messages.
    pub fn has_parked(&self) -> bool {
        self.groups().any(|group| group.parked_count() > 0)
    }

    /// Returns the first parked messages from `from` on, of one group or of any, and when they were parked.
    pub fn next_parked(&self, group: Option<GroupId>, from: Offset) -> Option<(OffsetRange, u64)> {
        let rest = OffsetRange::between(from, self.next_offset);
        let groups = self.groups().filter(|each| group.is_none_or(|id| id == each.id()));
        groups.filter_map(|group| group.parked_in(rest).next()).min_by_key(|(range, _)| range.first)
    }

    pub(in crate::broker) fn has_expired_parked(&self, now_ms: u64) -> bool {
        self.groups().any(|group| group.has_expired_parked(now_ms, self.settings.park_ms))
    }

    /// Replaces the times at which messages were parked. Returns whether any has changed.
    pub(in crate::broker) fn restamp_parked(&mut self, restamp: &Restamp) -> bool {
        let groups = self.groups.iter_mut();
        let changed: Vec<_> =
            groups.filter_map(|(&id, group)| group.restamp_parked(restamp).then_some(id)).collect();
        self.changed_groups.extend(&changed);
        !changed.is_empty()
    }

    /// Drops the messages that have been parked for as long as the queue allows.
    pub(in crate::broker) fn drop_expired_parked(&mut self, now_ms: u64) -> Vec<(GroupId, ReturnOutcome)> {
        let (park_ms, next_offset) = (self.settings.park_ms, self.next_offset);
        let due = self.groups().filter(|group| group.has_expired_parked(now_ms, park_ms));
        let due: Vec<_> = due.map(Group::id).collect();
        let dropped = due.into_iter().filter_map(|id| {
            let taken =
                self.change_group(id, |group| group.drop_expired_parked(now_ms, park_ms, next_offset))?;
            self.free_holes(taken.dropped.iter().copied());
            Some((id, taken))
        });
        dropped.collect()
    }

    /// Makes parked messages deliverable again, or acks them. Returns which, by group; `None` for an unknown group.
    pub(in crate::broker) fn unpark(&mut self, unpark: Unpark) -> Option<Vec<(GroupId, OffsetRange)>> {
        let Unpark { group, within, mut count_max, discard } = unpark;
        let ids: Vec<_> = match group {
            Some(id) => vec![id],
            None => self.groups().filter(|group| group.parked_count() > 0).map(Group::id).collect(),
        };
        let next_offset = self.next_offset;
        let mut unparked = Vec::new();
        for id in ids {
            let ranges = self.change_group(id, |group| {
                let ranges = group.unpark(within, count_max);
                ranges.iter().filter(|_| discard).for_each(|range| group.ack(*range, next_offset));
                ranges
            })?;
            if discard {
                self.free_holes(ranges.iter().copied());
            }
            count_max -= ranges.iter().map(|range| range.count).sum::<u64>();
            unparked.extend(ranges.into_iter().map(|range| (id, range)));
        }
        Some(unparked)
    }
}
