//! Stores and reads the records of Kafka clients, for the partitions on this node.

mod compressor;
mod error;
mod fetch;
mod followers;
mod intake;
mod offsets;
mod partitions;
mod plan;
mod produce;
mod producer_ids;
mod producers;
mod resumption;
mod search;
mod sessions;
mod share;
#[cfg(test)]
mod tests;
mod tickets;
mod writer;

use std::sync::Arc;

use skein_node_env::{tasks, watches::ReadWatch as _};
use skein_node_service_base::{NodeHandles, disk_watermark::DiskWatermark, partition::Expansion};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::{
    compressor::Compressor, fetch::FetchState, followers::FollowerChecks, producer_ids::ProducerIds,
    resumption::Resumptions, sessions::Sessions, share::ShareSessions,
};
pub use self::{
    error::{PartitionError, RecordFault},
    fetch::{FetchLimits, FetchedRecords},
    offsets::{ListedOffset, OffsetQuery},
    partitions::{Isolation, PartitionKey},
    plan::FetchFrom,
    produce::StoredBatch,
    sessions::{Fetcher, SessionChanges, SessionPartition},
    share::{Acknowledgement, ShareFetch, ShareOutcome, SharePartition, ShareRequest, ShareResponse},
    tickets::ProduceTransaction,
};

/// The most batches that are inflated or converted at once. Each takes a thread, and up to some 50 MiB.
const INFLATIONS_MAX: usize = 4;

/// The most searches by time at once. Each holds a block and its read-ahead, and may read for long.
const SEARCHES_MAX: usize = 8;

/// Per-node state shared by the record calls.
pub(crate) struct Records {
    pub(crate) expansion: Expansion,
    watermark: DiskWatermark,
    inflations: Arc<Semaphore>,
    compressor: Compressor,
    searches: Semaphore,
    fetches: FetchState,
    followers: FollowerChecks,
    sessions: Sessions,
    share_sessions: ShareSessions,
    producer_ids: ProducerIds,
    resumptions: Resumptions,
}

impl Records {
    pub(crate) fn new(handles: &Arc<NodeHandles>) -> Self {
        Self {
            expansion: Expansion::new(handles),
            watermark: DiskWatermark::new(handles),
            inflations: Arc::new(Semaphore::new(INFLATIONS_MAX)),
            compressor: Compressor::new(),
            searches: Semaphore::new(SEARCHES_MAX),
            fetches: FetchState::default(),
            followers: FollowerChecks::default(),
            sessions: Sessions::new(),
            share_sessions: ShareSessions::new(),
            producer_ids: ProducerIds::default(),
            resumptions: Resumptions::default(),
        }
    }

    /// Call it whenever a shard's leader may have changed.
    pub(crate) fn note_terms(&self, handles: &NodeHandles) {
        let next_queue = handles.groups.catalog().replica().with_catalog(|catalog| catalog.next_queue());
        for group in handles.groups.iter() {
            let term = group.leadership().current().term;
            self.resumptions.note_term(group.shard(), term, next_queue);
        }
    }

    /// Does work on a batch off the runtime's threads. The slot stands for the memory of the result.
    async fn inflating<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> (T, OwnedSemaphorePermit) {
        let slot = Arc::clone(&self.inflations).acquire_owned().await.expect("the slots are never closed");
        // The thread holds the slot, since the caller may be dropped meanwhile.
        tasks::spawn_blocking(move || (work(), slot)).await.expect("reading a batch does not panic")
    }
}
