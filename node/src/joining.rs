//! Joins a cluster that others have formed, with an empty data directory and the token from an invitation. The cluster
//! gives the node an id that no node had before, and brings it up to date.
//!
//! The directory gets a name before the cluster is asked. A node that did not get the answer asks again under the same
//! name, and gets the same id; a directory that was lost cannot come back under its node's id.

use std::time::Duration;

use skein_proto::{
    features::FeatureLevel,
    ids::NodeId,
    node::{JoinNodeRequest, JoinNodeResponse, cluster_client::ClusterClient},
};
use tonic::{Code, transport::Endpoint};

use crate::{
    config::Config,
    datadir::{DataDir, DataDirError, NodeIdentity},
    env::Env,
    peer::dial,
};

/// How long to wait for a node's answer before asking the next one.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause before all nodes are asked again.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// How many rounds pass between two log lines that say that no node lets this one in.
const LOG_EVERY: u32 = 20;

/// Why a node cannot join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The data directory is refused.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The node was not invited.
    #[error(
        "this node belongs to no cluster: run `skein cluster add` where the cluster is, and start this node with \
         --join-token, or SKEIN_JOIN_TOKEN in its environment, and the token that it prints"
    )]
    NotInvited,
    /// The cluster refuses the node.
    #[error("the cluster refuses this node: {0}")]
    Refused(String),
}

/// Returns the owner of this directory: the one that it records, or the one that results from joining a cluster with
/// `token`. `None` for a node that has yet to form its cluster.
///
/// # Errors
/// See [`JoinError`].
pub async fn join(
    config: &Config,
    token: Option<&str>,
    dir: &DataDir,
) -> Result<Option<NodeIdentity>, JoinError> {
    join_in(&Env::real(), config, token, dir).await
}

/// Like [`join`], in this environment.
///
/// # Errors
/// See [`JoinError`].
pub async fn join_in(
    env: &Env,
    config: &Config,
    token: Option<&str>,
    dir: &DataDir,
) -> Result<Option<NodeIdentity>, JoinError> {
    if let Some(owner) = dir.owner(config.node, config.shard_count)? {
        return Ok(Some(owner));
    }
    let Some(token) = token else {
        return if config.node.is_some() { Ok(None) } else { Err(JoinError::NotInvited) };
    };
    let request = JoinNodeRequest {
        join_token: token.to_owned(),
        directory: dir.name_from(env.random())?,
        grpc_address: config.advertised.grpc.clone(),
        http_address: config.advertised.http.clone(),
        client_address: config.advertised.clients.clone(),
        feature_level: FeatureLevel::NEWEST.get(),
    };
    let JoinNodeResponse { node_id, cluster_id, shard_count } = ask_all(env, config, &request).await?;
    tracing::info!(node = node_id, cluster_id, "joined the cluster");
    let owner = NodeIdentity::joined(NodeId::new(node_id), config.node, cluster_id, shard_count);
    dir.claim(&owner)?;
    Ok(Some(owner))
}

/// Asks one member after the other, until one lets this node in or refuses it for good.
async fn ask_all(
    env: &Env,
    config: &Config,
    request: &JoinNodeRequest,
) -> Result<JoinNodeResponse, JoinError> {
    let others: Vec<_> = config
        .members
        .values()
        .map(|member| member.grpc.as_str())
        .filter(|address| *address != config.advertised.grpc)
        .collect();
    for round in 0_u32.. {
        let mut last = "cluster.members lists no other node".to_owned();
        for address in &others {
            match ask(env, address, request.clone()).await {
                Ok(response) => return Ok(response),
                Err(status) if is_final(status.code()) => {
                    return Err(JoinError::Refused(status.message().to_owned()));
                }
                Err(status) => last = format!("{address}: {}", status.message()),
            }
        }
        if round % LOG_EVERY == 0 {
            tracing::info!(reason = last, "no member has admitted this node yet; retrying");
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
    unreachable!("members are asked until one answers")
}

async fn ask(env: &Env, address: &str, request: JoinNodeRequest) -> Result<JoinNodeResponse, tonic::Status> {
    let unavailable = |error: tonic::transport::Error| tonic::Status::unavailable(error.to_string());
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(unavailable)?;
    let channel = dial(env.network(), &endpoint.timeout(CALL_TIMEOUT), CALL_TIMEOUT);
    Ok(ClusterClient::new(channel).join_node(request).await?.into_inner())
}

/// Whether asking again would bring the same answer.
const fn is_final(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unimplemented
    )
}
