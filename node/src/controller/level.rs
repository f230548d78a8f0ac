//! Raises the cluster's feature level once every node supports a higher one, and tells peers which level it has.

use std::{sync::Arc, time::Duration};

use skein_node_core::broker::{CatalogCommand, NodeCommand};
use skein_node_env::{ticks, watches::ReadWatch as _};
use skein_node_peer::{Identity, LevelSurvey, PeerHealth};
use skein_node_raft::{ProposedCommand, RaftGroups};
use skein_proto::features::FeatureLevel;
use tokio::sync::watch;

/// How often to reconcile without a cause: this node may have begun to lead, or its proposal may have failed.
const RECONCILE_EVERY: Duration = Duration::from_millis(500);

/// Reconciles the cluster's feature level with what its nodes support.
pub struct LevelReconciler {
    /// This node's replicas.
    pub groups: Arc<RaftGroups>,
    /// The nodes' health reports. A report ends with its stream, so none survives a node's downgrade.
    pub sightings: watch::Receiver<PeerHealth>,
    /// This node's identity, as reported to its peers.
    pub identity: watch::Sender<Identity>,
}

impl LevelReconciler {
    /// Runs for the node's life.
    pub async fn run(self) {
        self.run_up_to(FeatureLevel::NEWEST).await;
    }

    /// Like [`Self::run`], and leaves the levels above `highest` to the operator.
    pub(crate) async fn run_up_to(mut self, highest: FeatureLevel) {
        let catalog = self.groups.catalog();
        let mut applied = catalog.replica().applied_index();
        loop {
            self.identity.send_if_modified(|identity| identity.learn_level(catalog.feature_level()));
            if catalog.is_leader() {
                self.raise(highest).await;
            }
            let changed = tokio::select! {
                changed = applied.changed() => changed,
                changed = self.sightings.changed() => changed,
                () = ticks::next(RECONCILE_EVERY) => Ok(()),
            };
            // An error means that the node is stopping.
            if changed.is_err() {
                return;
            }
        }
    }

    async fn raise(&self, highest: FeatureLevel) {
        let catalog = self.groups.catalog();
        let reports = self.sightings.current().versions.clone();
        let survey = catalog.replica().with_catalog(|catalog| LevelSurvey::of(catalog, &reports));
        let level = survey.automatic_raise().map(|level| level.min(highest));
        let Some(level) = level.filter(|level| *level > survey.current) else { return };
        let raise = NodeCommand::RaiseFeatureLevel { level, nodes: survey.nodes() };
        if let Err(error) =
            catalog.proposals().propose(ProposedCommand::for_catalog(&CatalogCommand::Node(raise))).await
        {
            // The next round proposes it again.
            tracing::debug!(%error, "the feature level was not raised");
        }
    }
}
