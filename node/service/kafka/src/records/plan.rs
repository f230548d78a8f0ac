//! Chooses the blocks that a Fetch returns, within its limits.

use std::{iter, ops::Range};

use skein_kafka::records::TransactionEnd;
use skein_node_core::{
    broker::{Block, BlockSlice, HiddenBatch, Queue},
    offsets::OffsetRange,
};
use skein_proto::ids::Offset;

use super::Isolation;

/// The most blocks of one response. They are located with their shard's state locked, in well under a millisecond.
const BLOCKS_MAX: usize = 16_384;

/// The most bytes of a batch that covers a hole, or ends a transaction.
pub(super) const COVER_BYTES: usize = 78;

/// A Fetch's start offset and byte limit for one partition.
#[derive(Debug, Clone, Copy)]
pub struct FetchFrom {
    /// The first offset to read.
    pub offset: i64,
    /// The limit for this partition, in bytes. The first batch of the response may exceed it.
    pub bytes_max: usize,
}

/// A piece of a partition that a Fetch returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Block(BlockSlice),
    Aborted(BlockSlice),
    End(TransactionEnd),
}

/// The parts of all partitions of a response.
#[derive(Debug)]
pub(super) struct FetchPlan {
    pub(super) parts: Vec<Part>,
    /// Their size as they are stored.
    pub(super) bytes: usize,
    /// Whether the limits of the whole response have left a block out.
    pub(super) is_full: bool,
    /// The bytes of per-partition limits left unused because the next block did not fit.
    unused_bytes: usize,
    pub(super) bytes_max: usize,
    /// How many more missing cold chunks this round may ask for.
    pub(super) downloads_left: usize,
}

/// One partition's part of a response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Allotment {
    #[default]
    Nothing,
    /// These of the plan's parts.
    Parts(Range<usize>),
    /// Offsets without messages, up to the reader's end. A client gets past them only through a covering batch.
    Hole(Range<u64>),
}

impl FetchPlan {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self { parts: Vec::new(), bytes: 0, is_full: false, unused_bytes: 0, bytes_max, downloads_left: 0 }
    }

    pub(super) fn clear(&mut self) {
        self.parts.clear();
        (self.bytes, self.is_full, self.unused_bytes) = (0, false, 0);
    }

    /// Whether a Fetch need not wait for more. A partition that has more than its limit counts with that, as in Kafka:
    /// whole blocks hardly ever add up to it.
    pub(super) const fn reaches(&self, bytes_min: usize) -> bool {
        self.is_full || self.bytes.saturating_add(self.unused_bytes) >= bytes_min
    }

    /// Adds as many of a partition's `parts` as fit. `parts` yields all that lie in `requested`. The first part of a
    /// response always fits, or its consumer would be stuck.
    pub(super) fn add(
        &mut self,
        parts: impl Iterator<Item = Part>,
        requested: Range<u64>,
        bytes_max: usize,
    ) -> Allotment {
        // Finding a block may mean reading its page from disk, with the shard's state locked.
        if self.is_full {
            return Allotment::Nothing;
        }
        let (first, before_bytes) = (self.parts.len(), self.bytes);
        let mut is_hole = true;
        for part in parts {
            is_hole = false;
            let bytes = self.bytes + part.bytes();
            let is_over = bytes > self.bytes_max || self.parts.len() == BLOCKS_MAX;
            self.is_full |= is_over;
            if self.bytes > 0 && (is_over || bytes - before_bytes > bytes_max) {
                let unused_bytes = bytes_max.saturating_sub(self.bytes - before_bytes);
                self.unused_bytes = self.unused_bytes.saturating_add(unused_bytes);
                break;
            }
            self.parts.push(part);
            self.bytes = bytes;
        }
        if is_hole && !requested.is_empty() && (self.bytes == 0 || self.bytes + COVER_BYTES <= self.bytes_max)
        {
            self.bytes += COVER_BYTES;
            return Allotment::Hole(requested);
        }
        if self.parts.len() == first { Allotment::Nothing } else { Allotment::Parts(first..self.parts.len()) }
    }
}

