//! The stored form of a group. Tags and their meanings never change; `tests/format.rs` holds the bytes.

use bytes::Bytes;
use prost::Message;

use crate::RestoreError;

/// Rises only for a change that an older release must not ignore.
const FORMAT: u32 = 1;

/// Of share groups, and of KIP-848 groups with classic members. They need feature level 10.
const EXTENDED_FORMAT: u32 = 10;

/// Covers the tags and lengths of a [`Protocol`].
const PROTOCOL_BYTES: usize = 16;

/// Has at most one of `classic` and `consumer`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Group {
    #[prost(uint32, tag = "1")]
    pub format: u32,
    #[prost(message, optional, tag = "2")]
    pub classic: Option<ClassicGroup>,
    #[prost(message, optional, tag = "3")]
    pub consumer: Option<ConsumerGroup>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ClassicGroup {
    #[prost(enumeration = "Phase", tag = "1")]
    pub phase: i32,
    #[prost(int32, tag = "2")]
    pub generation: i32,
    #[prost(string, tag = "3")]
    pub protocol_type: String,
    #[prost(string, tag = "4")]
    pub protocol: String,
    #[prost(string, tag = "5")]
    pub leader: String,
    #[prost(message, repeated, tag = "6")]
    pub members: Vec<ClassicMember>,
}

/// The state of a classic group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum Phase {
    Empty = 0,
    /// Waits for JoinGroup from every member.
    Preparing = 1,
    /// Waits for the leader's assignment.
    Completing = 2,
    Stable = 3,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ClassicMember {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, optional, tag = "2")]
    pub instance_id: Option<String>,
    #[prost(string, tag = "3")]
    pub client_id: String,
    #[prost(string, tag = "4")]
    pub client_host: String,
    #[prost(uint64, tag = "5")]
    pub session_timeout_ms: u64,
    #[prost(uint64, tag = "6")]
    pub rebalance_timeout_ms: u64,
    /// The preferred one first.
    #[prost(message, repeated, tag = "7")]
    pub protocols: Vec<Protocol>,
    #[prost(bytes = "bytes", tag = "8")]
    pub assignment: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Protocol {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub metadata: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ConsumerGroup {
    #[prost(int32, tag = "1")]
    pub epoch: i32,
    /// The newest view of the topics that the group has seen.
    #[prost(uint64, tag = "2")]
    pub topics_version: u64,
    #[prost(message, repeated, tag = "3")]
    pub topics: Vec<Topic>,
    #[prost(message, repeated, tag = "4")]
    pub regexes: Vec<Regex>,
    #[prost(message, repeated, tag = "5")]
    pub members: Vec<ConsumerMember>,
    #[prost(bool, tag = "6")]
    pub is_share: bool,
    #[prost(uint64, optional, tag = "7")]
    pub session_timeout_ms: Option<u64>,
    #[prost(string, repeated, tag = "8")]
    pub share_topics: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Topic {
    #[prost(bytes = "vec", tag = "1")]
    pub id: Vec<u8>,
    /// Empty for a topic that is listed only because a member has yet to revoke its partitions.
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(uint32, tag = "3")]
    pub partitions: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Regex {
    #[prost(string, tag = "1")]
    pub regex: String,
    #[prost(string, repeated, tag = "2")]
    pub topics: Vec<String>,
}

/// Its lists of partitions hold pairs: an index into the group's topics, then a partition.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ConsumerMember {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(message, optional, tag = "2")]
    pub profile: Option<Profile>,
    #[prost(sint32, tag = "3")]
    pub epoch: i32,
    #[prost(sint32, tag = "4")]
    pub previous_epoch: i32,
    #[prost(uint32, repeated, tag = "5")]
    pub target: Vec<u32>,
    #[prost(uint32, repeated, tag = "6")]
    pub assigned: Vec<u32>,
    #[prost(uint32, repeated, tag = "7")]
    pub revoking: Vec<u32>,
}

/// The metadata that a KIP-848 member has reported.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Profile {
    #[prost(string, optional, tag = "1")]
    pub instance_id: Option<String>,
    #[prost(string, optional, tag = "2")]
    pub rack_id: Option<String>,
    #[prost(string, tag = "3")]
    pub client_id: String,
    #[prost(string, tag = "4")]
    pub client_host: String,
    #[prost(uint64, tag = "5")]
    pub rebalance_timeout_ms: u64,
    /// Sorted, without repeats.
    #[prost(string, repeated, tag = "6")]
    pub topics: Vec<String>,
    #[prost(string, optional, tag = "7")]
    pub regex: Option<String>,
    #[prost(string, optional, tag = "8")]
    pub assignor: Option<String>,
    #[prost(message, optional, tag = "9")]
    pub classic: Option<ClassicProfile>,
}

/// What only a classic member of a KIP-848 group has.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ClassicProfile {
    #[prost(uint64, tag = "1")]
    pub session_timeout_ms: u64,
    #[prost(message, repeated, tag = "2")]
    pub protocols: Vec<Protocol>,
}

/// Reads only the format, since a later one may use the other tags differently.
#[derive(Clone, PartialEq, Message)]
struct Preamble {
    #[prost(uint32, tag = "1")]
    format: u32,
}

impl Protocol {
    pub(crate) const fn weight(&self) -> usize {
        PROTOCOL_BYTES + self.name.len() + self.metadata.len()
    }
}

impl Group {
    pub(crate) fn write(classic: Option<ClassicGroup>, consumer: Option<ConsumerGroup>) -> Bytes {
        let is_extended = consumer.as_ref().is_some_and(|group| {
            let mut profiles = group.members.iter().filter_map(|member| member.profile.as_ref());
            group.is_share || profiles.any(|profile| profile.classic.is_some())
        });
        let format = if is_extended { EXTENDED_FORMAT } else { FORMAT };
        Self { format, classic, consumer }.encode_to_vec().into()
    }

    pub(crate) fn read(state: &[u8]) -> Result<Self, RestoreError> {
        match Preamble::decode(state).map_err(|_| RestoreError::Damaged)?.format {
            0 => Err(RestoreError::Damaged),
            FORMAT | EXTENDED_FORMAT => Self::decode(state).map_err(|_| RestoreError::Damaged),
            later => Err(RestoreError::TooNew(later)),
        }
    }
}
