//! Chooses the blocks that a Fetch returns, within its limits.

use std::ops::Range;

use skein_node_core::broker::{Block, BlockSlice};
use skein_proto::ids::Offset;

/// The most blocks of one response. They are located with their shard's state locked, in well under a millisecond.
const BLOCKS_MAX: usize = 16_384;

/// The most bytes of a batch that covers a hole.
const COVER_BYTES: usize = 78;

/// A Fetch's start offset and byte limit for one partition.
#[derive(Debug, Clone, Copy)]
pub struct FetchFrom {
    /// The first offset to read.
    pub offset: i64,
    /// The limit for this partition, in bytes. The first batch of the response may exceed it.
    pub bytes_max: usize,
}

/// The blocks of all partitions of a response.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) blocks: Vec<BlockSlice>,
    /// Their size as they are stored.
    pub(super) bytes: usize,
    /// Whether the limits of the whole response have left a block out.
    pub(super) is_full: bool,
    /// The bytes of per-partition limits left unused because the next block did not fit.
    unused_bytes: usize,
    bytes_max: usize,
}

/// One partition's part of a response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Share {
    #[default]
    Nothing,
    /// These of the plan's blocks.
    Blocks(Range<usize>),
    /// Offsets up to the end that have no messages. A client gets past them only through a batch that covers them.
    Hole(Range<u64>),
}

impl Plan {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self { blocks: Vec::new(), bytes: 0, is_full: false, unused_bytes: 0, bytes_max }
    }

    pub(super) fn clear(&mut self) {
        self.blocks.clear();
        (self.bytes, self.is_full, self.unused_bytes) = (0, false, 0);
    }

    /// Whether a Fetch need not wait for more. A partition that has more than its limit counts with that, as in Kafka:
    /// whole blocks hardly ever add up to it.
    pub(super) const fn reaches(&self, bytes_min: usize) -> bool {
        self.is_full || self.bytes.saturating_add(self.unused_bytes) >= bytes_min
    }

    /// Adds as many of a partition's `blocks` as fit. `blocks` yields every block with messages in `requested`. The
    /// first block of a response always fits, or its consumer would be stuck.
    pub(super) fn add(
        &mut self,
        blocks: impl Iterator<Item = Block>,
        requested: Range<u64>,
        bytes_max: usize,
    ) -> Share {
        // Finding a block may mean reading its page from disk, with the shard's state locked.
        if self.is_full {
            return Share::Nothing;
        }
        let (first, before_bytes) = (self.blocks.len(), self.bytes);
        let mut is_hole = true;
        for block in blocks {
            is_hole = false;
            let bytes = self.bytes + block.span.length as usize;
            let is_over = bytes > self.bytes_max || self.blocks.len() == BLOCKS_MAX;
            self.is_full |= is_over;
            if self.bytes > 0 && (is_over || bytes - before_bytes > bytes_max) {
                let unused_bytes = bytes_max.saturating_sub(self.bytes - before_bytes);
                self.unused_bytes = self.unused_bytes.saturating_add(unused_bytes);
                break;
            }
            self.blocks.push(slice_from(&block, Offset::new(requested.start)));
            self.bytes = bytes;
        }
        if is_hole && !requested.is_empty() && (self.bytes == 0 || self.bytes + COVER_BYTES <= self.bytes_max)
        {
            self.bytes += COVER_BYTES;
            return Share::Hole(requested);
        }
        if self.blocks.len() == first { Share::Nothing } else { Share::Blocks(first..self.blocks.len()) }
    }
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
