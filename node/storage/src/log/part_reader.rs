//! Reads many parts of a shard's entries at once. An entry mixes the queues of its shard, so only the blocks of the
//! file that hold the parts are read, and verified by their [own checksums](super::block_checksums).

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use skein_proto::ids::ShardId;

use super::{
    Log, Part, RetainedEntry,
    block_checksums::checksums_of,
    format::{BLOCK_BYTES, RECORD_HEADER_BYTES, SegmentNumber},
    positions::SegmentPositions,
    segment::Segment,
    state::State,
};
use crate::buffers::{BufferPool, BufferSlice};

/// An extent takes no more parts once it has this many blocks. It is then still in the CPU's cache when it is verified.
const EXTENT_BLOCKS_MAX: usize = 64;

/// Up to this many blocks between two parts are read along.
const GAP_BLOCKS_MAX: usize = 2;

/// How much is read at once of entries that have to be read whole, in bytes.
const WHOLE_BYTES_MAX: usize = 256 << 10;

/// Consecutive blocks of a segment, which one call to the disk reads.
struct Extent {
    segment: Arc<Segment>,
    first_block: usize,
    checksums: Vec<u32>,
    /// Each part's place in the request, and its bytes in the extent.
    parts: Vec<(usize, Range<usize>)>,
}

impl Log {
    /// Returns the index from which the shard's entries are in memory.
    #[doc(hidden)]
    pub fn cached_from(&self, shard: ShardId) -> u64 {
        self.shared.lock().cache.first_index(shard).unwrap_or(u64::MAX)
    }

    /// Reads parts of committed entries, which must be in rising order. The results keep at most twice their size in
    /// memory. Where one is `None`, [`read_part`](Self::read_part) finds another copy or tells the reason. Blocks.
    #[doc(hidden)]
    pub fn read_parts(&self, shard: ShardId, parts: &[Part]) -> Vec<Option<Bytes>> {
        let read = self.read_parts_into(&BufferPool::default(), shard, parts);
        read.into_iter().map(|part| part.map(|part| part.bytes)).collect()
    }

    /// Like [`read_parts`](Self::read_parts), with buffers from a pool.
    #[doc(hidden)]
    pub fn read_parts_into(
        &self,
        pool: &BufferPool,
        shard: ShardId,
        parts: &[Part],
    ) -> Vec<Option<BufferSlice>> {
        let (extents, mut results) = (self.locate(shard, parts), vec![None; parts.len()]);
        // The disk then works on all of them at once, and the kernel reads no other shard's entries along.
        extents.iter().for_each(Extent::prefetch);
        extents.iter().for_each(|extent| extent.read(pool, &mut results));
        let mut whole: Vec<RetainedEntry> = Vec::new();
        for (part, result) in parts.iter().zip(&mut results).filter(|(_, result)| result.is_none()) {
            let place =
                |whole: &[RetainedEntry]| whole.binary_search_by_key(&part.index, |entry| entry.index).ok();
            if place(&whole).is_none() {
                // An entry on disk that the cache also has may be about to be replaced.
                let cached_from = self.cached_from(shard);
                let Ok(read) = self.read_kept(shard, part.index, WHOLE_BYTES_MAX) else { break };
                whole = read;
                whole.retain(|entry| entry.index == part.index || entry.index < cached_from);
            }
            let bytes = place(&whole).and_then(|at| whole[at].parts.get(part.position, part.length));
            *result = bytes.as_deref().map(BufferSlice::copy_of);
        }
        results
    }

    /// Returns the extents of the parts that lie where they were appended, in blocks whose checksums are known.
    fn locate(&self, shard: ShardId, parts: &[Part]) -> Vec<Extent> {
        let (mut extents, mut first) = (Vec::new(), 0);
        while let Some(part) = parts.get(first) {
            let run = self.shared.lock().appended_run(shard, part.index);
            let end_index = run.map_or(part.index.saturating_add(1), |(_, end)| end);
            let end = first + parts[first..].partition_point(|part| part.index < end_index).max(1);
            if let Some((segment, _)) = run {
                let placed = (first..end).zip(&parts[first..end]);
                let found = self.shared.with_positions(segment, |segment, positions| {
                    extents_in(&segment, positions, shard, placed)
                });
                extents.extend(found.ok().flatten().unwrap_or_default());
            }
            first = end;
        }
        extents
    }
}

