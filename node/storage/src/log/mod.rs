//! The node's log: the entries of all shards in one sequence of segment files, written by one thread, with group
//! commit: one fsync covers everything that queued up during the previous one. Entries are opaque bytes; the log knows
//! nothing of Raft.
//!
//! An append goes this way: [`Log::append`] adds the entries to the shard's metadata and to the cache, where they are
//! readable at once, and queues their records ([`state`]). The [`writer`] writes everything queued as one batch
//! ([`mod@format`]), makes it durable, notes in the [`index`] where the entries lie, and calls back.
//! `docs/contribute/log-format.md` describes the bytes on disk.

mod batch;
mod block_checksums;
#[cfg(feature = "testing")]
pub mod bodiless;
mod cache;
mod compaction;
mod error;
mod files;
mod format;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod index;
mod index_block;
mod inspect;
mod part_reader;
mod positions;
mod read_only;
mod reader;
mod recent;
mod recovery;
mod retained;
mod retained_segments;
mod segment;
mod segment_scan;
mod segment_set;
mod shard_metadata;
mod staging;
mod state;
mod verify;
mod witness;
mod writer;

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt, io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
};

use batch::AlignedBuffer;
use bytes::Bytes;
pub use compaction::{RewriteStats, SegmentId, SegmentSurvey, ShardShare};
pub use error::{Damage, LogFailure, OpenError, Operation, ReadError, RewriteError};
use files::{SegmentAllocator, SegmentFiles};
use format::{BLOCK_BYTES, Record, SegmentNumber};
use index::Index;
pub use inspect::{Inspection, RecordReport, SegmentFault, SegmentReport, ShardReport, Stage, inspect};
pub use read_only::LogReader;
use recovery::{RecoveredLog, recover};
pub use retained::{Part, Parts, RetainedEntry};
use segment::{IndexLocation, Slot};
use skein_node_env::{
    Env,
    blocking::Thread,
    clock::Clock,
    disk::Disk,
    lock::Mutex,
    random::Random,
    telemetry::{Histogram, profile::Held},
};
use skein_proto::ids::ShardId;
pub use staging::Staging;
use state::{Shared, State, Urgency};
pub use verify::DamagedRecord;
use witness::{DurableMarker, LostFile};
pub use witness::{LostWrite, ShardLoss};
use writer::{ActiveSegment, SealReserve, SegmentStart, Writer};

/// The smallest segment: room for a header, some batches and an index.
pub const SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// The largest segment: positions in it are 32 bits on disk and in memory.
pub const SEGMENT_BYTES_MAX: u64 = 2 << 30;
/// The largest vote or commit position, in bytes. Every segment and every index repeats those of all shards.
pub const STATE_BYTES_MAX: usize = 1024;

/// Options of a log.
#[derive(Debug, Clone, Copy)]
pub struct LogOptions {
    /// The size of a segment file, a multiple of 4096 from [`SEGMENT_BYTES_MIN`] to [`SEGMENT_BYTES_MAX`].
    pub segment_bytes: u64,
    /// The limit of the cache of newest entries, for all shards together, in bytes. A payload that is a slice of a
    /// larger buffer counts with the length of the slice only.
    pub cache_bytes: usize,
    /// How many files of retired segments are kept for reuse, until [`Log::limit_spares`] says otherwise.
    pub spare_segments_max: usize,
    /// Whether writes bypass the page cache where the file system supports that.
    pub direct_io: bool,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            // Some seconds of full load: sealing and starting a segment (two fsyncs) is then far below 1 % of all
            // fsyncs.
            segment_bytes: 64 << 20,
            // A second or so of full load, so that followers and consumers that keep up never read from disk.
            cache_bytes: 32 << 20,
            spare_segments_max: 4,
            direct_io: true,
        }
    }
}

