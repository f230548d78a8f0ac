//! Turns a queue into the records of a checkpoint or a snapshot, and back.

use std::sync::Arc;

use skein_proto::{features::FeatureLevel, ids::GroupId};

use super::{
    super::{
        Packed, PageHead, QueuePart, QueueRecord, ReadyRecord, Record, RecordKey, RestoreError, Retention,
        Settings, Spill, TransactionKey, TransactionRecord,
    },
    Blocks, DedupWindow, ERASED_RECORD, Group, OffsetRange, Queue, QueueId, REDRIVEN_RECORD, ReadyState,
};

impl Queue {
    /// Returns the records of all parts, for a snapshot.
    pub(in crate::broker) fn records(&self) -> impl Iterator<Item = (RecordKey, Record)> {
        let groups =
            self.group_record_ids().filter_map(|id| Some((QueuePart::Group(id), self.group_record(id)?)));
        let pages = self.blocks.pages().map(|(number, page)| (QueuePart::Page(number), Record::Page(page)));
        let producers =
            self.producers.records().map(|(id, record)| (QueuePart::Producer(id), Record::Producer(record)));
        let ids = self.ids.records().map(|(page, record)| (QueuePart::Ids(page), Record::Ids(record)));
        let head = [(QueuePart::Head, self.head())].into_iter();
        let parts = head.chain(groups).chain(pages).chain(producers).chain(ids);
        let cold = self.cold_extents().map(|it| (QueuePart::Cold(it.end_index()), Record::Cold(it.clone())));
        parts.chain(cold).map(|(part, record)| (self.key(part), record))
    }

    /// Returns the record that is no part, and sorts after all queues.
    pub(in crate::broker) fn ready_record(&self) -> Option<(RecordKey, Record)> {
        Some((RecordKey::Ready { queue: self.id }, Record::Ready(self.ready.as_ref()?.record())))
    }

    pub(in crate::broker) fn restore_ready(&mut self, record: ReadyRecord) {
        self.ready = Some(Box::new(ReadyState::restore(record)));
    }

    /// Takes the pages that changed since the last call. Those that are gone come first: they may be written again.
    pub(in crate::broker) fn take_changed_pages(
        &mut self,
    ) -> impl Iterator<Item = (RecordKey, Option<Packed>)> {
        let (gone, written) = self.blocks.take_changes();
        let written = written.into_iter().map(|(number, rows)| (number, Some(rows)));
        let pages = gone.into_iter().map(|number| (number, None)).chain(written);
        pages.map(|(number, rows)| (self.key(QueuePart::Page(number)), rows))
    }

    /// Takes the other records that changed since the last call; `None` for those that are gone.
    pub(in crate::broker) fn take_changes(&mut self) -> Vec<(RecordKey, Option<Record>)> {
        let mut parts = vec![(QueuePart::Head, Some(self.head()))];
        let erased = self.blocks.take_erased_change().then_some(ERASED_RECORD);
        for id in std::mem::take(&mut self.changed_groups).into_iter().chain(erased) {
            parts.push((QueuePart::Group(id), self.group_record(id)));
        }
        let producers = self.producers.take_changes();
        parts.extend(producers.map(|(id, record)| (QueuePart::Producer(id), record.map(Record::Producer))));
        let ids = self.ids.take_changes().into_iter();
        parts.extend(ids.map(|(page, record)| (QueuePart::Ids(page), record.map(Record::Ids))));
        let cold = self.blocks.take_changed_extents().into_iter();
        parts.extend(cold.map(|(end, extent)| (QueuePart::Cold(end), extent.map(Record::Cold))));
        let is_changed = self.ready.as_mut().is_some_and(|ready| std::mem::take(&mut ready.is_changed));
        let ready =
            is_changed.then(|| self.ready_record()).flatten().map(|(key, record)| (key, Some(record)));
        let mut kafka = self.take_kafka_changes();
        if self.transactions.as_mut().is_some_and(|state| std::mem::take(&mut state.is_changed)) {
            let record = self.transactions_record().map(|record| TransactionRecord::Queue(record).into());
            kafka.push((TransactionKey::Queue(self.id).into(), record));
        }
        parts.into_iter().map(|(part, record)| (self.key(part), record)).chain(ready).chain(kafka).collect()
    }

