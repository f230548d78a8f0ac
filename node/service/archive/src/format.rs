//! The names and contents of the archive's objects. `docs/contribute/archive-format.md` describes them.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use prost::Message;
use skein_node_storage::log::EntryId;

pub(crate) const CUTS: &str = "cuts";
pub(crate) const TAILS: &str = "tails";

/// One instant of the cluster, and where to find each shard's state at it. Only a cut makes other objects count.
#[derive(Clone, PartialEq, Message)]
pub struct Cut {
    /// From 1, without gaps. The first cut has no shards, and only claims the prefix.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    #[prost(string, tag = "2")]
    pub cluster_id: String,
    /// Tells apart two archives of one cluster.
    #[prost(string, tag = "3")]
    pub(crate) archive_id: String,
    #[prost(uint64, tag = "4")]
    pub time_ms: u64,
    #[prost(btree_map = "uint32, message", tag = "5")]
    pub(crate) shards: BTreeMap<u32, ShardCut>,
    /// The shards that did not take part, and stay where they were.
    #[prost(uint32, repeated, tag = "6")]
    pub absent_shards: Vec<u32>,
    /// The objects with the entries since the previous cut.
    #[prost(string, repeated, tag = "7")]
    pub(crate) tails: Vec<String>,
    #[prost(message, repeated, tag = "8")]
    pub(crate) removals: Vec<Removal>,
    /// The newest cut up to this one in which a message shard has a removal; 0 for none.
    #[prost(uint64, tag = "9")]
    pub(crate) last_with_removals: u64,
    /// The newest unbroken run of whole cuts up to this one.
    #[prost(message, optional, tag = "10")]
    pub(crate) whole: Option<WholeCuts>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct WholeCuts {
    #[prost(uint64, tag = "1")]
    pub first: u64,
    #[prost(uint64, tag = "2")]
    pub last: u64,
    #[prost(uint64, tag = "3")]
    pub first_time_ms: u64,
    #[prost(uint64, tag = "4")]
    pub last_time_ms: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ShardCut {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The tails have all entries after the shard's position in this cut.
    #[prost(uint64, tag = "3")]
    pub since_cut: u64,
    /// The state from which the tails lead here. There is none after a gap, until the next is uploaded.
    #[prost(message, optional, tag = "4")]
    pub base: Option<ManifestRef>,
    /// The newest manifest, whose packs the next one reuses.
    #[prost(message, optional, tag = "5")]
    pub newest: Option<ManifestRef>,
    /// The newest entry at which the replicas were compared, and their digest there.
    #[prost(uint64, tag = "6")]
    pub digest_index: u64,
    #[prost(fixed64, tag = "7")]
    pub digest: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ManifestRef {
    #[prost(string, tag = "1")]
    pub name: String,
    /// The cut during which it was begun. The tails from this cut on have all entries after its checkpoint.
    #[prost(uint64, tag = "2")]
    pub cut: u64,
    #[prost(uint64, tag = "3")]
    pub time_ms: u64,
    /// The size of its checkpoint.
    #[prost(uint64, tag = "4")]
    pub record_bytes: u64,
}

/// The packs of a shard. With a checkpoint, it is a base.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Manifest {
    /// By rising index.
    #[prost(message, repeated, tag = "1")]
    pub packs: Vec<Pack>,
    /// The checkpoint's position, as a node stores it.
    #[prost(bytes = "vec", tag = "2")]
    pub position: Vec<u8>,
    /// The objects with the checkpoint's records.
    #[prost(string, repeated, tag = "3")]
    pub records: Vec<String>,
}

/// An object with all parts of a range of entries that were live when it was written.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Pack {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(uint64, tag = "2")]
    pub first_index: u64,
    #[prost(uint64, tag = "3")]
    pub end_index: u64,
    /// The size of its parts.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    #[prost(fixed64, tag = "5")]
    pub key_id: u64,
}

/// See [`skein_node_raft::archive::Removal`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Removal {
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    #[prost(uint64, tag = "2")]
    pub index: u64,
    #[prost(uint32, tag = "3")]
    pub command: u32,
    #[prost(uint64, tag = "4")]
    pub time_ms: u64,
    #[prost(uint64, tag = "5")]
    pub queue_id: u64,
    #[prost(string, tag = "6")]
    pub name: String,
    #[prost(uint64, tag = "7")]
    pub message_count: u64,
    #[prost(bool, tag = "8")]
    pub is_deletion: bool,
}

/// A chunk of a tail or a pack.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Entries {
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    #[prost(message, repeated, tag = "2")]
    pub entries: Vec<Entry>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Entry {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// In a tail.
    #[prost(bytes = "bytes", tag = "3")]
    pub payload: Bytes,
    /// In a pack: the live parts of the payload, by their positions.
    #[prost(btree_map = "uint32, bytes", tag = "4")]
    pub parts: BTreeMap<u32, Bytes>,
}

/// A chunk of a checkpoint.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Records {
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub keys: Vec<Vec<u8>>,
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub values: Vec<Vec<u8>>,
}

impl Cut {
    /// Whether every shard can be restored to this instant.
    pub fn is_whole(&self) -> bool {
        !self.shards.is_empty()
            && self.absent_shards.is_empty()
            && self.shards_without_base().next().is_none()
    }

    pub(crate) fn shards_without_base(&self) -> impl Iterator<Item = u32> {
        self.shards.iter().filter(|(_, shard)| shard.base.is_none()).map(|(id, _)| *id)
    }

    /// Returns the oldest cut whose tails this one or any later one needs. It never falls from cut to cut.
    pub(crate) fn oldest_needed(&self) -> u64 {
        let needed = |shard: &ShardCut| shard.base.as_ref().map_or(shard.since_cut, |base| base.cut);
        self.shards.values().map(needed).fold(self.number, u64::min)
    }
}

impl ShardCut {
    pub(crate) const fn last(&self) -> EntryId {
        EntryId { term: self.term, index: self.index }
    }
}

impl Manifest {
    pub(crate) fn objects(&self) -> impl Iterator<Item = &String> {
        self.packs.iter().map(|pack| &pack.name).chain(&self.records)
    }
}

impl Pack {
    pub(crate) const fn entries(&self) -> Range<u64> {
        self.first_index..self.end_index
    }
}

pub(crate) fn cut_name(number: u64) -> String {
    format!("{CUTS}/{number:020}")
}

/// Returns the folder of a shard's manifests, packs and records.
pub(crate) fn shard_folder(shard: u32) -> String {
    format!("shards/{shard}")
}

/// Returns the name of an object that is written during a cut. `unique` has 32 hexadecimal digits.
pub(crate) fn object_name(folder: &str, cut: u64, unique: &str) -> String {
    format!("{folder}/{cut:020}-{unique}")
}

/// Returns the cut in the name of an object of this folder; `None` if the archive writes no such name.
pub(crate) fn cut_of(folder: &str, name: &str) -> Option<u64> {
    let (number, unique) = name.strip_prefix(folder)?.strip_prefix('/')?.split_at_checked(20)?;
    number.parse().ok().filter(|_| unique.len() == if folder == CUTS { 0 } else { 33 })
}
