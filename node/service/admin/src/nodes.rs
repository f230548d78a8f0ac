//! Admits, removes and drains nodes, and raises their feature level. The controller carries out, shard by shard, what
//! is decided here.

use std::{sync::Arc, time::Duration};

use skein_node_core::broker::{
    CatalogCommand, CatalogOutcome, MemberState, NodeAddresses, NodeCommand, NodeOutcome,
};
use skein_node_env::tasks::boxed;
use skein_node_peer::is_host_and_port;
use skein_node_service_base::{Error, ErrorKind, NodeHandles, RequestContext, errors, router::Router};
use skein_proto::{
    features::FeatureLevel,
    ids::NodeId,
    limits::{CLUSTER_NODES_MAX, NODE_TEXT_BYTES_MAX},
    schema::node::{
        DrainNodeRequest, DrainNodeResponse, JoinNodeRequest, JoinNodeResponse, RaiseFeatureLevelRequest,
        RaiseFeatureLevelResponse, Reason, RemoveNodeRequest, RemoveNodeResponse, SetReplicasRequest,
        SetReplicasResponse,
    },
};

use super::{catalog_writer::CatalogWriter, invitations, node_refusals::refused};

/// How long a node that joins may take to accept a connection. It is up already, since it sent the call.
const REACHED_WITHIN: Duration = Duration::from_secs(2);

/// The calls that change the cluster's membership.
pub struct NodeAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    catalog: CatalogWriter,
}