    /// Returns the keys of all records that a checkpoint may have of this queue.
    pub(in crate::broker) fn saved_keys(&self) -> impl Iterator<Item = RecordKey> {
        let erased = self.blocks.has_erased_changed().then_some(ERASED_RECORD);
        let changed = self.changed_groups.iter().copied().chain(erased);
        let groups = self.group_record_ids().chain(changed).map(QueuePart::Group);
        let pages = self.blocks.saved_pages().map(QueuePart::Page);
        let producers = self.producers.ids().map(QueuePart::Producer);
        let ids = self.ids.saved_pages().map(QueuePart::Ids);
        let head = [QueuePart::Head].into_iter();
        let ready = self.ready.is_some().then_some(RecordKey::Ready { queue: self.id });
        let parts = head.chain(groups).chain(pages).chain(producers).chain(ids);
        let parts = parts.chain(self.blocks.saved_extents().map(QueuePart::Cold));
        let transactions = self.transactions.is_some().then(|| TransactionKey::Queue(self.id).into());
        parts.map(|part| self.key(part)).chain(ready).chain(self.saved_kafka_keys()).chain(transactions)
    }

    pub(in crate::broker) fn restore_head(
        id: QueueId,
        record: QueueRecord,
        settings: Arc<Settings>,
        feature_level: FeatureLevel,
    ) -> Result<Self, RestoreError> {
        if record.first_offset > record.next_offset || record.length_floor > record.next_offset {
            let key = RecordKey::Queue { queue: id, part: QueuePart::Head };
            return Err(RestoreError::Contradiction { key, what: "the queue begins after its end" });
        }
        let mut queue = Self {
            first_offset: record.first_offset,
            next_offset: record.next_offset,
            blocks: Blocks::starting_at(record.next_block),
            next_group: record.next_group,
            ids: DedupWindow::starting_at(record.first_id),
            growths: record.growths,
            earlier_ttls: record.earlier_ttls,
            // Records of earlier versions have none.
            length_floor: record.length_floor.max(record.first_offset),
            is_retired: record.is_retired,
            drops: record.drops,
            ..Self::new(id, record.name, settings, record.settings_revision, record.used_index, feature_level)
        };
        queue.producers.has_forgotten = record.has_forgotten_producers;
        Ok(queue)
    }

    pub(in crate::broker) fn restore_part(
        &mut self,
        part: QueuePart,
        record: Record,
    ) -> Result<(), RestoreError> {
        let key = self.key(part);
        let contradiction = |what| RestoreError::Contradiction { key, what };
        match (part, record) {
            (QueuePart::Group(REDRIVEN_RECORD), Record::Group(record)) => {
                self.restore_redriven(&record).map_err(contradiction)?;
            }
            (QueuePart::Group(ERASED_RECORD), Record::Group(record)) => {
                let erased = self.erased_in(&record).map_err(contradiction)?;
                erased.iter().for_each(|range| self.blocks.restore_erased(*range));
            }
            (QueuePart::Group(id), Record::Group(record)) => {
                let group = Group::restore(id, record);
                let acked_to = group.untouched_from();
                if group.acked_floor() < self.first_offset
                    || acked_to > self.next_offset
                    || id >= self.next_group
                {
                    return Err(contradiction("the group lies outside the queue"));
                }
                if !group.has_true_floor() {
                    return Err(contradiction("the group has acked the message at its floor"));
                }
                if !group.has_true_parked() {
                    return Err(contradiction("the group has parked a message that it is done with"));
                }
                self.groups.insert(id, group.into());
            }
            (QueuePart::Page(number), Record::Page(page)) => {
                self.blocks.restore_page(number, &page).map_err(contradiction)?;
            }
            (QueuePart::Producer(id), Record::Producer(record)) => self.producers.restore(id, &record),
            (QueuePart::Ids(page), Record::Ids(record)) => {
                self.ids.restore_page(page, &record).map_err(contradiction)?;
            }
            (QueuePart::Cold(end), Record::Cold(extent)) if end == extent.end_index() => {
                self.blocks.restore_extent(extent).map_err(contradiction)?;
            }
            _ => return Err(RestoreError::Misplaced(key)),
        }
        Ok(())
    }

