//! Compresses converted records again for a consumer, on a bounded number of threads.

use std::sync::Arc;

use bytes::BytesMut;
use skein_kafka::records::{self, Compression};
use skein_node_env::tasks;
use tokio::sync::Semaphore;

/// The most partitions that are compressed at once. Each takes a thread, and up to three times its bytes.
const COMPRESSIONS_MAX: usize = 4;

/// The most that is compressed on the runtime's threads: well under a millisecond of gzip.
const INLINE_BYTES_MAX: usize = 8 << 10;

/// Has its own slots: producers hold theirs while they wait for memory, which must not hold up consumers.
#[derive(Clone)]
pub(crate) struct Compressor(Arc<Semaphore>);

impl Compressor {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(COMPRESSIONS_MAX)))
    }

    /// Compresses one partition's batches. Their former size stays charged.
    pub(super) async fn compress(&self, mut batches: BytesMut, compression: Option<Compression>) -> BytesMut {
        let Some(compression) = compression else { return batches };
        let is_small = batches.len() <= INLINE_BYTES_MAX;
        let work = move || {
            records::compress(&mut batches, compression);
            batches
        };
        if is_small {
            // A Fetch may have thousands of such partitions.
            tasks::yield_to_ready().await;
            return work();
        }
        let slot = Arc::clone(&self.0).acquire_owned().await.expect("the slots are never closed");
        // The thread holds the slot, since the caller may be dropped meanwhile.
        tasks::spawn_blocking(move || (work(), slot).0).await.expect("compression does not panic")
    }
}
