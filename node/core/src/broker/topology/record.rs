//! The declared topology, split into checkpoint records.

use skein_proto::ids::{QueueId, TopicId};

use super::{DeclaredBinding, Policy, TopicDeclaration};

/// The name of a [`TopologyRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopologyKey {
    /// The declaration of a topic.
    Topic(TopicId),
    /// A binding, by the catalog's revision when it was declared.
    Binding(u64),
    /// A policy, by the catalog's revision when it was first set.
    Policy(u64),
}

/// One record of the declared topology.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopologyRecord {
    /// Under [`TopologyKey::Topic`].
    Topic {
        /// How the topic was declared.
        declaration: TopicDeclaration,
        /// The queue that had the topic's name by then.
        older_queue: Option<QueueId>,
    },
    /// Under [`TopologyKey::Binding`].
    Binding(DeclaredBinding),
    /// Under [`TopologyKey::Policy`].
    Policy {
        /// Its namespace.
        namespace: String,
        /// The policy.
        policy: Policy,
    },
}
