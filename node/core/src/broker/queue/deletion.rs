//! Deletes messages that a command names: all before an offset, or those that compaction by key has found dead.

use skein_proto::ids::{GroupId, Offset};

use super::Queue;
use crate::{
    broker::{Loss, Outcome},
    offsets::{OffsetRange, OffsetSet},
};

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

    /// Drops the blocks whose kept messages are all dead, and acks them for every group.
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
        let ranges = dead.iter().map(|range| self.blocks_inside(range));
        let ranges: Vec<_> = ranges.filter(|range| !range.is_empty()).collect();
        let mut losses = Vec::new();
        for group in self.groups.values_mut() {
            let dropped = group.count_dead_as_dropped(&ranges);
            losses.push((group.id(), Loss { dropped, parked: 0 }));
        }
        self.discard(&ranges);
        CompactionResult { ranges, losses }
    }

    /// Drops ranges of whole blocks, and acks them for every group.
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
