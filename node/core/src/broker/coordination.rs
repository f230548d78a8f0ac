//! Storage for the Kafka groups that a shard's leader coordinates: their opaque state, and committed offsets.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{AddAssign, SubAssign},
};

use bytes::Bytes;
use skein_proto::ids::QueueId;

use super::{KafkaKey, KafkaStateRecord, Outcome, Record, RecordKey, RestoreError, rewind::Restamp};

/// The most Kafka groups in a shard. A new coordinator restores all of them before it answers.
pub const COORDINATED_GROUPS_MAX: usize = 20_000;

/// The most committed offsets in a shard. At some 100 bytes each that is 50 MB.
pub const COMMITTED_OFFSETS_MAX: usize = 500_000;

/// The most bytes of group names, states and the offsets' metadata in a shard, all of which is in memory.
pub const COORDINATED_BYTES_MAX: usize = 64 << 20;

/// A change of the Kafka groups of a shard. Groups have qualified names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Coordination {
    /// Only shuts out the coordinators of earlier terms.
    Fence,
    /// Replaces the state of a group, which it creates if need be.
    Store {
        /// The group.
        group: String,
        /// Its state, which the core keeps and does not read.
        state: Bytes,
    },
    /// Replaces offsets of a group, which it creates if need be: all of them, or none.
    Commit {
        /// The group.
        group: String,
        /// The offsets, which get the core's time. Of several for one queue, the last counts.
        offsets: Vec<(QueueId, CommittedOffset)>,
    },
    /// Forgets offsets of a group. The group stays.
    DeleteOffsets {
        /// The group.
        group: String,
        /// The queues that the offsets are for.
        queues: Vec<QueueId>,
    },
    /// Forgets a group with its offsets, if it is there.
    DeleteGroup {
        /// The group.
        group: String,
    },
}

/// Where a Kafka group continues in a queue. It holds no messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedOffset {
    /// The offset of the next message to read, as the client gave it.
    pub offset: i64,
    /// The leader epoch that the client gave; -1 for none.
    pub leader_epoch: i32,
    /// The client's note.
    pub metadata: Option<String>,
    /// The core's time when it was committed.
    pub at_ms: u64,
}

/// A Kafka group, as its coordinator has stored it.
#[derive(Debug)]
pub struct CoordinatedGroup {
    /// Stands for its name in the keys of records.
    number: u64,
    name: String,
    state: Bytes,
    stored_at_ms: u64,
    offsets: BTreeMap<QueueId, CommittedOffset>,
}

impl CoordinatedGroup {
    /// Returns its qualified name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the last stored state; empty if there is none.
    pub const fn state(&self) -> &Bytes {
        &self.state
    }

    /// Returns the core's time when its state was stored or, if it never was, when the group was created.
    pub const fn stored_at_ms(&self) -> u64 {
        self.stored_at_ms
    }

    /// Returns its offsets. Their queues may be in any shard, or deleted.
    pub const fn offsets(&self) -> &BTreeMap<QueueId, CommittedOffset> {
        &self.offsets
    }

    /// Returns its usage of the shard's limits.
    #[doc(hidden)]
    pub fn usage(&self) -> CoordinatedUsage {
        let bytes =
            self.name.len() + self.state.len() + self.offsets.values().map(metadata_bytes).sum::<usize>();
        CoordinatedUsage { groups: 1, offsets: self.offsets.len(), bytes }
    }

    fn record(&self) -> KafkaStateRecord {
        let (name, state) = (self.name.clone(), self.state.clone());
        KafkaStateRecord::Group { name, state, stored_at_ms: self.stored_at_ms }
    }
}

/// The usage of a shard's limits by Kafka groups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CoordinatedUsage {
    /// Of [`COORDINATED_GROUPS_MAX`].
    pub groups: usize,
    /// Of [`COMMITTED_OFFSETS_MAX`].
    pub offsets: usize,
    /// Of [`COORDINATED_BYTES_MAX`].
    pub bytes: usize,
}

