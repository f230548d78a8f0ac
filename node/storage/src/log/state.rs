//! The state that the log's handles and its writer share: the log as its users see it, the log as it is on disk, and
//! the queue between the two.

mod invariants;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::PathBuf,
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    task::Wake,
};

use skein_node_env::{
    blocking, tasks,
    telemetry::{Histogram, profile::Held},
};
use skein_proto::ids::ShardId;
use tokio::sync::Notify;

use super::{
    Done, Log, LogStats,
    batch::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX},
    cache::TailCache,
    error::{LogFailure, Operation},
    format::{Record, SegmentNumber},
    index::Index,
    positions::SegmentPositions,
    recent::Recent,
    segment::Slot,
    shard_metadata::ShardMetadata,
};

/// The smallest segment that a node can be configured with. From this size on, a payload may exceed half a segment.
const NODE_SEGMENT_BYTES_MIN: u64 = 16 << 20;

/// The largest payload of such a log, in bytes, unless half a segment is more. It is the same on every node, because a
/// follower has to take whatever its leader has accepted.
const LARGE_PAYLOAD_BYTES_MAX: usize = 32 << 20;

/// The memory for indexes of sealed segments. Each reader of old entries needs one at a time, of 8 bytes per entry.
const RECENT_INDEXES_BYTES_MAX: usize = 16 << 20;
/// The most indexes in memory, however small they are.
const RECENT_INDEXES_MAX: usize = 512;

/// Once so many bytes wait, the writer is woken at once: the write then costs more than its fsync.
const WORTHWHILE_BYTES: u64 = 256 << 10;

/// When an idle writer learns of new records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    Now,
    /// Once the tasks that are ready have run, whose records then share the fsync.
    AfterTurn,
}

/// The part of a log that its handles and its writer share.
pub(super) struct Shared {
    pub(super) dir: PathBuf,
    /// The largest payload of an entry, in bytes.
    pub(super) payload_bytes_max: usize,
    /// The size of new segments.
    pub(super) segment_bytes: u64,
    /// Entries that were found damaged when the log was opened.
    pub(super) damaged: Vec<(ShardId, u64)>,
    pub(super) spare_bytes: Arc<AtomicU64>,
    /// How long batches took to become durable.
    pub(super) sync_times: Histogram,
    /// Payload bytes that were rewritten since the log was opened.
    pub(super) bytes_rewritten: AtomicU64,
    /// Notified whenever the cache has grown by a step.
    pub(super) cache_grown: Notify,
    /// Bytes of the records that the writer has not taken yet.
    waiting_bytes: Arc<AtomicU64>,
    state: Mutex<State>,
    /// Signalled when the writer has something to do.
    work: Condvar,
}

/// Everything that the lock protects. The lock is never held while waiting for the disk.
pub(super) struct State {
    /// Every shard as its users see it, including queued records.
    pub(super) all_metadata: BTreeMap<ShardId, ShardMetadata>,
    /// Every shard as it is on disk. A live entry is here or in the cache; where both have it, the cache is newer.
    pub(super) index: Index,
    pub(super) cache: TailCache,
    pub(super) slots: BTreeMap<SegmentNumber, Slot>,
    pub(super) recent_indexes: Recent<Arc<SegmentPositions>, RECENT_INDEXES_BYTES_MAX>,
    /// Bounded by backpressure on the callers that append: leaders take no more publishes while much is
    /// [waiting](Log::waiting_bytes), and send a follower no more than 64 requests of 1 MiB per shard before the first
    /// is on disk there.
    queue: VecDeque<Item>,
    /// Shards whose commit position is newer than the one queued or on disk.
    committed_unsaved: BTreeSet<ShardId>,
    writer_waits: bool,
    closing: bool,
    failure: Option<LogFailure>,
    pub(super) bytes_written: u64,
    pub(super) sync_count: u64,
}

/// An item in the writer's queue.
pub(super) enum Item {
    Record(Record),
    /// A callback for when everything before it is durable.
    Done(Done),
    /// A request to keep at most this many spare files from now on.
    LimitSpares(usize),
    /// The disk has failed another thread. The writer stops as if a write of its own had failed.
    Stop(LogFailure),
}

impl Log {
    /// Returns a count of the bytes that wait to be written. It grows as long as more comes than the disk takes.
    pub fn waiting_bytes(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.shared.waiting_bytes)
    }

    /// Returns the number of the write that waits for the disk. `None` while the writer is idle.
    pub fn pending_write(&self) -> Option<u64> {
        let state = self.shared.lock();
        (!state.writer_waits && state.is_writable()).then_some(state.sync_count)
    }
}

