//! Stores the pieces of a backup in queues that stay hidden until the catalog has them, and then opens those.

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::{
    features::FeatureLevel,
    ids::{QueueId, ShardId},
};

use super::{Event, Outcome, Queue, Shard};
use crate::broker::{
    BackupItem, BackupPiece, Block, KafkaKey, QueuePart, QueueRecord, Record, RecordKey, RestoreError,
    RestoreKey, RestoreOutcome, RestoreRecord, RestoreSurvey, Section, Settings, StagedQueue,
    restore::require,
};

/// A shard's restore state.
#[derive(Debug, Default)]
pub(super) struct Staging {
    /// These stay for good, so that a piece that comes late changes nothing.
    sections: BTreeMap<ShardId, Section>,
    queues: BTreeMap<QueueId, StagedQueue>,
    /// The records that changed since the last checkpoint.
    changed: BTreeSet<RestoreKey>,
}

impl Staging {
    pub(super) fn has(&self, id: QueueId) -> bool {
        self.queues.contains_key(&id)
    }

    /// Whether parts of a queue may be missing.
    pub(super) fn is_partial(&self, id: QueueId) -> bool {
        self.queues.get(&id).is_some_and(|staged| !staged.is_whole)
    }

    pub(super) fn remove(&mut self, id: QueueId) -> Option<StagedQueue> {
        let staged = self.queues.remove(&id)?;
        self.changed.insert(RestoreKey::Queue(id));
        Some(staged)
    }

    /// Returns all records, in key order.
    pub(super) fn records(&self) -> impl Iterator<Item = (RecordKey, Record)> {
        let sections = self.sections.keys().copied().map(RestoreKey::Section);
        let keys = sections.chain(self.queues.keys().copied().map(RestoreKey::Queue));
        keys.filter_map(|key| Some((RecordKey::Restore(key), self.record(key)?)))
    }

    /// Takes the records that changed since the last call; `None` for those that are gone.
    pub(super) fn take_changes(&mut self) -> Vec<(RecordKey, Option<Record>)> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|key| (RecordKey::Restore(key), self.record(key))).collect()
    }

    fn record(&self, key: RestoreKey) -> Option<Record> {
        Some(Record::Restore(match key {
            RestoreKey::Section(source) => RestoreRecord::Section(*self.sections.get(&source)?),
            RestoreKey::Queue(id) => RestoreRecord::Queue(*self.queues.get(&id)?),
            RestoreKey::Head | RestoreKey::Definitions(_) | RestoreKey::OneQueue => return None,
        }))
    }

    fn set(&mut self, id: QueueId, staged: StagedQueue) {
        self.queues.insert(id, staged);
        self.changed.insert(RestoreKey::Queue(id));
    }

    fn set_section(&mut self, source: ShardId, section: Section) {
        self.sections.insert(source, section);
        self.changed.insert(RestoreKey::Section(source));
    }

    fn queues_of(&self, source: ShardId) -> Vec<(QueueId, StagedQueue)> {
        let all = self.queues.iter().map(|(id, staged)| (*id, *staged));
        all.filter(|(_, staged)| staged.source == source).collect()
    }
}

impl Shard {
    /// Stores a piece if it is the next of its section. Attempt 0 stands for a piece of Kafka's offsets.
    /// The catalog's number stands for the section of ends, whose one piece thus takes effect only once.
    pub(super) fn stage(&mut self, index: u64, attempt: u64, piece: &BackupPiece) -> RestoreOutcome {
        if attempt == 0 {
            return self.adopt_offsets(&piece.items);
        }
        let mut section = match self.staging.sections.get(&piece.source).copied() {
            Some(section) if section.attempt == attempt => section,
            Some(section) if section.attempt > attempt => return RestoreOutcome::OutOfOrder,
            _ => self.begin_section(piece.source, attempt),
        };
        if piece.source == ShardId::CATALOG && !piece.is_last {
            return RestoreOutcome::Surveyed(Box::new(self.survey()));
        }
        if piece.number == section.next_piece && !section.is_whole {
            if let Err(what) = self.stage_items(index, piece) {
                return RestoreOutcome::Invalid(what);
            }
            section = Section { attempt, next_piece: piece.number + 1, is_whole: piece.is_last };
            self.staging.set_section(piece.source, section);
        }
        RestoreOutcome::Reached { next_piece: section.next_piece, is_whole: section.is_whole }
    }

