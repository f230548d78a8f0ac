//! Deletes messages that a command names: all before an offset, or those that compaction by key has found dead.

use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, Offset},
};

use super::Queue;
use crate::{
    broker::{Group, GroupRecord, Loss, Outcome},
    offsets::{OffsetRange, OffsetSet},
};

/// The erased messages are saved as the acks of a group with this id, which no real group has.
pub const ERASED_RECORD: GroupId = GroupId::new(u32::MAX);

/// The most separate ranges of erased messages in a queue. They are one record, of some 40 MB then.
pub const ERASED_RANGES_MAX: usize = 1 << 22;

/// The messages that a compaction has dropped.
#[derive(Debug, Default)]
pub(in crate::broker) struct CompactionResult {
    /// Lowest first. They include the holes between the dropped blocks.
    pub(in crate::broker) ranges: Vec<OffsetRange>,
    /// The parked messages and waiting dead letters among them.
    pub(in crate::broker) losses: Vec<(GroupId, Loss)>,
}

impl Queue {
    /// Deletes the messages before an offset, as a purge does with all.
    pub(in crate::broker) fn trim_before(&mut self, offset: Offset) -> Outcome {
        let next_offset = self.next_offset;
        if offset > next_offset {
            return Outcome::PositionAfterEnd { next_offset };
        }
        if offset <= self.log_start_offset() {
            return Outcome::Trimmed;
        }
        for group in self.groups.values_mut().filter(|group| group.acked_floor() < offset) {
            group.ack(OffsetRange::between(Offset::ZERO, offset), next_offset);
            self.changed_groups.insert(group.id());
        }
        self.first_offset = self.next_kept(offset).unwrap_or(next_offset);
        self.length_floor = self.length_floor.max(self.first_offset);
        self.blocks.drop_below(self.first_offset);
        self.change_kafka();
        self.start_log_at(offset);
        self.free_acked();
        self.drop_expired_hidden(0);
        Outcome::Trimmed
    }

    /// Whether compaction erases dead messages in blocks that keep others. If not, they stay.
    pub fn erases_messages(&self) -> bool {
        self.feature_level >= FeatureLevel::ERASED_MESSAGES
    }

    /// Returns the messages that compaction has dropped from blocks that keep others. No reader may get them.
    pub const fn erased(&self) -> &OffsetSet {
        self.blocks.erased()
    }

    /// Drops dead messages, and acks them for every group.
    pub(in crate::broker) fn compact(
        &mut self,
        dead: &[OffsetRange],
        cleaned_below: Offset,
    ) -> CompactionResult {
        if self.settings.compaction.is_none() {
            return CompactionResult::default();
        }
        let cleaned_below = cleaned_below.min(self.stable_offset()).max(self.cleaned_below());
        self.change_kafka().cleaned_below = cleaned_below;
        let retained = OffsetRange::between(self.first_offset, self.stable_offset());
        // Joined first, since a block may lie in several.
        let dead: OffsetSet = dead.iter().map(|range| range.intersect(retained)).collect();
        let ranges: Vec<_> = if self.erases_messages() {
            dead.iter().for_each(|range| self.erase(range));
            dead.iter().collect()
        } else {
            let whole = dead.iter().map(|range| self.blocks_inside(range));
            whole.filter(|range| !range.is_empty()).collect()
        };
        let mut losses = Vec::new();
        for group in self.groups.values_mut() {
            let dropped = group.count_dead_as_dropped(&ranges);
            losses.push((group.id(), Loss { dropped, parked: 0 }));
        }
        self.discard(&ranges);
        if !self.erased().is_empty() {
            // The groups may have acked all other messages of a block.
            self.free_holes(ranges.iter().copied());
        }
        CompactionResult { ranges, losses }
    }

    /// Erases messages, and drops the blocks that have no others left.
    fn erase(&mut self, range: OffsetRange) {
        let whole = self.blocks_inside(range);
        if whole.intersect(range) == range {
            return self.blocks.drop_inside(whole);
        }
        self.blocks.erase(range);
        let first_kept = self.blocks.find(range.first).map(|block| block.first.max(self.first_offset));
        let first = first_kept.filter(|first| self.erased().first_gap(*first) > range.first);
        let run = OffsetRange::between(first.unwrap_or(range.first), self.erased().first_gap(range.first));
        self.blocks.drop_inside(self.blocks_inside(run));
    }

    /// Returns the record under [`ERASED_RECORD`]; `None` if no erased message is kept.
    pub(super) fn erased_record(&self) -> Option<GroupRecord> {
        (!self.erased().is_empty()).then(|| GroupRecord {
            acked: self.erased().iter().collect(),
            ..Group::new(ERASED_RECORD, String::new(), Offset::ZERO, &[]).record()
        })
    }

    /// Returns the erased messages of a checkpoint or a backup.
    pub(super) fn erased_in<'a>(&self, record: &'a GroupRecord) -> Result<&'a [OffsetRange], &'static str> {
        let is_inside = |range: &OffsetRange| range.first < range.end() && range.end() <= self.next_offset;
        match record.acked.iter().all(is_inside) {
            true => Ok(&record.acked),
            false => Err("it has erased messages outside the queue"),
        }
    }

    /// Drops the blocks that lie in these ranges, and acks the ranges for every group.
    pub(super) fn discard(&mut self, ranges: &[OffsetRange]) {
        ranges.iter().for_each(|range| self.blocks.drop_inside(*range));
        self.pass_over(ranges);
    }

    /// Returns a range of kept offsets without the blocks that have other kept messages too.
    fn blocks_inside(&self, range: OffsetRange) -> OffsetRange {
        let first = match self.blocks.find(range.first) {
            Some(block) if block.first.max(self.first_offset) < range.first => block.end(),
            Some(block) => block.first,
            None => range.first,
        };
        OffsetRange::between(first, self.blocks.find(range.end()).map_or(range.end(), |block| block.first))
    }
}
