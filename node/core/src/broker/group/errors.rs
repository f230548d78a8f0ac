//! The last error that a consumer has reported for each unacked message.

use std::collections::BTreeMap;

use skein_proto::ids::Offset;

use crate::offsets::{OffsetRange, OffsetSet};

/// The most that a group's errors cost together. Each checkpoint of the group saves all of them.
pub const ERRORS_COST_MAX: usize = 256 << 10;

/// Returns about how many bytes it takes to keep an error.
pub const fn error_cost(text: &str) -> usize {
    text.len() + 64
}

#[derive(Debug, Default)]
pub(super) struct LastErrors {
    by_offset: BTreeMap<Offset, String>,
    cost: usize,
}

impl LastErrors {
    pub(super) fn restore(by_offset: BTreeMap<Offset, String>) -> Self {
        Self { cost: by_offset.values().map(|text| error_cost(text)).sum(), by_offset }
    }

    pub(super) const fn all(&self) -> &BTreeMap<Offset, String> {
        &self.by_offset
    }

    /// Beyond the limit, the errors of the newest messages go. Those that are about to reach a dead letter go last.
    pub(super) fn add(&mut self, new: &BTreeMap<Offset, String>, dead_letters: &OffsetSet) {
        for (offset, text) in new {
            self.cost += error_cost(text);
            self.cost -= self.by_offset.insert(*offset, text.clone()).map_or(0, |old| error_cost(&old));
        }
        self.evict(|offset| !new.contains_key(&offset) && !dead_letters.contains(offset));
        self.evict(|offset| new.contains_key(&offset));
    }

    pub(super) fn remove(&mut self, range: OffsetRange) {
        for (_, text) in self.by_offset.extract_if(range.first..range.end(), |_, _| true) {
            self.cost -= error_cost(&text);
        }
    }

    fn evict(&mut self, may_go: impl Fn(Offset) -> bool) {
        let mut below = Offset::new(u64::MAX);
        while self.cost > ERRORS_COST_MAX
            && let Some((&offset, _)) = self.by_offset.range(..below).rfind(|(offset, _)| may_go(**offset))
        {
            self.remove(OffsetRange::new(offset, 1));
            below = offset;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_error_displaces_the_newest_retried_one_and_never_a_dead_letters() {
        let (mut errors, text) = (LastErrors::default(), "x".repeat(ERRORS_COST_MAX / 3 - 64));
        let mut add = |offset, dead_count| {
            let dead = std::iter::once(OffsetRange::new(Offset::ZERO, dead_count)).collect();
            errors.add(&[(Offset::new(offset), text.clone())].into(), &dead);
            errors.all().keys().map(|offset| offset.get()).collect::<Vec<_>>()
        };
        assert_eq!([1, 2, 2, 3].map(|offset| add(offset, 1).len()), [1, 2, 2, 3]);
        assert_eq!(add(4, 1), [1, 2, 4]);
        assert_eq!(add(5, 5), [1, 2, 4]);
    }
}