impl NodeAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router) -> Self {
        Self { handles: Arc::clone(handles), router: router.clone(), catalog: CatalogWriter::new(handles) }
    }

    /// Admits an invited node.
    #[boxed]
    pub async fn join(
        &self,
        context: &RequestContext,
        request: JoinNodeRequest,
    ) -> Result<JoinNodeResponse, Error> {
        self.router.on_catalog(context, request, |request| self.join_node(request)).await
    }

    /// Removes a node, or cancels its removal.
    #[boxed]
    pub async fn remove(
        &self,
        context: &RequestContext,
        request: RemoveNodeRequest,
    ) -> Result<RemoveNodeResponse, Error> {
        self.router.on_catalog(context, request, |request| self.remove_node(request)).await
    }

    /// Sets whether a node may lead shards.
    #[boxed]
    pub async fn drain(
        &self,
        context: &RequestContext,
        request: DrainNodeRequest,
    ) -> Result<DrainNodeResponse, Error> {
        self.router.on_catalog(context, request, |request| self.drain_node(request)).await
    }

    /// Sets the replication factor.
    #[boxed]
    pub async fn set_replicas(
        &self,
        context: &RequestContext,
        request: SetReplicasRequest,
    ) -> Result<SetReplicasResponse, Error> {
        self.router.on_catalog(context, request, |request| self.set_replica_count(request)).await
    }

    /// Raises the cluster's feature level.
    #[boxed]
    pub async fn raise_feature_level(
        &self,
        context: &RequestContext,
        request: RaiseFeatureLevelRequest,
    ) -> Result<RaiseFeatureLevelResponse, Error> {
        self.check_none_too_old()?;
        self.router.on_catalog(context, request, |request| self.raise_level(request)).await
    }

    /// Admits an invited node. This node leads the catalog, as for all calls below.
    async fn join_node(&self, request: JoinNodeRequest) -> Result<JoinNodeResponse, Error> {
        let JoinNodeRequest {
            join_token,
            directory,
            grpc_address,
            http_address,
            client_address,
            feature_level,
        } = request;
        // Anybody may call this, and only an invited node may make this one connect somewhere.
        let token = invitations::secret_of(&join_token)?;
        let (id, invited, invitation) = invitations::find(&self.handles, &token).await?;
        if invited.standing != MemberState::Invited && invited.directory != directory {
            return Err(refused(NodeOutcome::TokenUsed { by: id }, 0));
        }
        if invited.standing == MemberState::Invited
            && let Some(invitation) = invitation
            && let Some(refusal) = invitation.refuse_join(id, &directory, self.handles.clock.wall_ms())
        {
            return Err(invitations::refused(refusal, 0));
        }
        let (supports, cluster) =
            (FeatureLevel::new(feature_level), self.handles.groups.catalog().feature_level());
        if supports < cluster {
            let message = format!(
                "the node is too old: it supports feature levels up to {supports}, and the cluster has level \
                 {cluster}; upgrade it, and start it with the same token"
            );
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::NodeTooOld, message));
        }
        for address in [&grpc_address, &http_address, &client_address] {
            if !is_address(address) {
                let message = format!("{address:?} is not where a node can be reached; say host:port");
                return Err(errors::invalid_setting(message));
            }
        }
        if directory.is_empty() || directory.len() > NODE_TEXT_BYTES_MAX {
            let message = format!("the directory's name must have 1 to {NODE_TEXT_BYTES_MAX} bytes");
            return Err(errors::invalid_setting(message));
        }
        if !self.handles.connections.is_listening(&grpc_address, REACHED_WITHIN).await {
            return Err(not_reached(self.handles.node, &grpc_address));
        }
        let addresses = NodeAddresses { grpc: grpc_address, http: http_address, clients: client_address };
        match self.change_nodes(NodeCommand::Join { token, directory, addresses }).await? {
            NodeOutcome::Joined(node) => Ok(JoinNodeResponse {
                node_id: node.get(),
                cluster_id: self.handles.connections.cluster_id(),
                shard_count: self.handles.shard_count,
            }),
            outcome => Err(refused(outcome, 0)),
        }
    }

    /// Takes back an invitation, removes a node, or keeps a node that was leaving.
    async fn remove_node(&self, request: RemoveNodeRequest) -> Result<RemoveNodeResponse, Error> {
        let node = NodeId::new(request.node_id);
        if request.undo && self.handles.connections.fenced().contains(&node) {
            let message =
                format!("a recovery has declared node {node} lost, so it cannot stay; add a new node");
            return Err(Error::without_reason(ErrorKind::FailedPrecondition, message));
        }
        let command = if request.undo { NodeCommand::Keep { node } } else { NodeCommand::Remove { node } };
        match self.change_nodes(command).await? {
            NodeOutcome::Changed | NodeOutcome::Unchanged => Ok(RemoveNodeResponse {}),
            outcome => Err(refused(outcome, request.node_id)),
        }
    }

    /// Sets whether a node may lead shards.
    async fn drain_node(&self, request: DrainNodeRequest) -> Result<DrainNodeResponse, Error> {
        let command = NodeCommand::Drain { node: NodeId::new(request.node_id), is_drained: request.drained };
        match self.change_nodes(command).await? {
            NodeOutcome::Changed | NodeOutcome::Unchanged => Ok(DrainNodeResponse {}),
            outcome => Err(refused(outcome, request.node_id)),
        }
    }

    /// Sets how many replicas each shard should have.
    async fn set_replica_count(&self, request: SetReplicasRequest) -> Result<SetReplicasResponse, Error> {
        let SetReplicasRequest { replicas } = request;
        if replicas % 2 == 0 || replicas as usize > CLUSTER_NODES_MAX {
            let is_even = replicas != 0 && replicas as usize <= CLUSTER_NODES_MAX;
            let why =
                if is_even { ": an even one survives no more losses than the odd one below it" } else { "" };
            let message = format!(
                "a shard cannot have {replicas} replicas; say an odd number from 1 to {CLUSTER_NODES_MAX}{why}"
            );
            return Err(errors::invalid_setting(message));
        }
        match self.change_nodes(NodeCommand::SetReplicas { replicas }).await? {
            NodeOutcome::Changed | NodeOutcome::Unchanged => {
                // So that a caller that asks any other node next sees the new number.
                self.catalog.propagate().await;
                Ok(SetReplicasResponse {})
            }
            outcome => Err(refused(outcome, 0)),
        }
    }

    /// Raises the cluster's feature level to this node's newest.
    async fn raise_level(
        &self,
        RaiseFeatureLevelRequest {}: RaiseFeatureLevelRequest,
    ) -> Result<RaiseFeatureLevelResponse, Error> {
        let (survey, level) = (self.handles.level_survey(), FeatureLevel::NEWEST);
        if survey.current < level {
            if let Some(obstacles) = survey.obstacles(level) {
                return Err(not_raised(&obstacles));
            }
            match self.change_nodes(NodeCommand::RaiseFeatureLevel { level, nodes: survey.nodes() }).await? {
                NodeOutcome::Changed | NodeOutcome::Unchanged => {}
                outcome => return Err(refused(outcome, 0)),
            }
        }
        let reached = self.handles.groups.catalog().feature_level();
        if reached < level {
            return Err(Error::new(
                ErrorKind::Unavailable,
                Reason::Busy,
                "a node has just joined; try again",
            ));
        }
        // So that a caller can use the level through any node at once.
        self.catalog.propagate().await;
        Ok(RaiseFeatureLevelResponse { feature_level: reached.get() })
    }

    /// Refuses a raise if this node, leader or not, knows of a node that is too old: should that one lead the catalog,
    /// it would not know the call.
    fn check_none_too_old(&self) -> Result<(), Error> {
        let (survey, level) = (self.handles.level_survey(), FeatureLevel::NEWEST);
        let obstacles =
            survey.obstacles(level).filter(|_| survey.current < level && survey.has_too_old(level));
        obstacles.map_or(Ok(()), |obstacles| Err(not_raised(&obstacles)))
    }

    async fn change_nodes(&self, command: NodeCommand) -> Result<NodeOutcome, Error> {
        match self.catalog.propose(&CatalogCommand::Node(command)).await? {
            CatalogOutcome::Node(outcome) => Ok(outcome),
            CatalogOutcome::Invitation(refusal) => Err(invitations::refused(refusal, 0)),
            outcome => unreachable!("a change of nodes came out as {outcome:?}"),
        }
    }
}

fn not_raised(obstacles: &str) -> Error {
    let message = format!(
        "the feature level cannot be raised to {}: {obstacles}; upgrade and start every node, or remove those that are \
         gone for good",
        FeatureLevel::NEWEST
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::NodeTooOld, message)
}

/// A name may not be known everywhere yet, so the call can be tried again.
fn not_reached(node: NodeId, address: &str) -> Error {
    let message = format!(
        "node {node} cannot connect to {address:?}, where this node says that it is reached; correct [advertise] if \
         that is wrong"
    );
    Error::new(ErrorKind::Unavailable, Reason::Busy, message)
}

fn is_address(text: &str) -> bool {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
    text.len() <= NODE_TEXT_BYTES_MAX && is_plain && is_host_and_port(text)
}