impl CoordinatedUsage {
    /// Returns the highest ratio of usage to limit: 1 if a limit is reached.
    pub fn ratio(self) -> f64 {
        let used = [
            (self.groups, COORDINATED_GROUPS_MAX),
            (self.offsets, COMMITTED_OFFSETS_MAX),
            (self.bytes, COORDINATED_BYTES_MAX),
        ];
        used.into_iter().map(|(used, limit)| used as f64 / limit as f64).fold(0.0, f64::max)
    }
}

impl AddAssign for CoordinatedUsage {
    fn add_assign(&mut self, other: Self) {
        self.groups += other.groups;
        self.offsets += other.offsets;
        self.bytes += other.bytes;
    }
}

impl SubAssign for CoordinatedUsage {
    fn sub_assign(&mut self, other: Self) {
        self.groups -= other.groups;
        self.offsets -= other.offsets;
        self.bytes -= other.bytes;
    }
}

/// The Kafka groups of a shard.
#[derive(Debug, Default)]
pub(super) struct CoordinatedGroups {
    /// The highest term of a coordinator; `None` until there has been one.
    term: Option<u64>,
    next_number: u64,
    groups: BTreeMap<u64, CoordinatedGroup>,
    /// Derived from `groups`, as are the two sums.
    numbers: BTreeMap<String, u64>,
    offset_count: usize,
    bytes: usize,
    /// The records that changed since the last checkpoint.
    changed: BTreeSet<KafkaKey>,
}

impl CoordinatedGroups {
    /// Returns all groups, by name.
    pub(super) fn iter(&self) -> impl Iterator<Item = &CoordinatedGroup> {
        self.numbers.values().filter_map(|number| self.groups.get(number))
    }

    pub(super) fn get(&self, name: &str) -> Option<&CoordinatedGroup> {
        self.groups.get(self.numbers.get(name)?)
    }

    pub(super) fn usage(&self) -> CoordinatedUsage {
        CoordinatedUsage { groups: self.groups.len(), offsets: self.offset_count, bytes: self.bytes }
    }

    pub(super) fn apply(&mut self, term: u64, change: &Coordination, now_ms: u64) -> Outcome {
        if Some(term) < self.term {
            return Outcome::CoordinatorFenced;
        }
        if self.term.replace(term) != Some(term) {
            self.changed.insert(KafkaKey::Coordinator);
        }
        match change {
            Coordination::Fence => {}
            Coordination::Store { group, state } => return self.store(group, state, now_ms),
            Coordination::Commit { group, offsets } => return self.commit(group, offsets, now_ms),
            Coordination::DeleteOffsets { group, queues } => self.delete_offsets(group, queues),
            Coordination::DeleteGroup { group } => self.delete_group(group),
        }
        Outcome::Coordinated
    }

    /// Imports offsets from a backup. The group's existing offsets stay, so that a repeated piece changes nothing.
    pub(super) fn adopt(
        &mut self,
        name: &str,
        offsets: &[(QueueId, CommittedOffset)],
        now_ms: u64,
    ) -> Outcome {
        if self.term.is_none() {
            self.term = Some(0);
            self.changed.insert(KafkaKey::Coordinator);
        }
        let is_known =
            |queue: &QueueId| self.get(name).is_some_and(|group| group.offsets.contains_key(queue));
        let missing: Vec<_> = offsets.iter().filter(|(queue, _)| !is_known(queue)).cloned().collect();
        self.commit(name, &missing, now_ms)
    }

    /// Lowers the offsets that lie past these ends of their queues.
    pub(super) fn clamp(&mut self, ends: &BTreeMap<QueueId, i64>) {
        for (&number, group) in &mut self.groups {
            for (&queue, committed) in &mut group.offsets {
                if let Some(&end) = ends.get(&queue)
                    && end < committed.offset
                {
                    committed.offset = end;
                    self.changed.insert(KafkaKey::Group { number, queue: Some(queue) });
                }
            }
        }
    }

    /// Replaces the times from which groups and offsets expire.
    pub(super) fn restamp(&mut self, restamp: &Restamp) {
        for (&number, group) in &mut self.groups {
            let offsets = group.offsets.iter_mut().map(|(&queue, offset)| (Some(queue), &mut offset.at_ms));
            for (queue, at_ms) in offsets.chain([(None, &mut group.stored_at_ms)]) {
                if restamp.apply(at_ms) {
                    self.changed.insert(KafkaKey::Group { number, queue });
                }
            }
        }
    }

