//! The log's only writing thread. It does group commit: writes everything that queued up during the previous write as
//! one batch, fsyncs it, and reports it.

use std::{
    collections::{BTreeMap, VecDeque},
    path::Path,
    sync::Arc,
    thread,
};

use skein_node_env::{
    clock::Clock,
    disk::{DirLock, DiskFile},
};
use skein_proto::ids::ShardId;

use super::{
    batch::{AlignedBuffer, BATCH_BYTES_MAX, BATCH_RECORDS_MAX},
    block_checksums::{checksums_of, table_bytes},
    error::{LogFailure, Operation},
    files::{PreparedSegment, SegmentAllocator},
    format::{
        BATCH_HEADER_BYTES, BLOCK_BYTES, Kind, Record, Seed, SegmentHeader, SegmentNumber, encode_batch,
        pad_to_block,
    },
    index::{Index, summary},
    index_block::{
        self, POSITION_BYTES, RETAINED_POSITION_BYTES, SHARD_BYTES, STAGING_BYTES, TERM_RUN_BYTES,
    },
    segment::{IndexLocation, Segment, Slot},
    segment_set::RUN_BYTES,
    state::{Item, Shared},
    witness::DurableMarker,
};

/// The largest batch that is followed by zeros, and for how many more batches of its size they make room.
const ZERO_FILL_BATCH_BYTES_MAX: usize = 32 << 10;
const ZERO_FILL_BATCHES: usize = 16;

/// Smaller segments are recycled too soon to gain from zeros.
const ZERO_FILL_SEGMENT_BYTES_MIN: u64 = 4 << 20;

/// The state of the writer thread.
pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) allocator: SegmentAllocator,
    pub(super) log_id: u64,
    pub(super) active: ActiveSegment,
    pub(super) next_batch: u64,
    pub(super) buffer: AlignedBuffer,
    pub(super) taken: VecDeque<Item>,
    /// The segments that the last batch has retired. Recovery needs their files if that batch is damaged.
    pub(super) retired: Vec<SegmentNumber>,
    pub(super) failure: Option<LogFailure>,
    /// Measures how long the disk takes. No decision depends on it.
    pub(super) clock: Clock,
    pub(super) on_failure: Box<dyn Fn(LogFailure) + Send>,
    pub(super) witness: Option<DurableMarker>,
    /// Held for as long as there may be writes.
    pub(super) _dir_lock: DirLock,
}

/// The segment being written to.
pub(super) struct ActiveSegment {
    pub(super) segment: Arc<Segment>,
    pub(super) file: Arc<dyn DiskFile>,
    /// Where the next batch goes.
    pub(super) tail: u64,
    /// How much of the file is known to have been written before, and not only reserved.
    pub(super) initialized_bytes: u64,
    /// How much must stay free after the tail.
    pub(super) reserve: SealReserve,
}

/// The part of the taken items that goes into the next batch.
struct Plan {
    item_count: usize,
    record_count: usize,
    /// Header and records, without padding.
    bytes: usize,
}

impl Writer {
    /// Writes until the log is closed.
    pub(super) fn run(mut self) {
        let mut unchecked: usize = 0;
        loop {
            if cfg!(debug_assertions) {
                unchecked = unchecked.checked_sub(1).unwrap_or_else(|| self.shared.check_invariants());
            }
            if !self.shared.take(&mut self.taken) {
                return;
            }
            while !self.taken.is_empty() {
                self.on_taken();
            }
        }
    }

    fn on_taken(&mut self) {
        if let Some(failure) = &self.failure {
            for item in self.taken.drain(..) {
                if let Item::Done(done) = item {
                    done(Err(failure.clone()));
                }
            }
        } else if let Err(failure) = self.write_some() {
            self.fail(failure);
        }
    }

    fn fail(&mut self, failure: LogFailure) {
        tracing::error!(%failure, "the log stops");
        self.shared.fail(&failure);
        self.failure = Some(failure.clone());
        (self.on_failure)(failure);
    }

