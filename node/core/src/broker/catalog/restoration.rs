//! Stages the definitions of a backup, and puts all of them in force at once.

mod one_queue;

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::ids::{QueueId, ShardId, TopicId};

use super::{Catalog, CatalogCommand, CatalogQueue, RecentChanges, definitions};
use crate::broker::{
    BackupItem, BackupPiece, Binding, CatalogTopicRecord, Destination, QueueRestore, Record, RecordKey,
    RestoreError, RestoreHead, RestoreKey, RestoreObstacle, RestoreOutcome, RestoreRecord, RestoreStage,
    RestoreStep, TopologyKey, TopologyRecord, restored_shard,
};

/// The most pieces of definitions, which are in memory. At 1 MiB each, several times the limits of a catalog.
const DEFINITION_PIECES_MAX: usize = 1_024;

/// Kafka producers of the old cluster may outlive it, with ids that they got after the backup.
const PRODUCER_IDS_SKIPPED: u64 = 1 << 32;

/// The restore that is under way, or the one that has finished.
#[derive(Debug, Default)]
pub(super) struct Restoration {
    head: Option<RestoreHead>,
    /// `None` if the whole backup is restored.
    one_queue: Option<QueueRestore>,
    pieces: Vec<Vec<(RecordKey, Record)>>,
    /// The shard of each queue in the backup, by its id there. Derived from `pieces`.
    sources: BTreeMap<QueueId, ShardId>,
    /// The records that changed since the last checkpoint.
    changed: BTreeSet<RestoreKey>,
}

impl Restoration {
    /// Whether a command would make the cluster non-empty during a restore.
    pub(super) fn forbids(&self, command: &CatalogCommand) -> bool {
        self.is_unfinished()
            && self.one_queue.is_none()
            && matches!(
                command,
                CatalogCommand::CreateQueue { .. }
                    | CatalogCommand::CreateOwnedQueue { .. }
                    | CatalogCommand::CreateTopic { .. }
                    | CatalogCommand::Topology(_)
            )
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (RecordKey, Record)> {
        let keys = [RestoreKey::Head].into_iter().chain(self.piece_keys()).chain([RestoreKey::OneQueue]);
        keys.filter_map(|key| Some((RecordKey::Restore(key), self.record(key)?)))
    }

    /// Takes the records that changed since the last call, in key order; `None` for those that are gone.
    pub(super) fn take_changes(&mut self) -> Vec<(RecordKey, Option<Record>)> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|key| (RecordKey::Restore(key), self.record(key))).collect()
    }

    /// Takes a record of a checkpoint back. Pieces come in order.
    pub(super) fn load(&mut self, key: RestoreKey, record: RestoreRecord) -> Result<(), RestoreError> {
        match (key, record) {
            (RestoreKey::Head, RestoreRecord::Head(head)) => self.head = Some(head),
            (RestoreKey::OneQueue, RestoreRecord::OneQueue(restore)) => self.one_queue = Some(*restore),
            (RestoreKey::Definitions(number), RestoreRecord::Definitions(records))
                if number == self.pieces.len() as u64 =>
            {
                self.push(records);
            }
            _ => return Err(RestoreError::Misplaced(RecordKey::Restore(key))),
        }
        Ok(())
    }

    fn is_unfinished(&self) -> bool {
        self.head.as_ref().is_some_and(|head| head.stage != RestoreStage::Finished)
    }

    fn record(&self, key: RestoreKey) -> Option<Record> {
        Some(Record::Restore(match key {
            RestoreKey::Head => RestoreRecord::Head(self.head.clone()?),
            RestoreKey::OneQueue => RestoreRecord::OneQueue(Box::new(self.one_queue.clone()?)),
            RestoreKey::Definitions(number) => {
                RestoreRecord::Definitions(self.pieces.get(usize::try_from(number).ok()?)?.clone())
            }
            RestoreKey::Section(_) | RestoreKey::Queue(_) => return None,
        }))
    }

    fn piece_keys(&self) -> impl Iterator<Item = RestoreKey> + use<> {
        (0..self.pieces.len() as u64).map(RestoreKey::Definitions)
    }

    fn push(&mut self, records: Vec<(RecordKey, Record)>) {
        for record in &records {
            if let (RecordKey::CatalogQueue { queue }, Record::CatalogQueue(defined)) = record {
                self.sources.insert(*queue, defined.shard);
            }
        }
        self.pieces.push(records);
    }

    fn set_head(&mut self, head: Option<RestoreHead>) {
        self.head = head;
        self.changed.insert(RestoreKey::Head);
    }

    fn set_one_queue(&mut self, restore: Option<QueueRestore>) {
        if self.one_queue != restore {
            self.one_queue = restore;
            self.changed.insert(RestoreKey::OneQueue);
        }
    }

    fn clear_pieces(&mut self) {
        self.changed.extend(self.piece_keys());
        self.pieces.clear();
        self.sources.clear();
    }
}