    /// Makes a staged queue an ordinary one. Returns whether it did; one that is not whole is forgotten.
    pub(super) fn unstage(&mut self, id: QueueId, settings: &Settings) -> bool {
        let Some(staged) = self.staging.remove(id) else { return false };
        if !staged.is_whole {
            if let Some(queue) = self.queues.remove(&id) {
                self.note_deleted(*queue);
            }
            return false;
        }
        let Some(queue) = self.change_queue(id) else { return false };
        queue.forget_barriers_beyond(settings.partitions);
        if queue.has_parked() {
            self.parking_queues.insert(id);
        }
        true
    }

    /// Notes the groups of a queue that has just been opened with them.
    pub(super) fn note_groups(&mut self, id: QueueId) {
        if self.queue(id).is_some_and(|queue| queue.legacy_group().is_some()) {
            self.legacy_queues.insert(id);
        }
        let groups: Vec<_> =
            self.queue(id).into_iter().flat_map(Queue::groups).map(|group| group.id()).collect();
        for group in groups {
            self.note(Event::GroupCreated { queue: id, group });
        }
    }

    /// Takes a record of a checkpoint back. It comes after all queues.
    pub(super) fn load_staging(
        &mut self,
        part: RestoreKey,
        record: &RestoreRecord,
    ) -> Result<(), RestoreError> {
        let key = RecordKey::Restore(part);
        match (part, record) {
            (RestoreKey::Section(source), RestoreRecord::Section(section)) => {
                self.staging.sections.insert(source, *section);
            }
            (RestoreKey::Queue(id), RestoreRecord::Queue(staged)) => {
                if !self.queues.contains_key(&id) {
                    return Err(RestoreError::Orphan(key));
                }
                self.staging.queues.insert(id, *staged);
                self.aging_queues.remove(&id);
            }
            _ => return Err(RestoreError::Misplaced(key)),
        }
        Ok(())
    }

    fn begin_section(&mut self, source: ShardId, attempt: u64) -> Section {
        // Close the queues left by an earlier restore. A whole one may be about to open, which the controller knows.
        let keeps_whole = self.feature_level() >= FeatureLevel::QUEUE_RESTORE;
        for (id, staged) in self.staging.queues_of(source) {
            if !(keeps_whole && staged.is_whole) {
                self.close_queue(id);
            }
        }
        let section = Section { attempt, next_piece: 0, is_whole: false };
        self.staging.set_section(source, section);
        section
    }

    fn adopt_offsets(&mut self, items: &[BackupItem]) -> RestoreOutcome {
        for item in items {
            let BackupItem::Offsets(group, offsets) = item else {
                return RestoreOutcome::Invalid("a part of a queue is outside its section".to_owned());
            };
            if self.coordinated.adopt(group, offsets, self.time.highest_ms) != Outcome::Coordinated {
                let what = "it has more Kafka groups than this cluster's shards can hold; use more shards";
                return RestoreOutcome::Invalid(what.to_owned());
            }
        }
        RestoreOutcome::Changed
    }

    fn survey(&self) -> RestoreSurvey {
        let whole = self.staging.queues.iter().filter(|(_, staged)| staged.is_whole);
        RestoreSurvey {
            ends: whole.filter_map(|(id, _)| Some((*id, self.queues.get(id)?.next_offset()))).collect(),
            committed: self.coordinated.iter().flat_map(|group| group.offsets().keys().copied()).collect(),
        }
    }