    /// Writes one batch of the taken items. Moves on to the next segment first if this one is full.
    fn write_some(&mut self) -> Result<(), LogFailure> {
        if let Some(failure) = self.taken.iter().find_map(Item::failure) {
            return Err(failure.clone());
        }
        let mut plan = self.plan();
        if plan.item_count == 0 {
            self.roll()?;
            plan = self.plan();
        }
        if plan.item_count == 0 {
            let reason = "the votes and commit positions of all shards leave no room in a segment";
            return Err(LogFailure::new(&self.active.segment.path, Operation::Write, reason));
        }
        let mut checksums = Vec::new();
        if plan.record_count > 0 {
            let batch_bytes = pad_to_block(plan.bytes);
            let out = self.buffer.take(self.active.with_zero_fill(batch_bytes));
            let (batch, zeros) = out.split_at_mut(batch_bytes);
            let records = self.taken.iter().take(plan.item_count).filter_map(Item::record);
            encode_batch(batch, self.active.segment.seed, self.next_batch, records);
            checksums.extend(checksums_of(batch, self.active.segment.seed));
            zeros.fill(0);
            let begun = self.clock.monotonic();
            self.active.write(out, self.active.tail)?;
            self.shared.sync_times.record(self.clock.monotonic().saturating_sub(begun));
            // No peer counts on a commit position.
            let mut records = self.taken.iter().take(plan.item_count).filter_map(Item::record);
            if let Some(witness) = &self.witness
                && records.any(|record| record.kind != Kind::Committed)
            {
                witness.note(self.next_batch)?;
            }
            self.next_batch += 1;
            self.release_retired();
        }
        self.on_written(&plan, &checksums);
        Ok(())
    }

    /// Chooses how many of the taken items go into the next batch; none if the first record does not fit the segment.
    fn plan(&mut self) -> Plan {
        let mut plan = Plan { item_count: 0, record_count: 0, bytes: BATCH_HEADER_BYTES };
        for item in &self.taken {
            if let Some(record) = item.record() {
                let bytes = plan.bytes + record.encoded_bytes();
                let is_full = plan.record_count == BATCH_RECORDS_MAX || bytes > BATCH_BYTES_MAX;
                if (plan.record_count > 0 && is_full) || !self.active.has_capacity(bytes, record) {
                    break;
                }
                // A shard's entries in one segment are consecutive, so those before a gap end the segment.
                if record.kind == Kind::Skip
                    && (plan.record_count > 0 || self.shared.lock().index.has_active_entries(record.shard))
                {
                    break;
                }
                self.active.reserve.add(record);
                plan.record_count += 1;
                plan.bytes = bytes;
            }
            plan.item_count += 1;
        }
        plan
    }

    /// Indexes and reports a batch, whose blocks have these checksums.
    fn on_written(&mut self, plan: &Plan, checksums: &[u32]) {
        let (start, written_bytes) = (self.active.tail, (checksums.len() * BLOCK_BYTES) as u64);
        let mut at = start + BATCH_HEADER_BYTES as u64;
        self.active.tail += written_bytes;
        let mut dones = Vec::new();
        let retired = {
            let mut state = self.shared.lock();
            let (mut entry_count, mut has_retired) = (0, false);
            for item in self.taken.drain(..plan.item_count) {
                match item {
                    Item::Done(done) => dones.push(done),
                    Item::LimitSpares(count_max) => self.allocator.limit_spares(count_max),
                    Item::Stop(_) => unreachable!("nothing is written once a failure is taken"),
                    Item::Record(record) => {
                        let offset = u32::try_from(at).expect("segments are below 4 GiB");
                        let applied = state.index.apply(&record, offset);
                        applied.expect("what is queued was checked against the metadata that it continues");
                        at += record.encoded_bytes() as u64;
                        entry_count += u64::from(record.kind == Kind::Entry);
                        has_retired |= record.kind == Kind::Retire;
                    }
                }
            }
            state.index.add_checksums(start, checksums);
            state.cache.mark_written(entry_count);
            state.bytes_written += written_bytes;
            state.sync_count += u64::from(written_bytes > 0);
            if has_retired { state.remove_retired_segments() } else { Vec::new() }
        };
        self.retired.extend(retired);
        for done in dones {
            done(Ok(()));
        }
    }

    /// Lets the files of retired segments be reused, now that another batch follows their retirement.
    fn release_retired(&mut self) {
        self.retired.drain(..).for_each(|number| self.allocator.retire(number));
    }

