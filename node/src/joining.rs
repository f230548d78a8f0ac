//! Joins a cluster that others have formed, with an empty data directory and the token from an invitation. The cluster
//! gives the node an id that no node had before, and brings it up to date.
//!
//! The directory gets a name before the cluster is asked. A node that did not get the answer asks again under the same
//! name, and gets the same id; a directory that was lost cannot come back under its node's id.
//!
//! The token of a cluster with TLS also names the members and their CA. With it, the node first [enrolls](enrollment).

mod enrollment;
mod members;
mod trust;

use skein_node_config::{Config, NodeConfig, TlsMode};
use skein_node_env::Env;
use skein_node_grpc::NO_ARCHIVE_METADATA;
use skein_node_peer::dial_member;
use skein_node_tls::{NodeTls, pki::JoinToken};
use skein_proto::{
    features::FeatureLevel,
    ids::NodeId,
    schema::node::{JoinNodeRequest, JoinNodeResponse, cluster_client::ClusterClient},
};
use tonic::transport::Channel;

use self::{
    enrollment::Enrollment,
    members::{CALL_TIMEOUT, Failure, ask_all, endpoint},
};
use crate::datadir::{DataDir, DataDirError, NodeIdentity};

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
    find_owner(env, &config.clone().into(), token, dir).await
}

/// Like [`join_in`], and adds the node's enrollment to the configuration: certificates, whether clients must log in,
/// and the members.
///
/// # Errors
/// See [`JoinError`].
pub async fn join_node(
    env: &Env,
    config: &mut NodeConfig,
    token: Option<&str>,
    dir: &DataDir,
) -> Result<Option<NodeIdentity>, JoinError> {
    let owner = find_owner(env, config, token, dir).await?;
    if let Some(owner) = &owner {
        add_enrollment(env, config, owner)?;
    }
    Ok(owner)
}

/// Adds the node's enrollment to the configuration, if it has joined a cluster. Writes nothing.
pub(crate) fn add_enrollment(
    env: &Env,
    config: &mut NodeConfig,
    owner: &NodeIdentity,
) -> Result<(), DataDirError> {
    if owner.has_joined()
        && let Some(enrollment) = Enrollment::load(env, &config.base.data_dir)?
    {
        enrollment.apply(env, owner.node(), config);
    }
    Ok(())
}

async fn find_owner(
    env: &Env,
    node_config: &NodeConfig,
    token: Option<&str>,
    dir: &DataDir,
) -> Result<Option<NodeIdentity>, JoinError> {
    let config = &node_config.base;
    let configured_shards = node_config.default_shard_count().is_none().then_some(config.shard_count);
    if let Some(owner) = dir.checked_owner(config.node, configured_shards)? {
        return Ok(Some(owner));
    }
    let Some(token) = token else {
        return if config.node.is_some() { Ok(None) } else { Err(JoinError::NotInvited) };
    };
    let secure = JoinToken::decode(token).map_err(|error| JoinError::Refused(error.to_string()))?;
    let request = JoinNodeRequest {
        join_token: secure.as_ref().map_or(token.trim(), |token| &token.secret).to_owned(),
        directory: dir.name_from(env.random())?,
        grpc_address: config.advertised.grpc.clone(),
        http_address: config.advertised.http.clone(),
        client_address: config.advertised.clients.clone(),
        feature_level: FeatureLevel::NEWEST.get(),
    };
    // Boxed, since handshakes make these futures large.
    let JoinNodeResponse { node_id, cluster_id, shard_count } = match &secure {
        Some(token) => Box::pin(enroll_and_join(env, node_config, token, &request)).await?,
        None => Box::pin(join_as_configured(env, node_config, &request)).await?,
    };
    tracing::info!(node = node_id, cluster_id, "joined the cluster");
    let owner = NodeIdentity::joined(NodeId::new(node_id), config.node, cluster_id, shard_count);
    dir.claim(&owner)?;
    Ok(Some(owner))
}

async fn enroll_and_join(
    env: &Env,
    config: &NodeConfig,
    token: &JoinToken,
    request: &JoinNodeRequest,
) -> Result<JoinNodeResponse, JoinError> {
    let members = others(&config.base, &token.members);
    Enrollment::ensure(env, config, token, &request.directory, &members).await?;
    let ask = |address: String| async move {
        trust::call_member(env, &address, token, |channel| ask(channel, config, request.clone())).await
    };
    ask_all(&members, ask).await
}

/// Joins with a token that is only a secret: the configuration says whom to ask, and how.
async fn join_as_configured(
    env: &Env,
    config: &NodeConfig,
    request: &JoinNodeRequest,
) -> Result<JoinNodeResponse, JoinError> {
    let tls = config.tls.as_ref().filter(|tls| tls.mode != TlsMode::Allow);
    let tls = tls.map(|tls| NodeTls::load_for_any_node(env, tls)).transpose();
    let tls = tls.map_err(|error| JoinError::Refused(format!("{:#}", anyhow::Error::from(error))))?;
    let tls = tls.as_ref();
    let ask = |address: String| async move {
        ask(dial_member(env.network(), &endpoint(&address)?, CALL_TIMEOUT, tls), config, request.clone())
            .await
    };
    ask_all(&others(&config.base, &[]), ask).await
}

/// Returns the addresses to ask: those of the configuration, and then those of the token.
fn others(config: &Config, of_token: &[String]) -> Vec<String> {
    let mut others = Vec::new();
    for address in config.members.values().map(|member| &member.grpc).chain(of_token) {
        if *address != config.advertised.grpc && !others.contains(address) {
            others.push(address.clone());
        }
    }
    others
}

async fn ask(
    channel: Channel,
    config: &NodeConfig,
    request: JoinNodeRequest,
) -> Result<JoinNodeResponse, Failure> {
    let mut request = tonic::Request::new(request);
    if config.archive.is_none() {
        request.metadata_mut().insert(NO_ARCHIVE_METADATA, 1.into());
    }
    Ok(ClusterClient::new(channel).join_node(request).await?.into_inner())
}
