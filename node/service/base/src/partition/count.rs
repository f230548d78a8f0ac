//! Follows the number of a queue's partitions, which can rise at any time.

use std::time::Duration;

use tokio::{
    sync::watch,
    time::{self, Instant},
};

use crate::{
    Error, errors,
    resolver::{QueueRef, Resolver},
};

/// How long a publisher waits, usually milliseconds, until a partition knows of those created with it or after it.
const COUNT_WAIT_MAX: Duration = Duration::from_secs(2);

/// The pause before a partition that does not know of the others yet is asked again.
const RETRY_AFTER: Duration = Duration::from_millis(10);

/// How often a call restarts because partitions were added.
pub const EXPANSIONS_MAX: u32 = 8;

/// Tells the consumers of a partition when partitions are added.
pub struct PartitionCount {
    /// How many partitions are known; 0 for a queue that is no partition.
    pub known: u32,
    resolver: Resolver,
    queue: QueueRef,
    catalog_applied: watch::Receiver<u64>,
}

impl PartitionCount {
    pub fn of(resolver: &Resolver, queue: &QueueRef) -> Self {
        Self {
            catalog_applied: resolver.catalog_changes(),
            known: resolver.partitions_with(queue),
            resolver: resolver.clone(),
            queue: queue.clone(),
        }
    }

    /// Waits until partitions are added, and returns how many there are then.
    pub async fn next(&mut self) -> u32 {
        while self.known > 0 && self.catalog_applied.changed().await.is_ok() {
            let now = self.resolver.partitions_with(&self.queue);
            if now > self.known {
                self.known = now;
                return now;
            }
        }
        std::future::pending().await
    }
}

/// Repeats a call as long as the partition does not know the current partition count, and so has done nothing.
pub async fn retry_while_count_pending<T, F>(ask: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let deadline = Instant::now() + COUNT_WAIT_MAX;
    loop {
        match ask().await {
            Err(error) if errors::is_partition_count_pending(&error) && Instant::now() < deadline => {
                time::sleep(RETRY_AFTER).await;
            }
            answer => return answer,
        }
    }
}