    /// Seals the active segment and starts the next one.
    fn roll(&mut self) -> Result<(), LogFailure> {
        let segment = self.active.segment.clone();
        let sealing = index_block::encode_sealing_batch(&self.shared.lock().index, &segment, self.next_batch);
        let Some((batch, index_offset)) = sealing.filter(|(_, offset)| *offset >= self.active.tail) else {
            // The room was reserved, unless something other than a log wrote the segment.
            return Err(LogFailure::new(&segment.path, Operation::Write, "there is no room for the index"));
        };
        let mut end =
            self.shared.lock().index.positions().checksums.encode(table_bytes(segment.bytes), segment.seed);
        // A release without the table may have filled its room.
        if index_offset < self.active.tail + end.len() as u64 {
            end.clear();
        }
        end.extend(batch);
        let out = self.buffer.take(end.len());
        out.copy_from_slice(&end);
        self.active.write(out, segment.bytes - end.len() as u64)?;
        self.next_batch += 1;
        self.release_retired();

        let mut prepared = self.allocator.take_prepared(segment.number.next())?;
        // A record that would leave less than a quarter of a segment gets a larger one. It fills most of that, so that
        // compaction leaves it alone.
        let record_bytes = self.taken.iter().find_map(Item::record).map_or(0, Record::encoded_bytes);
        let needed_bytes = pad_to_block(record_bytes + (prepared.bytes / 4) as usize) as u64;
        if needed_bytes > prepared.bytes {
            prepared = self.allocator.enlarge(prepared, needed_bytes)?;
        }
        let start =
            SegmentStart::new(self.log_id, self.next_batch, prepared.number, &self.shared.lock().index);
        let started = start.write(prepared, &mut self.buffer)?;
        self.allocator.prepare(started.segment.number.next());
        self.next_batch += 1;
        let mut state = self.shared.lock();
        state.bytes_written += end.len() as u64 + started.tail;
        state.sync_count += 2;
        let number = segment.number;
        let sealed = Slot { segment, index: IndexLocation::OnDisk { offset: index_offset } };
        state.slots.insert(number, sealed);
        if let Some(summary) =
            summary::encode_if_due(self.log_id, self.next_batch - 1, &state.index, &state.slots)
        {
            self.allocator.save_summary(summary);
        }
        let positions = state.index.begin_segment(started.segment.number);
        state.cache_index(number, Arc::new(positions));
        let slot = Slot { segment: started.segment.clone(), index: IndexLocation::Active };
        state.slots.insert(slot.segment.number, slot);
        drop(state);
        self.active = started;
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if thread::panicking() {
            let failure =
                LogFailure::new(&self.shared.dir, Operation::Run, "a callback panicked on the writer thread");
            self.shared.fail(&failure);
            self.shared.close();
            (self.on_failure)(failure);
        }
    }
}

/// The header and the first batch of a new segment.
pub(super) struct SegmentStart {
    log_id: u64,
    first_batch: u64,
    /// The records repeat the state of all shards, so that no older segment is needed for it.
    records: Vec<Record>,
    reserve: SealReserve,
}

impl SegmentStart {
    /// Prepares the start of segment `number`, which follows the segments in the index.
    pub(super) fn new(log_id: u64, first_batch: u64, number: SegmentNumber, index: &Index) -> Self {
        let mut reserve = SealReserve::without_entries(index);
        // The segment itself may start a new run.
        reserve.bytes += RUN_BYTES;
        Self { log_id, first_batch, records: index.state_records(number), reserve }
    }

    /// Writes header and first batch with one write. The segment counts as started when both are there.
    pub(super) fn write(
        self,
        prepared: PreparedSegment,
        buffer: &mut AlignedBuffer,
    ) -> Result<ActiveSegment, LogFailure> {
        let PreparedSegment { number, path, files, reader, writer, bytes, is_recycled } = prepared;
        let Self { log_id, first_batch, records, reserve } = self;
        let seed = Seed::new(log_id, number);
        let batch_bytes = BATCH_HEADER_BYTES + records.iter().map(Record::encoded_bytes).sum::<usize>();
        let out = buffer.take(BLOCK_BYTES + pad_to_block(batch_bytes));
        SegmentHeader { log_id, segment: number, first_batch, segment_bytes: bytes }
            .encode(&mut out[..BLOCK_BYTES]);
        encode_batch(&mut out[BLOCK_BYTES..], seed, first_batch, records.iter());
        write_durably(&*writer, &path, out, 0)?;
        let tail = out.len() as u64;
        files.insert(number, reader);
        let segment = Arc::new(Segment { number, path, files, seed, bytes });
        let initialized_bytes = if is_recycled { bytes } else { tail };
        Ok(ActiveSegment { segment, file: writer, tail, initialized_bytes, reserve })
    }
}

/// Writes whole blocks, which are durable when this returns.
pub(super) fn write_durably(
    file: &dyn DiskFile,
    path: &Path,
    bytes: &[u8],
    offset: u64,
) -> Result<(), LogFailure> {
    file.write_at(bytes, offset).map_err(|error| LogFailure::new(path, Operation::Write, error))?;
    if file.writes_are_durable() {
        return Ok(());
    }
    file.sync_data().map_err(|error| LogFailure::new(path, Operation::Sync, error))
}

