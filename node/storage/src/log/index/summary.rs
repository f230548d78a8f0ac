//! A copy of the index as it was when some segment was sealed, so that a start opens only the segments after that one.
//!
//! The file is a cache. Sealed segments never change, so an old summary stays right, and one that is torn or does not
//! fit the segments is ignored.

use std::{collections::BTreeMap, io, sync::Arc};

use bytes::{Buf as _, BufMut as _};
use skein_node_env::disk::Access;
use skein_proto::ids::ShardId;

use super::{Index, IndexedShard, SegmentNumber, SegmentSet, Span, decode_metadata, encode_metadata};
use crate::log::{
    batch::AlignedBuffer,
    files::SegmentFiles,
    format::pad_to_block,
    recovery::RecoveredLog,
    segment::{IndexLocation, Slot},
};

pub(in crate::log) const FILE_NAME: &str = "summary";

/// Seeds the checksum, so that a summary in another format is ignored.
const VERSION: u32 = 1;

/// A log of at least this many segments gets a new summary after as many again. For 1 TB, that is 4 MB in 4 GiB.
pub(in crate::log) const EVERY_SEGMENTS: usize = 64;

/// Encodes the summary of a log whose active segment was just sealed. There is none while an index is damaged.
pub(in crate::log) fn encode_if_due(
    log_id: u64,
    next_batch: u64,
    index: &Index,
    slots: &BTreeMap<SegmentNumber, Slot>,
) -> Option<Vec<u8>> {
    if slots.len() < EVERY_SEGMENTS || !index.active.get().is_multiple_of(EVERY_SEGMENTS as u64) {
        return None;
    }
    let mut out = Vec::new();
    put(&mut out, [log_id, next_batch, index.shards.len() as u64]);
    index.segments.encode(&mut out);
    for slot in slots.values() {
        let IndexLocation::OnDisk { offset } = slot.index else { return None };
        put(&mut out, [slot.segment.bytes, offset]);
    }
    for (shard, indexed) in &index.shards {
        let metadata = encode_metadata(&indexed.metadata);
        let retained = || {
            indexed.retained().flat_map(|(segment, ranges)| ranges.iter().map(move |range| (segment, range)))
        };
        out.put_u32_le(shard.get());
        put(&mut out, [metadata.len(), indexed.spans.len(), retained().count()].map(|count| count as u64));
        out.put_slice(&metadata);
        indexed
            .spans()
            .for_each(|span| put(&mut out, [span.segment.get(), span.first, span.end, span.bytes]));
        retained().for_each(|(segment, range)| put(&mut out, [segment.get(), range.start, range.end]));
    }
    Some(out)
}

/// Replaces the file. A failure only makes the next start slower.
pub(in crate::log) fn save(files: &SegmentFiles, summary: &[u8]) {
    let mut buffer = AlignedBuffer::default();
    let out = buffer.take(pad_to_block(size_of::<u32>() + summary.len()));
    let (checksum, rest) = out.split_at_mut(size_of::<u32>());
    rest[..summary.len()].copy_from_slice(summary);
    checksum.copy_from_slice(&crc32c::crc32c_append(VERSION, rest).to_le_bytes());
    let path = files.dir.join(FILE_NAME);
    let created = remove(files).and_then(|()| files.disk.create(&path, out.len() as u64));
    let file = created.and_then(|()| files.disk.open(&path, Access::Write { direct: false }));
    if let Err(error) = file.and_then(|file| file.write_at(out, 0)) {
        tracing::warn!(path = %path.display(), %error, "the log's summary was not saved");
    }
}

pub(in crate::log) fn remove(files: &SegmentFiles) -> io::Result<()> {
    match files.disk.remove(&files.dir.join(FILE_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Returns the log up to the segment at which the summary was made; `None` if there is no intact summary.
pub(in crate::log) fn load(files: &SegmentFiles) -> Option<RecoveredLog> {
    let file = files.disk.open(&files.dir.join(FILE_NAME), Access::Read).ok()?;
    let mut stored = vec![0; usize::try_from(file.bytes().ok()?).ok()?];
    file.read_at(&mut stored, 0).ok()?;
    let bytes = &mut &stored[..];
    bytes.try_get_u32_le().ok().filter(|checksum| *checksum == crc32c::crc32c_append(VERSION, bytes))?;
    let [log_id, next_batch, shard_count] = take(bytes)?;
    let segments = SegmentSet::take(bytes)?;
    let slots = segments.iter().map(|number| {
        let [segment_bytes, offset] = take(bytes)?;
        let segment = Arc::new(files.segment(log_id, number, segment_bytes));
        Some((number, Slot { segment, index: IndexLocation::OnDisk { offset } }))
    });
    let slots = slots.collect::<Option<_>>()?;
    let shards = (0..shard_count).map(|_| take_shard(bytes)).collect::<Option<_>>()?;
    let newest = segments.newest()?;
    let index = Index { shards, segments, ..Index::new(newest) };
    Some(RecoveredLog { log_id, index, slots, next_batch, tail: None, damaged: Vec::new() })
}

fn take_shard(bytes: &mut &[u8]) -> Option<(ShardId, IndexedShard)> {
    let shard = ShardId::new(bytes.try_get_u32_le().ok()?);
    let [metadata_bytes, span_count, range_count] = take(bytes)?;
    let metadata = decode_metadata(bytes.split_off(..usize::try_from(metadata_bytes).ok()?)?)?;
    let mut indexed = IndexedShard { metadata, ..IndexedShard::default() };
    for _ in 0..span_count {
        let [segment, first, end, bytes] = take(bytes)?;
        indexed.spans.push_back(Span { segment: SegmentNumber::new(segment), first, end, bytes });
    }
    for _ in 0..range_count {
        let [segment, start, end] = take(bytes)?;
        indexed.retained.newest(SegmentNumber::new(segment)).list.push(start..end);
    }
    Some((shard, indexed))
}

fn put<const N: usize>(out: &mut Vec<u8>, words: [u64; N]) {
    out.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u64; N]> {
    (bytes.len() >= size_of::<[u64; N]>()).then(|| std::array::from_fn(|_| bytes.get_u64_le()))
}
