//! Tells a former primary that a standby has taken its place.
//!
//! The chain of cuts says so first, but cuts are collected. So each promotion also leaves an object for good, whose
//! name the former primary can derive. The successor serves nobody before that is stored.

use std::time::Duration;

use anyhow::Result;
use skein_node_config::ArchiveConfig;
use skein_node_env::Env;
use skein_node_peer::cluster_ids;
use skein_node_planted::{Bug, is_planted};
use tokio::time;

use crate::{
    format::PROMOTIONS,
    seal::Fault,
    store::{Store, Unreadable},
};

/// How long a start waits for the bucket. The running node asks again.
const START_WAIT_MAX: Duration = Duration::from_secs(1);

/// Whether the archive says at once that this cluster has a successor.
pub async fn has_successor(env: &Env, config: &ArchiveConfig, cluster_id: &str) -> bool {
    let asked = async { is_fenced(&Store::open(env, config).await?, cluster_id).await };
    matches!(time::timeout(START_WAIT_MAX, Box::pin(asked)).await, Ok(Ok(true)))
}

/// The keys may have changed while a former primary was down, so any sealed object counts. Other bytes do not: a proxy
/// may answer every request with a page.
pub(crate) async fn is_fenced(store: &Store, cluster_id: &str) -> Result<bool> {
    let fault = fault_of(store, &cluster_ids::successor(cluster_id)).await?;
    Ok(!matches!(fault, Some(Fault::Missing | Fault::Damaged)) && !is_planted(Bug::PrimaryNotFenced))
}

/// Fences the predecessor of this cluster.
pub(crate) async fn write(store: &Store, cluster_id: &str) -> Result<()> {
    match store.write(&format!("{PROMOTIONS}/{cluster_id}"), &()).await {
        Err(error) if fault_of(store, cluster_id).await? == Some(Fault::Missing) => Err(error),
        _ => Ok(()),
    }
}

async fn fault_of(store: &Store, cluster_id: &str) -> Result<Option<Fault>> {
    let read = store.read::<()>(&format!("{PROMOTIONS}/{cluster_id}")).await;
    read.err().map(|error| Ok(error.downcast::<Unreadable>()?.fault)).transpose()
}
