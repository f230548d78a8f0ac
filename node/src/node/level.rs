//! Handles the cluster's feature level at startup and shutdown: a new cluster gets its level before it serves, and the
//! data directory records the level, so that older versions refuse it.

use std::{sync::Arc, time::Duration};

use skein_node_peer::Identity;
use skein_node_service::NodeHandles;
use skein_proto::features::FeatureLevel;
use tokio::{sync::watch, time};

use crate::datadir::DataDir;

/// How long a new cluster may take to elect the catalog's leader before its nodes answer clients all the same.
const FOUNDED_WAIT_MAX: Duration = Duration::from_secs(30);

/// How long a new cluster waits for its nodes' reports, which come within a second unless a node is lost.
const REPORTS_WAIT_MAX: Duration = Duration::from_secs(5);

/// The pause after the data directory could not be written.
pub(super) const RECORD_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// Waits until a cluster that was just formed has the `highest` level, or is not going to get it by itself.
pub(super) async fn wait_first_raise(handles: Arc<NodeHandles>, highest: FeatureLevel) {
    let catalog = handles.groups.catalog();
    let (mut applied, mut sightings) = (catalog.replica().applied_index(), handles.sightings.clone());
    let founded =
        async { while handles.level_survey().nodes().is_empty() && applied.changed().await.is_ok() {} };
    let _ = time::timeout(FOUNDED_WAIT_MAX, founded).await;
    let decided = async {
        loop {
            let survey = handles.level_survey();
            if survey.current >= highest || survey.needs_operator(highest) {
                return;
            }
            // Errors mean that the node is stopping.
            tokio::select! {
                Ok(()) = applied.changed() => {}
                Ok(()) = sightings.changed() => {}
                else => return,
            }
        }
    };
    let _ = time::timeout(REPORTS_WAIT_MAX, decided).await;
    let survey = handles.level_survey();
    if let Some(waits_for) = survey.waits_for() {
        tracing::warn!(level = %survey.current, waits_for, "the new cluster lacks the newest feature level");
    }
}

/// Records each new level of the cluster in the data directory. Never returns.
pub(super) async fn record<T>(dir: &DataDir, mut identity: watch::Receiver<Identity>) -> T {
    loop {
        let risen = identity.wait_for(|identity| identity.cluster_level > dir.feature_level()).await;
        let Ok(level) = risen.map(|identity| identity.cluster_level) else {
            // The node is stopping.
            return std::future::pending().await;
        };
        match dir.raise_feature_level(level) {
            Ok(()) => {
                tracing::info!(%level, "the cluster's feature level is raised; older versions are refused");
            }
            Err(error) => {
                tracing::warn!(%error, "the data directory does not record the cluster's feature level yet");
                time::sleep(RECORD_AGAIN_AFTER).await;
            }
        }
    }
}