impl Catalog {
    /// Returns the restore that is under way, or the one that has finished.
    pub const fn restore_head(&self) -> Option<&RestoreHead> {
        self.restoration.head.as_ref()
    }

    /// Whether a restore of a whole cluster has begun, and has neither finished nor been discarded.
    pub fn is_restoring(&self) -> bool {
        self.restoration.is_unfinished() && self.restoration.one_queue.is_none()
    }

    /// Returns how many restores have led to this catalog, in this cluster and in those that its backups came from.
    /// Each has skipped producer ids, whose count backups carry.
    pub const fn restore_count(&self) -> u64 {
        self.producer_id_count / PRODUCER_IDS_SKIPPED
    }

    /// Returns the id that a queue of the backup gets here, and its shard in the backup. `None` if it is not defined.
    pub fn restored_queue(&self, backed_up: QueueId) -> Option<(QueueId, ShardId)> {
        let source = self.restoration.sources.get(&backed_up)?;
        match self.queue_restore() {
            Some(restore) => Some((*restore.ids.get(&backed_up)?, *source)),
            None => Some((self.shifted(backed_up), *source)),
        }
    }

    /// Returns the shard that stores a section. One without a part of the selected queue is only counted there.
    #[doc(hidden)]
    pub fn shard_of_section(&self, source: ShardId, shard_count: u32) -> ShardId {
        let shards = self.queue_restore().map(|restore| &restore.shards);
        let chosen = shards.and_then(|shards| shards.get(&source).or_else(|| shards.values().next()));
        chosen.copied().unwrap_or_else(|| restored_shard(source, shard_count))
    }

    /// Returns the ids that the queues of the backup get here.
    pub fn restored_queue_ids(&self) -> impl Iterator<Item = QueueId> {
        self.restoration.sources.keys().filter_map(|backed_up| Some(self.restored_queue(*backed_up)?.0))
    }

    pub(super) fn apply_restore(&mut self, backup: &str, step: &RestoreStep) -> RestoreOutcome {
        let head = self.restore_head().filter(|head| head.backup == backup).cloned();
        match (step, head) {
            (RestoreStep::Abort, _) => self.abort_restore(),
            (RestoreStep::Begin, Some(head)) if head.stage != RestoreStage::Finished || !self.is_blank() => {
                RestoreOutcome::Unchanged
            }
            (RestoreStep::Begin, _) if !self.is_blank() => RestoreOutcome::NotEmpty,
            (RestoreStep::Begin, _) => self.begin_restore(backup, None),
            (RestoreStep::BeginQueue(selection), _) => self.begin_queue_restore(backup, selection),
            (RestoreStep::Define(piece), Some(head)) if head.stage != RestoreStage::Finished => {
                self.define(head, piece).unwrap_or_else(RestoreOutcome::Invalid)
            }
            (&RestoreStep::Finish { attempt, shard_count, is_logged_in }, Some(head)) => match head.stage {
                _ if attempt != head.attempt => RestoreOutcome::OutOfOrder,
                RestoreStage::Defining => RestoreOutcome::OutOfOrder,
                RestoreStage::Defined => self
                    .finish_restore(head, shard_count, is_logged_in)
                    .unwrap_or_else(RestoreOutcome::Invalid),
                RestoreStage::Finished => RestoreOutcome::Unchanged,
            },
            (RestoreStep::Define(_) | RestoreStep::Finish { .. }, _) => RestoreOutcome::OutOfOrder,
        }
    }

