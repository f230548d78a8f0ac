//! The client-facing gRPC services. A call is looked up in the catalog, and served here if this node leads the queue's
//! shard. If not, it is passed on to the node that does.

mod admission;
mod browse;
mod cluster;
mod consume;
mod courier;
mod elsewhere;
mod figures;
mod filter;
mod fit;
mod forward;
mod groups;
mod names;
mod nodes;
mod parked;
mod partitioned_calls;
mod partitions;
mod publish;
mod queues;
mod receive;
mod room;
mod route;
mod services;
mod settings;
mod status;
mod stopping;
mod together;
mod topics;
mod wanted;

use std::{collections::BTreeMap, sync::Arc};

use skein_proto::ids::{NodeId, ShardId};
use tokio::sync::watch;

pub use admission::{Admission, Unwritten};
pub use courier::ApiCourier;
pub use figures::{GroupFigures, QueueFigures};
pub use services::{ApiSlot, BrokerService, ClusterService, QueuesService, TopicsService};
pub use topics::{RoutingTables, UNROUTED};

use crate::{
    clock::Clock,
    free_space::DiskState,
    peer::{Connections, Sightings},
    raft::{RaftGroups, Transport},
    shard::ShardServers,
};

/// What is being done about the replicas of shards, in words.
pub type Activities = BTreeMap<ShardId, String>;

/// What every call needs. Shared by all services of a node.
pub struct Api {
    /// This node.
    pub node: NodeId,
    /// The id of its cluster.
    pub cluster_id: String,
    /// The number of message shards in the cluster.
    pub shard_count: u32,
    /// The raft groups on this node.
    pub groups: Arc<RaftGroups>,
    /// The message shards on this node.
    pub shards: Arc<ShardServers>,
    /// The other nodes.
    pub connections: Arc<Connections>,
    /// Raft calls to the other nodes.
    pub transport: Arc<dyn Transport>,
    /// What the other nodes answered lately.
    pub sightings: watch::Receiver<Sightings>,
    /// What this node does about the replicas of the shards that it leads.
    pub activities: watch::Receiver<Activities>,
    /// The state of this node's disk.
    pub disk: watch::Receiver<DiskState>,
    /// The budget of bytes in flight.
    pub admission: Admission,
    /// The budget of bytes that topics pass on to other nodes. Apart from the other budget: nodes that pass messages on
    /// to each other would otherwise wait for each other.
    pub passing_on: Admission,
    /// The node's clock.
    pub clock: Clock,
    /// Which queues get which messages of topics.
    pub routing_tables: RoutingTables,
    /// Held while a partition that was added later is given the groups of the older ones.
    pub creating_groups_of_older: tokio::sync::Mutex<()>,
    /// The largest message that is accepted, encoded, in bytes.
    pub message_bytes_max: usize,
    /// Turns true when the node stops: streams then end.
    pub stopping: watch::Receiver<bool>,
}
