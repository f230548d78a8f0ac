//! The encoding of the index at the end of a sealed segment (every shard's metadata, and where the segment's own
//! records lie), and of the metadata at the start of a segment.

use std::{collections::VecDeque, ops::Range};

use bytes::{Buf, BufMut, Bytes};
use skein_proto::ids::ShardId;

use super::{
    EntryId, Staging,
    format::{BATCH_HEADER_BYTES, Record, TRAILER_BYTES, Trailer, encode_batch, pad_to_block, record_bytes},
    index::Index,
    positions::{Position, Positions, RetainedPositions, SegmentPositions, ShardPositions},
    segment::Segment,
    segment_set::{RUN_BYTES, RUN_COUNT_BYTES, SegmentSet},
    shard_metadata::{ShardMetadata, TermRun},
};

/// The size of each shard: number, metadata (flags, two lengths, purge point, two bounds, count), first position,
/// counts.
pub(super) const SHARD_BYTES: usize = 4 + (4 + 4 + 4 + 16 + 8 + 8 + 4) + 8 + 4 + 4;
/// The size of every run of one term.
pub(super) const TERM_RUN_BYTES: usize = 16;
/// The size of every entry of the segment.
pub(super) const POSITION_BYTES: usize = 8;
/// The size of every kept record of an older entry.
pub(super) const RETAINED_POSITION_BYTES: usize = 8 + POSITION_BYTES;
/// The size of a snapshot's progress.
pub(super) const STAGING_BYTES: usize = 16;
const SHARD_COUNT_BYTES: usize = 4;

const HAS_VOTE: u32 = 1;
const HAS_COMMITTED: u32 = 2;
const HAS_PURGED: u32 = 4;
const HAS_STAGING: u32 = 8;
const HAS_GAPS: u32 = 16;

/// The index of a sealed segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IndexBlock {
    /// The segments of the log; this one is the newest.
    pub(super) segments: SegmentSet,
    pub(super) shards: Vec<ShardBlock>,
}

impl IndexBlock {
    /// Returns where the segment's records lie.
    pub(super) fn into_positions(self) -> SegmentPositions {
        let shards = self.shards.into_iter().map(|block| (block.shard, block.positions)).collect();
        SegmentPositions { shards, ..SegmentPositions::default() }
    }
}

/// One shard's part of an index block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ShardBlock {
    pub(super) shard: ShardId,
    pub(super) metadata: ShardMetadata,
    pub(super) positions: ShardPositions,
}

/// Returns the size of the sealing batch of a segment without entries, before padding but with the record's alignment.
pub(super) fn sealed_bytes_without_entries(index: &Index) -> usize {
    BATCH_HEADER_BYTES + record_bytes(metadata_bytes(index)) + TRAILER_BYTES
}

/// Encodes the batch that seals a segment, which reaches to the segment's end. Returns it with its offset; `None` if it
/// is larger than the segment.
pub(super) fn encode_sealing_batch(index: &Index, segment: &Segment, number: u64) -> Option<(Vec<u8>, u64)> {
    let record = Record::index_block(encode(index));
    let used = BATCH_HEADER_BYTES + record.encoded_bytes();
    let mut batch = vec![0; pad_to_block(used)];
    encode_batch(&mut batch, segment.seed, number, std::iter::once(&record));
    // The trailer lies in the padding, which no checksum covers.
    batch.resize(pad_to_block(used + TRAILER_BYTES), 0);
    let index_offset = segment.bytes.checked_sub(batch.len() as u64)?;
    let at = batch.len() - TRAILER_BYTES;
    Trailer { index_offset }.encode(&mut batch[at..], segment.seed);
    Some((batch, index_offset))
}

fn metadata_bytes(index: &Index) -> usize {
    let shards = index.all_metadata().map(|(_, metadata)| {
        let state_bytes =
            [&metadata.vote, &metadata.committed].into_iter().flatten().map(Bytes::len).sum::<usize>();
        let staging_bytes = if metadata.staging == Staging::default() { 0 } else { STAGING_BYTES };
        let gap_bytes = if metadata.gaps.is_empty() { 0 } else { encode_gaps(&metadata.gaps).len() };
        SHARD_BYTES + state_bytes + staging_bytes + gap_bytes + TERM_RUN_BYTES * metadata.terms().len()
    });
    let set_bytes = RUN_COUNT_BYTES + RUN_BYTES * index.segments().run_count();
    set_bytes + SHARD_COUNT_BYTES + shards.sum::<usize>()
}

/// Returns the encoded size of the positions in the index.
pub(super) fn position_bytes(index: &Index) -> usize {
    let bytes = |ShardPositions { entries, retained }: &ShardPositions| {
        POSITION_BYTES * entries.list.len() + RETAINED_POSITION_BYTES * retained.len()
    };
    index.positions().shards.values().map(bytes).sum()
}

fn payload_bytes(index: &Index) -> usize {
    metadata_bytes(index) + position_bytes(index)
}

