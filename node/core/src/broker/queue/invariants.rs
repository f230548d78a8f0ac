//! The invariants of a queue: its offsets agree with its blocks, and it keeps what its groups need.

use super::{Group, Queue};
use crate::{
    broker::Retention,
    invariants::{Verdict, require},
    offsets::OffsetRange,
};

/// Checking an empty queue or group costs about as much as so many items.
const BASE_ITEMS: usize = 4;

impl Queue {
    /// Returns about how many items [`Queue::verify`] looks at.
    pub(in crate::broker) fn item_count(&self) -> usize {
        let groups: usize = self.groups().map(|group| BASE_ITEMS + group.item_count()).sum();
        BASE_ITEMS + groups + self.blocks.item_count() + self.producers.len()
    }

    pub(in crate::broker) fn verify(&self) -> Verdict {
        let Self { first_offset, length_floor, next_offset, .. } = *self;
        require([first_offset, length_floor, next_offset].is_sorted(), "its offsets are out of order")?;
        let stored = self.blocks.verify()?;
        let begins = self
            .blocks
            .front()
            .map_or(first_offset == next_offset, |front| (front.first..front.end).contains(&first_offset));
        require(begins, "it does not begin in its first block")?;
        require(stored.end() <= Some(next_offset), "it has blocks after its end")?;
        for (&id, group) in &self.groups {
            require(id == group.id() && id < self.next_group, "a group has a wrong id")?;
            require((first_offset..=next_offset).contains(&group.acked_floor()), "a group lies outside it")?;
            group.verify(next_offset)?;
            let mut unacked = group.unacked_in(OffsetRange::between(first_offset, next_offset));
            require(
                unacked.all(|range| stored.first_gap(range.first) >= range.end()),
                "an unacked message is gone",
            )?;
        }
        if self.settings.retention == Retention::UntilAcked {
            let floor = self.groups().map(Group::acked_floor).min();
            require(floor.is_none_or(|floor| floor == first_offset), "it keeps messages below all floors")?;
        }
        self.verify_transactions()?;
        require(self.producers.is_consistent(), "its producers disagree with their index or counter")?;
        require(self.ids.is_consistent(), "its deduplication window disagrees with its index")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skein_proto::{
        features::FeatureLevel,
        ids::{Offset, QueueId},
    };

    use super::*;
    use crate::broker::{Block, BlockSpan, Position, Properties};

    #[test]
    fn freeing_an_unacked_block_is_found() {
        let mut queue = Queue::new(QueueId::new(1), "jobs".into(), Arc::default(), 0, 0, FeatureLevel::FIRST);
        queue.create_group("workers", Position::First, &[]);
        for index in 0..3 {
            let (span, properties) = (BlockSpan { position: 0, length: 9 }, Properties::default());
            queue.blocks.push(Block {
                index,
                first: Offset::new(index),
                published_at_ms: 0,
                span,
                count: 1,
                properties,
            });
        }
        assert_eq!(queue.verify(), Err("it has blocks after its end"));
        queue.next_offset = Offset::new(3);
        assert_eq!(queue.verify(), Ok(()));
        queue.blocks.drop_inside(OffsetRange::new(Offset::new(1), 1));
        assert_eq!(queue.verify(), Err("an unacked message is gone"));
    }
}
