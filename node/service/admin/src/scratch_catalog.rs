//! A copy of the catalog, on which a dry run makes its changes.

use skein_node_core::broker::{Catalog, CatalogCommand, CatalogOutcome, EntryMeta};
use skein_node_env::tasks;
use skein_node_raft::{ProposeError, ProposedCommand};
use skein_node_service_base::{Error, ErrorKind, NodeHandles, errors, resolver::Resolver};
use skein_proto::ids::ShardId;

/// Stands in for the catalog's Raft group: it applies commands at once, and for nobody else to see.
pub struct ScratchCatalog {
    pub catalog: Catalog,
    pub shard_count: u32,
    entry: EntryMeta,
}

impl ScratchCatalog {
    /// Copies the catalog, with every change that was confirmed before the call.
    pub async fn copy(handles: &NodeHandles) -> Result<Self, Error> {
        let resolver = Resolver::new(handles);
        if !resolver.catch_up_catalog().await {
            return Err(errors::no_leader(ShardId::CATALOG));
        }
        let copy = move || Catalog::restore(resolver.with_catalog(Catalog::records).into_iter());
        let copied = tasks::spawn_blocking(copy).await.map_err(|_| errors::shutting_down())?;
        let catalog =
            copied.map_err(|error| Error::without_reason(ErrorKind::Internal, error.to_string()))?;
        let entry = EntryMeta { index: 0, leader_time_ms: handles.clock.wall_ms(), replicated_index: 0 };
        Ok(Self { catalog, shard_count: handles.shard_count, entry })
    }

    /// Fails where proposing the command would.
    pub fn apply(&mut self, command: CatalogCommand) -> Result<CatalogOutcome, Error> {
        let (needed, cluster) =
            (ProposedCommand::for_catalog(&command).cluster_level_needed(), self.catalog.feature_level());
        if needed > cluster {
            return Err(errors::from_propose(ProposeError::FeatureLevelTooLow { needed, cluster }));
        }
        match self.catalog.apply_entry(self.entry, &[command]).remove(0) {
            CatalogOutcome::Restore(_) => Err(errors::restore_in_progress()),
            outcome => Ok(outcome),
        }
    }
}