fn encode(index: &Index) -> Bytes {
    let mut out = Vec::with_capacity(payload_bytes(index));
    index.segments().encode(&mut out);
    out.put_u32_le(count(index.all_metadata().count()));
    for (shard, metadata) in index.all_metadata() {
        encode_shard(&mut out, shard, metadata, index.positions().shards.get(&shard));
    }
    out.into()
}

fn encode_shard(
    out: &mut Vec<u8>,
    shard: ShardId,
    metadata: &ShardMetadata,
    positions: Option<&ShardPositions>,
) {
    let none = ShardPositions::default();
    let ShardPositions { entries, retained } = positions.unwrap_or(&none);
    out.put_u32_le(shard.get());
    put_metadata(out, metadata);
    out.put_u64_le(entries.first);
    out.put_u32_le(count(entries.list.len()));
    for position in &entries.list {
        put_position(out, *position);
    }
    out.put_u32_le(count(retained.len()));
    for (index, position) in retained.iter() {
        out.put_u64_le(index);
        put_position(out, position);
    }
}

fn put_position(out: &mut Vec<u8>, position: Position) {
    out.put_u32_le(position.offset);
    out.put_u32_le(position.payload_bytes);
}

/// Encodes a shard's metadata, which is repeated at the start of each segment.
pub(super) fn encode_metadata(metadata: &ShardMetadata) -> Bytes {
    let mut out = Vec::new();
    put_metadata(&mut out, metadata);
    out.into()
}

fn put_metadata(out: &mut Vec<u8>, metadata: &ShardMetadata) {
    let (has_staging, has_gaps) = (metadata.staging != Staging::default(), !metadata.gaps.is_empty());
    let flag = |set: bool, flag: u32| if set { flag } else { 0 };
    out.put_u32_le(
        flag(metadata.vote.is_some(), HAS_VOTE)
            | flag(metadata.committed.is_some(), HAS_COMMITTED)
            | flag(metadata.purged.is_some(), HAS_PURGED)
            | flag(has_staging, HAS_STAGING)
            | flag(has_gaps, HAS_GAPS),
    );
    for state in [&metadata.vote, &metadata.committed] {
        let state = state.as_deref().unwrap_or_default();
        out.put_u32_le(count(state.len()));
        out.put_slice(state);
    }
    let purged = metadata.purged.unwrap_or(EntryId { term: 0, index: 0 });
    out.put_u64_le(purged.term);
    out.put_u64_le(purged.index);
    out.put_u64_le(metadata.void_below);
    out.put_u64_le(metadata.live().end);
    out.put_u32_le(count(metadata.terms().len()));
    for run in metadata.terms() {
        out.put_u64_le(run.first);
        out.put_u64_le(run.term);
    }
    if has_staging {
        out.put_u64_le(metadata.staging.base_index);
        out.put_u64_le(metadata.staging.staged_index);
    }
    if has_gaps {
        out.put(encode_gaps(&metadata.gaps));
    }
}

pub(super) fn encode_gaps(gaps: &[Range<u64>]) -> Bytes {
    let mut out = Vec::new();
    out.put_u32_le(count(gaps.len()));
    gaps.iter().flat_map(|gap| [gap.start, gap.end]).for_each(|bound| out.put_u64_le(bound));
    out.into()
}

pub(super) fn take_gaps(bytes: &mut &[u8]) -> Option<Vec<Range<u64>>> {
    let count = bytes.try_get_u32_le().ok()?;
    (0..count).map(|_| Some(bytes.try_get_u64_le().ok()?..bytes.try_get_u64_le().ok()?)).collect()
}

/// Decodes an index block; `None` if the bytes are not a valid one.
pub(super) fn decode(mut bytes: &[u8]) -> Option<IndexBlock> {
    let segments = SegmentSet::take(&mut bytes)?;
    let shard_count = bytes.try_get_u32_le().ok()?;
    let mut shards = Vec::new();
    for _ in 0..shard_count {
        shards.push(decode_shard(&mut bytes)?);
    }
    bytes.is_empty().then_some(IndexBlock { segments, shards })
}

fn decode_shard(bytes: &mut &[u8]) -> Option<ShardBlock> {
    let shard = ShardId::new(bytes.try_get_u32_le().ok()?);
    let metadata = take_metadata(bytes)?;
    let mut entries = Positions { first: bytes.try_get_u64_le().ok()?, list: VecDeque::new() };
    for _ in 0..bytes.try_get_u32_le().ok()? {
        entries.list.push_back(take_position(bytes)?);
    }
    let mut retained = RetainedPositions::default();
    for _ in 0..bytes.try_get_u32_le().ok()? {
        let index = bytes.try_get_u64_le().ok().filter(|index| *index < u64::MAX)?;
        retained.insert(index, take_position(bytes)?);
    }
    Some(ShardBlock { shard, metadata, positions: ShardPositions { entries, retained } })
}

