//! One shard's replicated state on this node: written by the apply worker, read by everything else.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::{
        Arc, Mutex, RwLock, RwLockReadGuard,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

use skein_node_core::broker::{Catalog, LivePart, LiveSize, Packed, Queue, Record, RecordKey, Shard};
use skein_node_env::{telemetry::profile::Held, watches};
use skein_node_storage::log::{Entry, EntryId};
use skein_proto::{
    features::FeatureLevel,
    ids::{QueueId, ShardId},
};
use tokio::sync::{Notify, watch};

use super::{
    appends::{self, AppendWaiters, AppendWatch},
    offloads::OffloadGate,
    removals::Removals,
};
use crate::{
    codec::{
        self, Commands, DecodeError,
        digest::Digest,
        metadata::Position,
        write_mode::{self, WriteMode},
    },
    types::{Membership, Outcomes, StoredMembership},
    wire::{StateDigest, entry_id, log_id},
};

/// How many digests a replica keeps. Peers ask every second, and marks come every few seconds at the most.
const DIGESTS_MAX: usize = 8;

const POISONED: &str = "applying panicked: the state may be half changed, and the node must stop";

/// The replicated state of a shard.
#[derive(Debug)]
pub(crate) enum Machine {
    /// Shard 0.
    Catalog(Catalog),
    /// Every other shard.
    Messages(Shard),
}

impl Machine {
    fn empty(shard: ShardId) -> Self {
        if shard == ShardId::CATALOG { Self::Catalog(Catalog::new()) } else { Self::Messages(Shard::new()) }
    }

    fn into_parts(self) -> (Option<Catalog>, Option<Shard>) {
        match self {
            Self::Catalog(catalog) => (Some(catalog), None),
            Self::Messages(shard) => (None, Some(shard)),
        }
    }

    /// Whether the state refers to bodies in the log.
    pub(crate) fn holds_messages(&self) -> bool {
        match self {
            Self::Catalog(_) => false,
            Self::Messages(shard) => shard.next_live_index(0).is_some(),
        }
    }
}

/// A shard's state, and how far it has come. The lock is held for one entry at a time, and never across an await.
pub struct Replica {
    shard: ShardId,
    state: Mutex<State>,
    /// In shard 0. Calls on all threads read it at once, without the state's lock. It changes only under that lock.
    catalog: Option<Box<RwLock<Catalog>>>,
    applied_index: watch::Sender<u64>,
    appends: AppendWaiters,
    pub(crate) removals: Removals,
    pub(crate) offloads: OffloadGate,
    /// Changes under the state's lock. Read without the lock, because every append reads it.
    is_hollow: AtomicBool,
    /// The same goes for the catalog's feature level, which every proposal reads.
    feature_level: AtomicU32,
    /// And for the write mode.
    is_read_only: AtomicBool,
    /// Set from when the state is found wrong until it is discarded.
    is_wrong: watch::Sender<bool>,
}

struct State {
    /// `None` in the catalog's shard.
    messages: Option<Shard>,
    applied: Option<EntryId>,
    membership: StoredMembership,
    bytes_since_checkpoint: u64,
    is_rebuilding: bool,
    write_mode: WriteMode,
    /// The digest of the newest checkpoint.
    saved_digest: Digest,
    /// The changes from that checkpoint up to the newest mark, if there was one since.
    marked: Option<MarkChanges>,
    /// The index of the newest mark; 0 if there was none since the state was loaded.
    mark_index: u64,
    /// The digests at the newest marks that are saved, oldest first.
    digests: VecDeque<(u64, u64)>,
}

/// The changes that lead to a mark: an entry without commands, at which replicas are compared.
#[derive(Default)]
pub(crate) struct MarkChanges {
    pub index: u64,
    pub records: BTreeMap<RecordKey, Option<Unsaved>>,
}

/// A record that waits for a checkpoint. All active queues of a node may have a page waiting at once.
pub(crate) enum Unsaved {
    Record(Box<Record>),
    Page(Packed),
}

impl From<Unsaved> for Record {
    fn from(unsaved: Unsaved) -> Self {
        match unsaved {
            Unsaved::Record(record) => *record,
            Unsaved::Page(rows) => Self::Page(rows.record()),
        }
    }
}