    /// Whether there are no queues, no policies, and only implicit topics.
    fn is_blank(&self) -> bool {
        self.queues.is_empty()
            && self.topics.after("").all(|topic| self.is_implicit(topic))
            && self.access().namespaces().all(|namespace| self.policies(&namespace.name).next().is_none())
    }

    /// Ids are not used again, so those of a backup come after all that this cluster has had. No queue is created
    /// during a restore, which keeps the result the same throughout.
    fn shifted(&self, backed_up: QueueId) -> QueueId {
        QueueId::new(backed_up.get().saturating_add(self.next_queue.get().saturating_sub(1)))
    }

    fn begin_restore(&mut self, backup: &str, one_queue: Option<QueueRestore>) -> RestoreOutcome {
        self.abort_restore();
        self.restoration.set_one_queue(one_queue);
        self.revision += 1;
        self.restoration.set_head(Some(RestoreHead {
            backup: backup.to_owned(),
            attempt: self.revision,
            stage: RestoreStage::Defining,
            own_producer_ids: 0,
            users_without_tokens: Vec::new(),
            is_left_open: false,
        }));
        RestoreOutcome::Changed
    }

    pub(super) fn abort_restore(&mut self) -> RestoreOutcome {
        match self.restore_head().map(|head| head.stage) {
            None | Some(RestoreStage::Finished) => return RestoreOutcome::Unchanged,
            // No shard has staged anything, and the ids are unchecked.
            Some(RestoreStage::Defining) => self.restoration.sources.clear(),
            Some(RestoreStage::Defined) => {}
        }
        self.end_restore(None);
        self.restoration.set_one_queue(None);
        RestoreOutcome::Changed
    }

    /// Uses up the ids of the staged queues. Their shards then open those that the catalog has, and close the others.
    fn end_restore(&mut self, head: Option<RestoreHead>) {
        if let Some((&highest, _)) = self.restoration.sources.last_key_value()
            && self.queue_restore().is_none()
        {
            self.next_queue = QueueId::new(self.shifted(highest).get().saturating_add(1));
        }
        self.restoration.clear_pieces();
        self.restoration.set_head(head);
        self.revision += 1;
        self.recent = RecentChanges::starting_at(self.revision);
    }

    fn define(&mut self, head: RestoreHead, piece: &BackupPiece) -> Result<RestoreOutcome, String> {
        let (next_piece, is_whole) =
            (self.restoration.pieces.len() as u64, head.stage == RestoreStage::Defined);
        if is_whole || piece.number != next_piece {
            return Ok(RestoreOutcome::Reached { next_piece, is_whole });
        }
        if self.restoration.pieces.len() >= DEFINITION_PIECES_MAX {
            return Err("it has more definitions than a cluster can have".to_owned());
        }
        let records = piece.items.iter().map(|item| match item {
            BackupItem::Record(key, record) if definitions::is_definition(*key) => {
                Ok((*key, Record::clone(record)))
            }
            _ => Err("the catalog's section has something else than definitions"),
        });
        let records = records.collect::<Result<Vec<_>, _>>()?;
        if piece.is_last {
            let backup = definitions::read(self.restoration.pieces.iter().flatten().chain(&records))?;
            let own_producer_ids = if let Some(restore) = self.queue_restore().cloned() {
                if let Err(refused) = self.reserve_queue(&backup, restore) {
                    self.abort_restore();
                    return Ok(refused);
                }
                // Skipping ids would raise every leader epoch, so any id may be given out here.
                u64::MAX
            } else {
                let highest = self.producer_id_count.max(backup.producer_id_count);
                std::mem::replace(&mut self.producer_id_count, highest.saturating_add(PRODUCER_IDS_SKIPPED))
            };
            let stage = RestoreStage::Defined;
            self.restoration.set_head(Some(RestoreHead { stage, own_producer_ids, ..head }));
        }
        self.restoration.push(records);
        self.restoration.changed.insert(RestoreKey::Definitions(next_piece));
        self.revision += 1;
        Ok(RestoreOutcome::Reached { next_piece: next_piece + 1, is_whole: piece.is_last })
    }

