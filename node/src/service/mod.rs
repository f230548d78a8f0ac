//! What clients can ask of a node, in no particular protocol.
//!
//! A listener decodes a request, describes its caller in a [`RequestContext`], calls the [`Service`], and maps the
//! result or [`Error`] to its protocol. Name resolution, partitions, topics, admission and forwarding to the leader all
//! happen here. Requests and responses are the schema's messages as plain data; batches stay encoded.

mod admin;
mod admission;
mod consume;
mod context;
mod error;
mod errors;
mod failover;
mod filter;
mod forwarding;
mod handles;
mod internal_client;
mod partition;
mod position;
mod publish;
mod resolver;
mod response_size;
mod router;
mod shards;
mod slot;
mod stats;
mod stopping;
mod stream;

use std::sync::Arc;

pub use self::{
    admin::{AccessAdmin, ClusterAdmin, GroupAdmin, NodeAdmin, QueueAdmin, TopicAdmin},
    admission::{Admission, Charge, Charged, DeliveryBudget, OverBudget, StreamLimit, WriteBacklog},
    consume::Consuming,
    context::{Origin, Principal, RequestContext},
    error::{Effect, Error, ErrorKind},
    handles::{Activities, NodeHandles},
    publish::{Publishing, RoutingTables, UNROUTED},
    slot::ServiceSlot,
    stats::{GroupStats, QueueStats},
    stream::{Requests, Responses},
};
use self::{partition::Expansion, router::Router};
pub use crate::config::ServiceLimits;

/// All calls of one node.
pub struct Service {
    publishing: Publishing,
    consuming: Consuming,
    queues: QueueAdmin,
    groups: GroupAdmin,
    topics: TopicAdmin,
    cluster: ClusterAdmin,
    nodes: NodeAdmin,
    access: AccessAdmin,
    streams: StreamLimit,
    deliveries: DeliveryBudget,
    handles: Arc<NodeHandles>,
}

impl Service {
    /// Creates the service of a running node.
    #[must_use]
    pub fn new(handles: Arc<NodeHandles>, limits: ServiceLimits) -> Self {
        let (router, expansion) = (Router::new(&handles), Expansion::new(&handles));
        let streams = StreamLimit::new(limits.streams_max);
        let deliveries = DeliveryBudget::new(limits.delivery_bytes_max);
        let groups = GroupAdmin::new(&handles, &router, &expansion);
        Self {
            publishing: Publishing::new(&handles, &router, &expansion, &streams),
            consuming: Consuming::new(&handles, &router, &expansion, &groups, &streams, &deliveries),
            queues: QueueAdmin::new(&handles, &router, &expansion),
            groups,
            topics: TopicAdmin::new(&handles, &router),
            cluster: ClusterAdmin::new(&handles, &router, &streams),
            nodes: NodeAdmin::new(&handles, &router),
            access: AccessAdmin::new(
                &handles,
                &router,
                &crate::config::AuthConfig::default(),
                &crate::auth::Passwords::new(handles.connections.env()),
            ),
            streams,
            deliveries,
            handles,
        }
    }

    /// Publishes messages.
    #[must_use]
    pub const fn publishing(&self) -> &Publishing {
        &self.publishing
    }

    /// Delivers, settles and fetches messages.
    #[must_use]
    pub const fn consuming(&self) -> &Consuming {
        &self.consuming
    }

    /// Manages queues.
    #[must_use]
    pub const fn queues(&self) -> &QueueAdmin {
        &self.queues
    }

    /// Manages consumer groups.
    #[must_use]
    pub const fn groups(&self) -> &GroupAdmin {
        &self.groups
    }

    /// Manages topics and their bindings.
    #[must_use]
    pub const fn topics(&self) -> &TopicAdmin {
        &self.topics
    }

    /// Describes the cluster, and moves leaders.
    #[must_use]
    pub const fn cluster(&self) -> &ClusterAdmin {
        &self.cluster
    }

    /// Changes the membership of the cluster.
    #[must_use]
    pub const fn nodes(&self) -> &NodeAdmin {
        &self.nodes
    }

    /// Manages users and namespaces.
    #[must_use]
    pub const fn access(&self) -> &AccessAdmin {
        &self.access
    }

    /// Counts the open streams.
    #[must_use]
    pub const fn streams(&self) -> &StreamLimit {
        &self.streams
    }

    /// Counts the memory of deliveries.
    #[must_use]
    pub const fn deliveries(&self) -> &DeliveryBudget {
        &self.deliveries
    }
}
