//! Keeps the read-ahead of a stream within the node's budget for deliveries.

use crate::{
    broker::BlockSlice,
    service::{DeliveryBudget, admission::Reservation},
    shard::BodyReader,
};

/// Reads the bodies of one stream.
pub(super) struct BudgetedReader {
    pub bodies: BodyReader,
    budget: DeliveryBudget,
    read_ahead: Option<Reservation>,
}

impl BudgetedReader {
    pub(super) const fn new(bodies: BodyReader, budget: DeliveryBudget) -> Self {
        Self { bodies, budget, read_ahead: None }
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