impl Part {
    const fn first(&self) -> u64 {
        match self {
            Self::Block(slice) | Self::Aborted(slice) => slice.block_first.get(),
            Self::End(end) => end.offset,
        }
    }

    pub(super) const fn slice(&self) -> Option<BlockSlice> {
        match self {
            Self::Block(slice) | Self::Aborted(slice) => Some(*slice),
            Self::End(_) => None,
        }
    }

    pub(super) const fn bytes(&self) -> usize {
        match self {
            Self::Block(slice) | Self::Aborted(slice) => slice.length as usize,
            Self::End(_) => COVER_BYTES,
        }
    }
}

/// Returns the first part, and more for as long as all have at most `bytes_max`.
pub(super) fn until_bytes(parts: impl Iterator<Item = Part>, bytes_max: usize) -> impl Iterator<Item = Part> {
    let mut bytes = 0;
    parts.take_while(move |part| {
        bytes += part.bytes();
        bytes == part.bytes() || bytes <= bytes_max
    })
}

/// Divides a response among partitions that lag by so many records: in proportion, but at least equally. Partitions
/// that were filled together are then read together, in few large reads.
pub(super) fn fair_shares(bytes: usize, lags: &[u64]) -> impl Iterator<Item = usize> {
    let equal = bytes / lags.iter().filter(|lag| **lag > 0).count().max(1);
    let total = lags.iter().copied().map(u128::from).sum::<u128>().max(1);
    lags.iter().map(move |&lag| equal.max((bytes as u128 * u128::from(lag) / total) as usize))
}

/// Returns the parts of a queue that a reader sees at these offsets, in order.
pub(super) fn parts_of(
    queue: &Queue,
    requested: Range<u64>,
    isolation: Isolation,
) -> impl Iterator<Item = Part> {
    let from = Offset::new(requested.start);
    // The last batch that begins before the offset may contain it.
    let hidden = queue.hidden_batches().into_iter();
    let hidden =
        hidden.flat_map(move |all| all.range(..from).next_back().into_iter().chain(all.range(from..)));
    let hidden = hidden.filter_map(move |(&first, batch)| match *batch {
        HiddenBatch::Aborted(block) if isolation == Isolation::Uncommitted && block.end() > from => {
            Some(Part::Aborted(slice_from(&block, from)))
        }
        HiddenBatch::Marker { producer, is_commit, at_ms } if first >= from => {
            let (offset, producer_id, producer_epoch) = (first.get(), producer.id, producer.epoch);
            Some(Part::End(TransactionEnd { offset, producer_id, producer_epoch, is_commit, at_ms }))
        }
        _ => None,
    });
    // A first block with only erased records left would give its reader nothing to get past them with.
    let kept_from =
        if queue.erased().is_empty() { from } else { queue.next_kept(from).unwrap_or(queue.next_offset()) };
    let kept = queue.blocks_from(kept_from).map(move |block| Part::Block(slice_from(&block, kept_from)));
    let (mut kept, mut hidden) = (kept.peekable(), hidden.peekable());
    let merged = iter::from_fn(move || {
        let is_next = |part: &Part| kept.peek().is_none_or(|block| part.first() < block.first());
        hidden.next_if(is_next).or_else(|| kept.next())
    });
    merged.take_while(move |part| part.first() < requested.end)
}

/// Returns the offsets of a slice's whole block.
pub(super) fn block_range(slice: &BlockSlice) -> OffsetRange {
    OffsetRange::new(slice.block_first, slice.block_count.into())
}

/// Returns the messages of a block from an offset on, which must lie before its end.
pub(super) fn slice_from(block: &Block, from: Offset) -> BlockSlice {
    let skip = u32::try_from(from.max(block.first).since(block.first)).expect("an offset inside a block");
    BlockSlice {
        index: block.index,
        position: block.span.position,
        length: block.span.length,
        block_first: block.first,
        block_count: block.count,
        published_at_ms: block.published_at_ms,
        skip,
        take: block.count - skip,
    }
}
