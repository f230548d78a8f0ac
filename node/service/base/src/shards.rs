//! This node's replicas of the shards, and proposals to those that it leads.

use std::{sync::Arc, time::Duration};

use skein_node_core::broker::{Command, Outcome, Queue, Settings};
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_raft::{CommandOutcome, ProposedCommand, RaftGroup, RaftGroups};
use skein_node_shard::{DeliveryHandle, ShardServer, ShardServers};
use skein_proto::ids::{GroupId, NodeId, ShardId};

use super::{
    Error, NodeHandles, errors,
    resolver::{self, QueueRef},
};

/// How long a call waits for a shard to have a leader: longer than a failover takes. An election that relies on timers
/// may take longer, but a refusal is better than silence, and clients retry.
pub const LEADER_WAIT_MAX: Duration = Duration::from_secs(1);

/// The shards on this node. Cheap to clone.
#[derive(Clone)]
pub struct LocalShards {
    groups: Arc<RaftGroups>,
    servers: Arc<ShardServers>,
}

impl LocalShards {
    pub fn new(handles: &NodeHandles) -> Self {
        Self { groups: Arc::clone(&handles.groups), servers: Arc::clone(&handles.shards) }
    }

    pub fn group(&self, shard: ShardId) -> Result<&Arc<RaftGroup>, Error> {
        self.groups.get(shard).ok_or_else(|| errors::no_leader(shard))
    }

    /// Returns the shard's group if this node has a replica of it.
    pub fn replica_of(&self, shard: ShardId) -> Option<&Arc<RaftGroup>> {
        self.groups.get(shard).filter(|group| group.is_here())
    }

    /// Returns the leader of a shard, as far as this node knows.
    pub fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        self.groups.get(shard)?.leadership().current().leader
    }

    /// Returns the server of a shard that this node leads.
    pub fn server(&self, shard: ShardId) -> Result<&Arc<ShardServer>, Error> {
        self.servers.get(shard).ok_or_else(|| errors::no_leader(shard))
    }

    /// Returns the delivery task of a shard, if this node leads it and is ready.
    pub fn current_delivery(&self, shard: ShardId) -> Option<DeliveryHandle> {
        self.servers.get(shard)?.delivery().current().clone()
    }

    /// Returns the delivery task of a shard that this node leads, once it is ready.
    pub async fn delivery(&self, shard: ShardId) -> Result<DeliveryHandle, Error> {
        let mut delivery = self.server(shard)?.delivery();
        match tokio::time::timeout(LEADER_WAIT_MAX, delivery.wait_for(Option::is_some)).await {
            Ok(Ok(handle)) => handle.clone().ok_or_else(|| errors::no_leader(shard)),
            _ => Err(errors::no_leader(shard)),
        }
    }

    /// Makes sure that the shard, which this node leads, has opened a queue that the catalog knows. It usually has;
    /// only a queue created a moment ago may be missing.
    pub async fn open(&self, queue: &QueueRef) -> Result<(), Error> {
        // Until a quorum has confirmed the leader, its proposals are refused.
        self.delivery(queue.shard).await?;
        let is_open = |queue: &Queue| !queue.is_retired();
        if self
            .group(queue.shard)?
            .replica()
            .with_messages(|shard| shard.queue(queue.id).is_some_and(is_open))
        {
            return Ok(());
        }
        let open = Command::OpenQueue {
            queue: queue.id,
            name: queue.name.clone(),
            settings: Settings::clone(&queue.settings),
            revision: queue.settings_revision,
        };
        match self.propose(queue, open).await? {
            Outcome::Opened => Ok(()),
            outcome => Err(errors::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Like [`Self::open`], for a call that only reads: a retired queue is no error. A queue that the shard lacks need
    /// not be empty, since it may be a restored one.
    pub async fn open_if_absent(&self, queue: &QueueRef) -> Result<(), Error> {
        let replica = self.group(queue.shard)?.replica();
        if replica.with_messages(|shard| shard.queue(queue.id).is_some()) {
            Ok(())
        } else if self.has_closed(queue) {
            Err(errors::queue_not_found(&queue.name))
        } else {
            Box::pin(self.open(queue)).await
        }
    }

    /// Whether this node's replica of a queue's shard knows that it was deleted. The catalog here may not know yet.
    pub fn has_closed(&self, queue: &QueueRef) -> bool {
        self.replica_of(queue.shard)
            .is_some_and(|group| group.replica().with_messages(|shard| shard.has_closed(queue.id)))
    }

    /// Proposes a command to a queue's shard, which this node leads.
    #[boxed]
    pub async fn propose(&self, queue: &QueueRef, command: Command) -> Result<Outcome, Error> {
        let outcome =
            self.group(queue.shard)?.proposals().propose(ProposedCommand::for_shard(&command)).await;
        match outcome.map_err(errors::from_propose)? {
            CommandOutcome::Shard(outcome) => Ok(outcome),
            CommandOutcome::Catalog(outcome) => unreachable!("a message shard answered {outcome:?}"),
        }
    }

    /// Looks up a consumer group of a queue on this node, which should lead the queue's shard.
    pub fn find_group(&self, queue: &QueueRef, name: &str) -> Result<GroupId, Error> {
        resolver::check_group_name(name)?;
        let group = self.groups.get(queue.shard).and_then(|group| {
            group.replica().with_messages(|shard| Some(shard.queue(queue.id)?.group_by_name(name)?.id()))
        });
        group.ok_or_else(|| errors::group_not_found(&queue.name, name))
    }

    /// Looks up a consumer group; `None`, which stands for all groups, if the name is empty.
    pub fn one_group_or_all(&self, queue: &QueueRef, name: &str) -> Result<Option<GroupId>, Error> {
        (!name.is_empty()).then(|| self.find_group(queue, name)).transpose()
    }
}
