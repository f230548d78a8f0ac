//! The steps of a cut, as the catalog's leader sends them to the nodes.

use std::collections::BTreeMap;

use prost::{Message, Oneof};
use skein_node_service_base::forwarding::Call;
use skein_proto::schema::node::GetArchiveResponse;

use crate::format::{Cut, Removal, ShardCut};

#[derive(Clone, Message)]
pub struct ArchiveRequest {
    /// A random number for each attempt at a cut.
    #[prost(fixed64, tag = "1")]
    pub(crate) round: u64,
    #[prost(oneof = "Step", tags = "2, 3, 4, 5")]
    pub(crate) step: Option<Step>,
}

#[derive(Clone, Oneof)]
pub(crate) enum Step {
    /// Holds the shards that the node leads, for at most so many milliseconds.
    #[prost(uint64, tag = "2")]
    Hold(u64),
    /// Ends the hold. The answer has the positions, once they are committed.
    #[prost(message, tag = "3")]
    Release(()),
    /// Uploads the entries from this previous cut to those positions.
    #[prost(message, tag = "4")]
    Upload(Box<Cut>),
    #[prost(message, tag = "5")]
    Announce(Announcement),
}

/// The archive's status and positions, sent to all nodes after each attempt.
#[derive(Clone, Message)]
pub(crate) struct Announcement {
    #[prost(message, required, tag = "1")]
    pub status: GetArchiveResponse,
    /// The newest cut; 0 if it is unknown.
    #[prost(uint64, tag = "2")]
    pub cut: u64,
    /// Each shard's index in it.
    #[prost(btree_map = "uint32, uint64", tag = "3")]
    pub indexes: BTreeMap<u32, u64>,
    /// Whether this attempt has shown that no standby is promoted or about to be.
    #[prost(bool, tag = "4")]
    pub is_primary: bool,
}

#[derive(Clone, Message)]
pub struct ArchiveResponse {
    #[prost(btree_map = "uint32, message", tag = "1")]
    pub(crate) shards: BTreeMap<u32, ShardCut>,
    #[prost(string, repeated, tag = "2")]
    pub(crate) tails: Vec<String>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) removals: Vec<Removal>,
    /// Why a shard is left out, or its base has failed.
    #[prost(string, repeated, tag = "4")]
    pub(crate) problems: Vec<String>,
    /// Whether the archive has entries that a shard lacks. Nothing may then be added to it.
    #[prost(bool, tag = "5")]
    pub(crate) has_diverged: bool,
}

impl Call for ArchiveRequest {
    const METHOD: &'static str = "Backups/Archive";
    type Response = ArchiveResponse;
}
