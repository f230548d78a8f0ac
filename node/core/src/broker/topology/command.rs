//! The commands that change the topology, and their outcomes. Names of queues and topics are qualified.

use bytes::Bytes;

use super::{Policy, TopicDeclaration};
use crate::broker::Settings;

/// A change to the declared topology.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "no larger than the other commands of the catalog")]
pub enum TopologyCommand {
    /// Creates a queue, even if a topic has its name. It has the outcomes of `CatalogCommand::CreateQueue`, and no
    /// [`TopologyOutcome`].
    DeclareQueue {
        /// Its name.
        name: String,
        /// How it behaves.
        settings: Settings,
        /// The number of shards that carry messages.
        shard_count: u32,
        /// The name of the user against whose quota it counts.
        owner: Option<String>,
    },
    /// Creates a topic, unless one of that name exists. An implicit topic gets its own declaration, not this one.
    DeclareTopic {
        /// Its name, which a queue may have too.
        name: String,
        /// How it behaves.
        declaration: TopicDeclaration,
    },
    /// Deletes a topic with the bindings from it and to it.
    RemoveTopic {
        /// Its name.
        name: String,
        /// Deletes it only if it is the source of no binding.
        if_unused: bool,
    },
    /// Adds a binding, unless it exists.
    DeclareBinding(NamedBinding),
    /// Removes a binding, if it exists.
    RemoveBinding(NamedBinding),
    /// Creates or replaces a policy.
    SetPolicy {
        /// Its namespace.
        namespace: String,
        /// The policy.
        policy: Policy,
    },
    /// Deletes a policy, if it exists.
    DeletePolicy {
        /// Its namespace.
        namespace: String,
        /// Its name.
        name: String,
    },
}

/// A binding by the names of its ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedBinding {
    /// The topic that the messages come from.
    pub source: String,
    /// The queue or topic that they go to.
    pub destination: String,
    /// Whether the destination is a topic.
    pub to_topic: bool,
    /// The key or the pattern.
    pub key: Bytes,
    /// Encoded arguments, which the core compares and does not read.
    pub arguments: Bytes,
}

/// The outcome of a [`TopologyCommand`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopologyOutcome {
    /// The change was made.
    Changed,
    /// Nothing had to change.
    Unchanged,
    /// A topic of that name exists, and has this declaration or counts as having it.
    TopicExists(TopicDeclaration),
    /// The topic is the source of a binding.
    TopicInUse,
    /// The source of the binding does not exist.
    SourceNotFound,
    /// The destination of the binding does not exist.
    DestinationNotFound,
    /// The namespace does not exist.
    NamespaceNotFound,
    /// The name is that of a partition, or would be with more partitions.
    IsPartition {
        /// The name of the whole queue.
        of: String,
    },
    /// The change would exceed a limit.
    TooMany(TopologyLimit),
}

/// A limit on the topology. Every replica must enforce the same, so changing one needs a feature level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TopologyLimit {
    /// The declared topics of a cluster.
    Topics,
    /// The declared bindings of a cluster.
    Bindings,
    /// The policies of a namespace.
    Policies,
    /// The bytes of all keys, arguments and policies of a cluster.
    Bytes,
}

impl TopologyLimit {
    /// Returns the most that is allowed.
    #[must_use]
    pub const fn max(self) -> usize {
        match self {
            Self::Topics => 100_000,
            Self::Bindings => 1_000_000,
            Self::Policies => 1_000,
            Self::Bytes => 128 << 20,
        }
    }
}
