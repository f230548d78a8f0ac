//! Adds, removes and drains nodes, and raises their feature level. The controller carries out, shard by shard, what is
//! decided here.

use std::time::Duration;

use skein_proto::{
    features::FeatureLevel,
    ids::NodeId,
    limits::{CLUSTER_NODES_MAX, NODE_TEXT_BYTES_MAX},
    node::{
        AddNodeRequest, AddNodeResponse, DrainNodeRequest, DrainNodeResponse, JoinNodeRequest,
        JoinNodeResponse, RaiseFeatureLevelRequest, RaiseFeatureLevelResponse, Reason, RemoveNodeRequest,
        RemoveNodeResponse, SetReplicasRequest, SetReplicasResponse,
    },
};
use tokio::net::TcpStream;
use tonic::{Code, Status};

use super::{Api, status};
use crate::{
    broker::{CatalogCommand, CatalogOutcome, NodeAddresses, NodeCommand, NodeOutcome},
    peer::is_host_and_port,
    random::random_name,
};

/// How long a node that joins may take to accept a connection. It is up already, since it sent the call.
const REACHED_WITHIN: Duration = Duration::from_secs(2);

impl Api {
    /// Invites a node. This node leads the catalog, as for all calls in this file.
    pub(super) async fn add_node(&self, request: AddNodeRequest) -> Result<AddNodeResponse, Status> {
        let replaces = (request.replaces_node_id != 0).then(|| NodeId::new(request.replaces_node_id));
        let token = random_name();
        let command = NodeCommand::Invite { token: token.clone(), replaces };
        match self.change_nodes(command).await? {
            NodeOutcome::Invited(node) => Ok(AddNodeResponse { node_id: node.get(), join_token: token }),
            outcome => Err(refused(outcome, request.replaces_node_id)),
        }
    }

    /// Admits an invited node.
    pub(super) async fn join_node(&self, request: JoinNodeRequest) -> Result<JoinNodeResponse, Status> {
        let JoinNodeRequest {
            join_token: token,
            directory,
            grpc_address,
            http_address,
            client_address,
            feature_level,
        } = request;
        let (supports, cluster) = (FeatureLevel::new(feature_level), self.groups.catalog().feature_level());
        if supports < cluster {
            let message = format!(
                "the node is too old: it supports feature levels up to {supports}, and the cluster has level \
                 {cluster}; upgrade it, and start it with the same token"
            );
            return Err(status::status(Code::FailedPrecondition, Reason::NodeTooOld, message));
        }
        for address in [&grpc_address, &http_address, &client_address] {
            if !is_address(address) {
                let message = format!("{address:?} is not where a node can be reached; say host:port");
                return Err(status::invalid_setting(message));
            }
        }
        if directory.is_empty() || directory.len() > NODE_TEXT_BYTES_MAX {
            let message = format!("the directory's name must have 1 to {NODE_TEXT_BYTES_MAX} bytes");
            return Err(status::invalid_setting(message));
        }
        let reached = tokio::time::timeout(REACHED_WITHIN, TcpStream::connect(&grpc_address)).await;
        if !reached.is_ok_and(|reached| reached.is_ok()) {
            return Err(not_reached(self.node, &grpc_address));
        }
        let addresses = NodeAddresses { grpc: grpc_address, http: http_address, clients: client_address };
        match self.change_nodes(NodeCommand::Join { token, directory, addresses }).await? {
            NodeOutcome::Joined(node) => Ok(JoinNodeResponse {
                node_id: node.get(),
                cluster_id: self.cluster_id.clone(),
                shard_count: self.shard_count,
            }),
            outcome => Err(refused(outcome, 0)),
        }
    }

    /// Takes back an invitation, removes a node, or keeps a node that was leaving.
    pub(super) async fn remove_node(&self, request: RemoveNodeRequest) -> Result<RemoveNodeResponse, Status> {
        let node = NodeId::new(request.node_id);
        let command = if request.undo { NodeCommand::Keep { node } } else { NodeCommand::Remove { node } };
        match self.change_nodes(command).await? {
            NodeOutcome::Changed | NodeOutcome::Unchanged => Ok(RemoveNodeResponse {}),
            outcome => Err(refused(outcome, request.node_id)),
        }
    }

    /// Sets whether a node may lead shards.
    pub(super) async fn drain_node(&self, request: DrainNodeRequest) -> Result<DrainNodeResponse, Status> {
        let command = NodeCommand::Drain { node: NodeId::new(request.node_id), is_drained: request.drained };
        match self.change_nodes(command).await? {
            NodeOutcome::Changed | NodeOutcome::Unchanged => Ok(DrainNodeResponse {}),
            outcome => Err(refused(outcome, request.node_id)),
        }
    }

    /// Sets how many replicas each shard should have.
    pub(super) async fn set_replicas(
        &self,
        request: SetReplicasRequest,
    ) -> Result<SetReplicasResponse, Status> {
        let SetReplicasRequest { replicas } = request;
        if replicas % 2 == 0 || replicas as usize > CLUSTER_NODES_MAX {
            let is_even = replicas != 0 && replicas as usize <= CLUSTER_NODES_MAX;
            let why =
                if is_even { ": an even one survives no more losses than the odd one below it" } else { "" };
            let message = format!(
                "a shard cannot have {replicas} replicas; say an odd number from 1 to {CLUSTER_NODES_MAX}{why}"
            );
            return Err(status::invalid_setting(message));
        }
        match self.change_nodes(NodeCommand::SetReplicas { replicas }).await? {
            NodeOutcome::Changed | NodeOutcome::Unchanged => {
                // So that a caller that asks any other node next sees the new number.
                self.tell_others().await;
                Ok(SetReplicasResponse {})
            }
            outcome => Err(refused(outcome, 0)),
        }
    }

