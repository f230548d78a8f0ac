//! Changes the catalog, which this node leads, and waits for a change to reach the nodes and shards that it concerns.

use std::{sync::Arc, time::Duration};

use futures::future;
use skein_node_core::broker::{CatalogCommand, CatalogOutcome, Layout};
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_raft::{CommandOutcome, ProposedCommand};
use skein_node_service_base::{
    Error, NodeHandles, errors,
    health::{Health, Pauses},
    resolver::QueueRef,
    router::CATALOG_LEASE,
    shards::LocalShards,
};
use skein_proto::ids::{NodeId, ShardId};
use tokio::time;

/// How long a change waits for the other nodes to apply it.
const PROPAGATION_WAIT_MAX: Duration = Duration::from_secs(2);

/// The pause before a node that did not answer is asked again.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// How often a node is asked whether it has a change. A new route resets its connections once each way.
const ATTEMPTS_MAX: usize = 3;

/// Proposes to the catalog. Cheap to clone.
#[derive(Clone)]
pub struct CatalogWriter {
    handles: Arc<NodeHandles>,
    shards: LocalShards,
}

impl CatalogWriter {
    pub fn new(handles: &Arc<NodeHandles>) -> Self {
        Self { handles: Arc::clone(handles), shards: LocalShards::new(handles) }
    }

    #[boxed]
    pub async fn propose(&self, command: &CatalogCommand) -> Result<CatalogOutcome, Error> {
        let outcome =
            self.handles.groups.catalog().proposals().propose(ProposedCommand::for_catalog(command)).await;
        match outcome.map_err(errors::from_propose)? {
            CommandOutcome::Catalog(CatalogOutcome::Restore(_)) => Err(errors::restore_in_progress()),
            CommandOutcome::Catalog(outcome) => Ok(outcome),
            CommandOutcome::Shard(outcome) => unreachable!("the catalog answered {outcome:?}"),
        }
    }

    /// Returns false if the catalog has changed since the layout was planned.
    pub(crate) async fn set_layout(&self, layout: Layout) -> Result<bool, Error> {
        let outcome = self.propose(&CatalogCommand::SetLayout(layout)).await?;
        Ok(matches!(outcome, CatalogOutcome::LayoutSet))
    }

    /// Waits, with a timeout, until every reachable node has reached this node's applied index of the catalog.
    /// A sick node checks its catalog before it routes, so only its lease is waited for.
    #[boxed]
    pub async fn propagate(&self) {
        let NodeHandles { node: this, groups, .. } = &*self.handles;
        let index = *groups.catalog().replica().applied_index().current();
        let (health, pauses) = (Health::new(&self.handles), Pauses::new(&self.handles));
        let others = pauses.present().into_iter().filter(|node| node != this);
        let applied = others
            .map(|node| health.unless_sick(node, CATALOG_LEASE, self.wait_applied(&pauses, node, index)));
        // A node that does not answer cannot be asked to route messages either, or applies the change once it can.
        let _ = time::timeout(PROPAGATION_WAIT_MAX, future::join_all(applied)).await;
    }

    /// Asks again after a reset connection or a pause: the node would go on routing by its old catalog.
    async fn wait_applied(&self, pauses: &Pauses, node: NodeId, index: u64) {
        for _ in 0..ATTEMPTS_MAX {
            let is_present = pauses.wait_out(node).await && pauses.present().contains(&node);
            if !is_present || self.handles.transport.wait_applied(node, ShardId::CATALOG, index).await.is_ok()
            {
                return;
            }
            time::sleep(RETRY_AFTER).await;
        }
    }

    /// Waits until a queue is open with its settings where its shard is. The shard's leader opens it as soon as its own
    /// catalog tells it to.
    #[boxed]
    pub async fn wait_open(&self, queue: &QueueRef) {
        let is_open_on =
            |node| self.handles.connections.wait_open(node, queue.shard, queue.id, queue.settings_revision);
        loop {
            if let Some(group) = self.shards.replica_of(queue.shard) {
                group.replica().wait_open(queue.id, queue.settings_revision).await;
                // A follower may apply an entry before its leader does. A later leader applies it before it serves.
                if let Some(leader) =
                    self.shards.leader_of(queue.shard).filter(|node| *node != self.handles.node)
                {
                    is_open_on(leader).await;
                }
                return;
            }
            if let Some(leader) = self.shards.leader_of(queue.shard)
                && is_open_on(leader).await
            {
                return;
            }
            time::sleep(RETRY_AFTER).await;
        }
    }

    /// Waits until the leader of a deleted queue's shard has closed it.
    #[boxed]
    pub async fn wait_closed(&self, queue: &QueueRef) {
        loop {
            match (self.shards.leader_of(queue.shard), self.handles.groups.get(queue.shard)) {
                (Some(leader), Some(group)) if leader == self.handles.node => {
                    return group.replica().wait_closed(queue.id).await;
                }
                (Some(leader), _) => {
                    if self.handles.connections.wait_closed(leader, queue.shard, queue.id).await {
                        return;
                    }
                }
                (None, _) => {}
            }
            time::sleep(RETRY_AFTER).await;
        }
    }
}
