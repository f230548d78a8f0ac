//! Keeps the last known member list in the data directory.
//!
//! A node whose catalog is damaged needs its peers to repair it. The nodes that its configuration and its last
//! checkpoint name may all have been replaced since.

use std::sync::Arc;

use skein_node_core::broker::Catalog;
use skein_node_env::watches::{ReadWatch as _, UpdateWatch as _};
use skein_node_peer::{Connections, Members};

use crate::{controller, datadir::DataDir};

/// Connects to the saved members. Returns a function like [`controller::introduce`], which keeps them unless the
/// catalog knows of their removal.
pub(super) fn introduce(
    dir: &DataDir,
    connections: &Arc<Connections>,
    configured: &Members,
) -> impl Fn(&Catalog) + Send + Sync + use<> {
    let saved = dir.members().unwrap_or_else(|error| {
        tracing::warn!(%error, "the saved member list is ignored");
        Members::new()
    });
    add(connections, saved.clone());
    let (introduce, connections) = (controller::introduce(connections, configured), Arc::clone(connections));
    move |catalog| {
        introduce(catalog);
        let mut saved = saved.clone();
        saved.retain(|id, _| *id >= catalog.next_node() || catalog.nodes().any(|(listed, _)| listed == *id));
        add(&connections, saved);
    }
}

/// Adds members. Known ones keep their addresses, which the configuration may have changed.
fn add(connections: &Connections, mut members: Members) {
    members.extend(connections.members().current().clone());
    connections.set_members(members);
}

/// Saves the member list whenever it changes. Never returns.
pub(super) async fn record<T>(dir: &DataDir, connections: &Connections) -> T {
    let mut members = connections.members();
    loop {
        let current = members.current_and_update().clone();
        if dir.members().ok().as_ref() != Some(&current)
            && let Err(error) = dir.save_members(&current)
        {
            tracing::warn!(%error, "the member list was not saved; trying again");
            tokio::time::sleep(super::level::RECORD_AGAIN_AFTER).await;
        } else if members.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