impl LogOptions {
    fn check(&self) -> Result<(), OpenError> {
        let (bytes, min, max) = (self.segment_bytes, SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
        match bytes.is_multiple_of(BLOCK_BYTES as u64) && (min..=max).contains(&bytes) {
            true => Ok(()),
            false => Err(OpenError::SegmentBytes { bytes, min, max }),
        }
    }
}

/// One entry of a shard's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its place in the shard's log, which has no gaps.
    pub index: u64,
    /// The term that it was created in.
    pub term: u64,
    /// Its content.
    pub payload: Bytes,
}

/// Names an entry of a shard's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// The term that it was created in.
    pub term: u64,
    /// Its place in the shard's log.
    pub index: u64,
}

/// A shard's state, apart from its entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardState {
    /// The vote that was last given to [`Log::save_vote`].
    pub vote: Option<Bytes>,
    /// The commit position that was last given to [`Log::save_committed`]; after a crash, possibly an earlier one.
    pub committed: Option<Bytes>,
    /// The last purged entry.
    pub purged: Option<EntryId>,
    /// The last live entry, or the last purged one if none is live.
    pub last: Option<EntryId>,
    /// The indexes of the live entries.
    pub live: Range<u64>,
}

/// Statistics of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogStats {
    /// Segment files in use.
    pub segment_count: usize,
    /// Spare files, kept for new segments.
    pub spare_segment_count: usize,
    /// The bytes of these files, and the remainder of one that is being removed. They are as good as free.
    pub spare_bytes: u64,
    /// Bytes written to disk since the log was opened, padding and indexes included.
    pub bytes_written: u64,
    /// Payload bytes that compaction rewrote, since the log was opened.
    pub bytes_rewritten: u64,
    /// How many times written data was made durable, since the log was opened.
    pub sync_count: u64,
    /// Entries of all shards above their purge points.
    pub live_entry_count: u64,
    /// Bytes in the cache of newest entries.
    pub cache_bytes: usize,
}

/// Called on the writer thread once the data is durable, or never will be, with the reason. Must not block or panic.
pub type Done = Box<dyn FnOnce(Result<(), LogFailure>) + Send>;

/// The mode in which a log is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Plain,
    /// It notices a lost last write.
    Replica,
    /// It also keeps a reserve of disk space.
    Node,
}

/// A handle to the log, which is closed when its last handle is dropped.
#[derive(Clone)]
pub struct Log {
    shared: Arc<Shared>,
    thread: Arc<WriterThread>,
    lost: Arc<LostFile>,
    allocations: Arc<files::Allocations>,
}

