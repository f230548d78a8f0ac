//! Applies the changes of a queue that the fourth feature level has added.

use skein_proto::ids::{Offset, QueueId};

use super::{Batch, Each, Event, Outcome, Shard};
use crate::broker::{FittedPublish, QueueChange};

impl Shard {
    pub(super) fn apply_change(&mut self, index: u64, id: QueueId, change: &QueueChange) -> Outcome {
        let time_ms = self.time_ms();
        match *change {
            QueueChange::Publish(ref publish) => self.publish_fitted(index, id, publish),
            QueueChange::Summarize { group, summary } => {
                match self.change_queue(id).map(|queue| queue.summarize(group, summary)) {
                    Some(true) => Outcome::Settled,
                    Some(false) => Outcome::GroupNotFound,
                    None => Outcome::QueueNotFound,
                }
            }
            QueueChange::Overflow { group, ref ranges, seek_count } => {
                let Some(queue) = self.change_queue(id) else { return Outcome::QueueNotFound };
                let Some(taken) = queue.overflow(group, ranges, seek_count, time_ms) else {
                    return Outcome::GroupNotFound;
                };
                self.note_taken_back(id, group, taken);
                Outcome::Settled
            }
            QueueChange::DeadLettersRouted { group, up_to, ref unroutable, ref postponed } => {
                let Some(queue) = self.change_dead_letters(id) else { return Outcome::QueueNotFound };
                let Some(loss) = queue.dead_letters_routed(group, up_to, unroutable, postponed) else {
                    return Outcome::GroupNotFound;
                };
                self.note_loss(id, Some(group), loss);
                Outcome::DeadLettersMoved
            }
            QueueChange::Retire { if_ends_at } => self.retire_at(id, if_ends_at),
        }
    }

    fn publish_fitted(&mut self, index: u64, id: QueueId, publish: &FittedPublish) -> Outcome {
        let &FittedPublish { producer, block, ref messages, routed, partitions, partial, ref body_lengths } =
            publish;
        let count = u32::try_from(messages.len()).unwrap_or(u32::MAX);
        let batch = Batch { index, time: self.time, span: block, count, runs: &[] };
        let each = Each { producer, routed, messages, partitions, body_lengths };
        self.append(id, batch, |queue| match partial && routed.is_none() {
            true => queue.publish_prefix(each, batch),
            false => queue.publish_each(each, batch),
        })
    }

    fn retire_at(&mut self, id: QueueId, end: Option<Offset>) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::QueueNotFound };
        if !queue.retire_at(end) {
            return Outcome::StillUsed;
        }
        self.changed_queues.insert(id);
        self.note(Event::QueueClosed { queue: id });
        Outcome::Retired
    }
}
