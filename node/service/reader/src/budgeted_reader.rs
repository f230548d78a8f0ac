//! Keeps a stream's reads, and its read-ahead, within the node's delivery budget.
//!
//! The size of a Kafka batch says little about the size of its messages. So they are read only up to the reserved
//! capacity, and a reader that encounters such a batch reserves capacity for its next response.

use std::time::Duration;

use bytes::Bytes;
use skein_node_core::broker::BlockSlice;
use skein_node_service_base::{DeliveryBudget, Error, admission::Reservation, errors};
use skein_node_shard::{BodyError, BodyReader, Piece};
use skein_proto::ids::QueueId;

/// Reads the bodies of one stream.
pub(super) struct BudgetedReader {
    pub bodies: BodyReader,
    budget: DeliveryBudget,
    read_ahead: Option<Reservation>,
    /// The current response's remaining capacity for converted messages, in bytes.
    capacity_bytes: usize,
    /// Set if a Kafka batch was met since the last reservation: the size of its first message that was not read.
    next_bytes: Option<usize>,
}

impl BudgetedReader {
    pub(super) const fn new(bodies: BodyReader, budget: DeliveryBudget) -> Self {
        Self { bodies, budget, read_ahead: None, capacity_bytes: 0, next_bytes: None }
    }

    /// Waits for the cold chunk at which the last read has stopped, if any. No memory may be reserved meanwhile.
    pub(super) async fn wait_cold(&mut self, wait_max: Duration) -> Result<(), Error> {
        self.bodies.wait_cold(wait_max).await.map_err(|error| errors::from_body(&error))
    }

    /// Reserves the memory for a response: its `estimated_bytes` or, after a Kafka batch, as many as fill it.
    pub(super) async fn reserve(
        &mut self,
        estimated_bytes: usize,
        full_bytes: usize,
    ) -> Result<Reservation, Error> {
        self.capacity_bytes = self.next_bytes.take().map_or(0, |next_bytes| next_bytes.max(full_bytes));
        self.budget.reserve(estimated_bytes.max(self.capacity_bytes)).await
    }

    /// Reads a slice. If the piece has fewer messages, the next reservation has room for at least one more, or
    /// the caller has to [wait](Self::wait_cold).
    pub(super) async fn read(&mut self, queue: QueueId, slice: &BlockSlice) -> Result<Piece, BodyError> {
        let piece = match self.bodies.read_within(queue, slice, self.capacity_bytes).await {
            Err(_) if self.bodies.awaits_cold() => {
                Piece { count: 0, batch: Bytes::new(), next_bytes: (self.capacity_bytes > 0).then_some(0) }
            }
            read => read?,
        };
        self.capacity_bytes = self.capacity_bytes.saturating_sub(piece.batch.len());
        self.next_bytes = piece.next_bytes.or(self.next_bytes);
        Ok(piece)
    }

    /// Whether the last read left messages unread because the reserved capacity ran out.
    pub(super) fn is_short(&self) -> bool {
        self.next_bytes.is_some_and(|next_bytes| next_bytes > 0)
    }

    /// Called before the stream waits, which may be for long. Drops the read-ahead unless the budget can spare it.
    pub(super) fn pause(&mut self) {
        let bytes = self.bodies.read_ahead_bytes();
        if bytes == self.read_ahead.as_ref().map_or(0, Reservation::bytes) {
            return;
        }
        self.read_ahead = None;
        self.read_ahead = self.budget.reserve_spare(bytes);
        if self.read_ahead.is_none() {
            self.bodies.drop_read_ahead();
        }
    }
}

/// Returns about how many bytes the messages of a slice have: those of a block count as equally large.
pub(super) fn estimate(slice: &BlockSlice) -> usize {
    let bytes = u64::from(slice.length) * u64::from(slice.take) / u64::from(slice.block_count.max(1));
    usize::try_from(bytes).unwrap_or(usize::MAX)
}
