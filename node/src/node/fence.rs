//! Keeps a node of a former primary stopped, once a standby has been promoted in its place.

use skein_node_config::NodeConfig;
use skein_node_env::Env;
use skein_node_raft::GroupFailure;
use skein_node_service_archive::has_successor;
use skein_proto::ids::ShardId;

use super::{NodeFailure, StartError};
use crate::datadir::{DataDir, NodeIdentity};

/// With this file, a directory is refused also while the archive is out of reach.
const FILE: &str = "fenced";

const REASON: &str = "a standby has been promoted in the place of this cluster, so this node is fenced. To make it a \
                      standby, start it with archive.standby and an empty data_dir";

/// The released errors can get no new variant, so this one is told by its text.
pub(super) fn failure() -> GroupFailure {
    GroupFailure { shard: ShardId::CATALOG, reason: REASON.to_owned() }
}

/// Refuses the start of a node that is fenced.
pub(super) async fn check(
    env: &Env,
    config: &NodeConfig,
    dir: &DataDir,
    owner: Option<&NodeIdentity>,
) -> Result<(), StartError> {
    if dir.read_text(FILE)?.is_none() {
        match config.archive.as_ref().zip(owner) {
            Some((archive, owner)) if has_successor(env, archive, &owner.cluster_id).await => record(dir),
            _ => return Ok(()),
        }
    }
    Err(failure().into())
}

pub(super) fn record(dir: &DataDir) {
    if let Err(error) = dir.write_text(FILE, &format!("{REASON}\n")) {
        // The next start asks the archive again.
        tracing::warn!(%error, "the data directory does not say that its node is fenced");
    }
}

impl StartError {
    /// Whether a standby has been promoted in the place of the node's cluster.
    pub fn is_fenced(&self) -> bool {
        matches!(self, Self::Group(failure) if failure.reason == REASON)
    }
}

impl NodeFailure {
    /// Whether a standby has been promoted in the place of the node's cluster.
    pub fn is_fenced(&self) -> bool {
        matches!(self, Self::Group(failure) if failure.reason == REASON)
    }
}