impl State {
    fn at(messages: Option<Shard>, position: Option<Position>) -> Self {
        let applied = position.as_ref().and_then(|position| position.applied);
        let is_rebuilding = position.as_ref().is_some_and(|position| position.is_rebuilding);
        let saved_digest = position.as_ref().and_then(|position| position.digest).unwrap_or_default();
        let write_mode = position.as_ref().map(|position| position.write_mode.clone()).unwrap_or_default();
        let membership = position.map_or_else(StoredMembership::default, |position| {
            StoredMembership::new(position.membership_id.map(log_id), position.membership)
        });
        Self {
            messages,
            applied,
            membership,
            bytes_since_checkpoint: 0,
            is_rebuilding,
            write_mode,
            saved_digest,
            marked: None,
            mark_index: 0,
            digests: VecDeque::new(),
        }
    }

    /// The index up to which readers can count on the state. Those of a discarded state wait for the new one.
    fn readable_index(&self) -> u64 {
        self.applied.filter(|_| !self.is_rebuilding).map_or(0, |applied| applied.index)
    }
}

fn is_hollow(position: Option<&Position>) -> bool {
    position.is_some_and(|position| position.is_hollow)
}

/// An entry that was read intact but does not belong to this shard, or cannot be understood.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    /// The body does not decode.
    #[error("entry {index} of shard {shard} cannot be decoded: {source}")]
    Undecodable {
        /// The shard.
        shard: ShardId,
        /// The entry's index.
        index: u64,
        /// The decoder's error.
        source: DecodeError,
    },
    /// Catalog commands in a message shard, or the other way round.
    #[error("entry {index} of shard {shard} holds commands of the other kind of shard")]
    WrongKind {
        /// The shard.
        shard: ShardId,
        /// The entry's index.
        index: u64,
    },
}

/// The content of a checkpoint: the records that changed since the last one, and the position of the state with them.
pub(crate) struct Changes {
    /// The digest of the last checkpoint.
    pub saved_digest: Digest,
    /// Changes that come before `records`.
    pub marked: Option<MarkChanges>,
    pub records: BTreeMap<RecordKey, Option<Unsaved>>,
    pub position: Position,
}

impl Replica {
    pub(crate) fn new(shard: ShardId, machine: Machine, position: Option<Position>) -> Self {
        let is_hollow = AtomicBool::new(is_hollow(position.as_ref()));
        let (catalog, messages) = machine.into_parts();
        let feature_level =
            AtomicU32::new(catalog.as_ref().map_or(FeatureLevel::FIRST, Catalog::feature_level).get());
        let removals = Removals::default();
        removals.load(position.as_ref());
        let state = State::at(messages, position);
        let applied_index = watch::Sender::new(state.readable_index());
        Self {
            shard,
            is_read_only: AtomicBool::new(state.write_mode.read_only),
            state: Mutex::new(state),
            catalog: catalog.map(|catalog| Box::new(RwLock::new(catalog))),
            applied_index,
            appends: AppendWaiters::default(),
            offloads: OffloadGate::default(),
            removals,
            is_hollow,
            feature_level,
            is_wrong: watch::Sender::new(false),
        }
    }

    /// Replaces the state.
    pub(crate) fn replace(&self, machine: Machine, position: Option<Position>) {
        let is_hollow = is_hollow(position.as_ref());
        let (catalog, messages) = machine.into_parts();
        self.removals.load(position.as_ref());
        let new = State::at(messages, position);
        let index = new.readable_index();
        let mut state = self.lock();
        self.is_read_only.store(new.write_mode.read_only, Ordering::Release);
        *state = new;
        self.offloads.reset();
        self.replace_catalog(catalog, is_hollow);
        drop(state);
        self.applied_index.send_replace(index);
        self.appends.wake_all();
    }

    /// Discards the state, which is wrong. Entries are skipped from now on, until a snapshot replaces the state.
    pub(crate) fn discard(&self) {
        let mut state = self.lock();
        let membership = state.membership.clone();
        let (catalog, messages) = Machine::empty(self.shard).into_parts();
        let empty = State::at(messages, Some(Position::rebuilding(state.applied)));
        *state = State { membership, ..empty };
        self.replace_catalog(catalog, true);
        self.applied_index.send_replace(0);
        drop(state);
        self.is_wrong.send_replace(false);
    }

