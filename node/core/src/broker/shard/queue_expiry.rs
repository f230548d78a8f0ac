//! Retires queues that are no longer used. Their shard does so first, since only it knows the order of events;
//! then the catalog deletes them, and the shard closes them like any other.

use skein_proto::ids::QueueId;

use super::{Event, Outcome, Shard};

impl Shard {
    /// Retires a queue, which then accepts no more changes, unless it was used since the entry at `used_index`.
    pub(super) fn retire_queue(&mut self, id: QueueId, used_index: u64) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id).filter(|_| !self.staging.has(id)) else {
            return Outcome::QueueNotFound;
        };
        if !queue.retire(used_index) {
            return Outcome::StillUsed;
        }
        self.changed_queues.insert(id);
        self.note(Event::QueueClosed { queue: id });
        Outcome::Retired
    }

    /// Makes a retired queue continue as it was.
    pub(super) fn revive_queue(&mut self, id: QueueId) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id).filter(|_| !self.staging.has(id)) else {
            return Outcome::QueueNotFound;
        };
        queue.revive();
        self.changed_queues.insert(id);
        self.note(Event::QueueOpened { queue: id });
        self.note_groups(id);
        Outcome::Revived
    }
}
