//! Reads the messages that were handed to one consumer, and acks those that its group's filter does not match.

use std::{sync::Arc, time::Duration};

use skein_node_core::{
    batch::{self, Fields},
    broker::Shard,
    dispatch::{ConsumerId, Credit, GroupKey},
    offsets::OffsetRange,
};
use skein_node_planted::{Bug, is_planted};
use skein_node_raft::Replica;
use skein_node_service_base::{
    Error,
    admission::Reservation,
    errors,
    filter::{self, Filter},
    response_size::MatchedMessages,
};
use skein_node_shard::{BodyError, DeliveryHandle, OutboxItem, ReportedErrors, SettleItem, SettleKind};

use super::budgeted_reader::BudgetedReader;

/// The redelivery delay for unreadable messages. It equals the interval at which other replicas are asked again for
/// data that no replica has. Meanwhile these messages block no others.
const UNREADABLE_AGAIN_AFTER_MS: u32 = 60_000;

/// One consumer's reader.
pub(super) struct FilteredReader {
    key: GroupKey,
    replica: Arc<Replica>,
    delivery: DeliveryHandle,
    reader: BudgetedReader,
    /// The group's filter: as the core keeps it, and decoded.
    stored_filter: Option<Arc<[u8]>>,
    filter: Option<Filter>,
    unmatched: Vec<SettleItem>,
    /// How often the group had been moved when the consumer came.
    seek_count: u32,
}

impl FilteredReader {
    pub(super) fn new(
        key: GroupKey,
        replica: Arc<Replica>,
        delivery: DeliveryHandle,
        reader: BudgetedReader,
    ) -> Self {
        let (stored_filter, filter, unmatched) = (None, None, Vec::new());
        let mut filtered =
            Self { key, replica, delivery, reader, stored_filter, filter, unmatched, seek_count: 0 };
        filtered.seek_count = filtered.seek_count_now();
        filtered
    }

    /// See [`BudgetedReader::pause`].
    pub(super) fn pause(&mut self) {
        self.reader.pause();
    }

    /// See [`BudgetedReader::reserve`].
    pub(super) async fn reserve(
        &mut self,
        estimated_bytes: usize,
        full_bytes: usize,
    ) -> Result<Reservation, Error> {
        self.reader.reserve(estimated_bytes, full_bytes).await
    }

    /// Whether the last read has stopped at a cold chunk that is not in memory.
    pub(super) fn awaits_cold(&self) -> bool {
        self.reader.bodies.awaits_cold()
    }

    /// Waits for that chunk, but not so long that leases end. Cancel-safe.
    pub(super) async fn wait_cold(&mut self) -> Result<(), Error> {
        if !self.awaits_cold() {
            return Ok(());
        }
        let wait_max = self.renewal_period() / 2;
        Box::pin(self.reader.wait_cold(wait_max)).await
    }

    /// Returns how often the leases of messages that wait for the archive are renewed.
    pub(super) fn renewal_period(&self) -> Duration {
        let lease_ms =
            self.replica.with_messages(|shard| Some(shard.queue(self.key.queue)?.settings().lease_ms));
        Duration::from_millis(lease_ms.unwrap_or(u32::MAX).into()) / 4
    }

    /// Lets the leases of unsent messages begin again, so that waiting for the archive costs no attempt.
    pub(super) async fn renew(&self, unsent: &[OutboxItem]) {
        let items = unsent.iter().map(|OutboxItem { delivery, .. }| SettleItem {
            consumer: delivery.consumer,
            range: OffsetRange::new(delivery.first, delivery.count.into()),
            kind: SettleKind::Extend { lease_ms: 0 },
        });
        let items = items.collect();
        drop(self.delivery.settle_later(self.key, items).await);
    }

    /// See [`BudgetedReader::is_short`].
    pub(super) fn is_short(&self) -> bool {
        self.reader.is_short()
    }

    /// Whether the group was moved since the consumer came.
    pub(super) fn was_moved(&self) -> bool {
        self.seek_count_now() != self.seek_count
    }

    fn seek_count_now(&self) -> u32 {
        let GroupKey { queue, group } = self.key;
        self.replica
            .with_messages(|shard| Some(shard.queue(queue)?.group(group)?.seek_count()))
            .unwrap_or(self.seek_count)
    }

    /// Has the next message put into the consumer's outbox, if one is ready. Returns how many are ready after it.
    pub(super) async fn poll(&mut self, consumer: ConsumerId) -> Result<u64, Error> {
        self.delivery.poll_later(consumer).await.await.map_err(errors::from_settle)
    }

    /// See [`DeliveryHandle::drain`].
    pub(super) async fn drain(&self) -> Result<u64, Error> {
        self.delivery.drain(self.key).await.map_err(errors::from_settle)
    }

