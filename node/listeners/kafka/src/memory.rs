//! Charges the memory of an answer before it is built, and holds the charge until the answer is written.
//!
//! An answer takes from its connection's allowance, then from the node's pool. Answers that wait for more while they
//! hold some would wait for each other, so one at a time may overdraw the pool.

use std::{
    future::{self, poll_fn},
    pin::pin,
    sync::{Arc, MutexGuard},
    task::Poll,
    time::Duration,
};

use skein_node_env::lock::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time,
};

use super::closing::Closing;

/// How long a large request or answer waits for memory.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(10);

/// The cost of a request's element: decoded, looked up, and answered with a message.
const REQUESTED_ELEMENT_BYTES: usize = 768;

/// An answer may repeat a string of its request in its own structure, in an error, and encoded.
const STRING_COPIES: usize = 3;

/// Each connection's allowance: requests about 2,700 partitions never wait for those of other clients.
const OWN_BYTES: usize = 2 << 20;

/// The smallest overdraft. It has room for any request of 4 MiB.
const OVERDRAFT_BYTES_MIN: usize = 64 << 20;

/// A node's memory for answers.
pub(super) struct AnswerMemory {
    pool: Arc<Semaphore>,
    pool_bytes: usize,
    /// Has one permit.
    overdraft: Arc<Semaphore>,
    overdraft_bytes: usize,
    /// Each answer that waits holds a receiver.
    waiting: watch::Sender<()>,
    /// Changes when one begins to wait.
    contended: watch::Sender<()>,
}

/// A connection's memory for answers.
pub(super) struct Allowance<'a> {
    node: &'a AnswerMemory,
    own: Arc<Semaphore>,
}

/// The memory of one answer.
pub(super) struct AnswerCharge<'a> {
    allowance: &'a Allowance<'a>,
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    own: Option<OwnedSemaphorePermit>,
    pooled: Option<OwnedSemaphorePermit>,
    /// With the bytes that are overdrawn.
    overdraft: Option<(OwnedSemaphorePermit, usize)>,
    refusal: Option<Closing>,
}

impl AnswerMemory {
    /// Takes at most one and a half times these bytes.
    pub(super) fn new(budget_bytes: usize) -> Self {
        Self {
            pool: Arc::new(Semaphore::new(budget_bytes / 2)),
            pool_bytes: budget_bytes / 2,
            overdraft: Arc::new(Semaphore::new(1)),
            overdraft_bytes: budget_bytes.max(OVERDRAFT_BYTES_MIN),
            waiting: watch::Sender::new(()),
            contended: watch::Sender::new(()),
        }
    }

    pub(super) fn allowance(&self) -> Allowance<'_> {
        Allowance { node: self, own: Arc::new(Semaphore::new(OWN_BYTES)) }
    }
}

impl<'a> Allowance<'a> {
    /// Charges for a request that is not decoded yet, and for as much of its answer as follows from its size.
    pub(super) async fn charge(&'a self, frame: &[u8]) -> Result<AnswerCharge<'a>, Closing> {
        let extent = skein_kafka::extent(frame).unwrap_or_default();
        let charge = AnswerCharge { allowance: self, held: Mutex::default() };
        charge.take(extent.elements * REQUESTED_ELEMENT_BYTES + extent.string_bytes * STRING_COPIES).await?;
        Ok(charge)
    }
}

impl AnswerCharge<'_> {
    /// Charges more. If there is no memory, it never returns, and [`Self::unless_refused`] ends the request.
    pub(super) async fn grow(&self, bytes: usize) {
        if let Err(refusal) = self.take(bytes).await {
            self.refuse::<()>(refusal).await;
        }
    }

    /// Like [`Self::grow`], but returns `false` if the answer would be too large even for an idle node.
    pub(super) async fn try_grow(&self, bytes: usize) -> bool {
        match self.take(bytes).await {
            Ok(()) => true,
            Err(Closing::AnswerTooLarge) => false,
            Err(refusal) => self.refuse(refusal).await,
        }
    }

    fn refuse<T>(&self, refusal: Closing) -> future::Pending<T> {
        self.held().refusal = Some(refusal);
        future::pending()
    }

    /// Builds an answer for as long as it gets its memory.
    pub(super) async fn unless_refused<T>(&self, building: impl Future<Output = T>) -> Result<T, Closing> {
        let mut building = pin!(building);
        let refusal =
            || self.held().refusal.take().map_or(Poll::Pending, |refusal| Poll::Ready(Err(refusal)));
        poll_fn(|cx| match building.as_mut().poll(cx) {
            Poll::Ready(answer) => Poll::Ready(Ok(answer)),
            Poll::Pending => refusal(),
        })
        .await
    }

    /// Resolves when this answer holds memory of the node, and another one waits for some.
    pub(super) async fn wanted(&self) {
        if !self.held().is_borrowing() {
            return future::pending().await;
        }
        let node = self.allowance.node;
        let mut contended = node.contended.subscribe();
        if node.waiting.is_closed() {
            // Cannot fail: the sender is borrowed.
            let _ = contended.changed().await;
        }
    }