    /// Says that the state cannot be trusted. It is then discarded and rebuilt.
    pub(crate) fn declare_wrong(&self) {
        self.is_wrong.send_replace(true);
    }

    /// Whether the state was found wrong, and is not discarded yet.
    pub(crate) fn is_wrong(&self) -> watch::Receiver<bool> {
        self.is_wrong.subscribe()
    }

    /// Whether the state was discarded because it was damaged or wrong.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.is_hollow() && self.lock().is_rebuilding
    }

    /// The digests of the state at its newest marks, oldest first.
    pub fn digests(&self) -> Vec<StateDigest> {
        let state = self.lock();
        state
            .digests
            .iter()
            .map(|&(index, digest)| StateDigest { shard: self.shard, index, digest })
            .collect()
    }

    /// Whether a mark waits for a checkpoint, which takes its digest.
    pub(crate) fn has_unsaved_mark(&self) -> bool {
        self.lock().marked.is_some()
    }

    /// Whether anything was applied after the newest mark.
    pub(crate) fn has_changed_since_mark(&self) -> bool {
        let state = self.lock();
        state.readable_index() > state.mark_index
    }

    /// Notes the digest of a checkpoint that was saved, and the index and digest of the mark in it.
    pub(crate) fn note_saved(&self, digest: Digest, mark: Option<(u64, u64)>) {
        let mut state = self.lock();
        state.saved_digest = digest;
        state.digests.extend(mark);
        if state.digests.len() > DIGESTS_MAX {
            state.digests.pop_front();
        }
    }

    /// Changes a message shard, unless it takes pages for saved that are only marked.
    pub(crate) fn with_saved_messages(&self, change: impl FnOnce(&mut Shard)) {
        if let State { messages: Some(shard), marked: None, .. } = &mut *self.lock() {
            change(shard);
        }
    }

    /// The shard.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Whether the state was discarded, because the replica was removed or is being rebuilt. The state is then empty,
    /// whatever [`applied_index`](Self::applied_index) says.
    pub fn is_hollow(&self) -> bool {
        self.is_hollow.load(Ordering::Acquire)
    }

    /// Whether commands have no effect, because the cluster is being handed over to a standby.
    pub(crate) fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::Acquire)
    }

    pub(crate) fn write_mode(&self) -> WriteMode {
        self.lock().write_mode.clone()
    }

    /// The cluster's feature level, if this is the catalog.
    pub(crate) fn feature_level(&self) -> FeatureLevel {
        FeatureLevel::new(self.feature_level.load(Ordering::Acquire))
    }

    /// The level whose rules this shard applies. The cluster's is no lower.
    pub(crate) fn own_feature_level(&self) -> FeatureLevel {
        match &self.lock().messages {
            Some(shard) => shard.feature_level(),
            None => self.catalog().feature_level(),
        }
    }

    /// Reads the catalog. `read` must not use this replica: that deadlocks once a change waits.
    ///
    /// # Panics
    /// When this is not the catalog's shard.
    pub fn with_catalog<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        read(&self.catalog())
    }

    /// Reads a message shard, or takes its events.
    ///
    /// # Panics
    /// When this is the catalog's shard.
    pub fn with_messages<T>(&self, read: impl FnOnce(&mut Shard) -> T) -> T {
        match &mut self.lock().messages {
            Some(shard) => read(shard),
            None => unreachable!("shard {} carries no messages", self.shard),
        }
    }

    /// The index of the newest applied entry, now and whenever it grows.
    pub fn applied_index(&self) -> watch::Receiver<u64> {
        self.applied_index.subscribe()
    }

    /// Returns the queues of the appends after the first `seen_count`, and advances that. `None` if they are forgotten.
    #[doc(hidden)]
    pub fn appends_since(&self, seen_count: &mut u64) -> Option<Vec<QueueId>> {
        self.appends.since(seen_count)
    }

    /// While the watch lives, notifies `woken` whenever one of these queues has grown, or any if none is given.
    pub fn watch_appends(
        &self,
        queues: impl Iterator<Item = QueueId>,
        woken: &Arc<Notify>,
    ) -> AppendWatch<'_> {
        self.appends.watch(queues, woken)
    }

    /// Waits until the entry at `index` is applied.
    pub async fn wait_applied(&self, index: u64) {
        // Cannot fail: the sender lives as long as `self`.
        let _ = self.applied_index.subscribe().wait_for(|applied| *applied >= index).await;
    }

    /// Waits until a queue is open here with its settings as of this revision of the catalog, or a later one.
    pub async fn wait_open(&self, queue: QueueId, settings_revision: u64) {
        let mut applied = self.applied_index();
        let is_open = |open: &Queue| !open.is_retired() && open.settings_revision() >= settings_revision;
        while !self.with_messages(|shard| shard.queue(queue).is_some_and(is_open)) {
            // Cannot fail: the sender lives as long as `self`.
            let _ = applied.changed().await;
        }
    }

    /// Waits until a queue is not open here.
    pub async fn wait_closed(&self, queue: QueueId) {
        let mut applied = self.applied_index();
        while self.with_messages(|shard| shard.queue(queue).is_some()) {
            // Cannot fail: the sender lives as long as `self`.
            let _ = applied.changed().await;
        }
    }

    /// Bytes of entries applied since the last checkpoint.
    pub fn bytes_since_checkpoint(&self) -> u64 {
        self.lock().bytes_since_checkpoint
    }

    /// The index of the newest entry that is known to be on the disks of all replicas.
    pub fn replicated_index(&self) -> u64 {
        match &self.lock().messages {
            Some(shard) => shard.replicated_index(),
            None => self.catalog().replicated_index(),
        }
    }

    /// The parts of these entries that some consumer group may still need. Empty for the catalog, which keeps all it
    /// needs in its state.
    pub(crate) fn live_parts(&self, entries: Range<u64>) -> Vec<LivePart> {
        match &self.lock().messages {
            Some(shard) => shard.live_parts(entries),
            None => Vec::new(),
        }
    }

    /// How much of each of these ranges of entries some consumer group may still need. The ranges must rise.
    pub(crate) fn live_in(&self, ranges: &[Range<u64>]) -> Vec<LiveSize> {
        match &self.lock().messages {
            Some(shard) => shard.live_in(ranges),
            None => vec![LiveSize::default(); ranges.len()],
        }
    }

    /// The index of the first entry at or after `from` that some consumer group may still need.
    pub(crate) fn next_live_index(&self, from: u64) -> Option<u64> {
        match &self.lock().messages {
            Some(shard) => shard.next_live_index(from),
            None => None,
        }
    }

    /// How many queues [`next_live_index`](Self::next_live_index) asks.
    pub(crate) fn queue_count(&self) -> usize {
        match &self.lock().messages {
            Some(shard) => shard.stored_queues().size_hint().0,
            None => 0,
        }
    }

    pub(crate) fn applied(&self) -> (Option<EntryId>, StoredMembership) {
        let state = self.lock();
        (state.applied, state.membership.clone())
    }

    /// Applies a committed entry that carries commands. The state must not have seen it.
    pub(crate) fn apply_commands(&self, entry: &Entry) -> Result<Outcomes, ApplyError> {
        let (shard, index) = (self.shard, entry.index);
        let decoded = codec::decode_entry(&entry.payload).map_err(|source| ApplyError::Undecodable {
            shard,
            index,
            source,
        })?;
        let meta = decoded.head.at(index);
        let mut state = self.lock();
        let is_mark = matches!(&decoded.commands, Commands::Shard(commands) if commands.is_empty());
        if state.is_rebuilding || state.write_mode.read_only && !is_mark {
            self.advance(state, EntryId { term: entry.term, index });
            return Ok(Outcomes::None);
        }
        let mut resolved = Vec::new();
        let outcomes = match (&mut state.messages, &decoded.commands) {
            (Some(shard), Commands::Shard(commands)) => {
                resolved = appends::resolved_by(shard, commands);
                self.removals.note_commands(shard, meta, commands);
                self.offloads.note_commands(index, commands);
                Outcomes::Shard(shard.apply_entry(meta, commands))
            }
            (None, Commands::Catalog(commands)) => Outcomes::Catalog(self.change_catalog(|catalog| {
                let revision = catalog.revision();
                let outcomes = catalog.apply_entry(meta, commands);
                self.removals.note_deleted(catalog, meta, revision);
                outcomes
            })),
            // An entry without commands suits either kind of shard.
            (None, Commands::Shard(commands)) if commands.is_empty() => {
                Outcomes::Catalog(self.change_catalog(|catalog| catalog.apply_entry(meta, &[])))
            }
            _ => return Err(ApplyError::WrongKind { shard, index }),
        };
        if is_mark {
            self.mark(&mut state, index);
            if let Some(mode) = write_mode::set_by(&entry.payload, &state.write_mode) {
                self.is_read_only.store(mode.read_only, Ordering::Release);
                state.write_mode = mode;
            }
        }
        state.bytes_since_checkpoint += entry.payload.len() as u64;
        self.advance(state, EntryId { term: entry.term, index });
        if let (Commands::Shard(commands), Outcomes::Shard(outcomes)) = (&decoded.commands, &outcomes) {
            self.appends.wake(commands, outcomes, resolved);
        }
        Ok(outcomes)
    }

    /// Notes a committed entry without commands: a leader's first entry, or a change of membership.
    pub(crate) fn apply_consensus(&self, id: EntryId, membership: Option<Membership>) {
        let mut state = self.lock();
        if let Some(membership) = membership {
            state.membership = StoredMembership::new(Some(log_id(id)), membership);
        }
        self.advance(state, id);
    }

    /// Takes the changes that a checkpoint must save.
    pub(crate) fn take_changes(&self) -> Changes {
        let mut state = self.lock();
        state.bytes_since_checkpoint = 0;
        let records = self.take_records(&mut state);
        let position = Position {
            applied: state.applied,
            membership: state.membership.membership().clone(),
            membership_id: state.membership.log_id().as_ref().map(entry_id),
            is_hollow: self.is_hollow(),
            is_rebuilding: state.is_rebuilding,
            write_mode: state.write_mode.clone(),
            removals: self.removals.records(),
            digest: None,
        };
        Changes { saved_digest: state.saved_digest, marked: state.marked.take(), records, position }
    }

    fn mark(&self, state: &mut State, index: u64) {
        let records = self.take_records(state);
        let marked = state.marked.get_or_insert_default();
        marked.index = index;
        marked.records.extend(records);
        state.mark_index = index;
    }

    fn take_records(&self, state: &mut State) -> BTreeMap<RecordKey, Option<Unsaved>> {
        let boxed = |record| Unsaved::Record(Box::new(record));
        if let Some(shard) = &mut state.messages {
            return shard.take_changes_as(boxed, Unsaved::Page);
        }
        let changes = self.catalog_lock().write().expect(POISONED).take_changed_records();
        changes.into_iter().map(|(key, record)| (key, record.map(boxed))).collect()
    }

    /// Readers see the change together with the feature level that it leads to.
    fn change_catalog<T>(&self, change: impl FnOnce(&mut Catalog) -> T) -> T {
        let mut catalog = self.catalog_lock().write().expect(POISONED);
        let outcome = change(&mut catalog);
        self.feature_level.store(catalog.feature_level().get(), Ordering::Release);
        outcome
    }

    /// Sets `is_hollow`, and the catalog if this shard has it, in one step for the catalog's readers.
    fn replace_catalog(&self, new: Option<Catalog>, is_hollow: bool) {
        let _locked = new.map(|new| {
            let mut catalog = self.catalog_lock().write().expect(POISONED);
            self.feature_level.fetch_max(new.feature_level().get(), Ordering::Release);
            *catalog = new;
            catalog
        });
        self.is_hollow.store(is_hollow, Ordering::Release);
    }

    fn catalog(&self) -> RwLockReadGuard<'_, Catalog> {
        watches::assert_none_held();
        self.catalog_lock().read().expect(POISONED)
    }

    fn catalog_lock(&self) -> &RwLock<Catalog> {
        self.catalog.as_deref().unwrap_or_else(|| unreachable!("shard {} is not the catalog", self.shard))
    }

    fn advance(&self, mut state: Held<'_, State>, id: EntryId) {
        assert!(
            state.applied.is_none_or(|applied| applied.index < id.index),
            "entry {} of shard {} applied twice, or after a later one",
            id.index,
            self.shard
        );
        state.applied = Some(id);
        let index = state.readable_index();
        drop(state);
        self.applied_index.send_replace(index);
    }

    fn lock(&self) -> Held<'_, State> {
        watches::assert_none_held();
        Held::new("shard", self.state.lock().expect(POISONED))
    }
}