    pub(in crate::broker) fn restore_spilled(&mut self, heads: &[(u64, PageHead)], spill: &Spill) {
        self.blocks.restore_spilled(self.id, heads, &spill.pages);
    }

    pub(in crate::broker) fn page_head_bytes(&self) -> u64 {
        self.blocks.head_bytes()
    }

    /// Returns the memory of the pages, in bytes, which could be spilled.
    pub(in crate::broker) fn page_bytes(&self) -> u64 {
        self.blocks.row_bytes()
    }

    /// Drops pages from memory that the newest checkpoint has. All pages take `bytes`. Returns the bytes that are left.
    pub(in crate::broker) fn spill(&mut self, bytes: u64, spill: &Spill) -> u64 {
        self.blocks.spill(self.id, bytes, spill)
    }

    /// Spills the last restored page, unless it fits in the memory budget on top of `taken_bytes`. Returns the new
    /// total of bytes in memory.
    pub(in crate::broker) fn spill_restored(&mut self, spill: &Spill, taken_bytes: u64) -> u64 {
        let bytes = taken_bytes + self.blocks.last_row_bytes();
        if bytes <= spill.keep_bytes {
            return bytes;
        }
        taken_bytes + self.blocks.spill_last(self.id, &spill.pages)
    }

    /// Runs the checks that need all parts to be loaded.
    pub(in crate::broker) fn finish_restore(&mut self, message_count: u64) -> Result<(), RestoreError> {
        self.blocks.count_cold();
        self.blocks.drop_below(self.first_offset);
        self.check_blocks(message_count)
            .map_err(|what| RestoreError::Contradiction { key: self.key(QueuePart::Head), what })
    }

    pub(in crate::broker) fn check_blocks(&self, message_count: u64) -> Result<(), &'static str> {
        if self.blocks.back().is_some_and(|back| back.end > self.next_offset) {
            return Err("the queue has blocks after its end");
        }
        let first_retained = self.blocks.front().map_or(self.next_offset, |front| front.first);
        if first_retained > self.first_offset || self.message_count() != message_count {
            return Err("blocks are missing");
        }
        if !self.blocks.holds_erased() {
            return Err("it has erased messages that are in no block");
        }
        let lowest_floor = self.groups().map(Group::acked_floor).min();
        if self.settings.retention == Retention::UntilAcked
            && lowest_floor.is_some_and(|floor| floor != self.first_offset)
        {
            return Err("the queue does not begin at the lowest floor of its groups");
        }
        let needed_from = lowest_floor.unwrap_or(self.next_offset).max(self.first_offset);
        let mut holes = self.blocks.gaps(OffsetRange::between(needed_from, self.next_offset));
        let is_needed = |hole: OffsetRange| self.groups.values().any(|group| !group.has_acked(hole));
        if holes.any(is_needed) {
            return Err("a group needs a block that is missing");
        }
        Ok(())
    }

    fn group_record_ids(&self) -> impl Iterator<Item = GroupId> {
        let redriven = (!self.redriven.is_empty()).then_some(REDRIVEN_RECORD);
        let erased = (!self.erased().is_empty()).then_some(ERASED_RECORD);
        redriven.into_iter().chain(self.groups.keys().copied()).chain(erased)
    }

    fn group_record(&self, id: GroupId) -> Option<Record> {
        let record = match id {
            REDRIVEN_RECORD => self.redriven_record(),
            ERASED_RECORD => self.erased_record(),
            _ => self.group(id).map(Group::record),
        };
        record.map(Record::Group)
    }

    fn head(&self) -> Record {
        let (drops, has_forgotten_producers) = self.saved_losses();
        Record::Queue(QueueRecord {
            drops,
            has_forgotten_producers,
            name: self.name.clone(),
            settings: Settings::clone(&self.settings),
            first_offset: self.first_offset,
            next_offset: self.next_offset,
            message_count: self.message_count(),
            next_block: self.blocks.next_number(),
            next_group: self.next_group,
            settings_revision: self.settings_revision,
            length_floor: self.length_floor,
            used_index: self.used_index,
            is_retired: self.is_retired,
            first_id: self.ids.first_number(),
            growths: self.growths.clone(),
            earlier_ttls: self.earlier_ttls.clone(),
        })
    }

    const fn key(&self, part: QueuePart) -> RecordKey {
        RecordKey::Queue { queue: self.id, part }
    }
}
