//! The invariants of a group's messages: each is in one state.

use skein_proto::ids::Offset;

use super::Group;
use crate::{
    invariants::{Verdict, are_disjoint_in, require},
    offsets::{OffsetRange, OffsetSet},
};

impl Group {
    /// Returns about how many items [`Group::verify`] looks at.
    pub(in crate::dispatch) fn item_count(&self) -> usize {
        let ranges: usize =
            [&self.leased, &self.returning, &self.skipped].into_iter().map(OffsetSet::range_count).sum();
        // A message with a key is in several trees.
        ranges + self.ready.run_count() + self.delayed.run_count() + 4 * self.keys.entry_count()
    }

    pub(in crate::dispatch) fn verify(&self) -> Verdict {
        let Self { ready, keys, delayed, leased, returning, skipped, .. } = self;
        require(self.fresh_from <= self.next_offset, "fresh messages begin after the end")?;
        let are_consistent = ready.is_consistent()
            && delayed.is_consistent()
            && returning.is_consistent()
            && skipped.is_consistent();
        require(are_consistent, "ranges are out of order or miscounted")?;
        let waiting = ready.in_order().chain(keys.waiting()).chain(delayed.iter().map(|(range, _)| range));
        let states = waiting.chain(leased.iter()).chain(returning.iter());
        let (sorted, fresh) = OffsetRange::between(Offset::ZERO, self.next_offset).split_at(self.fresh_from);
        require(are_disjoint_in(sorted, states), "a message is in two states")?;
        require(are_disjoint_in(fresh, skipped.iter()), "a skipped message is not fresh")?;
        keys.verify(|offset| {
            leased.contains(offset) || returning.contains(offset) || delayed.get(offset).is_some()
        })
    }
}
