//! A checksum for each block of a segment, with which a part of a record is verified without reading the rest.
//!
//! They are a cache: where one is missing or does not match, the whole record is read, and its checksum decides.

use std::ops::Range;

use super::format::{BLOCK_BYTES, Seed, pad_to_block};

const CHECKSUM_BYTES: usize = 4;

/// Stands for a block that was written before the log was last opened, or never.
const UNKNOWN: u32 = 0;

/// The checksums of one segment, by block.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BlockChecksums(Vec<u32>);

/// Returns the checksums of whole blocks.
pub(super) fn checksums_of(blocks: &[u8], seed: Seed) -> impl Iterator<Item = u32> {
    blocks.chunks(BLOCK_BYTES).map(move |block| seed.checksum(block))
}

/// Returns the size of a sealed segment's table. A segment that would not fill one block of it has none.
pub(super) const fn table_bytes(segment_bytes: u64) -> usize {
    let bytes = (segment_bytes / BLOCK_BYTES as u64) as usize * CHECKSUM_BYTES;
    if bytes < BLOCK_BYTES { 0 } else { pad_to_block(bytes) }
}

impl BlockChecksums {
    /// Adds the checksums of a batch at `offset`, which follows all earlier ones.
    pub(super) fn append(&mut self, offset: u64, checksums: &[u32]) {
        self.0.resize((offset / BLOCK_BYTES as u64) as usize, UNKNOWN);
        self.0.extend(checksums);
    }

    /// Returns the checksums of these blocks, if all are known.
    pub(super) fn get(&self, blocks: Range<usize>) -> Option<&[u32]> {
        self.0.get(blocks).filter(|checksums| !checksums.contains(&UNKNOWN))
    }

    pub(super) const fn memory_bytes(&self) -> usize {
        self.0.capacity() * CHECKSUM_BYTES
    }

    /// Encodes a table of this size. Its own checksum takes the last place, since the last block holds the index.
    pub(super) fn encode(&self, table_bytes: usize, seed: Seed) -> Vec<u8> {
        let Some(bytes) = table_bytes.checked_sub(CHECKSUM_BYTES) else { return Vec::new() };
        let mut table: Vec<u8> = self.0.iter().flat_map(|checksum| checksum.to_le_bytes()).collect();
        table.resize(bytes, 0);
        table.extend(seed.checksum(&table).to_le_bytes());
        table
    }

    /// Decodes a table; `None` if the bytes are none of this segment.
    pub(super) fn decode(table: &[u8], seed: Seed) -> Option<Self> {
        let (checksums, own) = table.split_last_chunk::<CHECKSUM_BYTES>()?;
        let decode = || Self(checksums.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect());
        (seed.checksum(checksums) == u32::from_le_bytes(*own)).then(decode)
    }
}
