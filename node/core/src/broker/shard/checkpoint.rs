//! Turns a shard into the records of a checkpoint or a snapshot, and back. Also decides which pages stay in memory.

use std::collections::BTreeMap;

use super::{
    super::{
        KafkaKey, Packed, PageHead, QueuePart, Record, RecordKey, RestoreError, ShardRecord, Spill,
        TransactionKey,
    },
    ClosedQueues, Queue, QueueId, Shard,
};

impl Shard {
    /// Returns the whole state, in key order, for a snapshot.
    pub fn all_records(&self) -> impl Iterator<Item = (RecordKey, Record)> {
        let queues = self.stored_queues().flat_map(Queue::records);
        let ready = self.stored_queues().filter_map(Queue::ready_record);
        let kafka = self.stored_queues().flat_map(Queue::kafka_records).chain(self.coordinated.records());
        let head = [(RecordKey::Shard, self.head())].into_iter();
        head.chain(queues)
            .chain(ready)
            .chain(kafka)
            .chain(self.transaction_records())
            .chain(self.staging.records())
    }

    /// Takes the records that changed since the last call, or since the state was restored, in key order; `None` for
    /// those that are gone.
    pub fn take_changed_records(&mut self) -> Vec<(RecordKey, Option<Record>)> {
        self.take_changes_as(|record| record, |rows| Record::Page(rows.record())).into_iter().collect()
    }

    /// Like [`Shard::take_changed_records`], and leaves pages packed, which takes a sixth of the memory.
    pub fn take_changes_as<T>(
        &mut self,
        of_record: impl Fn(Record) -> T,
        of_page: impl Fn(Packed) -> T,
    ) -> BTreeMap<RecordKey, Option<T>> {
        let convert = |(key, record): (RecordKey, Option<Record>)| (key, record.map(&of_record));
        let mut changes: BTreeMap<_, _> =
            std::mem::take(&mut self.gone).into_iter().map(|key| (key, None)).collect();
        if std::mem::take(&mut self.head_changed) {
            changes.insert(RecordKey::Shard, Some(of_record(self.head())));
        }
        for id in std::mem::take(&mut self.changed_queues) {
            if let Some(queue) = self.queues.get_mut(&id) {
                changes.extend(queue.take_changes().into_iter().map(convert));
                changes.extend(queue.take_changed_pages().map(|(key, rows)| (key, rows.map(&of_page))));
            }
        }
        let mut others = Vec::from_iter(self.coordinated.take_changes());
        others.extend(self.take_transaction_changes());
        others.extend(self.staging.take_changes());
        changes.extend(others.into_iter().map(convert));
        changes
    }

    /// Returns the memory that the pages of all queues take even when they are spilled, in bytes.
    pub fn page_head_bytes(&self) -> u64 {
        self.queues.values().map(|queue| queue.page_head_bytes()).sum()
    }

    /// Returns the memory of the pages of all queues, in bytes, which could be spilled.
    pub fn page_bytes(&self) -> u64 {
        self.queues.values().map(|queue| queue.page_bytes()).sum()
    }

    /// Drops pages from memory that the newest checkpoint has, if all pages together take too much. Each queue keeps
    /// its share. Returns the bytes that are left.
    pub fn spill(&mut self, spill: &Spill) -> u64 {
        let bytes: Vec<_> = self.queues.values().map(|queue| queue.page_bytes()).collect();
        let all_bytes: u64 = bytes.iter().sum();
        if all_bytes <= spill.keep_bytes {
            return all_bytes;
        }
        // Pages go whole. Unless each queue passed on what it leaves of its share, those with one page would keep none.
        let mut unused_bytes = 0;
        let left = self.queues.values_mut().zip(bytes).map(|(queue, bytes)| {
            let share = u128::from(bytes) * u128::from(spill.keep_bytes) / u128::from(all_bytes);
            let keep_bytes = u64::try_from(share).expect("a part of what all may keep") + unused_bytes;
            let left = queue.spill(bytes, &Spill { keep_bytes, ..spill.clone() });
            unused_bytes = keep_bytes.saturating_sub(left);
            left
        });
        left.sum()
    }

    /// Restores the state from its records, which come in key order.
    ///
    /// # Errors
    /// When they are not the records of a shard, or not all of them.
    pub fn from_records(records: impl Iterator<Item = (RecordKey, Record)>) -> Result<Self, RestoreError> {
        Self::from_records_within(None, records)
    }

    /// Restores the state like [`Shard::from_records`], and spills pages that memory has no room for as they come.
    ///
    /// # Errors
    /// See [`Shard::from_records`].
    pub fn from_records_within(
        spill: Option<&Spill>,
        records: impl Iterator<Item = (RecordKey, Record)>,
    ) -> Result<Self, RestoreError> {
        Self::from_records_and_heads(spill, &BTreeMap::new(), records)
    }

