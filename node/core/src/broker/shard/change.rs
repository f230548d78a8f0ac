//! Applies the changes of a queue that were added from feature level 4 on.

use skein_proto::ids::{GroupId, Offset, QueueId};

use super::{Batch, Event, Outcome, PerMessageBatch, Shard};
use crate::{
    broker::{FittedPublish, Group, QueueChange, RecordsPublish},
    offsets::OffsetRange,
};

impl Shard {
    pub(super) fn apply_change(&mut self, index: u64, id: QueueId, change: &QueueChange) -> Outcome {
        let time_ms = self.time_ms();
        match *change {
            QueueChange::Publish(ref publish) => self.publish_fitted(index, id, publish, None),
            QueueChange::PublishToGroup { ref publish, ref group } => {
                let Some(queue) = self.queue(id) else { return self.refusal(id) };
                match queue.group_for_redrive(group).map(|group| group.map(Group::id)) {
                    Ok(recipient) => self.publish_fitted(index, id, publish, recipient),
                    Err(refused) => refused,
                }
            }
            QueueChange::Redriven { ref ranges } => {
                let Some(queue) = self.change_queue(id) else { return Outcome::QueueNotFound };
                queue.mark_redriven(ranges);
                Outcome::Settled
            }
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
            QueueChange::PublishRecords(ref records) => self.publish_records(index, id, records),
            QueueChange::TrimBefore { offset } => self.trim_before(id, offset),
            QueueChange::Compact { ref dead, cleaned_below } => self.compact(id, dead, cleaned_below),
            QueueChange::Measured { range, overhead_bytes } => {
                let Some(queue) = self.change_queue(id) else { return self.refusal(id) };
                queue.note_measured(range, overhead_bytes);
                // Its leader applies the limit anew.
                self.note(Event::QueueOpened { queue: id });
                Outcome::Settled
            }
            QueueChange::Failed { group, ref errors, ref annotations, seek_count } => {
                let Some(queue) = self.change_queue(id) else { return Outcome::QueueNotFound };
                let noted = queue.change_group(group, |group| {
                    group.note_errors(errors, seek_count);
                    group.annotate(annotations, seek_count);
                });
                noted.map_or(Outcome::GroupNotFound, |()| Outcome::Settled)
            }
            QueueChange::Pause { group, is_paused } => self.pause_group(id, group, is_paused),
            QueueChange::AnnouncePurge { .. } => Outcome::Settled,
            QueueChange::ResumeProducer(producer) => {
                let elapsed_ms = self.time.elapsed_ms;
                let Some(queue) = self.change_queue(id) else { return self.refusal(id) };
                queue.resume_producer(producer, elapsed_ms);
                Outcome::Settled
            }
        }
    }

    fn pause_group(&mut self, id: QueueId, group: GroupId, is_paused: bool) -> Outcome {
        let Some(queue) = self.change_queue(id) else { return self.refusal(id) };
        if queue.change_group(group, |group| group.set_paused(is_paused)).is_none() {
            return Outcome::GroupNotFound;
        }
        // Its leader reads the queue's settings and pauses anew.
        self.note(Event::QueueOpened { queue: id });
        Outcome::GroupUpdated
    }

    fn publish_records(&mut self, index: u64, id: QueueId, records: &RecordsPublish) -> Outcome {
        let (span, count, max_timestamp_ms) = (records.block, records.count, Some(records.max_timestamp_ms));
        let batch = Batch { index, time: self.time, span, count, runs: &[], max_timestamp_ms };
        self.append(id, batch, |queue| queue.publish_records(records, batch))
    }

    fn trim_before(&mut self, id: QueueId, offset: Offset) -> Outcome {
        let Some(queue) = self.change_queue(id) else { return self.refusal(id) };
        // Undecided messages stay, and so do those behind them.
        let offset = if offset > queue.next_offset() { offset } else { offset.min(queue.stable_offset()) };
        let outcome = queue.trim_before(offset);
        if outcome == Outcome::Trimmed {
            self.note(Event::Purged { queue: id, below: offset });
        }
        outcome
    }

    fn compact(&mut self, id: QueueId, dead: &[OffsetRange], cleaned_below: Offset) -> Outcome {
        let Some(queue) = self.change_queue(id) else { return self.refusal(id) };
        let compacted = queue.compact(dead, cleaned_below);
        for (group, loss) in compacted.losses {
            self.note_loss(id, Some(group), loss);
        }
        if !compacted.ranges.is_empty() {
            self.note(Event::Compacted { queue: id, ranges: compacted.ranges });
        }
        Outcome::Trimmed
    }

    /// Appends messages for all groups, or only for `recipient`.
    fn publish_fitted(
        &mut self,
        index: u64,
        id: QueueId,
        publish: &FittedPublish,
        recipient: Option<GroupId>,
    ) -> Outcome {
        let &FittedPublish { producer, block, ref messages, routed, partitions, partial, ref body_lengths } =
            publish;
        let count = u32::try_from(messages.len()).unwrap_or(u32::MAX);
        let batch = Batch { index, time: self.time, span: block, count, runs: &[], max_timestamp_ms: None };
        let each = PerMessageBatch { producer, routed, messages, partitions, body_lengths };
        let mut reserved = None;
        let outcome = self.append(id, batch, |queue| {
            let first = queue.next_offset();
            let outcome = match partial && routed.is_none() {
                true => queue.publish_prefix(each, batch),
                false => queue.publish_each(each, batch),
            };
            if let Some(recipient) = recipient {
                let appended = OffsetRange::between(first, queue.next_offset());
                queue.reserve_for(recipient, appended);
                reserved = Some((id, appended));
            }
            outcome
        });
        if let Some(observer) = &mut self.observer {
            observer.reserved.extend(reserved);
        }
        outcome
    }

    fn retire_at(&mut self, id: QueueId, end: Option<Offset>) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id).filter(|_| !self.staging.has(id)) else {
            return Outcome::QueueNotFound;
        };
        if !queue.retire_at(end) {
            return Outcome::StillUsed;
        }
        self.changed_queues.insert(id);
        self.note(Event::QueueClosed { queue: id });
        Outcome::Retired
    }
}
