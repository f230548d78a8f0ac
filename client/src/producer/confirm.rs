//! The future of one message's offset.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use skein_proto::ids::Offset;

use crate::{
    error::ConfirmError,
    outcome::{Outcome, WaiterSlot},
};

/// Where a batch is stored, or why it is not.
pub(super) type BatchOutcome = Outcome<Result<Placement, ConfirmError>>;

/// Where the messages of a batch are.
#[derive(Debug)]
pub(super) enum Placement {
    /// Stored from this offset on.
    At(Offset),
    /// Moved to other batches, because it was split or partitions were added; with the new slot of each message.
    Moved(Vec<BatchSlot>),
}

/// The position of a message in a batch.
#[derive(Debug, Clone)]
pub(super) struct BatchSlot {
    pub(super) batch: Arc<BatchOutcome>,
    pub(super) index: u32,
}

/// Resolves to the offset of a message once it is on disk on a quorum of replicas. May be dropped; the message is
/// published anyway.
#[derive(Debug)]
#[must_use = "a message is only safe once it is confirmed; drop this, or flush the producer, if that is intended"]
pub struct Confirm {
    batch_slot: BatchSlot,
    slot: WaiterSlot,
}

impl Confirm {
    pub(super) fn new(batch_slot: BatchSlot) -> Self {
        Self { batch_slot, slot: WaiterSlot::default() }
    }

    /// Returns the outcome, if it is known already.
    #[must_use]
    pub fn try_get(&self) -> Option<Result<Offset, ConfirmError>> {
        let mut batch_slot = &self.batch_slot;
        loop {
            match offset_at(batch_slot.batch.get()?, batch_slot.index) {
                Ok(offset) => return Some(offset),
                Err(elsewhere) => batch_slot = elsewhere,
            }
        }
    }
}

impl Future for Confirm {
    type Output = Result<Offset, ConfirmError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        loop {
            let outcome = std::task::ready!(this.batch_slot.batch.poll(&mut this.slot, cx));
            let elsewhere = match offset_at(outcome, this.batch_slot.index) {
                Ok(offset) => return Poll::Ready(offset),
                Err(elsewhere) => elsewhere.clone(),
            };
            *this = Self::new(elsewhere);
        }
    }
}

/// Returns the offset of a message in a batch, or the slot that it was moved to.
fn offset_at(
    outcome: &Result<Placement, ConfirmError>,
    index: u32,
) -> Result<Result<Offset, ConfirmError>, &BatchSlot> {
    match outcome {
        Ok(Placement::At(first)) => Ok(Ok(first.plus(index.into()))),
        Ok(Placement::Moved(slots)) => Err(&slots[index as usize]),
        Err(error) => Ok(Err(error.clone())),
    }
}

/// Waits until the outcome of a batch is known, including that of any batches that its messages were moved to.
pub(super) async fn settled(batch: Arc<BatchOutcome>) {
    let mut waiting = vec![batch];
    while let Some(batch) = waiting.pop() {
        if let Ok(Placement::Moved(slots)) = batch.wait().await {
            let mut batches: Vec<_> = slots.iter().map(|batch_slot| Arc::clone(&batch_slot.batch)).collect();
            batches.dedup_by(|one, other| Arc::ptr_eq(one, other));
            waiting.extend(batches);
        }
    }
}
