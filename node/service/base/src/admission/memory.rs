//! Bounds the bytes that publishers have in flight on this node.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time,
};

use crate::errors::OverBudget;

/// How long a publish waits for memory before it is refused. Long enough to ride out a slow fsync or two, short enough
/// that a client learns of trouble before it times out by itself.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// How often to check whether the disk has caught up.
const POLL_EVERY: Duration = Duration::from_millis(5);

/// The cost of a batch besides its bytes: bookkeeping on its way through the node.
const BATCH_OVERHEAD_BYTES: usize = 256;

/// The node's budget of bytes in flight. Cheap to clone.
#[derive(Clone)]
pub struct Admission {
    budget: Arc<Semaphore>,
    budget_bytes: u32,
    wait_max: Duration,
    write_backlog: WriteBacklog,
}

/// The bytes that wait for this node's disk. A batch stops being in flight once a quorum has it, which may be the other
/// nodes alone.
#[derive(Debug, Clone, Default)]
pub struct WriteBacklog {
    /// The bytes that wait now.
    pub bytes: Arc<AtomicU64>,
    /// How many may wait before no more is admitted.
    pub bytes_max: u64,
}

impl Admission {
    /// Creates a budget of this many bytes.
    pub fn new(budget_bytes: u32, write_backlog: WriteBacklog) -> Self {
        let budget = Arc::new(Semaphore::new(budget_bytes as usize));
        Self { budget, budget_bytes, wait_max: WAIT_MAX, write_backlog }
    }

    /// Takes the bytes of a batch from the budget until the permit is dropped. Waits for other batches to finish if
    /// it is used up. A batch larger than the whole budget is admitted when nothing else is in flight.
    ///
    /// # Errors
    /// When the budget stays used up for 5 s.
    pub async fn admit(&self, batch_bytes: usize) -> Result<OwnedSemaphorePermit, OverBudget> {
        let cost =
            u32::try_from(batch_bytes + BATCH_OVERHEAD_BYTES).unwrap_or(u32::MAX).min(self.budget_bytes);
        let admitted = async {
            let permit = Arc::clone(&self.budget).acquire_many_owned(cost).await;
            while self.write_backlog.bytes.load(Ordering::Relaxed) > self.write_backlog.bytes_max {
                time::sleep(POLL_EVERY).await;
            }
            permit
        };
        match time::timeout(self.wait_max, admitted).await {
            Ok(permit) => Ok(permit.expect("the budget is never closed")),
            Err(_) => Err(OverBudget { budget_bytes: self.budget_bytes, wait_max: self.wait_max }),
        }
    }

    /// Like [`Self::admit`], for batches that share a permit and have these bytes in all.
    #[doc(hidden)]
    pub async fn admit_all(
        &self,
        batch_count: usize,
        bytes: usize,
    ) -> Result<OwnedSemaphorePermit, OverBudget> {
        self.admit(bytes + batch_count.saturating_sub(1) * BATCH_OVERHEAD_BYTES).await
    }

    /// Returns the budget, in bytes.
    pub const fn budget_bytes(&self) -> u32 {
        self.budget_bytes
    }

    /// Returns the bytes in flight now.
    pub fn in_flight_bytes(&self) -> usize {
        self.budget_bytes as usize - self.budget.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn batches_that_share_a_permit_cost_as_much_as_each_alone() {
        let admission = Admission::new(1 << 20, WriteBacklog::default());
        let alone = admission.admit(10).await.unwrap();
        let together = admission.admit_all(100, 100 * 10).await.unwrap();
        assert_eq!(together.num_permits(), 100 * alone.num_permits());
    }

    #[tokio::test]
    async fn a_full_budget_refuses_after_a_while_and_takes_again_when_bytes_leave() {
        let wait_max = Duration::from_millis(20);
        let write_backlog = WriteBacklog { bytes_max: 2_000, ..WriteBacklog::default() };
        let admission = Admission { wait_max, ..Admission::new(1_000, write_backlog.clone()) };
        let first_permit = admission.admit(700).await.unwrap();
        assert_eq!(admission.in_flight_bytes(), 700 + BATCH_OVERHEAD_BYTES);
        assert_eq!(admission.admit(100).await.unwrap_err(), OverBudget { budget_bytes: 1_000, wait_max });
        drop(first_permit);
        drop(admission.admit(1 << 30).await.unwrap());
        assert_eq!(admission.in_flight_bytes(), 0);
        write_backlog.bytes.store(2_001, Ordering::Relaxed);
        assert!(admission.admit(1).await.is_err(), "the disk is behind");
        assert_eq!(admission.in_flight_bytes(), 0);
        write_backlog.bytes.store(2_000, Ordering::Relaxed);
        drop(admission.admit(1).await.unwrap());
    }
}
