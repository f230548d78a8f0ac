//! Gives readers the chunks of cold objects.

use futures::future::BoxFuture;
use skein_node_config::ArchiveConfig;
use skein_node_core::broker::ColdPlace;
use skein_node_env::{Env, lock::Mutex};
use skein_node_raft::archive::{ColdEntries, ColdStore, cold_name};
use skein_proto::ids::ShardId;

use crate::store::Store;

/// A running node's store. It reads the keys and the credentials again after each failure.
pub(crate) struct ReopeningStore {
    env: Env,
    config: ArchiveConfig,
    store: Mutex<Option<Store>>,
}

impl ReopeningStore {
    pub(crate) fn new(env: &Env, config: &ArchiveConfig) -> Self {
        Self { env: env.clone(), config: config.clone(), store: Mutex::default() }
    }
}

impl ColdStore for ReopeningStore {
    fn chunk(&self, shard: ShardId, place: ColdPlace) -> BoxFuture<'_, Result<ColdEntries, String>> {
        let known = self.store.lock().clone();
        Box::pin(async move {
            let store = match known {
                Some(store) => store,
                None => Store::open(&self.env, &self.config).await.map_err(|error| {
                    format!("the archive's object {} cannot be read: {error:#}", cold_name(shard, place.0))
                })?,
            };
            let read = store.chunk(shard, place).await;
            *self.store.lock() = read.is_ok().then_some(store);
            read
        })
    }
}

impl ColdStore for Store {
    fn chunk(
        &self,
        shard: ShardId,
        (object, chunk): ColdPlace,
    ) -> BoxFuture<'_, Result<ColdEntries, String>> {
        Box::pin(async move {
            let read = self.cold_chunk(cold_name(shard, object), object.key_id, chunk).await;
            let entries = read.map_err(|error| format!("{error:#}"))?;
            Ok(entries.into_iter().map(|entry| (entry.index, entry.parts)).collect())
        })
    }
}
