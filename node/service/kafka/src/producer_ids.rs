//! Hands out the ids of idempotent producers, from blocks that the catalog's leader grants to this node.

use std::{ops::Range, sync::Arc, time::Duration};

use skein_node_config::ListenerProtocol;
use skein_node_core::broker::{Catalog, CatalogCommand, CatalogOutcome};
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_peer::{
    PeerHealth,
    forward::{AllocateProducerIdsRequest, AllocateProducerIdsResponse},
};
use skein_node_raft::{CommandOutcome, ProposedCommand};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, errors,
    failover::Failover,
    guard::{Guard, Requirement},
    router::Router,
};
use skein_proto::features::FeatureLevel;
use tokio::{
    sync::Mutex,
    time::{self, Instant},
};

use crate::{shared::SharedParts, topics::ClusterTag};

/// How many ids a node takes at once, for one entry of the catalog.
const BLOCK_IDS: u32 = 1_000;

/// How long a block is used. Ids must rise with time: a queue tells new producers from forgotten ones by them.
const BLOCK_AGE_MAX: Duration = Duration::from_secs(600);

/// How long a client waits for its id: longer than a failover of the catalog takes.
const ID_WAIT_MAX: Duration = Duration::from_secs(3);

/// With fewer ids left, a node takes the next block before a client needs it.
const STOCK_IDS_MIN: u64 = 500;

/// Old ids may be below those of producers that a queue has forgotten.
const STOCK_AGE_MAX: Duration = Duration::from_hours(1);

const STOCK_CHECK_EVERY: Duration = Duration::from_secs(2);

/// The ids that a node has left, and when it got them.
type Block = (Range<u64>, Instant);

/// This node's source of producer ids.
pub struct ProducerIds {
    handles: Arc<NodeHandles>,
    router: Router,
    guard: Arc<Guard>,
    tag: ClusterTag,
    block: Mutex<Option<Block>>,
}

impl ProducerIds {
    pub(crate) fn new(shared: &SharedParts) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            router: shared.router.clone(),
            guard: Arc::clone(&shared.guard),
            tag: ClusterTag::of(&shared.handles.cluster_id),
            block: Mutex::default(),
        }
    }

    /// Returns an id that no producer of the cluster has had, nor one of the cluster that it replaces.
    #[boxed]
    pub async fn issue(&self, context: &RequestContext) -> Result<u64, Error> {
        self.guard.require(context, "InitProducerId", Requirement::Namespace).await?;
        let next = time::timeout(ID_WAIT_MAX, Box::pin(self.next_id())).await;
        next.unwrap_or_else(|_| Err(errors::deadline_passed()))
    }

    /// Serves a call of this node or of another.
    pub(crate) async fn allocate_block(
        &self,
        context: &RequestContext,
        request: AllocateProducerIdsRequest,
    ) -> Result<AllocateProducerIdsResponse, Error> {
        let local = |AllocateProducerIdsRequest { count }| async move {
            let command = ProposedCommand::for_catalog(&CatalogCommand::AllocateProducerIds { count });
            match self
                .handles
                .groups
                .catalog()
                .proposals()
                .propose(command)
                .await
                .map_err(errors::from_propose)?
            {
                CommandOutcome::Catalog(CatalogOutcome::ProducerIds { first }) => {
                    Ok(AllocateProducerIdsResponse { first_id: first })
                }
                outcome => unreachable!("the catalog answered {outcome:?}"),
            }
        };
        self.router.on_catalog(context, request, local).await
    }

    async fn next_id(&self) -> Result<u64, Error> {
        let mut block = self.block.lock().await;
        let mut failover = Failover::new(self.handles.stopping.clone());
        loop {
            if let Some((ids, granted_at)) = &mut *block
                && (granted_at.elapsed() < BLOCK_AGE_MAX || self.handles.serves_without_catalog())
                && let Some(id) = ids.next()
            {
                // Older nodes hand out the bare number, and the ids of all nodes must rise together.
                let is_tagged = self.handles.groups.catalog().feature_level() >= FeatureLevel::KAFKA_RECOVERY;
                return Ok(if is_tagged { self.tag.producer_id(id) } else { id });
            }
            // A block whose answer is lost is never used.
            match self.new_block().await {
                Ok(new) => *block = Some(new),
                Err(error) => failover.pause_after(error).await?,
            }
        }
    }

    /// Keeps ids in stock, so that producers can start while the catalog has no quorum. Returns only if this node has
    /// no Kafka listener.
    pub(crate) async fn keep_stock(&self) {
        let has_listener =
            |peers: &PeerHealth| peers.versions.get(&self.handles.node)?.kafka_address.as_ref().map(drop);
        let named = self.handles.connections.listeners().ids(self.handles.node);
        let has_named = named.iter().any(|id| id.starts_with(ListenerProtocol::Kafka.name()));
        if has_listener(&self.handles.sightings.current()).is_none() && !has_named {
            return;
        }
        loop {
            let is_low = |block: &Option<Block>| {
                block.as_ref().is_none_or(|(ids, granted_at)| {
                    ids.end - ids.start < STOCK_IDS_MIN || granted_at.elapsed() >= STOCK_AGE_MAX
                })
            };
            // A restore into an empty cluster drops the producers whose ids that cluster has given out.
            let is_in_use = |catalog: &Catalog| catalog.queues().next().is_some() && !catalog.is_restoring();
            if is_low(&*self.block.lock().await)
                && self.handles.groups.catalog().feature_level() >= FeatureLevel::KAFKA
                && self.handles.groups.catalog().replica().with_catalog(is_in_use)
                && let Ok(Ok(new)) = time::timeout(ID_WAIT_MAX, self.new_block()).await
            {
                // A client may have caused a newer one meanwhile, and ids must rise.
                let mut block = self.block.lock().await;
                if block.is_none() {
                    tracing::info!("this node has ids for Kafka's producers in stock");
                }
                *block = block.take().into_iter().chain([new]).max_by_key(|(ids, _)| ids.end);
            }
            time::sleep(STOCK_CHECK_EVERY).await;
        }
    }

    #[boxed]
    async fn new_block(&self) -> Result<Block, Error> {
        let request = AllocateProducerIdsRequest { count: BLOCK_IDS };
        let first = self.allocate_block(&RequestContext::internal(), request).await?.first_id;
        Ok((first..first + u64::from(BLOCK_IDS), Instant::now()))
    }
}