impl Log {
    /// Opens the log in `dir`, or creates one there.
    ///
    /// `on_failure` is called at most once, on the writer thread, when a write or an fsync fails. The node must then
    /// stop, since nothing is retried. Every later callback gets the failure; reads still work.
    ///
    /// # Errors
    /// When the log is in use, damaged, or of a newer version, or the disk fails. Damage changes nothing on disk.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: LogOptions,
        on_failure: impl Fn(LogFailure) + Send + 'static,
    ) -> Result<Self, OpenError> {
        Self::open_with(
            disk,
            Clock::real(),
            &Random::real(),
            dir,
            options,
            Box::new(on_failure),
            Purpose::Plain,
        )
    }

    /// Like [`open`](Self::open), and notices if the last write is [lost](Self::lost_write). A replica needs this.
    ///
    /// # Errors
    /// See [`open`](Self::open).
    pub fn open_witnessed(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: LogOptions,
        on_failure: impl Fn(LogFailure) + Send + 'static,
    ) -> Result<Self, OpenError> {
        Self::open_witnessed_in(disk, Clock::real(), &Random::real(), dir, options, on_failure)
    }

    /// Like [`open_witnessed`](Self::open_witnessed), with the node's clock, which times fsyncs, and its randomness,
    /// which gives a new log its id.
    ///
    /// # Errors
    /// See [`open`](Self::open).
    pub fn open_witnessed_in(
        disk: Arc<dyn Disk>,
        clock: Clock,
        random: &Random,
        dir: &Path,
        options: LogOptions,
        on_failure: impl Fn(LogFailure) + Send + 'static,
    ) -> Result<Self, OpenError> {
        Self::open_with(disk, clock, random, dir, options, Box::new(on_failure), Purpose::Replica)
    }

    /// Like [`open_witnessed_in`](Self::open_witnessed_in), and keeps a reserve of disk space.
    #[doc(hidden)]
    pub fn open_for_node(
        env: &Env,
        dir: &Path,
        options: LogOptions,
        on_failure: impl Fn(LogFailure) + Send + 'static,
    ) -> Result<Self, OpenError> {
        let (disk, clock) = (Arc::clone(env.disk()), env.clock().clone());
        Self::open_with(disk, clock, env.random(), dir, options, Box::new(on_failure), Purpose::Node)
    }

    fn open_with(
        disk: Arc<dyn Disk>,
        clock: Clock,
        random: &Random,
        dir: &Path,
        options: LogOptions,
        on_failure: Box<dyn Fn(LogFailure) + Send>,
        purpose: Purpose,
    ) -> Result<Self, OpenError> {
        let LogOptions { segment_bytes, cache_bytes, spare_segments_max, direct_io } = options;
        options.check()?;
        let io_error = |action| {
            let path = dir.to_owned();
            move |source| OpenError::Io { path, action, source }
        };
        // The log has messages, password verifiers and join tokens, and the data directory may be open to others.
        disk.create_private_dir(dir).map_err(io_error("create"))?;
        let dir_lock = disk.lock_dir(dir).map_err(io_error("lock"))?;
        let dir_lock = dir_lock.ok_or_else(|| OpenError::Locked { dir: dir.to_owned() })?;
        let spare_bytes = Arc::<AtomicU64>::default();
        let mut files = SegmentFiles {
            segment_bytes,
            spare_segments_max,
            direct_io,
            spare_bytes: Arc::clone(&spare_bytes),
            keeps_reserve: purpose == Purpose::Node,
            ..SegmentFiles::to_read(disk, dir)
        };
        let mut recovered = recover(&mut files)?.unwrap_or_else(|| new_log(random));
        files.release_reserve(0)?;
        let (is_witnessed, allocations) = (purpose != Purpose::Plain, Arc::clone(&files.allocations));
        let (witness, lost) =
            is_witnessed.then(|| DurableMarker::open(&files, &recovered)).transpose()?.unzip();
        let lost = Arc::new(LostFile::new(&files, lost.flatten()));
        let mut buffer = AlignedBuffer::default();
        let active = activate(&mut files, &mut recovered, &mut buffer)?;
        let RecoveredLog { log_id, index, slots, next_batch, damaged, .. } = recovered;

        let state = State::new(index, slots, cache_bytes);
        let shared = Arc::new(Shared::new(dir.to_owned(), segment_bytes, damaged, spare_bytes, state));
        let next = active.segment.number.next();
        let allocator = SegmentAllocator::start(files, next, shared.stopper()).map_err(io_error("keep"))?;
        let writer = Writer {
            shared: shared.clone(),
            allocator,
            log_id,
            active,
            next_batch,
            buffer,
            taken: VecDeque::new(),
            retired: Vec::new(),
            failure: None,
            clock,
            on_failure,
            witness,
            _dir_lock: dir_lock,
        };
        let thread = Thread::spawn("log-writer", move || writer.run()).map_err(io_error("serve"))?;
        let thread = WriterThread { shared: shared.clone(), handle: Mutex::new(Some(thread)) };
        Ok(Self { shared, thread: Arc::new(thread), lost, allocations })
    }

    /// Returns the write that was missing when the log was opened, if it may have been acknowledged. Every later start
    /// reports it too, until it is [forgotten](Self::forget_lost_write).
    pub fn lost_write(&self) -> Option<LostWrite> {
        self.lost.write()
    }

    /// Reports a shard's entries up to `last` as a [lost write](Self::lost_write) from now on. Call it before entries
    /// are dropped that may have been acknowledged. Blocks.
    ///
    /// # Errors
    /// When the disk fails.
    #[doc(hidden)]
    pub fn note_lost_entries(&self, shard: ShardId, last: EntryId) -> io::Result<()> {
        self.lost.add(shard, last)
    }

    /// Returns the file that records the lost write.
    pub fn lost_write_path(&self) -> Option<PathBuf> {
        self.lost.write().map(|_| self.lost.path())
    }

    /// Keeps later starts from reporting the lost write. Blocks.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn forget_lost_write(&self) -> io::Result<()> {
        self.lost.write().map_or(Ok(()), |_| self.lost.remove())
    }

    /// Returns the highest shard that the log knows.
    #[doc(hidden)]
    pub fn last_shard(&self) -> Option<ShardId> {
        self.shared.lock().all_metadata.keys().next_back().copied()
    }

    /// Returns a shard's state, including changes not durable yet; the default for a shard that was never written to.
    pub fn shard_state(&self, shard: ShardId) -> ShardState {
        self.shared
            .lock()
            .all_metadata
            .get(&shard)
            .map(shard_metadata::ShardMetadata::state)
            .unwrap_or_default()
    }

    /// Adds entries to a shard's log. Never waits for the disk: the entries are readable when this returns, and durable
    /// when `done` is called. Callbacks are called in the order of the calls. Once the log has failed or is closed, the
    /// entries are dropped and `done` gets the failure; if the log is closed, on the calling thread.
    ///
    /// # Panics
    /// When the entries do not continue the shard's log without a gap, or a payload is larger than half a segment.
    /// With segments of 16 MiB or more, a payload may have 32 MiB in any case.
    pub fn append(&self, shard: ShardId, entries: Vec<Entry>, done: Done) {
        self.append_with(shard, entries, done, Urgency::Now);
    }

    /// Like [`append`](Self::append), but an idle writer begins only once the tasks that are ready have run, so that
    /// other shards share the fsync. The caller must not block its thread until `done` is called.
    pub fn append_after_turn(&self, shard: ShardId, entries: Vec<Entry>, done: Done) {
        self.append_with(shard, entries, done, Urgency::AfterTurn);
    }

    fn append_with(&self, shard: ShardId, entries: Vec<Entry>, done: Done, urgency: Urgency) {
        let too_large = |entry: &&Entry| entry.payload.len() > self.shared.payload_bytes_max;
        if let Some(entry) = entries.iter().find(too_large) {
            panic!(
                "entry {} of shard {shard} has {} bytes, more than the log takes",
                entry.index,
                entry.payload.len()
            );
        }
        let mut state = self.shared.lock();
        if !state.is_writable() {
            return self.enqueue(state, None, Some(done));
        }
        let metadata = state.all_metadata.entry(shard).or_default();
        let next = metadata.next_index().or(entries.first().map(|entry| entry.index)).unwrap_or(0);
        if let Some((entry, _)) = entries.iter().zip(next..).find(|(entry, index)| entry.index != *index) {
            // A panic with the lock held would poison it, and others may still read.
            drop(state);
            panic!("entry {} of shard {shard} does not continue a log whose next is {next}", entry.index);
        }
        for entry in &entries {
            let pushed = metadata.push(EntryId { term: entry.term, index: entry.index });
            pushed.expect("the indexes were checked");
        }
        let records: Vec<_> = entries.iter().map(|entry| Record::entry(shard, entry)).collect();
        let growth_steps = state.cache.growth_steps();
        entries.into_iter().for_each(|entry| state.cache.push(shard, entry));
        let has_grown = state.cache.growth_steps() > growth_steps;
        self.shared.enqueue(state, records.into_iter(), Some(done), urgency);
        if has_grown {
            self.shared.cache_grown.notify_one();
        }
    }

    /// Replaces a shard's vote, in order with the shard's appends. The vote is durable when `done` is called, which may
    /// be before earlier callbacks for other shards.
    ///
    /// # Panics
    /// When the vote is larger than [`STATE_BYTES_MAX`].
    pub fn save_vote(&self, shard: ShardId, vote: Bytes, done: Done) {
        assert!(vote.len() <= STATE_BYTES_MAX, "a vote of {} bytes is too large", vote.len());
        let mut state = self.shared.lock();
        if state.is_writable() {
            state.all_metadata.entry(shard).or_default().vote = Some(vote.clone());
        }
        self.shared.enqueue_vote(state, Record::vote(shard, vote), done);
    }

    /// Replaces a shard's commit position. It is written together with the next write, after the entries that were
    /// appended before it.
    ///
    /// # Panics
    /// When it is larger than [`STATE_BYTES_MAX`].
    pub fn save_committed(&self, shard: ShardId, committed: Bytes) {
        assert!(
            committed.len() <= STATE_BYTES_MAX,
            "a commit position of {} bytes is too large",
            committed.len()
        );
        let mut state = self.shared.lock();
        state.all_metadata.entry(shard).or_default().committed = Some(committed);
        self.shared.note_committed(state, shard);
    }

    /// Writes the commit positions that wait for the next write, in a write of their own if necessary.
    pub fn flush_committed(&self) {
        let mut state = self.shared.lock();
        let records = state.next_committed();
        if !records.is_empty() {
            self.enqueue(state, records, None);
        }
    }

    /// Drops a shard's entries after `last_retained`, or all of them if it is `None`, in order with appends.
    pub fn truncate_after(&self, shard: ShardId, last_retained: Option<u64>) {
        let first_removed = last_retained.map_or(0, |retained| retained.saturating_add(1));
        let mut state = self.shared.lock();
        if !state.is_writable() {
            return;
        }
        let metadata = state.all_metadata.entry(shard).or_default();
        if first_removed >= metadata.live().end {
            return;
        }
        metadata.truncate(first_removed);
        state.cache.truncate(shard, first_removed);
        self.enqueue(state, [Record::truncate(shard, first_removed)], None);
    }

    /// Purges a shard's entries up to and including `upto`. If that lies past the end, the log continues after it. The
    /// purge point never moves down. Purged entries can still be read with [`read_kept`](Self::read_kept) until their
    /// segment is [retired](Self::retire): after a purge past the end, those up to the [base](Staging::base_index).
    pub fn purge(&self, shard: ShardId, upto: EntryId) {
        let mut state = self.shared.lock();
        if !state.is_writable() {
            return;
        }
        let metadata = state.all_metadata.entry(shard).or_default();
        if metadata.purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }
        let record = state.purge(shard, upto);
        state.cache.purge(shard, upto.index);
        self.enqueue(state, [record], None);
    }

    /// Reads a shard's entries from the start of `range` up to its end, the end of the log, or `bytes_max` of payload,
    /// but at least one. Uncached entries are read from disk, which blocks: on an async thread, try
    /// [`read_cached`](Self::read_cached) first. An empty range reads nothing.
    ///
    /// # Errors
    /// When the first entry was purged, does not exist, is damaged or cannot be read. If a later entry fails, the
    /// entries before it are returned.
    pub fn read(&self, shard: ShardId, range: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, ReadError> {
        self.shared.read(shard, range, bytes_max)
    }

    /// Like [`read`](Self::read), but returns only entries that are in memory; `None` if the first one is not.
    pub fn read_cached(&self, shard: ShardId, range: Range<u64>, bytes_max: usize) -> Option<Vec<Entry>> {
        let entries = self.shared.lock().cache.read(shard, range, bytes_max);
        (!entries.is_empty()).then_some(entries)
    }

    /// Writes parts of entries that another replica sent. The entries need not be in the shard's log. The parts are
    /// durable and readable when `done` is called. [`read`](Self::read) uses them only where they are a whole payload.
    ///
    /// # Panics
    /// When the parts of an entry are larger than a payload may be; see [`append`](Self::append).
    pub fn keep(&self, shard: ShardId, entries: &[RetainedEntry], done: Done) {
        let records = self.kept_records(shard, entries);
        self.enqueue(self.shared.lock(), records, Some(done));
    }

    fn kept_records(&self, shard: ShardId, entries: &[RetainedEntry]) -> Vec<Record> {
        let records = entries.iter().map(|RetainedEntry { index, term, parts }| {
            assert!(
                parts.bytes() <= self.shared.payload_bytes_max,
                "entry {index} of shard {shard} is too large"
            );
            Record::retained(shard, *index, *term, parts.encode())
        });
        records.collect()
    }

    /// Reads the retained parts of a committed entry, purged or not, and of some entries after it, up to `bytes_max` of
    /// payload. Blocks.
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub fn read_kept(
        &self,
        shard: ShardId,
        index: u64,
        bytes_max: usize,
    ) -> Result<Vec<RetainedEntry>, ReadError> {
        self.shared.read_kept(shard, index, bytes_max)
    }

    /// Like [`read_kept`](Self::read_kept), but only if the entry is in memory.
    pub fn read_kept_cached(&self, shard: ShardId, index: u64) -> Option<RetainedEntry> {
        self.shared.lock().cached_retained(shard, index)
    }

    /// Reads a part of a committed entry, wherever it lies. Blocks.
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub fn read_part(&self, shard: ShardId, part: Part) -> Result<Bytes, ReadError> {
        self.shared.read_part(shard, part)
    }

    /// Returns the term of a live entry or of the last purged one; `None` for any other index. Never reads from disk.
    ///
    /// # Errors
    /// Never today. Reading from disk may become necessary if terms change often.
    pub fn term_at(&self, shard: ShardId, index: u64) -> Result<Option<u64>, ReadError> {
        Ok(self.shared.lock().all_metadata.get(&shard).and_then(|metadata| metadata.term_at(index)))
    }

    /// Returns statistics of the log.
    pub fn stats(&self) -> LogStats {
        self.shared.stats()
    }

    /// Returns how long batches took to become durable, since the log was opened.
    pub fn sync_times(&self) -> &Histogram {
        &self.shared.sync_times
    }

    /// Writes the queued records and stops. Later appends through other handles fail; reads still work.
    pub fn close(self) {
        self.thread.stop();
    }

    fn enqueue(&self, state: Held<'_, State>, records: impl IntoIterator<Item = Record>, done: Option<Done>) {
        self.shared.enqueue(state, records.into_iter(), done, Urgency::Now);
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}

fn new_log(random: &Random) -> RecoveredLog {
    RecoveredLog {
        log_id: random.u64(),
        index: Index::new(SegmentNumber::new(0)),
        slots: BTreeMap::new(),
        next_batch: 1,
        tail: None,
        damaged: Vec::new(),
    }
}

/// Continues the newest segment, or starts the next one if it is sealed.
fn activate(
    files: &mut SegmentFiles,
    recovered: &mut RecoveredLog,
    buffer: &mut AlignedBuffer,
) -> Result<ActiveSegment, OpenError> {
    if let (Some(tail), Some((_, slot))) = (recovered.tail, recovered.slots.last_key_value()) {
        let segment = slot.segment.clone();
        let file = files.open_to_write(&segment.path).map_err(|source| OpenError::Io {
            path: segment.path.clone(),
            action: "open",
            source,
        })?;
        let reserve = SealReserve::with_entries(&recovered.index);
        return Ok(ActiveSegment { segment, file, tail, initialized_bytes: tail, reserve });
    }
    let prepared = files.prepare(recovered.index.active().next())?;
    let start = SegmentStart::new(recovered.log_id, recovered.next_batch, prepared.number, &recovered.index);
    let active = start.write(prepared, buffer)?;
    recovered.next_batch += 1;
    recovered.index.begin_segment(active.segment.number);
    let slot = Slot { segment: active.segment.clone(), index: IndexLocation::Active };
    recovered.slots.insert(active.segment.number, slot);
    Ok(active)
}

/// Stops the writer when the last handle is dropped.
struct WriterThread {
    shared: Arc<Shared>,
    handle: Mutex<Option<Thread>>,
}

impl WriterThread {
    fn stop(&self) {
        self.shared.close();
        let handle = self.handle.lock().take();
        // A callback may drop the last handle on the writer thread itself, which then does not wait.
        if let Some(handle) = handle {
            handle.join();
        }
    }
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        self.stop();
    }
}