impl State {
    /// Returns the segment to which an entry was appended, and the end of the entries that are read from there. `None`
    /// if the cache or a kept record takes precedence.
    fn appended_run(&self, shard: ShardId, index: u64) -> Option<(SegmentNumber, u64)> {
        let indexed =
            self.index.shard(shard).filter(|indexed| indexed.retained_in(index).next().is_none())?;
        let span = indexed.span(index)?;
        let end = indexed.read_ahead_end(span, index).min(self.cache.first_index(shard).unwrap_or(u64::MAX));
        (index < end).then_some((span.segment, end))
    }
}

fn extents_in<'a>(
    segment: &Arc<Segment>,
    positions: &SegmentPositions,
    shard: ShardId,
    parts: impl Iterator<Item = (usize, &'a Part)>,
) -> Vec<Extent> {
    let mut extents: Vec<Extent> = Vec::new();
    for (place, part) in parts {
        let Some(record) = positions.shards.get(&shard).and_then(|own| own.entries.get(part.index)) else {
            continue;
        };
        if part.position.checked_add(part.length).is_none_or(|end| end > record.payload_bytes) {
            continue;
        }
        let start = record.start() + RECORD_HEADER_BYTES + part.position as usize;
        let bytes = start..start + part.length as usize;
        if extents.last_mut().is_some_and(|last| last.add(positions, place, &bytes)) {
            continue;
        }
        let (segment, first_block) = (Arc::clone(segment), start / BLOCK_BYTES);
        let mut extent = Extent { segment, first_block, checksums: Vec::new(), parts: Vec::new() };
        if extent.add(positions, place, &bytes) {
            extents.push(extent);
        }
    }
    extents
}

impl Extent {
    /// Adds a part that has these bytes of the file. Returns false if it does not belong in this extent.
    fn add(&mut self, positions: &SegmentPositions, place: usize, bytes: &Range<usize>) -> bool {
        let end_block = self.first_block + self.checksums.len();
        let is_near = (self.first_block..=end_block + GAP_BLOCKS_MAX).contains(&(bytes.start / BLOCK_BYTES));
        if !is_near || self.checksums.len() >= EXTENT_BLOCKS_MAX {
            return false;
        }
        let added = end_block..end_block.max(bytes.end.div_ceil(BLOCK_BYTES));
        let Some(checksums) = positions.checksums.get(added) else { return false };
        self.checksums.extend(checksums);
        self.parts.push((place, bytes.start - self.offset()..bytes.end - self.offset()));
        true
    }

    const fn offset(&self) -> usize {
        self.first_block * BLOCK_BYTES
    }

    const fn bytes(&self) -> usize {
        self.checksums.len() * BLOCK_BYTES
    }

    fn prefetch(&self) {
        if let Ok(file) = self.segment.file() {
            file.prefetch(self.offset() as u64, self.bytes() as u64);
        }
    }

    /// Sets the results of its parts, if it is intact.
    fn read(&self, pool: &BufferPool, results: &mut [Option<BufferSlice>]) {
        let fill = |blocks: &mut [u8]| {
            self.segment.read_all(blocks, self.offset() as u64).is_ok()
                && checksums_of(blocks, self.segment.seed).eq(self.checksums.iter().copied())
        };
        let Some(blocks) = pool.read(self.bytes(), fill) else { return };
        let is_sparse =
            2 * self.parts.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() < blocks.buffer_bytes();
        for (place, bytes) in &self.parts {
            let part = blocks.slice(bytes.clone());
            results[*place] = Some(if is_sparse { BufferSlice::copy_of(&part.bytes) } else { part });
        }
    }
}
