//! Shows a shard's saved records as if its open transactions had aborted, so that a backup has no trace of them.

use std::collections::BTreeMap;

use skein_proto::ids::{Offset, QueueId};

use super::{
    GroupRecord, KafkaKey, KafkaStateRecord, QueuePart, QueueRecord, Record, RecordKey, Retention,
    TransactionKey, TransactionRecord,
    queue::{ERASED_RECORD, REDRIVEN_RECORD},
};
use crate::offsets::{OffsetRange, OffsetSet};

/// The records of one state of a shard.
pub trait SavedRecords {
    /// Why a record cannot be read.
    type Error;

    /// Returns the record with this key.
    ///
    /// # Errors
    /// When it cannot be read.
    fn at(&self, key: RecordKey) -> Result<Option<Record>, Self::Error>;

    /// Returns the first record after this key.
    ///
    /// # Errors
    /// When it cannot be read.
    fn after(&self, key: RecordKey) -> Result<Option<(RecordKey, Record)>, Self::Error>;

    /// Returns the messages that open transactions have staged in a queue.
    ///
    /// # Errors
    /// When their record cannot be read.
    fn undecided(&self, queue: QueueId) -> Result<OffsetSet, Self::Error> {
        Ok(match self.at(TransactionKey::Queue(queue).into())? {
            Some(Record::Transaction(TransactionRecord::Queue(stored))) => {
                stored.open.values().flat_map(|changes| changes.messages.iter()).collect()
            }
            _ => OffsetSet::new(),
        })
    }
}

/// Turns undecided messages into offsets without messages. Takes the records of one state in key order.
#[derive(Debug, Default)]
pub struct UndecidedFilter {
    /// Those of the current queue.
    messages: OffsetSet,
    /// From the old to the new first offset, of the queues that began with an undecided message.
    skipped: BTreeMap<QueueId, OffsetRange>,
}

impl UndecidedFilter {
    /// Changes the next record of `state`.
    ///
    /// # Errors
    /// When another record cannot be read.
    pub fn apply<S: SavedRecords>(
        &mut self,
        state: &S,
        key: RecordKey,
        record: &mut Record,
    ) -> Result<(), S::Error> {
        match (key, record) {
            (RecordKey::Queue { queue, .. }, Record::Queue(head)) => {
                self.messages = state.undecided(queue)?;
                head.message_count -= self.messages.len();
                if self.messages.contains(head.first_offset) {
                    self.move_start(state, queue, head)?;
                }
            }
            (
                RecordKey::Kafka(KafkaKey::Queue { queue, .. }),
                Record::Kafka(KafkaStateRecord::Queue(kafka)),
            ) => {
                // The log starts where it did, so Kafka's committed offsets stay in range.
                if let Some(skipped) = self.skipped.remove(&queue) {
                    let hole =
                        kafka.leading_hole.filter(|hole| hole.end() == skipped.first).unwrap_or(skipped);
                    kafka.leading_hole = Some(OffsetRange::between(hole.first, skipped.end()));
                }
            }
            _ if self.messages.is_empty() => {}
            (_, Record::Group(group)) if is_group(key) => self.ack(group),
            (_, Record::Page(page)) => page.blocks.retain(|block| !self.messages.contains(block.first)),
            _ => {}
        }
        Ok(())
    }

    fn ack(&self, group: &mut GroupRecord) {
        let acked: OffsetSet = group.acked.iter().copied().chain(self.messages.iter()).collect();
        group.acked_floor = acked.first_gap(group.acked_floor);
        group.acked = acked.iter().filter(|range| range.first > group.acked_floor).collect();
    }

    /// Lets a queue begin at the first message that it still keeps.
    fn move_start<S: SavedRecords>(
        &mut self,
        state: &S,
        id: QueueId,
        head: &mut QueueRecord,
    ) -> Result<(), S::Error> {
        let mut key = RecordKey::Queue { queue: id, part: QueuePart::Head };
        let (mut floor, mut first, mut count) = (None::<Offset>, head.next_offset, 0);
        while let Some((next @ RecordKey::Queue { queue, .. }, record)) = state.after(key)?
            && queue == id
        {
            key = next;
            match record {
                Record::Group(mut group)
                    if is_group(key) && head.settings.retention == Retention::UntilAcked =>
                {
                    self.ack(&mut group);
                    floor = Some(floor.map_or(group.acked_floor, |floor| floor.min(group.acked_floor)));
                }
                // The groups come before the pages.
                Record::Page(page) => {
                    let from = floor.unwrap_or(head.first_offset);
                    let decided = page.blocks.iter().filter(|block| !self.messages.contains(block.first));
                    for block in decided.filter(|block| block.end() > from) {
                        first = first.min(block.first.max(from));
                        count += block.end().since(block.first.max(from));
                    }
                }
                _ => {}
            }
        }
        self.skipped.insert(id, OffsetRange::between(head.first_offset, first));
        (head.first_offset, head.length_floor, head.message_count) =
            (first, head.length_floor.max(first), count);
        Ok(())
    }
}

fn is_group(key: RecordKey) -> bool {
    matches!(key, RecordKey::Queue { part: QueuePart::Group(id), .. }
        if ![REDRIVEN_RECORD, ERASED_RECORD].contains(&id))
}