    /// Returns the messages of a delivery that the group wants, and the rest of it that has to wait for the next
    /// reservation. Messages that were purged after they were handed out are left out; their lease ends by itself.
    pub(super) async fn read(
        &mut self,
        item: &OutboxItem,
    ) -> Result<(Vec<MatchedMessages>, Option<OutboxItem>), Error> {
        let (queue, slice) = (self.key.queue, &item.slice);
        let mut rest = None;
        let read = match self.reader.read(queue, slice).await {
            Ok(piece) if piece.count == 0 => return Ok((Vec::new(), Some(item.clone()))),
            Ok(piece) => {
                rest = item.after(piece.count);
                Ok(vec![(item.delivery.first, piece.count, piece.batch)])
            }
            Err(BodyError::Gone { .. }) => self.reader.bodies.read_left(queue, slice).await,
            Err(error) => Err(error),
        };
        let parts = read.map_err(|error| errors::from_body(&error))?;
        let parts = parts.into_iter().map(|(first, count, batch)| MatchedMessages { first, count, batch });
        let matched = match self.filter(item.filter.as_ref()).is_some() {
            true => parts.flat_map(|part| self.matches_of(item.delivery.consumer, &part)).collect(),
            false => parts.collect(),
        };
        Ok((matched, rest))
    }

    /// Returns the messages that the group's filter wants, and notes the others to be acked.
    fn matches_of(&mut self, consumer: ConsumerId, all: &MatchedMessages) -> Vec<MatchedMessages> {
        let matches = |message: &[u8]| {
            self.filter.as_ref().is_none_or(|filter| filter.matches(&Fields::of(message)))
                || is_planted(Bug::FilterIgnored)
        };
        let mut first = all.first;
        let mut matched = Vec::new();
        for (is_match, count, batch) in batch::split(&all.batch, matches) {
            if is_match {
                matched.push(MatchedMessages { first, count, batch });
            } else {
                let range = OffsetRange::new(first, count.into());
                self.unmatched.push(SettleItem { consumer, range, kind: SettleKind::Ack });
            }
            first = first.plus(count.into());
        }
        matched
    }

    /// Returns the group's filter, which may have changed since the last time.
    fn filter(&mut self, stored_filter: Option<&Arc<[u8]>>) -> Option<&Filter> {
        if stored_filter != self.stored_filter.as_ref() {
            self.stored_filter = stored_filter.cloned();
            // The filter was checked before it was replicated.
            let decoded = stored_filter.and_then(|stored_filter| filter::decode(stored_filter));
            self.filter = decoded.and_then(|filter| Filter::new(&filter).ok());
        }
        self.filter.as_ref()
    }

    /// Returns messages that no replica can read, to be delivered again later, with all others that lie in the same
    /// entry and are as unreadable. Takes these out of `rest`, which was handed out after them. This counts as a
    /// delivery, so that they become dead in the end. Messages that a replica may still have are added to `rest`
    /// instead, and cost no attempt.
    pub(super) async fn handle_unreadable(&self, unreadable: OutboxItem, rest: &mut Vec<OutboxItem>) {
        let index = unreadable.slice.index;
        if !self.reader.bodies.is_lost(index) {
            rest.push(unreadable);
            return;
        }
        rest.retain(|item| item.slice.index != index);
        let range_of_entry = |shard: &mut Shard| shard.queue(self.key.queue)?.range_of_entry(index);
        // Without a range, nobody needs them any more.
        let Some(range) = self.replica.with_messages(range_of_entry) else { return };
        let kind = SettleKind::NackAll { delay_ms: Some(UNREADABLE_AGAIN_AFTER_MS) };
        let settlement = vec![SettleItem { consumer: unreadable.delivery.consumer, range, kind }];
        // If it cannot be replicated, this node stops leading, and the next leader delivers them.
        drop(self.delivery.settle_later(self.key, settlement).await);
    }

    /// The consumer gets nothing more, and keeps what it holds.
    pub(super) async fn withdraw_credit(&self, consumer: ConsumerId) {
        self.delivery.set_credit(consumer, Credit { messages: 0, bytes: 0 }).await;
    }

    /// Gives back messages that were handed out but not sent, which costs no attempt. The consumer gets nothing more.
    pub(super) async fn leave_unsent(&self, unsent: &[OutboxItem]) {
        let Some(consumer) = unsent.first().map(|item| item.delivery.consumer) else { return };
        let range = |item: &OutboxItem| OffsetRange::new(item.delivery.first, item.delivery.count.into());
        self.delivery.leave_unseen(consumer, unsent.iter().map(range)).await;
    }

    /// Acks the messages that were read and do not match the filter, and returns whether there were any. If the acks
    /// cannot be replicated, this node stops leading, and the messages are read again under the next leader.
    pub(super) async fn ack_unmatched(&mut self) -> bool {
        let items = std::mem::take(&mut self.unmatched);
        let has_any = !items.is_empty();
        if has_any {
            let no_errors = ReportedErrors::default();
            drop(self.delivery.settle_with(self.key, items, no_errors, Vec::new(), true).await);
        }
        has_any
    }
}
