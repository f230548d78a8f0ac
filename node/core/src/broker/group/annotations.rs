//! The encoded annotations of a group's unacked messages. The leader merges them.

use std::collections::BTreeMap;

use bytes::Bytes;
use skein_proto::ids::Offset;

use crate::offsets::OffsetRange;

/// The most that a group's annotations cost together. Each checkpoint of the group saves all of them.
pub const ANNOTATIONS_COST_MAX: usize = 1 << 20;

/// Returns about how many bytes it takes to keep a message's annotations.
pub const fn annotations_cost(encoded: &[u8]) -> usize {
    encoded.len() + 64
}

#[derive(Debug, Default)]
pub(super) struct Annotated {
    pub(super) by_offset: BTreeMap<Offset, Bytes>,
    pub(super) cost: usize,
}

impl Annotated {
    pub(super) fn restore(by_offset: &BTreeMap<Offset, Bytes>) -> Self {
        let mut restored = Self::default();
        for (offset, encoded) in by_offset {
            restored.set(*offset, encoded);
        }
        restored
    }

    /// Keeps a copy, since a slice would keep a whole log entry in memory. Beyond the limit, the earlier ones stay.
    pub(super) fn set(&mut self, offset: Offset, encoded: &[u8]) {
        let freed = self.by_offset.get(&offset).map_or(0, |old| annotations_cost(old));
        let cost = self.cost - freed + annotations_cost(encoded);
        if cost <= ANNOTATIONS_COST_MAX {
            self.cost = cost;
            self.by_offset.insert(offset, Bytes::copy_from_slice(encoded));
        }
    }

    pub(super) fn remove(&mut self, range: OffsetRange) {
        for (_, encoded) in self.by_offset.extract_if(range.first..range.end(), |_, _| true) {
            self.cost -= annotations_cost(&encoded);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_holds_and_a_full_group_is_restored() {
        let (mut kept, half) = (Annotated::default(), vec![0; ANNOTATIONS_COST_MAX / 2 - 64]);
        for offset in [0, 0, 1, 2] {
            kept.set(Offset::new(offset), &half);
        }
        assert_eq!(
            (kept.by_offset.len(), Annotated::restore(&kept.by_offset).cost),
            (2, ANNOTATIONS_COST_MAX)
        );
    }
}
