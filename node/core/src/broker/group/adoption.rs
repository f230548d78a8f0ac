//! Builds a consumer group from the records of a backup.

use skein_proto::ids::{GroupId, Offset, Sequence};

use super::{DeadLetters, Group};
use crate::{
    broker::{
        GroupRecord,
        restore::{COUNT_MAX, VALUE_MAX, require},
    },
    offsets::OffsetRange,
};

/// Far more than any message has had, and far from overflowing.
const ATTEMPTS_MAX: u32 = u32::MAX / 2;

impl Group {
    /// Creates a group without the record's ranges. It was never moved, since no delivery of it is under way.
    pub(in crate::broker) fn staged(id: GroupId, record: &GroupRecord) -> Result<Self, &'static str> {
        let GroupRecord { next_dead_letter, dead_lettered_total, dropped_total, .. } = *record;
        let highest = next_dead_letter.get().max(dead_lettered_total).max(dropped_total);
        require(
            next_dead_letter >= Sequence::FIRST && highest <= COUNT_MAX,
            "a group has impossible counters",
        )?;
        Ok(Self {
            dead_letters: DeadLetters::starting_at(next_dead_letter),
            dead_lettered_total,
            dropped_total,
            is_paused: record.is_paused,
            ..Self::new(id, record.name.clone(), record.acked_floor, &record.filter)
        })
    }

    /// Adds the ranges of a record. A message may be in only one of them.
    pub(in crate::broker) fn adopt_ranges(
        &mut self,
        record: &GroupRecord,
        next_offset: Offset,
    ) -> Result<(), &'static str> {
        for &range in &record.acked {
            self.require_untouched(range, next_offset)?;
            require(range.first > self.acked_floor, "a group has acked the message at its floor")?;
            self.acked.insert(range);
        }
        for &(range, returned) in &record.returned {
            self.require_untouched(range, next_offset)?;
            let is_possible = returned.attempts <= ATTEMPTS_MAX && returned.not_before_ms <= VALUE_MAX;
            require(is_possible, "a group has an impossible attempt")?;
            self.returned.insert(range, returned);
        }
        for &run in &record.dead_letters {
            self.require_untouched(run.range, next_offset)?;
            let is_possible = self.dead_letters.may_follow(run) && run.given_up.at_ms <= VALUE_MAX;
            require(is_possible, "a group has impossible dead letters")?;
            self.dead_letters.put(run);
        }
        for &(range, at_ms) in &record.parked {
            self.require_untouched(range, next_offset)?;
            // There may be more ranges than parking allows: taking a message out of one splits it.
            require(at_ms <= VALUE_MAX, "a group has impossible parked messages")?;
            self.parked.0.insert(range, at_ms);
        }
        for (&offset, encoded) in &record.annotations {
            if (self.acked_floor..next_offset).contains(&offset) && !self.acked.contains(offset) {
                self.annotated.set(offset, encoded);
            }
        }
        Ok(())
    }

    fn require_untouched(&self, range: OffsetRange, next_offset: Offset) -> Result<(), &'static str> {
        let is_inside = !range.is_empty() && range.first >= self.acked_floor && range.end() <= next_offset;
        require(is_inside, "a group has messages outside the queue")?;
        let is_untouched = !self.acked.intersects(range)
            && self.returned.overlapping(range).next().is_none()
            && self.dead_in(range).next().is_none();
        require(is_untouched, "a group says two things of one message")
    }
}