    /// Like [`Shard::from_records_within`]. The first pages of a queue may be given by their numbers and heads instead
    /// of their records, and begin spilled.
    pub fn from_records_and_heads(
        spill: Option<&Spill>,
        heads: &BTreeMap<QueueId, Vec<(u64, PageHead)>>,
        records: impl Iterator<Item = (RecordKey, Record)>,
    ) -> Result<Self, RestoreError> {
        let mut page_bytes = 0;
        let mut shard = Self::new();
        let mut message_counts = BTreeMap::new();
        for (key, record) in records {
            match (key, record) {
                (RecordKey::Shard, Record::Shard(record)) => {
                    (shard.time, shard.rewind, shard.epoch) = (record.time, record.rewind, record.epoch);
                    shard.raised_to = Some(record.feature_level);
                    (shard.drops, shard.cold_floor) = (record.drops, record.cold_floor);
                    shard.replicated_index = record.replicated_index;
                    shard.closed_queues = ClosedQueues::restore(&record.closed_queues)
                        .map_err(|what| RestoreError::Contradiction { key, what })?;
                }
                (RecordKey::Queue { queue, part: QueuePart::Head }, Record::Queue(record)) => {
                    message_counts.insert(queue, record.message_count);
                    let settings = shard.common_settings.share(&record.settings);
                    let mut head = Queue::restore_head(queue, record, settings, shard.feature_level())?;
                    if let Some((heads, spill)) = heads.get(&queue).zip(spill) {
                        head.restore_spilled(heads, spill);
                    }
                    shard.queues.insert(queue, Box::new(head));
                    shard.note_aging(queue);
                }
                (RecordKey::Queue { queue, part }, record) => {
                    let queue = shard.queues.get_mut(&queue).ok_or(RestoreError::Orphan(key))?;
                    queue.restore_part(part, record)?;
                    if let (Some(spill), QueuePart::Page(_)) = (spill, part) {
                        page_bytes = queue.spill_restored(spill, page_bytes);
                    }
                }
                (RecordKey::Ready { queue }, Record::Ready(record)) => {
                    shard.queues.get_mut(&queue).ok_or(RestoreError::Orphan(key))?.restore_ready(record);
                }
                (RecordKey::Kafka(KafkaKey::Queue { queue, producer }), Record::Kafka(record)) => {
                    let queue = shard.queues.get_mut(&queue).ok_or(RestoreError::Orphan(key))?;
                    queue.restore_kafka(producer, record)?;
                }
                (RecordKey::Transaction(part), Record::Transaction(record)) => {
                    shard.restore_transaction(part, record)?;
                }
                (RecordKey::Kafka(part), Record::Kafka(record)) => shard.coordinated.restore(part, record)?,
                (RecordKey::Restore(part), Record::Restore(record)) => shard.load_staging(part, &record)?,
                _ => return Err(RestoreError::Misplaced(key)),
            }
        }
        Self::finish_restore(shard, message_counts, spill)
    }

    fn finish_restore(
        mut shard: Self,
        message_counts: BTreeMap<QueueId, u64>,
        spill: Option<&Spill>,
    ) -> Result<Self, RestoreError> {
        for (queue, message_count) in shard.queues.values_mut().zip(message_counts.into_values()) {
            if !shard.staging.is_partial(queue.id()) {
                queue.finish_restore(message_count)?;
            }
        }
        let key = TransactionKey::Clock.into();
        shard.home.finish_restore().map_err(|what| RestoreError::Contradiction { key, what })?;
        shard.legacy_queues =
            shard.queues().filter(|it| it.legacy_group().is_some()).map(Queue::id).collect();
        shard.parking_queues = shard.queues().filter(|queue| queue.has_parked()).map(Queue::id).collect();
        if let Some(spill) = spill {
            // Drop the pages that were read for the checks.
            shard.spill(spill);
        }
        shard.verify_if_due().map_err(|(queue, what)| RestoreError::Contradiction {
            key: RecordKey::Queue { queue, part: QueuePart::Head },
            what,
        })?;
        Ok(shard)
    }

    fn head(&self) -> Record {
        Record::Shard(ShardRecord {
            time: self.time,
            rewind: self.rewind,
            cold_floor: self.cold_floor,
            epoch: self.epoch.clone(),
            replicated_index: self.replicated_index,
            closed_queues: self.closed_queues.record(),
            feature_level: self.feature_level(),
            drops: self.saved_drops(),
        })
    }
}
