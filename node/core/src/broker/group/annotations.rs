//! The encoded annotations of a group's unacked messages. The leader merges them, and keeps them within the limit.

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

    /// Keeps a copy, since a slice would keep a whole log entry in memory.
    pub(super) fn set(&mut self, offset: Offset, encoded: &[u8]) {
        self.cost += annotations_cost(encoded);
        let old = self.by_offset.insert(offset, Bytes::copy_from_slice(encoded));
        self.cost -= old.as_deref().map_or(0, annotations_cost);
    }

    pub(super) fn remove(&mut self, range: OffsetRange) {
        for (_, encoded) in self.by_offset.extract_if(range.first..range.end(), |_, _| true) {
            self.cost -= annotations_cost(&encoded);
        }
    }
}