    fn finish_restore(
        &mut self,
        head: RestoreHead,
        shard_count: u32,
        is_logged_in: bool,
    ) -> Result<RestoreOutcome, String> {
        let backup = definitions::read(self.restoration.pieces.iter().flatten())?;
        if let Some(restore) = self.queue_restore().cloned() {
            let refused = self.finish_queue_restore(&backup, head, restore).err();
            // The queue that took the name has a higher id, and Kafka's clients would ignore a lower one after it.
            if matches!(refused, Some(RestoreOutcome::Refused(RestoreObstacle::NameTaken, _))) {
                self.abort_restore();
            }
            return Ok(refused.unwrap_or(RestoreOutcome::Changed));
        }
        self.revision += 1;
        let merged = self.access.merge(&backup.access, is_logged_in, self.nodes.feature_level());
        for (name, defined) in backup.queues() {
            let restored = CatalogQueue {
                queue: self.shifted(defined.queue),
                shard: restored_shard(defined.shard, shard_count),
                settings_revision: self.revision,
                ..defined.clone()
            };
            if let Some(owner) = backup.owner_of(defined.queue).and_then(|owner| merged.ids.get(&owner)) {
                self.usage.set_owner(restored.queue, *owner);
            }
            self.note_change(restored.queue, Some(restored.record(name)));
            self.insert(name.to_owned(), restored);
        }
        let topics = self.adopt_topics(&backup);
        self.adopt_topology(&backup, &topics);
        let (users_without_tokens, is_left_open) = (merged.users_without_tokens, merged.is_left_open);
        let stage = RestoreStage::Finished;
        self.end_restore(Some(RestoreHead { stage, users_without_tokens, is_left_open, ..head }));
        self.policy_revision = self.revision;
        Ok(RestoreOutcome::Changed)
    }

    /// Returns the id that each topic gets here, by its id in the backup.
    fn adopt_topics(&mut self, backup: &Self) -> BTreeMap<TopicId, TopicId> {
        let implicit: Vec<_> = self.topics.after("").map(|topic| topic.id).collect();
        implicit.into_iter().for_each(|topic| self.discard_topic(topic));
        let mut ids = BTreeMap::new();
        for (id, topic) in backup.topics.records() {
            let shifted = |binding: Binding| Binding { queue: self.shifted(binding.queue), ..binding };
            let record = CatalogTopicRecord {
                name: topic.name,
                bindings: topic.bindings.into_iter().map(shifted).collect(),
                alternate: topic.alternate.map(|queue| self.shifted(queue)),
                revision: self.revision,
            };
            ids.insert(id, self.topics.adopt(record));
        }
        ids
    }

    fn adopt_topology(&mut self, backup: &Self, topics: &BTreeMap<TopicId, TopicId>) {
        // Each topic that a record names is among them.
        let topic = |id: TopicId| topics.get(&id).copied().unwrap_or(id);
        // By key, which keeps the bindings in the order in which they were declared.
        for (key, mut record) in backup.topology.records().collect::<BTreeMap<_, _>>() {
            match &mut record {
                TopologyRecord::Topic { older_queue, .. } => {
                    // The id of a deleted queue may be given out again here.
                    let existing = older_queue.filter(|queue| backup.queue_name(*queue).is_some());
                    *older_queue = existing.map(|queue| self.shifted(queue));
                }
                TopologyRecord::Binding(binding) => {
                    binding.source = topic(binding.source);
                    binding.destination = match binding.destination {
                        Destination::Queue(queue) => Destination::Queue(self.shifted(queue)),
                        Destination::Topic(id) => Destination::Topic(topic(id)),
                    };
                }
                TopologyRecord::Policy { .. } => {}
            }
            self.revision += 1;
            let key = match key {
                TopologyKey::Topic(id) => TopologyKey::Topic(topic(id)),
                TopologyKey::Binding(_) => TopologyKey::Binding(self.revision),
                TopologyKey::Policy(_) => TopologyKey::Policy(self.revision),
            };
            self.topology.add(key, record);
        }
    }
}