    /// Returns all records, in key order.
    pub(super) fn records(&self) -> impl Iterator<Item = (RecordKey, Record)> {
        let groups = self.groups.iter().flat_map(|(&number, group)| {
            let queues = [None].into_iter().chain(group.offsets.keys().copied().map(Some));
            queues.map(move |queue| KafkaKey::Group { number, queue })
        });
        let keys = [KafkaKey::Coordinator].into_iter().chain(groups);
        keys.filter_map(|key| Some((RecordKey::Kafka(key), self.record(key)?)))
    }

    /// Takes the records that changed since the last call; `None` for those that are gone.
    pub(super) fn take_changes(&mut self) -> impl Iterator<Item = (RecordKey, Option<Record>)> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|key| (RecordKey::Kafka(key), self.record(key)))
    }

    /// Restores a record. They come in key order.
    pub(super) fn restore(&mut self, part: KafkaKey, record: KafkaStateRecord) -> Result<(), RestoreError> {
        let key = RecordKey::Kafka(part);
        let contradiction = |what| RestoreError::Contradiction { key, what };
        match (part, record) {
            (KafkaKey::Coordinator, KafkaStateRecord::Coordinator { term, next_number }) => {
                (self.term, self.next_number) = (Some(term), next_number);
            }
            (
                KafkaKey::Group { number, queue: None },
                KafkaStateRecord::Group { name, state, stored_at_ms },
            ) => {
                if number >= self.next_number || self.numbers.contains_key(&name) {
                    return Err(contradiction("the group was never created, or another has the same name"));
                }
                self.bytes += name.len() + state.len();
                self.numbers.insert(name.clone(), number);
                let offsets = BTreeMap::new();
                self.groups.insert(number, CoordinatedGroup { number, name, state, stored_at_ms, offsets });
            }
            (KafkaKey::Group { number, queue: Some(queue) }, KafkaStateRecord::Offset(offset)) => {
                let group = self.groups.get_mut(&number).ok_or(contradiction("the offset has no group"))?;
                self.bytes += metadata_bytes(&offset);
                self.offset_count += 1;
                group.offsets.insert(queue, offset);
            }
            _ => return Err(RestoreError::Misplaced(key)),
        }
        Ok(())
    }

    fn store(&mut self, name: &str, state: &Bytes, now_ms: u64) -> Outcome {
        let bytes = self.bytes - self.get(name).map_or(0, |group| group.state.len()) + state.len();
        if !self.has_room(name, (self.offset_count, bytes)) {
            return Outcome::TooManyGroups;
        }
        let group = self.admit(name, (self.offset_count, bytes), now_ms);
        (group.state, group.stored_at_ms) = (state.clone(), now_ms);
        let number = group.number;
        self.changed.insert(KafkaKey::Group { number, queue: None });
        Outcome::Coordinated
    }

    fn commit(&mut self, name: &str, offsets: &[(QueueId, CommittedOffset)], now_ms: u64) -> Outcome {
        if !self.has_room(name, self.sums_after(name, offsets)) {
            return Outcome::TooManyGroups;
        }
        self.force_commit(name, offsets, now_ms);
        Outcome::Coordinated
    }

    /// Checks that a transaction may commit these offsets later, and creates their group.
    pub(super) fn prepare_commit(
        &mut self,
        term: u64,
        name: &str,
        offsets: &[(QueueId, CommittedOffset)],
        now_ms: u64,
    ) -> Outcome {
        if !self.has_room(name, self.sums_after(name, offsets)) {
            return Outcome::TooManyGroups;
        }
        self.apply(term, &Coordination::Commit { group: name.to_owned(), offsets: Vec::new() }, now_ms)
    }

    /// Replaces offsets regardless of the limits, which a committed transaction may exceed by its own size.
    pub(super) fn force_commit(&mut self, name: &str, offsets: &[(QueueId, CommittedOffset)], now_ms: u64) {
        let group = self.admit(name, self.sums_after(name, offsets), now_ms);
        for (queue, offset) in offsets {
            group.offsets.insert(*queue, CommittedOffset { at_ms: now_ms, ..offset.clone() });
        }
        let number = group.number;
        self.changed.extend(offsets.iter().map(|(queue, _)| KafkaKey::Group { number, queue: Some(*queue) }));
    }

    /// Returns the number of offsets and the bytes after a commit.
    fn sums_after(&self, name: &str, offsets: &[(QueueId, CommittedOffset)]) -> (usize, usize) {
        let offsets: BTreeMap<_, _> = offsets.iter().map(|(queue, offset)| (*queue, offset)).collect();
        let (known, mut offset_count, mut bytes) = (self.get(name), self.offset_count, self.bytes);
        for (queue, offset) in &offsets {
            let before = known.and_then(|group| group.offsets.get(queue));
            offset_count += usize::from(before.is_none());
            bytes = bytes - before.map_or(0, metadata_bytes) + metadata_bytes(offset);
        }
        (offset_count, bytes)
    }

    /// Whether a change of a group, which leads to these sums, lets nothing grow beyond its limit.
    fn has_room(&self, name: &str, (offset_count, bytes): (usize, usize)) -> bool {
        let is_known = self.numbers.contains_key(name);
        (is_known || self.groups.len() < COORDINATED_GROUPS_MAX)
            && offset_count <= COMMITTED_OFFSETS_MAX.max(self.offset_count)
            && bytes + if is_known { 0 } else { name.len() } <= COORDINATED_BYTES_MAX.max(self.bytes)
    }

    /// Takes the sums that a change of a group leads to, and returns the group, which it creates if need be.
    fn admit(
        &mut self,
        name: &str,
        (offset_count, bytes): (usize, usize),
        now_ms: u64,
    ) -> &mut CoordinatedGroup {
        let known = self.numbers.get(name).copied();
        (self.offset_count, self.bytes) =
            (offset_count, bytes + if known.is_some() { 0 } else { name.len() });
        let number = known.unwrap_or(self.next_number);
        if known.is_none() {
            self.next_number += 1;
            self.numbers.insert(name.to_owned(), number);
            self.changed.extend([KafkaKey::Coordinator, KafkaKey::Group { number, queue: None }]);
        }
        self.groups.entry(number).or_insert_with(|| CoordinatedGroup {
            number,
            name: name.to_owned(),
            state: Bytes::new(),
            stored_at_ms: now_ms,
            offsets: BTreeMap::new(),
        })
    }

    fn delete_offsets(&mut self, name: &str, queues: &[QueueId]) {
        let Some(group) = self.numbers.get(name).and_then(|number| self.groups.get_mut(number)) else {
            return;
        };
        for &queue in queues {
            if let Some(offset) = group.offsets.remove(&queue) {
                self.offset_count -= 1;
                self.bytes -= metadata_bytes(&offset);
                self.changed.insert(KafkaKey::Group { number: group.number, queue: Some(queue) });
            }
        }
    }

    fn delete_group(&mut self, name: &str) {
        let queues: Vec<_> = self.get(name).iter().flat_map(|group| group.offsets.keys()).copied().collect();
        self.delete_offsets(name, &queues);
        if let Some(group) = self.numbers.remove(name).and_then(|number| self.groups.remove(&number)) {
            self.bytes -= group.name.len() + group.state.len();
            self.changed.insert(KafkaKey::Group { number: group.number, queue: None });
        }
    }

    fn record(&self, key: KafkaKey) -> Option<Record> {
        Some(Record::Kafka(match key {
            KafkaKey::Coordinator => {
                KafkaStateRecord::Coordinator { term: self.term?, next_number: self.next_number }
            }
            KafkaKey::Group { number, queue: None } => self.groups.get(&number)?.record(),
            KafkaKey::Group { number, queue: Some(queue) } => {
                KafkaStateRecord::Offset(self.groups.get(&number)?.offsets.get(&queue)?.clone())
            }
            KafkaKey::Queue { .. } | KafkaKey::ProducerIds => return None,
        }))
    }
}

fn metadata_bytes(offset: &CommittedOffset) -> usize {
    offset.metadata.as_ref().map_or(0, String::len)
}