impl ActiveSegment {
    fn write(&self, bytes: &[u8], offset: u64) -> Result<(), LogFailure> {
        write_durably(&*self.file, &self.segment.path, bytes, offset)
    }

    /// Returns the size of the write for the next batch, including zeros after it. The first write to a reserved block
    /// also has to make the file's extents durable, which takes longer than a small write itself. Zeros spare the next
    /// batches that. For larger batches, writing each block twice would cost more than it saves.
    fn with_zero_fill(&mut self, batch_bytes: usize) -> usize {
        let is_worthwhile =
            batch_bytes <= ZERO_FILL_BATCH_BYTES_MAX && self.segment.bytes >= ZERO_FILL_SEGMENT_BYTES_MIN;
        if !is_worthwhile || self.tail + batch_bytes as u64 <= self.initialized_bytes {
            return batch_bytes;
        }
        self.initialized_bytes =
            self.segment.bytes.min(self.tail + ((1 + ZERO_FILL_BATCHES) * batch_bytes) as u64);
        (self.initialized_bytes - self.tail) as usize
    }

    /// Whether a batch that grows to `batch_bytes` with this record leaves enough room for the index.
    fn has_capacity(&self, batch_bytes: usize, record: &Record) -> bool {
        let sealed_bytes =
            self.reserve.bytes + self.reserve.growth_by(record) + table_bytes(self.segment.bytes);
        self.tail + (pad_to_block(batch_bytes) + pad_to_block(sealed_bytes)) as u64 <= self.segment.bytes
    }
}

/// The most space that the index of a segment can need when it is sealed.
pub(super) struct SealReserve {
    bytes: usize,
    /// The shards the index has, with the term of their newest entry.
    terms: BTreeMap<ShardId, Option<u64>>,
}

impl SealReserve {
    /// Calculates the reserve for a segment whose records are in the index.
    pub(super) fn with_entries(index: &Index) -> Self {
        let mut reserve = Self::without_entries(index);
        reserve.bytes += index_block::position_bytes(index);
        reserve
    }

    /// Calculates the reserve for a segment without entries.
    fn without_entries(index: &Index) -> Self {
        let terms = index
            .all_metadata()
            .map(|(shard, metadata)| (shard, metadata.terms().last().map(|run| run.term)));
        Self { bytes: index_block::sealed_bytes_without_entries(index), terms: terms.collect() }
    }

    fn growth_by(&self, record: &Record) -> usize {
        let known = self.terms.get(&record.shard);
        let shard_bytes = if known.is_none() { SHARD_BYTES } else { 0 };
        let record_bytes = match record.kind {
            Kind::Entry if known == Some(&Some(record.term)) => POSITION_BYTES,
            Kind::Entry => POSITION_BYTES + TERM_RUN_BYTES,
            Kind::Kept => RETAINED_POSITION_BYTES,
            Kind::Vote | Kind::Committed | Kind::Skip => record.payload.len(),
            Kind::Staged => STAGING_BYTES,
            // Each retired segment may leave a gap. The payload has 8 bytes for each segment.
            Kind::Retire => record.payload.len() / 8 * RUN_BYTES,
            Kind::Truncate | Kind::Purge | Kind::Index | Kind::State | Kind::Segments => 0,
        };
        shard_bytes + record_bytes
    }

    fn add(&mut self, record: &Record) {
        self.bytes += self.growth_by(record);
        let term = self.terms.entry(record.shard).or_default();
        match record.kind {
            Kind::Entry => *term = Some(record.term),
            // The term of the newest entry is not tracked any further: the next entry counts as a change of term.
            Kind::Truncate | Kind::Purge | Kind::Skip => *term = None,
            Kind::Vote | Kind::Committed | Kind::Kept | Kind::Retire | Kind::Staged => {}
            Kind::Index | Kind::State | Kind::Segments => {}
        }
    }
}

impl Item {
    fn record(&self) -> Option<&Record> {
        match self {
            Self::Record(record) => Some(record),
            Self::Done(_) | Self::LimitSpares(_) | Self::Stop(_) => None,
        }
    }

    fn failure(&self) -> Option<&LogFailure> {
        match self {
            Self::Stop(failure) => Some(failure),
            Self::Record(_) | Self::Done(_) | Self::LimitSpares(_) => None,
        }
    }
}