impl State {
    pub(super) fn new(index: Index, slots: BTreeMap<SegmentNumber, Slot>, cache_bytes: usize) -> Self {
        Self {
            all_metadata: index.all_metadata().map(|(shard, metadata)| (shard, metadata.clone())).collect(),
            index,
            cache: TailCache::new(cache_bytes),
            slots,
            recent_indexes: Recent::new(),
            queue: VecDeque::new(),
            committed_unsaved: BTreeSet::new(),
            writer_waits: false,
            closing: false,
            failure: None,
            bytes_written: 0,
            sync_count: 0,
        }
    }

    /// Whether the log still accepts writes: it is neither closed nor has it failed.
    pub(super) fn is_writable(&self) -> bool {
        !self.closing && self.failure.is_none()
    }

    pub(super) fn cache_index(&mut self, segment: SegmentNumber, positions: Arc<SegmentPositions>) {
        let bytes = positions.memory_bytes().max(RECENT_INDEXES_BYTES_MAX / RECENT_INDEXES_MAX);
        self.recent_indexes.insert(segment, bytes, positions);
    }

    /// Forgets the retired segments, and returns their numbers.
    pub(super) fn remove_retired_segments(&mut self) -> Vec<SegmentNumber> {
        let segments = self.index.segments();
        let retired: Vec<_> = self
            .slots
            .extract_if(.., |number, _| !segments.contains(*number))
            .map(|(number, _)| number)
            .collect();
        retired.iter().for_each(|number| self.recent_indexes.remove(*number));
        retired
    }

    pub(super) fn next_committed(&mut self) -> Vec<Record> {
        let shards = std::mem::take(&mut self.committed_unsaved).into_iter();
        let records = shards.filter_map(|shard| {
            let committed = self.all_metadata.get(&shard)?.committed.clone()?;
            Some(Record::committed(shard, committed))
        });
        records.collect()
    }
}

impl Shared {
    pub(super) fn new(
        dir: PathBuf,
        segment_bytes: u64,
        damaged: Vec<(ShardId, u64)>,
        spare_bytes: Arc<AtomicU64>,
        state: State,
    ) -> Self {
        let half_bytes = usize::try_from(segment_bytes / 2).unwrap_or(usize::MAX);
        let takes_large = segment_bytes >= NODE_SEGMENT_BYTES_MIN;
        let payload_bytes_max =
            if takes_large { half_bytes.max(LARGE_PAYLOAD_BYTES_MAX) } else { half_bytes };
        let (state, work) = (Mutex::new(state), Condvar::new());
        let (sync_times, bytes_rewritten) = (Histogram::default(), AtomicU64::new(0));
        Self {
            dir,
            payload_bytes_max,
            segment_bytes,
            damaged,
            spare_bytes,
            sync_times,
            bytes_rewritten,
            cache_grown: Notify::new(),
            waiting_bytes: Arc::default(),
            state,
            work,
        }
    }

