//! Decides where a call is served: on this node if it leads the shard, otherwise on the node that does.

use std::{sync::Arc, time::Duration};

use futures::future;
use skein_node_core::broker::Catalog;
use skein_node_env::{
    tasks::boxed,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use skein_node_peer::{PeerHealth, forward::Forwarder};
use skein_node_raft::RaftGroups;
use skein_proto::{
    ids::{NodeId, ShardId},
    schema::node::Reason,
};
use tokio::{
    sync::{Mutex, watch},
    time::{self, Instant},
};

use super::{
    Error, NodeHandles, Origin, RequestContext, errors,
    forwarding::{Call, CatalogRevisionRequest, CatalogRevisionResponse, QueueCall, Remote},
    health::Health,
    partition::Merge,
    resolver::{QueueRef, Resolver},
    shards::{LEADER_WAIT_MAX, LocalShards},
};

/// How long a sick node trusts its catalog after a check, and thus how long a change waits for a sick node.
pub const CATALOG_LEASE: Duration = Duration::from_millis(20);

/// How long a refusal waits for a quorum to confirm that this node leads.
const CONFIRM_WAIT_MAX: Duration = Duration::from_secs(2);

/// Where to serve a call.
pub enum Route {
    Local,
    Remote(Remote),
}

/// Finds the leaders of shards. Cheap to clone.
#[derive(Clone)]
pub struct Router {
    node: NodeId,
    groups: Arc<RaftGroups>,
    peers: watch::Receiver<PeerHealth>,
    health: Health,
    /// When the last check of this node's catalog began, and whether it was current.
    catalog_check: Arc<Mutex<Option<(Instant, bool)>>>,
    resolver: Resolver,
    shards: LocalShards,
    forwarder: Arc<Forwarder>,
}

impl Router {
    pub fn new(handles: &NodeHandles) -> Self {
        Self {
            node: handles.node,
            groups: Arc::clone(&handles.groups),
            peers: handles.sightings.clone(),
            health: Health::new(handles),
            catalog_check: Arc::default(),
            resolver: Resolver::new(handles),
            shards: LocalShards::new(handles),
            forwarder: Arc::new(Forwarder::new(Arc::clone(&handles.connections))),
        }
    }

    /// Checks a shard's id from a client, which may have learned of the shard before this node.
    #[boxed]
    pub async fn find_shard(&self, shard_id: u32) -> Result<ShardId, Error> {
        let is_unknown = || shard_id > self.groups.formed_shard_count();
        if is_unknown() && self.resolver.catch_up_catalog().await && is_unknown() {
            return Err(errors::shard_not_found(shard_id, self.groups.formed_shard_count()));
        }
        Ok(ShardId::new(shard_id))
    }

    /// Finds the shard's leader, waiting a while for one.
    pub async fn route(&self, context: &RequestContext, shard: ShardId) -> Result<Route, Error> {
        let leader = match self.shards.leader_of(shard) {
            Some(leader) if leader == self.node || !self.health.is_down(leader) => leader,
            _ => self.wait_for_leader(shard).await?,
        };
        if leader == self.node {
            return Ok(Route::Local);
        }
        if context.origin == Origin::Peer {
            return Err(errors::not_leader(self.node));
        }
        // A caller that waits for a silent leader could have asked another node. A leader that died is not silent: its
        // death is detected at once, and another node may lead by now.
        if self.peers.current().silent.contains(&leader) {
            return Err(errors::leader_unresponsive(self.node, leader));
        }
        Ok(Route::Remote(self.remote(leader, shard)))
    }

    /// Waits for an election, unless this node is isolated and would not learn its result.
    #[boxed]
    async fn wait_for_leader(&self, shard: ShardId) -> Result<NodeId, Error> {
        let elected = async {
            let mut leadership = self.groups.table().wait_for(shard).await.leadership();
            loop {
                let leader = leadership.current_and_update().leader;
                if let Some(leader) = leader.filter(|leader| !self.health.is_down(*leader)) {
                    return Ok(leader);
                }
                leadership.changed().await.map_err(|_| errors::shutting_down())?;
            }
        };
        tokio::select! {
            biased;
            elected = elected => elected,
            _ = time::timeout(LEADER_WAIT_MAX, self.health.wait_isolated()) => {
                self.shards.leader_of(shard).ok_or_else(|| errors::no_leader(shard))
            }
        }
    }

    pub fn remote(&self, node: NodeId, shard: ShardId) -> Remote {
        Remote { forwarder: Arc::clone(&self.forwarder), target: (node, shard) }
    }

    /// Returns the node to ask about a shard without a replica here: its leader, or, if that is unknown or
    /// unreachable, another reachable node that should have a replica. Sick nodes come last.
    pub fn any_replica(&self, shard: ShardId) -> Option<NodeId> {
        let leader = self.shards.leader_of(shard);
        let reachable = self.peers.current().reachable.clone();
        let is_there = |node: &NodeId| *node != self.node && reachable.contains(node);
        let placed = self.groups.placement_of(shard);
        leader.into_iter().chain(placed).filter(is_there).min_by_key(|node| self.health.is_sick(*node))
    }

    pub const fn health(&self) -> &Health {
        &self.health
    }

    /// Whether changes of the catalog are answered without waiting for this node, because it is sick.
    pub fn may_miss_changes(&self) -> bool {
        self.health.is_sick(self.node)
    }

    /// Refuses a read of this node's catalog if a stalled disk keeps changes from it.
    pub async fn refuse_stale_read(&self) -> Result<(), Error> {
        if self.health.is_stalled() { self.check_catalog().await } else { Ok(()) }
    }

    /// Fails unless this node's catalog has every change that was answered before the call. Revisions are compared
    /// first: a stalled replica lacks the first entry of a new leader, which changes nothing.
    #[boxed]
    pub async fn check_catalog(&self) -> Result<(), Error> {
        let asked_at = Instant::now();
        let mut last = self.catalog_check.lock().await;
        if last.is_none_or(|(began_at, _)| began_at + CATALOG_LEASE <= asked_at) {
            let began_at = Instant::now();
            let context = RequestContext::internal().with_timeout(Some(LEADER_WAIT_MAX));
            let current = self.catalog_revision(&context).await;
            let is_same = current
                .is_ok_and(|current| current.revision <= self.resolver.with_catalog(Catalog::revision));
            *last = Some((began_at, is_same || self.resolver.catch_up_catalog().await));
        }
        match *last {
            Some((_, true)) => Ok(()),
            _ if self.health.is_stalled() => Err(errors::disk_stalled(self.node)),
            _ => Err(errors::no_leader(ShardId::CATALOG)),
        }
    }

    /// Returns the catalog's revision on its leader.
    #[boxed]
    pub async fn catalog_revision(&self, context: &RequestContext) -> Result<CatalogRevisionResponse, Error> {
        let local = |_| async {
            if !self.resolver.catch_up_catalog().await {
                return Err(errors::no_leader(ShardId::CATALOG));
            }
            Ok(CatalogRevisionResponse { revision: self.resolver.with_catalog(Catalog::revision) })
        };
        self.on_catalog(context, CatalogRevisionRequest {}, local).await
    }

    /// Serves a unary call with `local` if this node leads the shard, and forwards it otherwise.
    pub async fn on_shard<R: Call, F: Future<Output = Result<R::Response, Error>>>(
        &self,
        context: &RequestContext,
        shard: ShardId,
        request: R,
        local: impl FnOnce(R) -> F,
    ) -> Result<R::Response, Error> {
        let serving = async {
            match self.route(context, shard).await? {
                Route::Local => {
                    let refusal = match local(request).await {
                        Err(refusal) if refusal.reason_code() == Some(Reason::GroupNotFound) => refusal,
                        answer => return answer,
                    };
                    // A successor may have created the group.
                    let group = self.shards.group(shard)?;
                    let leads = Box::pin(time::timeout(CONFIRM_WAIT_MAX, group.confirm_leadership())).await
                        == Ok(true);
                    Err(if leads { refusal } else { errors::no_leader(shard) })
                }
                Route::Remote(leader) => leader.call(context, request).await,
            }
        };
        context.until_deadline(Box::pin(serving)).await
    }

    /// Serves a unary call on the leader of the catalog.
    pub async fn on_catalog<R: Call, F: Future<Output = Result<R::Response, Error>>>(
        &self,
        context: &RequestContext,
        request: R,
        local: impl FnOnce(R) -> F,
    ) -> Result<R::Response, Error> {
        self.on_shard(context, ShardId::CATALOG, request, local).await
    }

    /// Serves a unary call on the leader of its queue.
    pub async fn on_queue<R: QueueCall, F: Future<Output = Result<R::Response, Error>>>(
        &self,
        context: &RequestContext,
        request: R,
        local: impl FnOnce(QueueRef, R) -> F,
    ) -> Result<R::Response, Error> {
        let queue = self.resolver.find_queue(request.queue()).await?;
        let (name, id) = (queue.name.clone(), queue.id);
        let answer = self.on_shard(context, queue.shard, request, |request| local(queue, request)).await;
        self.resolver.recheck(&name, id, answer).await
    }

    /// Calls `serve` for a queue, or for each of its partitions, and merges the answers.
    pub async fn on_partitions<
        R: QueueCall<Response: Merge>,
        F: Future<Output = Result<R::Response, Error>>,
    >(
        &self,
        request: R,
        serve: impl Fn(R) -> F,
    ) -> Result<R::Response, Error> {
        let Some(mut partitions) = self.resolver.partition_names(request.queue()).await else {
            return serve(request).await;
        };
        let mut answers = Vec::with_capacity(partitions.len());
        while answers.len() < partitions.len() {
            let next = self.resolver.next_partitions(&partitions, answers.len());
            let calls: Vec<_> =
                next.iter().map(|partition| serve(request.for_queue(partition.clone()))).collect();
            for (partition, answer) in next.iter().zip(future::join_all(calls).await) {
                answers.push(answer.map_err(|refused| Merge::refused(partition, refused, &answers))?);
            }
            if answers.len() == partitions.len() {
                // Partitions may have been added meanwhile. They started with the others' state at that time.
                partitions = self.resolver.current_partition_names(request.queue()).await;
            }
        }
        Ok(Merge::merge(request.queue(), answers))
    }
}
