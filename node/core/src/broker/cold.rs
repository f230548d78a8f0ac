//! Where the archive has the blocks of a queue that have left the disks.
//!
//! A queue's blocks go cold oldest first, and all those of one entry together. So one raft index is the boundary.

use std::collections::VecDeque;

use skein_proto::ids::QueueId;

use crate::invariants::{Verdict, require};

/// An object with cold blocks of one shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ColdObject {
    /// The archive's cut when its upload began.
    pub cut: u64,
    /// The leader's applied index at that time.
    pub index: u64,
    /// Makes its name unique.
    pub nonce: u64,
    /// The key that has sealed it.
    pub key_id: u64,
}

/// A part of an object that can be read alone. It has the blocks of some entries, for one queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ColdChunk {
    /// The index after its last entry.
    pub end_index: u64,
    /// Its number in the object.
    pub number: u32,
    /// Where it begins in the object, in bytes.
    pub position: u32,
    /// Its size there.
    pub length: u32,
}

/// A chunk with its object.
pub type ColdPlace = (ColdObject, ColdChunk);

/// A queue's share of one object: all its blocks in a range of entries. It is saved once, as a record of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColdExtent {
    /// The object.
    pub object: ColdObject,
    /// The first of the entries.
    pub first_index: u64,
    /// By rising index.
    pub chunks: Vec<ColdChunk>,
}

/// The extents of an object that is stored.
pub type Offload = Vec<(QueueId, ColdExtent)>;

/// The extents of a queue, oldest first.
#[derive(Debug, Default)]
pub struct ColdExtents(VecDeque<ColdExtent>);

impl ColdExtent {
    /// Returns the index after its last entry.
    pub fn end_index(&self) -> u64 {
        self.chunks.last().map_or(0, |last| last.end_index)
    }
}

impl ColdExtents {
    /// Returns the index below which blocks are cold.
    pub fn end_index(&self) -> u64 {
        self.0.back().map_or(0, ColdExtent::end_index)
    }

    /// Returns the extent of an entry, and those after it.
    pub fn starting_at(&self, index: u64) -> impl ExactSizeIterator<Item = &ColdExtent> {
        self.0.range(self.0.partition_point(|extent| extent.end_index() <= index)..)
    }

    /// Returns the chunk of an entry, and those after it; nothing if the entry is not cold.
    pub fn places_from(&self, index: u64) -> impl Iterator<Item = ColdPlace> {
        let extents = self.starting_at(index);
        let places = extents.flat_map(|extent| extent.chunks.iter().map(|chunk| (extent.object, *chunk)));
        places.skip_while(move |(_, chunk)| chunk.end_index <= index)
    }

    pub(super) fn push(&mut self, extent: ColdExtent) -> Verdict {
        let ends = extent.chunks.iter().map(|chunk| chunk.end_index);
        let rises = [self.end_index()].into_iter().chain(ends).is_sorted_by(|before, after| before < after);
        require(rises && !extent.chunks.is_empty(), "its cold chunks are not in order")?;
        self.0.push_back(extent);
        Ok(())
    }

    /// Removes the extents before an entry.
    pub(super) fn drain_before(&mut self, index: u64) -> impl Iterator<Item = ColdExtent> {
        let count = self.0.partition_point(|extent| extent.end_index() <= index);
        self.0.drain(..count)
    }
}

impl From<Vec<ColdExtent>> for ColdExtents {
    fn from(extents: Vec<ColdExtent>) -> Self {
        Self(extents.into())
    }
}