fn take_position(bytes: &mut &[u8]) -> Option<Position> {
    let offset = bytes.try_get_u32_le().ok()?;
    Some(Position { offset, payload_bytes: bytes.try_get_u32_le().ok()? })
}

/// Decodes what [`encode_metadata`] made; `None` if the bytes are not valid metadata.
pub(super) fn decode_metadata(mut bytes: &[u8]) -> Option<ShardMetadata> {
    take_metadata(&mut bytes).filter(|_| bytes.is_empty())
}

fn take_metadata(bytes: &mut &[u8]) -> Option<ShardMetadata> {
    let flags = bytes.try_get_u32_le().ok()?;
    let vote = decode_state(bytes)?;
    let committed = decode_state(bytes)?;
    let purged = EntryId { term: bytes.try_get_u64_le().ok()?, index: bytes.try_get_u64_le().ok()? };
    let void_below = bytes.try_get_u64_le().ok()?;
    let end = bytes.try_get_u64_le().ok()?;
    let mut terms = VecDeque::new();
    for _ in 0..bytes.try_get_u32_le().ok()? {
        let first = bytes.try_get_u64_le().ok()?;
        terms.push_back(TermRun { first, term: bytes.try_get_u64_le().ok()? });
    }
    let mut metadata = ShardMetadata::restored(
        (flags & HAS_VOTE != 0).then_some(vote),
        (flags & HAS_COMMITTED != 0).then_some(committed),
        (flags & HAS_PURGED != 0).then_some(purged),
        void_below,
        (terms, end),
    )?;
    if flags & HAS_STAGING != 0 {
        let base_index = bytes.try_get_u64_le().ok()?;
        metadata.staging = Staging { base_index, staged_index: bytes.try_get_u64_le().ok()? };
    }
    if flags & HAS_GAPS != 0 {
        metadata.set_gaps(take_gaps(bytes)?)?;
    }
    Some(metadata)
}

fn decode_state(bytes: &mut &[u8]) -> Option<Bytes> {
    let length = bytes.try_get_u32_le().ok()? as usize;
    let (state, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(Bytes::copy_from_slice(state))
}

fn count(count: usize) -> u32 {
    u32::try_from(count).expect("what is counted lies in a segment, which is below 4 GiB")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{super::format::SegmentNumber, *};

    fn record(choice: (u8, u32, u64, usize), next: &mut [u64; 3]) -> Record {
        let (kind, shard, number, payload_bytes) = choice;
        let (id, slot) = (ShardId::new(shard), &mut next[shard as usize]);
        match kind {
            0 => Record::vote(id, Bytes::from(vec![1; payload_bytes])),
            1 => Record::committed(id, Bytes::from(vec![2; payload_bytes])),
            2 => {
                let first_removed = slot.saturating_sub(number);
                Record::truncate(id, first_removed)
            }
            3 => Record::retained(id, number * 3, 1, Bytes::from(vec![4; payload_bytes])),
            4 => Record::purge(id, (*slot + number).saturating_sub(2), 1),
            _ => {
                *slot += 1;
                let payload = Bytes::from(vec![3; payload_bytes]);
                Record::entry(id, &super::super::Entry { index: *slot - 1, term: number, payload })
            }
        }
    }

    proptest! {
        #[test]
        fn encoding_round_trips(choices in prop::collection::vec((0u8..9, 0u32..3, 0u64..4, 0usize..40), 0..60)) {
            let mut index = Index::new(SegmentNumber::new(0));
            index.begin_segment(SegmentNumber::FIRST);
            let mut next = [2; 3];
            for (offset, choice) in (0..).zip(choices) {
                let record = record(choice, &mut next);
                index.apply(&record, offset).unwrap();
                let metadata = index.all_metadata().find(|(shard, _)| *shard == record.shard).unwrap().1;
                next[record.shard.get() as usize] = metadata.next_index().unwrap_or(2);
            }
            let encoded = encode(&index);
            prop_assert_eq!(encoded.len(), payload_bytes(&index));
            let block = decode(&encoded).unwrap();
            prop_assert_eq!(&block.segments, index.segments());
            prop_assert_eq!(block.shards.len(), index.all_metadata().count());
            for (block, (shard, metadata)) in block.shards.iter().zip(index.all_metadata()) {
                prop_assert_eq!((block.shard, &block.metadata), (shard, metadata));
                let positions = index.positions().shards.get(&shard).cloned().unwrap_or_default();
                prop_assert_eq!(&block.positions.entries.list, &positions.entries.list);
                prop_assert_eq!(&block.positions.retained, &positions.retained);
            }
            let mut again = Index::new(SegmentNumber::new(0));
            again.begin_segment(SegmentNumber::FIRST);
            again.apply_sealed(&block).unwrap();
            prop_assert_eq!(again.first_missing(), None);
        }

        #[test]
        fn arbitrary_bytes_are_refused_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = (decode(&bytes), decode_metadata(&bytes));
        }
    }
}