    fn stage_items(&mut self, index: u64, piece: &BackupPiece) -> Result<(), String> {
        let source = piece.source;
        if let (ShardId::CATALOG, [BackupItem::Ends(ends)]) = (source, piece.items.as_slice()) {
            let ends = ends.iter().map(|(id, end)| (*id, i64::try_from(end.get()).unwrap_or(i64::MAX)));
            self.coordinated.clamp(&ends.collect());
            return Ok(());
        }
        for item in &piece.items {
            let id = item.queue().ok_or("an item belongs to no queue")?;
            let staged = match item {
                BackupItem::Record(key, record) => match (*key, record.as_ref()) {
                    (RecordKey::Queue { part: QueuePart::Head, .. }, Record::Queue(head)) => {
                        self.stage_head(id, source, head)
                    }
                    (key, record) => self.stage_record(id, source, key, record),
                },
                BackupItem::Block(_, block) => self.stage_block(id, source, Block { index, ..*block }),
                BackupItem::Offsets(..) | BackupItem::Ends(_) => Err("offsets are among its parts"),
            };
            staged.map_err(|what| self.fault_of(id, what))?;
        }
        let complete = if piece.is_last { self.staging.queues_of(source) } else { Vec::new() };
        for &(id, staged) in &complete {
            let queue = self.queues.get(&id).ok_or("a staged queue is missing")?;
            queue.check_blocks(staged.message_count).map_err(|what| self.fault_of(id, what))?;
        }
        // Only now, so that no queue of a refused section can be opened.
        for (id, staged) in complete {
            self.staging.set(id, StagedQueue { is_whole: true, ..staged });
        }
        Ok(())
    }

    fn stage_head(&mut self, id: QueueId, source: ShardId, head: &QueueRecord) -> Result<(), &'static str> {
        require(!self.queues.contains_key(&id) && !self.closed_queues.contains(id), "it is there already")?;
        let settings = self.common_settings.share(&head.settings);
        let queue = Queue::staged(id, head, settings, self.feature_level())?;
        self.queues.insert(id, Box::new(queue));
        self.changed_queues.insert(id);
        let message_count = head.message_count;
        self.staging.set(id, StagedQueue { source, message_count, set_back_ms: 0, is_whole: false });
        Ok(())
    }

    fn stage_block(&mut self, id: QueueId, source: ShardId, block: Block) -> Result<(), &'static str> {
        // Blocks are sorted by time, also with those that are published later.
        let published_at_ms = block.published_at_ms.min(self.time.highest_ms);
        let (queue, staged) = self.partial(id, source)?;
        queue.adopt_block(Block { published_at_ms, ..block })?;
        let set_back_ms = block.published_at_ms - published_at_ms;
        if set_back_ms > staged.set_back_ms {
            self.staging.set(id, StagedQueue { set_back_ms, ..staged });
        }
        Ok(())
    }

    fn stage_record(
        &mut self,
        id: QueueId,
        source: ShardId,
        key: RecordKey,
        record: &Record,
    ) -> Result<(), &'static str> {
        let time = self.time;
        let (queue, staged) = self.partial(id, source)?;
        match (key, record) {
            (RecordKey::Queue { part: QueuePart::Group(group), .. }, Record::Group(record)) => {
                queue.adopt_group(group, record)
            }
            (_, Record::Ids(record)) => queue.adopt_ids(record, time),
            (_, Record::Ready(record)) => queue.adopt_overheads(record),
            (RecordKey::Kafka(KafkaKey::Queue { producer, .. }), Record::Kafka(record)) => {
                queue.adopt_kafka(producer, record, staged.set_back_ms, time)
            }
            _ => Err("it has a part that no backup has"),
        }
    }

    /// Returns a queue to which this section may add.
    fn partial(&mut self, id: QueueId, source: ShardId) -> Result<(&mut Queue, StagedQueue), &'static str> {
        let staged =
            self.staging.queues.get(&id).filter(|staged| staged.source == source && !staged.is_whole);
        let (queue, staged) = self.queues.get_mut(&id).zip(staged).ok_or("a part comes before its head")?;
        self.changed_queues.insert(id);
        Ok((queue.as_mut(), *staged))
    }

    fn fault_of(&self, id: QueueId, what: &str) -> String {
        match self.queues.get(&id) {
            Some(queue) => format!("queue {:?}: {what}", queue.name()),
            None => format!("queue #{id}: {what}"),
        }
    }
}
