//! Reads all records of a segment, and reports the damaged ones.

use std::{ops::ControlFlow, sync::Arc};

use skein_proto::ids::ShardId;

use super::{
    Log, SegmentId,
    error::ReadError,
    format::Kind,
    positions::{Position, SegmentPositions, ShardPositions},
    reader::{Miss, RecordLocation},
    segment::Segment,
};

/// About how much is read between two calls of `pace`, in bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// A damaged record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DamagedRecord {
    /// The shard of its entry.
    pub shard: ShardId,
    /// The index of its entry.
    pub index: u64,
}

impl Log {
    /// Reads all records of a sealed segment, and returns the damaged ones. `pace` is called after each chunk with its
    /// size, and may sleep. A damaged record does not count if its entry was replaced, or was kept again in a later
    /// segment.
    ///
    /// # Errors
    /// When the segment is gone, or cannot be read at all.
    pub fn verify(
        &self,
        segment: SegmentId,
        pace: &mut dyn FnMut(usize) -> ControlFlow<()>,
    ) -> Result<Vec<DamagedRecord>, ReadError> {
        let (segment, positions) = self.positions_of(segment)?;
        let mut damaged = self.missing(&segment, &positions);
        for (shard, ShardPositions { entries, retained }) in &positions.shards {
            let entries: Vec<_> = (entries.first..).zip(entries.list.iter().copied()).collect();
            for (kind, records) in [(Kind::Entry, entries), (Kind::Kept, retained.iter().collect())] {
                let mut rest = &records[..];
                while !rest.is_empty() {
                    let read = self.verify_some(&segment, *shard, kind, rest, &mut damaged)?;
                    let (done, later) = rest.split_at(read);
                    rest = later;
                    let bytes = done.iter().map(|(_, position)| position.payload_bytes as usize).sum();
                    if pace(bytes).is_break() {
                        return Ok(damaged);
                    }
                }
            }
        }
        Ok(damaged)
    }

    /// Returns the entries that are in a segment as far as the log knows, but that are missing where its records lie.
    fn missing(&self, segment: &Segment, positions: &SegmentPositions) -> Vec<DamagedRecord> {
        if !positions.may_lack {
            return Vec::new();
        }
        let mut missing = Vec::new();
        for (shard, indexed) in self.shared.lock().index.shards() {
            let found = positions.shards.get(&shard);
            let spans = indexed.spans().filter(|span| span.segment == segment.number);
            let indexes = spans.flat_map(|span| span.first..span.end);
            let lost = indexes.filter(|index| found.and_then(|found| found.entries.get(*index)).is_none());
            missing.extend(lost.map(|index| DamagedRecord { shard, index }));
        }
        missing.retain(|lost| !self.shared.is_retained_later(lost.shard, lost.index, segment.number));
        missing
    }

    /// Verifies one chunk of the records. Returns how many of them are done.
    fn verify_some(
        &self,
        segment: &Arc<Segment>,
        shard: ShardId,
        kind: Kind,
        records: &[(u64, Position)],
        damaged: &mut Vec<DamagedRecord>,
    ) -> Result<usize, ReadError> {
        let start = records.first().map_or(0, |(_, position)| position.start());
        let is_chunk = |(_, position): &&(u64, Position)| {
            position.start() >= start && position.end() - start <= CHUNK_BYTES
        };
        let chunk = records.iter().take_while(is_chunk).count().max(1);
        let found = RecordLocation { segment: segment.clone(), kind, records: records[..chunk].to_vec() };
        match found.read(shard) {
            // If fewer were read, the next record is damaged: it comes first in the next chunk, and is reported there.
            Ok(read) => Ok(read.len()),
            // The segment's file may have been reused before it was read.
            Err(_) if !self.shared.has(segment) => {
                Err(ReadError::NoSegment { segment: SegmentId(segment.number) })
            }
            Err(Miss::Corruption { index, .. }) => {
                let is_replaced = kind == Kind::Entry && !self.is_latest(shard, index, segment);
                if !is_replaced && !self.shared.is_retained_later(shard, index, segment.number) {
                    damaged.push(DamagedRecord { shard, index });
                }
                Ok(1)
            }
            Err(Miss::Io(source)) => Err(ReadError::Io { path: segment.path.clone(), source }),
        }
    }

    /// Whether the entry with this index that a segment has is the one that was appended last.
    fn is_latest(&self, shard: ShardId, index: u64, segment: &Segment) -> bool {
        let state = self.shared.lock();
        let span = state.index.shard(shard).and_then(|indexed| indexed.span(index));
        span.is_some_and(|span| span.segment == segment.number)
    }

    /// Returns the entries that were found damaged when the log was opened, and that still have no intact record.
    pub fn damaged(&self) -> Vec<(ShardId, u64)> {
        let found = self.shared.damaged.iter().copied();
        let is_damaged = |(shard, index): &(ShardId, u64)| {
            self.shared.read_kept(*shard, *index, 0).is_err_and(|error| error.damaged_index() == Some(*index))
        };
        found.filter(is_damaged).collect()
    }
}