    /// Raises the cluster's feature level to this node's newest.
    pub(super) async fn raise_feature_level(
        &self,
        RaiseFeatureLevelRequest {}: RaiseFeatureLevelRequest,
    ) -> Result<RaiseFeatureLevelResponse, Status> {
        let (survey, level) = (self.level_survey(), FeatureLevel::NEWEST);
        if survey.current < level {
            if let Some(obstacles) = survey.obstacles(level) {
                return Err(not_raised(&obstacles));
            }
            match self.change_nodes(NodeCommand::RaiseFeatureLevel { level, nodes: survey.nodes() }).await? {
                NodeOutcome::Changed | NodeOutcome::Unchanged => {}
                outcome => return Err(refused(outcome, 0)),
            }
        }
        let reached = self.groups.catalog().feature_level();
        if reached < level {
            return Err(status::status(Code::Unavailable, Reason::Busy, "a node has just joined; try again"));
        }
        // So that a caller can use the level through any node at once.
        self.tell_others().await;
        Ok(RaiseFeatureLevelResponse { feature_level: reached.get() })
    }

    /// Refuses a raise if this node, leader or not, knows of a node that is too old: should that one lead the catalog,
    /// it would not know the call.
    pub(super) fn check_none_too_old(&self) -> Result<(), Status> {
        let (survey, level) = (self.level_survey(), FeatureLevel::NEWEST);
        let obstacles =
            survey.obstacles(level).filter(|_| survey.current < level && survey.has_too_old(level));
        obstacles.map_or(Ok(()), |obstacles| Err(not_raised(&obstacles)))
    }

    async fn change_nodes(&self, command: NodeCommand) -> Result<NodeOutcome, Status> {
        match self.propose_to_catalog(&CatalogCommand::Node(command)).await? {
            CatalogOutcome::Node(outcome) => Ok(outcome),
            outcome => unreachable!("a change of nodes came out as {outcome:?}"),
        }
    }
}

fn not_raised(obstacles: &str) -> Status {
    let message = format!(
        "the feature level cannot be raised to {}: {obstacles}; upgrade and start every node, or remove those that are \
         gone for good",
        FeatureLevel::NEWEST
    );
    status::status(Code::FailedPrecondition, Reason::NodeTooOld, message)
}

/// A name may not be known everywhere yet, so the call can be tried again.
fn not_reached(node: NodeId, address: &str) -> Status {
    let message = format!(
        "node {node} cannot connect to {address:?}, where this node says that it is reached; correct [advertise] if \
         that is wrong"
    );
    status::status(Code::Unavailable, Reason::Busy, message)
}

fn is_address(text: &str) -> bool {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
    text.len() <= NODE_TEXT_BYTES_MAX && is_plain && is_host_and_port(text)
}

fn refused(outcome: NodeOutcome, node_id: u64) -> Status {
    let (code, reason, message) = match outcome {
        NodeOutcome::NotFound => (
            Code::NotFound,
            Reason::NodeNotFound,
            format!("the cluster has no node {node_id}; skein cluster status lists those that it has"),
        ),
        NodeOutcome::NotFounded => (
            Code::Unavailable,
            Reason::Busy,
            "the cluster was formed a moment ago and does not know its own nodes yet; try again".to_owned(),
        ),
        NodeOutcome::BeingReplaced { by, has_joined } => {
            let advice = match has_joined {
                true => format!("if that one is lost too, replace it (skein cluster replace {by})"),
                false => format!(
                    "start that one, or take its invitation back (skein cluster remove {by}) and replace node \
                     {node_id} again"
                ),
            };
            let message = format!("node {by} takes the place of node {node_id} already; {advice}");
            (Code::FailedPrecondition, Reason::NodeConflict, message)
        }
        NodeOutcome::TooMany => (
            Code::ResourceExhausted,
            Reason::TooMany,
            format!(
                "the cluster has {CLUSTER_NODES_MAX} nodes, as many as it may: every write waits for a majority; \
                 replace one, or remove one first"
            ),
        ),
        NodeOutcome::LastNode => (
            Code::FailedPrecondition,
            Reason::NodeConflict,
            format!("node {node_id} is the only one; replace it (skein cluster replace {node_id}), or add others"),
        ),
        NodeOutcome::TokenUnknown => (
            Code::PermissionDenied,
            Reason::TokenInvalid,
            "nobody was invited with this token, or the invitation was taken back; get one with skein cluster add"
                .to_owned(),
        ),
        NodeOutcome::TokenUsed { by } => (
            Code::PermissionDenied,
            Reason::TokenInvalid,
            format!(
                "node {by} has joined with this token from another data directory; if that one is lost, let a new \
                 node take its place (skein cluster replace {by})"
            ),
        ),
        NodeOutcome::AddressTaken { by } => (
            Code::AlreadyExists,
            Reason::NodeConflict,
            format!(
                "node {by} is reached at this address; give each its own, or let this node take that one's place \
                 (skein cluster replace {by})"
            ),
        ),
        NodeOutcome::Changed
        | NodeOutcome::Unchanged
        | NodeOutcome::Invited(_)
        | NodeOutcome::Joined(_) => {
            unreachable!("{outcome:?} is no refusal")
        }
    };
    status::status(code, reason, message)
}