    /// Holds only the bytes of the encoded answer from now on. They exist already, so it does not wait for them.
    pub(super) fn settle(&self, bytes: usize) -> Result<(), Closing> {
        let mut held = self.held();
        let needed = bytes.saturating_sub(held.own.as_ref().map_or(0, OwnedSemaphorePermit::num_permits));
        let pooled = held.pooled.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        drop(held.pooled.as_mut().and_then(|permit| permit.split(pooled.saturating_sub(needed))));
        let overdraft = held.overdraft.take();
        let missing = needed.saturating_sub(pooled);
        if missing == 0 || self.try_take(&mut held, missing) {
            return Ok(());
        }
        let overdraft = overdraft.map(|(permit, _)| permit);
        let overdraft =
            overdraft.or_else(|| Arc::clone(&self.allowance.node.overdraft).try_acquire_owned().ok());
        self.overdraw(held.overdraft.insert((overdraft.ok_or(Closing::OverBudget)?, 0)), missing)
    }

    async fn take(&self, bytes: usize) -> Result<(), Closing> {
        {
            let mut held = self.held();
            if self.try_take(&mut held, bytes) {
                return Ok(());
            }
            if let Some(overdraft) = &mut held.overdraft {
                return self.overdraw(overdraft, bytes);
            }
        }
        Box::pin(self.wait_for(bytes)).await
    }

    async fn wait_for(&self, bytes: usize) -> Result<(), Closing> {
        let node = self.allowance.node;
        if bytes > node.overdraft_bytes {
            return Err(Closing::AnswerTooLarge);
        }
        let _waiting = node.waiting.subscribe();
        node.contended.send_replace(());
        tokio::select! {
            biased;
            // A wait for more than the pool has would only keep it from others.
            Ok(permit) = Arc::clone(&node.pool).acquire_many_owned(permits(bytes)), if bytes <= node.pool_bytes => {
                merge(&mut self.held().pooled, permit);
            }
            Ok(permit) = Arc::clone(&node.overdraft).acquire_owned() => self.held().overdraft = Some((permit, bytes)),
            () = time::sleep(WAIT_MAX) => return Err(Closing::OverBudget),
        }
        Ok(())
    }

    fn try_take(&self, held: &mut Held, bytes: usize) -> bool {
        let Allowance { node, own } = self.allowance;
        let take = |from, to| {
            Semaphore::try_acquire_many_owned(Arc::clone(from), permits(bytes))
                .map(|permit| merge(to, permit))
        };
        take(own, &mut held.own).or_else(|_| take(&node.pool, &mut held.pooled)).is_ok()
    }

    fn overdraw(
        &self,
        (_, overdrawn): &mut (OwnedSemaphorePermit, usize),
        bytes: usize,
    ) -> Result<(), Closing> {
        if *overdrawn + bytes > self.allowance.node.overdraft_bytes {
            return Err(Closing::AnswerTooLarge);
        }
        *overdrawn += bytes;
        Ok(())
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock()
    }
}

impl Held {
    const fn is_borrowing(&self) -> bool {
        self.pooled.is_some() || self.overdraft.is_some()
    }
}

pub(super) fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

fn merge(held: &mut Option<OwnedSemaphorePermit>, more: OwnedSemaphorePermit) {
    match held {
        Some(held) => held.merge(more),
        None => *held = Some(more),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const MIB: usize = 1 << 20;

    async fn grown(charge: &AnswerCharge<'_>, bytes: usize) -> Result<(), Closing> {
        charge.unless_refused(charge.grow(bytes)).await
    }

    #[tokio::test(start_paused = true)]
    async fn one_answer_overdraws_while_large_ones_wait_and_small_ones_do_not() {
        let node = AnswerMemory::new(64 * MIB);
        let allowance = node.allowance();
        let new = async || allowance.charge(&[]).await.unwrap();
        let (pooled, overdrawn, waiting, small) = (new().await, new().await, new().await, new().await);
        grown(&pooled, 30 * MIB).await.unwrap();
        grown(&overdrawn, 60 * MIB).await.unwrap();
        assert!(matches!(grown(&waiting, 10 * MIB).await, Err(Closing::OverBudget)));
        assert!(pooled.wanted().now_or_never().is_none());

        let mut growing = pin!(grown(&waiting, 10 * MIB));
        assert!((&mut growing).now_or_never().is_none());
        grown(&small, MIB).await.unwrap();
        assert!(pooled.wanted().now_or_never().is_some() && small.wanted().now_or_never().is_none());
        assert!(matches!(grown(&overdrawn, 5 * MIB).await, Err(Closing::AnswerTooLarge)));
        pooled.settle(3 * MIB).unwrap();
        growing.await.unwrap();
        overdrawn.settle(4 * MIB).unwrap();
        assert_eq!((node.pool.available_permits(), node.overdraft.available_permits()), (15 * MIB, 1));
    }
}
