//! Hands out the ids of idempotent producers, from blocks that the catalog's leader grants to this node.

use std::{ops::Range, sync::Arc, time::Duration};

use skein_node_core::broker::{CatalogCommand, CatalogOutcome};
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{AllocateProducerIdsRequest, AllocateProducerIdsResponse};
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

/// This node's source of producer ids.
pub struct ProducerIds {
    handles: Arc<NodeHandles>,
    router: Router,
    guard: Arc<Guard>,
    tag: ClusterTag,
    /// The ids that this node has left, and when it got them.
    block: Mutex<Option<(Range<u64>, Instant)>>,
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
        let (context, mut failover) =
            (RequestContext::internal(), Failover::new(self.handles.stopping.clone()));
        loop {
            if let Some((ids, granted_at)) = &mut *block
                && granted_at.elapsed() < BLOCK_AGE_MAX
                && let Some(id) = ids.next()
            {
                // Older nodes hand out the bare number, and the ids of all nodes must rise together.
                let is_tagged = self.handles.groups.catalog().feature_level() >= FeatureLevel::KAFKA_RECOVERY;
                return Ok(if is_tagged { self.tag.producer_id(id) } else { id });
            }
            // A block whose answer is lost is never used.
            match self.allocate_block(&context, AllocateProducerIdsRequest { count: BLOCK_IDS }).await {
                Ok(AllocateProducerIdsResponse { first_id }) => {
                    *block = Some((first_id..first_id + u64::from(BLOCK_IDS), Instant::now()));
                }
                Err(error) => failover.pause_after(error).await?,
            }
        }
    }
}
