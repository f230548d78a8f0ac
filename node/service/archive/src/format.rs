//! The names and contents of the archive's objects. `docs/contribute/archive-format.md` describes them.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use prost::Message;
use skein_node_storage::{
    checkpoint::StoredRecord,
    log::{self, EntryId, Parts, RetainedEntry},
};

pub(crate) const CUTS: &str = "cuts";
pub(crate) const TAILS: &str = "tails";
pub(crate) const REPORTS: &str = "standbys";
pub(crate) const PROMOTIONS: &str = "promotions";

/// How many nodes of a standby have each message shard.
const STANDBY_REPLICAS: usize = 3;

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
    /// No entry up to this cut needs a higher level.
    #[prost(uint32, tag = "11")]
    pub(crate) feature_level: u32,
    /// The number of message shards that the cluster was formed with.
    #[prost(uint32, tag = "12")]
    pub(crate) initial_shard_count: u32,
    /// The cut that has asked for a hand-over, while one is under way; otherwise 0.
    #[prost(uint64, tag = "13")]
    pub(crate) hand_over_cut: u64,
    /// The newest promotion up to this cut.
    #[prost(message, optional, tag = "14")]
    pub(crate) promotion: Option<Promotion>,
    /// The newest cut that has asked the standbys to report at once.
    #[prost(uint64, tag = "15")]
    pub(crate) roll_call_cut: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Promotion {
    /// The cut whose tail gives the shards to the standby.
    #[prost(uint64, tag = "1")]
    pub cut: u64,
    /// The cut that it continues. Those in between are void.
    #[prost(uint64, tag = "2")]
    pub follows_cut: u64,
    /// The names of the promoted data directories, by node.
    #[prost(btree_map = "uint64, string", tag = "3")]
    pub directories: BTreeMap<u64, String>,
    /// Unless it was a hand-over, the time of the cut that it continues.
    #[prost(uint64, optional, tag = "4")]
    pub lost_after_ms: Option<u64>,
}

/// The state of a standby's node.
#[derive(Clone, PartialEq, Message)]
pub struct Report {
    #[prost(string, tag = "1")]
    pub standby: String,
    #[prost(uint64, tag = "2")]
    pub node_id: u64,
    #[prost(string, tag = "3")]
    pub(crate) directory: String,
    #[prost(btree_map = "uint64, message", tag = "4")]
    pub(crate) members: BTreeMap<u64, Member>,
    #[prost(uint64, tag = "5")]
    pub time_ms: u64,
    /// The newest cut that it has applied, and that cut's time; 0 until it has caught up after its start.
    #[prost(uint64, tag = "6")]
    pub cut: u64,
    #[prost(uint64, tag = "7")]
    pub cut_time_ms: u64,
    /// How often a replica has had the primary's digest since the start.
    #[prost(uint64, tag = "8")]
    pub compared_count: u64,
    /// Why it does not follow; empty if it does.
    #[prost(string, tag = "9")]
    pub problem: String,
    /// The members that it cannot call.
    #[prost(uint64, repeated, tag = "10")]
    pub unreachable: Vec<u64>,
    /// Set in its last report.
    #[prost(bool, tag = "11")]
    pub is_promoted: bool,
    /// The newest roll call that it has seen.
    #[prost(uint64, tag = "12")]
    pub(crate) roll_call_cut: u64,
}

/// A node's addresses.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Member {
    #[prost(string, tag = "1")]
    pub grpc: String,
    #[prost(string, tag = "2")]
    pub http: String,
    #[prost(string, tag = "3")]
    pub clients: String,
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
    /// Whether the current hand-over has made it read-only, so that it has confirmed nothing after this position.
    #[prost(bool, tag = "8")]
    pub is_read_only: bool,
    /// A recovery may have replaced archived entries of lower terms than this; 0 without one.
    #[prost(uint64, tag = "9")]
    pub recovered_term: u64,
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
    /// The cold objects that the checkpoint refers to, each with the id of its key.
    #[prost(btree_map = "string, fixed64", tag = "4")]
    pub cold: BTreeMap<String, u64>,
    /// No later state refers to any other cold object that was begun below this index.
    #[prost(uint64, tag = "5")]
    pub cold_floor: u64,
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

    /// Returns the next cut, with the same state and nothing of its own.
    pub(crate) fn repeated(&self) -> Self {
        let mut next =
            Self { number: self.number + 1, tails: Vec::new(), removals: Vec::new(), ..self.clone() };
        next.shards.values_mut().for_each(|shard| shard.is_read_only = false);
        next
    }

    /// Returns the shards up to the first that is missing. Any later one is still being formed, and has no queues.
    pub(crate) fn consecutive_shards(&self) -> Vec<(u32, &ShardCut)> {
        (0..).map_while(|shard| Some((shard, self.shards.get(&shard)?))).collect()
    }

    pub(crate) fn shards_without_base(&self) -> impl Iterator<Item = u32> {
        self.shards.iter().filter(|(_, shard)| shard.base.is_none()).map(|(id, _)| *id)
    }

    /// Returns the oldest cut whose tails this one or any later one needs. It falls only after void cuts.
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

impl Promotion {
    pub(crate) fn names(&self, node: &Report) -> bool {
        self.directories.get(&node.node_id) == Some(&node.directory)
    }
}

impl Report {
    /// Returns the standby's nodes that have a shard. They take turns, so that an added shard moves no other.
    pub(crate) fn voters(&self, shard: u32) -> BTreeSet<u64> {
        let count = if shard == 0 { self.members.len() } else { STANDBY_REPLICAS };
        self.members.keys().copied().cycle().skip(shard as usize * count).take(count).collect()
    }

    /// Addresses may differ, since nodes may reach each other by different ones.
    pub(crate) fn has_members_of(&self, other: &Self) -> bool {
        self.members.keys().eq(other.members.keys())
    }
}

impl Entries {
    /// Returns those of a tail.
    pub(crate) fn into_whole(self) -> Vec<log::Entry> {
        self.entries
            .into_iter()
            .map(|Entry { index, term, payload, .. }| log::Entry { index, term, payload })
            .collect()
    }

    /// Returns those of a pack.
    pub(crate) fn into_parts(self) -> Result<Vec<RetainedEntry>> {
        let entries = self.entries.into_iter().map(|Entry { index, term, parts, .. }| {
            Some(RetainedEntry { index, term, parts: Parts::new(parts.into_iter().collect())? })
        });
        entries.collect::<Option<_>>().context("a pack is malformed")
    }
}

impl Records {
    pub(crate) fn into_pairs(self) -> Vec<StoredRecord> {
        self.keys.into_iter().zip(self.values).collect()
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

pub(crate) fn cold_folder(shard: u32) -> String {
    format!("cold/{shard}")
}

/// Returns the index at which the upload of a cold object began.
pub(crate) fn cold_index_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.rsplit_once('-')?.1.get(..16)?, 16).ok()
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
