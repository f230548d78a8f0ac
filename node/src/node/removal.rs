//! Ends the start of a node that was removed while it was down.
//!
//! Opening the groups may wait for peers to repair a damaged entry. They refuse a removed node for ever, and the
//! failure detector, which would notice that, starts later.

use std::{path::Path, sync::Arc, time::Duration};

use skein_node_env::watches::ReadWatch as _;
use skein_node_peer::Connections;
use skein_node_raft::{RaftGroups, RegistryDeps};
use skein_node_storage::checkpoint::OpenStore;
use tokio::time;

use super::StartError;
use crate::{
    bootstrap,
    datadir::{DataDir, DataDirError, NodeIdentity},
    joining::JoinError,
};

const ASK_EVERY: Duration = Duration::from_secs(1);

/// Opens the node's groups, unless it turns out to be removed.
pub(super) async fn open_groups(
    deps: RegistryDeps,
    store: &OpenStore,
    connections: &Connections,
    dir: &DataDir,
    path: &Path,
    owner: &NodeIdentity,
) -> Result<Arc<RaftGroups>, StartError> {
    let checkpoint = dir.checkpoint();
    tokio::select! {
        groups = RaftGroups::open_with_store(deps, &checkpoint, store) => Ok(Arc::new(groups?)),
        removed = noticed(connections, dir, path, owner) => Err(removed.into()),
    }
}

/// Waits until a peer says that this node was removed, records that, and returns the error that later starts get too.
async fn noticed(connections: &Connections, dir: &DataDir, path: &Path, owner: &NodeIdentity) -> JoinError {
    loop {
        time::sleep(ASK_EVERY).await;
        let nodes: Vec<_> = connections.members().current().keys().copied().collect();
        for node in nodes {
            if time::timeout(ASK_EVERY, Box::pin(bootstrap::is_removed_by(connections, node))).await
                == Ok(true)
            {
                record(dir, owner);
                return JoinError::DataDir(DataDirError::Removed {
                    dir: path.to_owned(),
                    node: owner.node().get(),
                });
            }
        }
    }
}

pub(super) fn record(dir: &DataDir, owner: &NodeIdentity) {
    if let Err(error) = dir.claim(&owner.clone().removed()) {
        // If the node is started again, the others tell it again.
        tracing::warn!(%error, "the data directory does not say that its node was removed");
    }
}
