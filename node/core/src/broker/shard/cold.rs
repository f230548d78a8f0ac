//! Registers cold objects.

use super::{Outcome, QueueId, Shard};
use crate::broker::ColdExtent;

impl Shard {
    /// Ignores an object whose upload began below the floor: the collector may have taken it for an orphan.
    pub(super) fn offload(&mut self, index: u64, extents: &[(QueueId, ColdExtent)]) -> Outcome {
        let floor = std::mem::replace(&mut self.cold_floor, index);
        for (id, extent) in extents {
            if (floor..index).contains(&extent.object.index)
                && extent.end_index() <= index
                && let Some(queue) = self.change_queue(*id)
            {
                queue.offload(extent);
            }
        }
        Outcome::Settled
    }
}
