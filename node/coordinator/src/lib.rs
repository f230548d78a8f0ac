//! The membership of Kafka's groups (classic, KIP-848 and share groups), as a pure state machine.
//!
//! One [`Coordinator`] serves the groups of a shard for as long as a node leads it. Its caller passes in requests and
//! the time, and carries out the [`Effect`]s in order. It must hold back a reply until all earlier stores of the same
//! group are replicated: then a client never learns of anything that the next coordinator does not know.

mod classic;
mod consumer;
mod consumer_protocol;
mod context;
mod coordinator;
mod group;
mod refusal;
mod settings;
mod stored;
#[cfg(test)]
mod tests;
mod timers;

use std::collections::BTreeSet;

use bytes::Bytes;
use skein_kafka::{Uuid, messages};

pub use self::{
    coordinator::Coordinator,
    settings::{GROUP_BYTES_MAX, GroupOptions, NAME_BYTES_MAX, Settings},
};

/// Pairs a request with its reply. The caller chooses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// The sender and the time of a request.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    /// Gets exactly one [`Effect::Reply`], at once or later.
    pub ticket: Ticket,
    /// The version of the request.
    pub version: i16,
    /// From the request's header.
    pub client_id: &'a str,
    /// As it is to be described. Kafka writes `/127.0.0.1`.
    pub client_host: &'a str,
    /// The topics of the group's namespace. A classic group does not look at them.
    pub topics: &'a dyn Topics,
    /// Any clock that does not go backwards. No time is stored.
    pub now_ms: u64,
}

/// The topics of a namespace, as a caller sees them.
pub trait Topics {
    /// Rises whenever topics or permissions may have changed, and means the same on every node: a position in the
    /// catalog's log. A group looks its topics up again only when it rises, and ignores a view that is behind.
    fn version(&self) -> u64;

    /// Finds a topic, regardless of permissions. The caller checks whether a member may subscribe to it by name.
    fn find(&self, name: &str) -> Option<Topic>;

    /// Returns the names of the topics that match `regex` as a whole and that the caller may describe, or why `regex`
    /// is invalid.
    fn matching(&self, regex: &str) -> Result<Vec<String>, String>;
}

/// A regular expression for which a request is about to call [`Topics::matching`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegexToMatch {
    /// As the member has sent it.
    pub regex: String,
    /// Whether a member of the group subscribes to it already.
    pub is_in_use: bool,
}

/// The topic metadata that assignors need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Topic {
    /// Differs from that of any earlier topic of the same name.
    pub id: Uuid,
    /// How many partitions it has.
    pub partitions: u32,
}

/// A request that may change a group's membership. Its `group_id` is only checked for being empty.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "named as Kafka's requests")]
pub enum Request {
    JoinGroup(messages::JoinGroupRequest),
    SyncGroup(messages::SyncGroupRequest),
    Heartbeat(messages::HeartbeatRequest),
    LeaveGroup(messages::LeaveGroupRequest),
    ConsumerGroupHeartbeat(messages::ConsumerGroupHeartbeatRequest),
}

/// The answer to the [`Request`] of the same name.
#[derive(Debug, Clone, PartialEq)]
#[allow(missing_docs, reason = "named as Kafka's responses")]
pub enum Response {
    JoinGroup(messages::JoinGroupResponse),
    SyncGroup(messages::SyncGroupResponse),
    Heartbeat(messages::HeartbeatResponse),
    LeaveGroup(messages::LeaveGroupResponse),
    ConsumerGroupHeartbeat(messages::ConsumerGroupHeartbeatResponse),
}

/// An action that the caller must perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Replicate a group's state. It replaces all earlier ones, so of several that wait only the last is needed.
    Store {
        /// The group's qualified name.
        group: String,
        /// For [`Coordinator::restore`]. Never empty, and at most [`GROUP_BYTES_MAX`] long.
        state: Bytes,
    },
    /// Answer a request, once all earlier stores of the group are replicated.
    Reply {
        /// The request's.
        ticket: Ticket,
        /// The group's qualified name.
        group: String,
        /// Of the request's kind.
        response: Response,
    },
}

/// The sender of an OffsetCommit, as the request identifies it.
#[derive(Debug, Clone, Copy)]
pub struct Committer<'a> {
    /// The version of the request.
    pub version: i16,
    /// Empty for a client that is not a member.
    pub member_id: &'a str,
    /// Of a static member.
    pub instance_id: Option<&'a str>,
    /// Negative for a client that is not a member.
    pub generation_or_epoch: i32,
}

/// A group in brief.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// `classic`, `consumer` or `share`.
    pub group_type: &'static str,
    /// Kafka's name for it, such as `Stable`.
    pub state: &'static str,
    /// Such as `consumer` or `connect`. Empty if the group never had a member.
    pub protocol_type: String,
    /// The chosen protocol or assignor, or empty.
    pub assignor: String,
    /// Its generation, or its group epoch.
    pub epoch: i32,
    /// How many members it has.
    pub members: usize,
}

/// A member of a group of either type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberSummary {
    /// Unique in its group.
    pub member_id: String,
    /// Of a static member.
    pub instance_id: Option<String>,
    /// As of its last join.
    pub client_id: String,
    /// As of its last join.
    pub client_host: String,
    /// Its partitions by topic name. Empty unless the protocol type is `consumer`.
    pub assignment: Vec<(String, Vec<i32>)>,
}

/// The topics whose offsets a group is using.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Subscribed {
    /// Its members' subscriptions.
    To(BTreeSet<String>),
    /// A subscription cannot be read, so any topic may be in use.
    Unknown,
}

impl Subscribed {
    /// Whether the offsets of `topic` must not be deleted.
    pub fn contains(&self, topic: &str) -> bool {
        match self {
            Self::To(topics) => topics.contains(topic),
            Self::Unknown => true,
        }
    }
}

/// Why a stored state cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The bytes are no state of a group.
    #[error("the group's stored state is damaged; delete the group")]
    Damaged,
    /// A later release wrote it.
    #[error("the group's state has format {0}, which this release does not know; upgrade this node")]
    TooNew(u32),
}