    pub(super) fn lock(&self) -> Held<'_, State> {
        let state = self.state.lock();
        Held::new(
            "log",
            state.expect("nothing panics while it holds the log's lock, unless the log was misused"),
        )
    }

    /// Queues records and a callback for the writer. If the log is closed, nothing is queued and the callback gets an
    /// error.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        mut state: Held<'_, State>,
        items: impl Iterator<Item = Record>,
        done: Option<Done>,
        urgency: Urgency,
    ) {
        if state.closing {
            drop(state);
            if let Some(done) = done {
                done(Err(LogFailure::new(&self.dir, Operation::Append, "the log is closed")));
            }
            return;
        }
        if state.failure.is_none() {
            let mut bytes = 0;
            let records = items.inspect(|record| bytes += record.encoded_bytes());
            state.queue.extend(records.map(Item::Record));
            self.waiting_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        state.queue.extend(done.map(Item::Done));
        if urgency == Urgency::Now || self.waiting_bytes.load(Ordering::Relaxed) >= WORTHWHILE_BYTES {
            self.wake_writer(state);
        } else if state.writer_waits {
            drop(state);
            tasks::wake_after_turn(&Arc::clone(self).into());
        }
    }

    /// Queues a vote right after its shard's queued records, ahead of other shards' records: candidates do not wait for
    /// long, and the disk may have much to write.
    pub(super) fn enqueue_vote(self: &Arc<Self>, mut state: Held<'_, State>, vote: Record, done: Done) {
        if !state.is_writable() {
            return self.enqueue(state, std::iter::empty(), Some(done), Urgency::Now);
        }
        let is_own = |item: &Item| matches!(item, Item::Record(record) if record.shard == vote.shard);
        let after_own = state.queue.iter().rposition(is_own).map_or(0, |last| last + 1);
        // The callback for the record comes first as well.
        let is_done = matches!(state.queue.get(after_own), Some(Item::Done(_)));
        let at = after_own + usize::from(after_own > 0 && is_done);
        self.waiting_bytes.fetch_add(vote.encoded_bytes() as u64, Ordering::Relaxed);
        state.queue.insert(at, Item::Done(done));
        state.queue.insert(at, Item::Record(vote));
        self.wake_writer(state);
    }

    /// Makes the writer keep at most `count_max` spare files from now on.
    pub(super) fn limit_spares(&self, count_max: usize) {
        let mut state = self.lock();
        if state.is_writable() {
            state.queue.push_back(Item::LimitSpares(count_max));
            self.wake_writer(state);
        }
    }

    /// Returns a function that makes the writer stop because of a failure, ahead of the queued records.
    pub(super) fn stopper(self: &Arc<Self>) -> impl FnOnce(LogFailure) + use<> {
        let shared = Arc::clone(self);
        move |failure| {
            let mut state = shared.lock();
            state.queue.push_front(Item::Stop(failure));
            shared.wake_writer(state);
        }
    }

    fn wake_writer(&self, mut state: Held<'_, State>) {
        if state.writer_waits {
            state.writer_waits = false;
            drop(state);
            self.work.notify_one();
        }
    }

    /// Notes that the shard's commit position must be written together with the next write.
    pub(super) fn note_committed(&self, mut state: Held<'_, State>, shard: ShardId) {
        if state.is_writable() {
            state.committed_unsaved.insert(shard);
        }
    }

    /// Waits for work, and moves as much of it to `taken` as fits a batch. `false` once the log is closed and all is
    /// taken.
    pub(super) fn take(&self, taken: &mut VecDeque<Item>) -> bool {
        let mut state = self.lock();
        loop {
            if !state.queue.is_empty() || (state.closing && !state.committed_unsaved.is_empty()) {
                break;
            }
            if state.closing {
                return false;
            }
            state.writer_waits = true;
            let woken = blocking::wait(&self.work, &self.state, state.into_guard());
            state = Held::new("log", woken.expect("nothing panics while it holds the log's lock"));
        }
        let mut bytes = 0;
        while bytes < BATCH_BYTES_MAX && taken.len() < BATCH_RECORDS_MAX {
            let Some(item) = state.queue.pop_front() else {
                break;
            };
            if let Item::Record(record) = &item {
                bytes += record.encoded_bytes();
            }
            taken.push_back(item);
        }
        self.waiting_bytes.fetch_sub(bytes as u64, Ordering::Relaxed);
        // A commit position must not reach the disk before the entries that it covers, so it follows all of them. It is
        // not worth a write of its own.
        let writes = state.closing || taken.iter().any(|item| matches!(item, Item::Record(_)));
        if state.queue.is_empty() && writes {
            taken.extend(state.next_committed().into_iter().map(Item::Record));
        }
        true
    }

    /// Refuses new work from now on. The writer ends when everything queued is written.
    pub(super) fn close(&self) {
        self.lock().closing = true;
        self.work.notify_one();
    }

    /// Notes the failure; nothing is written after this.
    pub(super) fn fail(&self, failure: &LogFailure) {
        let mut state = self.lock();
        state.failure.get_or_insert_with(|| failure.clone());
        state.committed_unsaved.clear();
    }

    pub(super) fn stats(&self) -> LogStats {
        let spare_bytes = self.spare_bytes.load(Ordering::Relaxed);
        let state = self.lock();
        let live = state.all_metadata.values().map(|metadata| metadata.live());
        LogStats {
            segment_count: state.slots.len(),
            spare_segment_count: (spare_bytes / self.segment_bytes) as usize,
            spare_bytes,
            bytes_written: state.bytes_written,
            bytes_rewritten: self.bytes_rewritten.load(Ordering::Relaxed),
            sync_count: state.sync_count,
            live_entry_count: live.map(|live| live.end - live.start).sum(),
            cache_bytes: state.cache.bytes(),
        }
    }
}

impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        let state = self.lock();
        if !state.queue.is_empty() {
            self.wake_writer(state);
        }
    }
}
