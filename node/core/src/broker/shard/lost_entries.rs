//! Lets a shard go on after a loss of entries that its clients and other shards may remember.

use skein_proto::ids::Offset;

use super::Shard;
use crate::broker::{Group, Outcome, Truncation};

impl Shard {
    pub(super) fn begin_epoch(&mut self, index: u64, term: u64, epoch_min: u64, is_prefix: bool) -> Outcome {
        self.epoch.former = is_prefix.then(|| self.epoch.ending_at(index, self.queues()));
        self.epoch.number = self.epoch.number.saturating_add(1).max(epoch_min);
        let ends = self.stored_queues().map(|queue| (queue.id(), queue.next_offset()));
        let ends = ends.filter(|(_, end)| *end > Offset::ZERO).collect();
        self.epoch.note_truncation(Truncation { term, ends });
        for (&id, queue) in self.queues.iter_mut().filter(|(id, _)| !self.staging.has(**id)) {
            for group in Vec::from_iter(queue.groups().map(Group::id)) {
                queue.change_group(group, |group| group.skip_seeks(self.epoch.skipped_seeks()));
            }
            queue.let_producers_resume();
            self.changed_queues.insert(id);
        }
        let outcome = self.home.skip_serials(self.epoch.number);
        self.home.abort_after_loss(self.time);
        outcome.into()
    }
}
