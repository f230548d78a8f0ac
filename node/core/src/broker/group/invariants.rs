//! The invariants of a group: each message is in one state, and each dead letter has its own sequence.

use skein_proto::ids::Offset;

use super::Group;
use crate::{
    invariants::{Verdict, are_disjoint_in, require},
    offsets::{OffsetRange, OffsetSet},
};

impl Group {
    /// Returns about how many items [`Group::verify`] looks at.
    pub(in crate::broker) fn item_count(&self) -> usize {
        self.settled_range_count() + self.returned.run_count() + self.dead_letters.run_count()
    }

    pub(in crate::broker) fn verify(&self, next_offset: Offset) -> Verdict {
        let Self { acked, returned, parked, dead_letters, .. } = self;
        let are_consistent = acked.is_consistent() && returned.is_consistent() && parked.0.is_consistent();
        require(are_consistent, "a group's ranges are out of order or miscounted")?;
        require(self.has_true_floor(), "a group has acked the message at its floor")?;
        let dead = || dead_letters.runs().map(|run| run.range);
        let states = acked
            .iter()
            .chain(dead())
            .chain(returned.iter().map(|(range, _)| range))
            .chain(parked.0.iter().map(|(range, _)| range));
        let bounds = OffsetRange::between(self.acked_floor, next_offset);
        require(are_disjoint_in(bounds, states), "a group has a message in two states, or out of bounds")?;
        require(
            dead().collect::<OffsetSet>() == dead_letters.offsets,
            "dead letters disagree with their index",
        )?;
        let sequences = dead_letters.runs().flat_map(|run| {
            let first = run.first_sequence.get();
            [first, first.saturating_add(run.range.count)]
        });
        require(
            sequences.chain([dead_letters.next.get()]).is_sorted(),
            "a dead letter's sequence is used twice",
        )
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::ids::GroupId;

    use super::*;

    #[test]
    fn a_message_that_is_both_acked_and_parked_is_found() {
        let (range, end) = (OffsetRange::new(Offset::new(3), 2), Offset::new(9));
        let mut group = Group::new(GroupId::new(1), "workers".into(), Offset::ZERO, &[]);
        group.ack(range, end);
        assert_eq!(group.verify(end), Ok(()));
        group.parked.0.insert(range, 0);
        assert_eq!(group.verify(end), Err("a group has a message in two states, or out of bounds"));
    }
}
