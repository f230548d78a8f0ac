//! The deliveries that the dispatcher has handed to a consumer and its stream has not yet sent: references, not bodies.
//!
//! An outbox holds what its consumer has leased, which its credit bounds. If the consumer's stream is so slow that
//! leases end before their messages are sent, these are passed over. If it stalls, the outbox is dropped.

use std::{
    cmp,
    collections::VecDeque,
    sync::{
        Arc, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    task::{Poll, Waker},
};

use bytes::Bytes;
use skein_node_core::{
    broker::BlockSlice,
    dispatch::{ConsumerId, Delivery},
};
use skein_node_env::lock::Mutex;
use skein_proto::limits;
use tokio::{sync::mpsc, time::Instant};

/// An outbox that has grown beyond this many items gives its memory back when it is emptied.
const IDLE_CAPACITY_MAX: usize = 16;

/// One delivery, and where its messages lie.
#[derive(Debug, Clone)]
pub struct OutboxItem {
    /// Which messages, in which attempt.
    pub delivery: Delivery,
    /// Where they are.
    pub slice: BlockSlice,
    /// The group's filter; `None` if it wants all messages.
    pub filter: Option<Arc<[u8]>>,
    /// When the lease ends that began with this delivery. The messages are then delivered again, perhaps here.
    pub leased_until: LeaseEnd,
}

/// The end of a lease, to be compared with the present. A consumer's progress keeps moving it, so it lies in the future
/// until the dispatcher has ended the lease.
#[derive(Debug, Clone)]
pub struct LeaseEnd {
    /// When it ends unless it is renewed.
    earliest: Instant,
    /// See [`Delivery::place`].
    place: u64,
    lapsed_below: Arc<AtomicU64>,
    /// Whether the messages may have had an earlier lease that their attempt does not count.
    pub(super) is_repeat: bool,
    /// The encoded annotations of its only message. Boxed, because few items have any.
    pub(super) annotations: Option<Box<Bytes>>,
}

impl PartialEq<Instant> for LeaseEnd {
    fn eq(&self, now: &Instant) -> bool {
        self.partial_cmp(now) == Some(cmp::Ordering::Equal)
    }
}

impl PartialOrd<Instant> for LeaseEnd {
    fn partial_cmp(&self, now: &Instant) -> Option<cmp::Ordering> {
        let has_lapsed = self.place < self.lapsed_below.load(Ordering::Relaxed);
        Some(if has_lapsed { self.earliest.cmp(now) } else { cmp::Ordering::Greater })
    }
}

impl OutboxItem {
    /// Returns the encoded annotations of its message. An item that has any has only one.
    #[doc(hidden)]
    pub fn annotations(&self) -> Option<Bytes> {
        self.leased_until.annotations.as_deref().cloned()
    }

    /// Returns what is left after the first `count` messages, if anything is.
    pub fn after(&self, count: u32) -> Option<Self> {
        let delivery = self.delivery.split_at(self.delivery.first.plus(count.into())).last()?;
        let take = self.slice.take.checked_sub(count).filter(|take| *take > 0)?;
        let slice = BlockSlice { skip: self.slice.skip + count, take, ..self.slice };
        Some(Self { delivery, slice, ..self.clone() })
    }

    /// Joins the next item to this one, if it has the same consumer and attempt and its messages lie right behind: they
    /// are read and sent as one. Returns false if it does not.
    pub(super) fn join(&mut self, next: &Self) -> bool {
        let (here, there) = (&self.delivery, &next.delivery);
        let is_next = (here.consumer, here.key, here.attempt, here.end())
            == (there.consumer, there.key, there.attempt, there.first)
            && self.leased_until.is_repeat == next.leased_until.is_repeat
            && self.leased_until.annotations.is_none()
            && next.leased_until.annotations.is_none();
        let is_whole = |slice: &BlockSlice| (slice.skip, slice.take) == (0, slice.block_count);
        let (block, behind) = (&self.slice, &next.slice);
        let is_behind = (block.index, block.position + block.length) == (behind.index, behind.position);
        // A converted Kafka batch may be larger than any that a client can publish.
        let fits = (block.take + behind.take) as usize <= limits::BATCH_MESSAGES_MAX
            && (block.length + behind.length) as usize <= limits::BATCH_BYTES_MAX;
        let joins =
            is_next && is_behind && is_whole(block) && is_whole(behind) && fits && self.filter == next.filter;
        if joins {
            self.delivery.count += there.count;
            self.delivery.bytes += there.bytes;
            self.slice.length += behind.length;
            self.slice.block_count += behind.block_count;
            self.slice.take += behind.take;
        }
        joins
    }
}

/// State shared by an outbox's two ends. Not a tokio channel, which allocates 32 items up front: some 5 KiB for each
/// idle consumer.
#[derive(Default)]
struct SharedState(Mutex<State>);

#[derive(Default)]
struct State {
    items: VecDeque<OutboxItem>,
    receiver: Option<Waker>,
    /// Whether the delivery task's end is gone.
    is_closed: bool,
}

impl SharedState {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Changes the state, and wakes the receiver.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.lock();
        change(&mut state);
        let receiver = state.receiver.take();
        drop(state);
        receiver.into_iter().for_each(Waker::wake);
    }
}

impl State {
    fn take(&mut self, items: &mut Vec<OutboxItem>, items_max: usize) -> usize {
        let count = self.items.len().min(items_max);
        items.extend(self.items.drain(..count));
        if self.items.is_empty() && self.items.capacity() > IDLE_CAPACITY_MAX {
            self.items = VecDeque::new();
        }
        count
    }
}

/// The delivery task's end of an outbox.
pub(super) struct OutboxSender {
    shared: Arc<SharedState>,
    /// The place after the last message whose lease has expired. Leases of unsent messages expire in order.
    lapsed_below: Arc<AtomicU64>,
}

/// The consumer's end of an outbox. Dropping it, at whatever point, tells the delivery task that the consumer is gone
/// and that its leases can be released.
pub struct DeliveryOutbox {
    consumer: ConsumerId,
    shared: Arc<SharedState>,
    gone: Option<mpsc::UnboundedSender<ConsumerId>>,
}

pub(super) fn outbox(
    consumer: ConsumerId,
    gone: mpsc::UnboundedSender<ConsumerId>,
) -> (OutboxSender, DeliveryOutbox) {
    let shared = Arc::<SharedState>::default();
    (
        OutboxSender { shared: Arc::clone(&shared), lapsed_below: Arc::default() },
        DeliveryOutbox { consumer, shared, gone: Some(gone) },
    )
}

impl OutboxSender {
    pub(super) fn push(&self, item: OutboxItem) {
        self.shared.change(|state| state.items.push_back(item));
    }

    /// Returns the end of the lease that begins with a delivery, and lasts until `earliest` unless it is renewed.
    pub(super) fn lease_end(&self, delivery: &Delivery, earliest: Instant, is_repeat: bool) -> LeaseEnd {
        LeaseEnd {
            earliest,
            place: delivery.place,
            lapsed_below: Arc::clone(&self.lapsed_below),
            is_repeat,
            annotations: None,
        }
    }

    /// Notes that the lease of the message before a place has expired.
    pub(super) fn lapse(&self, below: u64) {
        self.lapsed_below.fetch_max(below, Ordering::Relaxed);
    }
}

impl Drop for OutboxSender {
    fn drop(&mut self) {
        self.shared.change(|state| state.is_closed = true);
    }
}

impl DeliveryOutbox {
    /// Waits for deliveries and takes up to `items_max` of what is there into `items`. Returns how many; 0 when the
    /// shard's leader has stopped serving.
    pub async fn receive(&mut self, items: &mut Vec<OutboxItem>, items_max: usize) -> usize {
        let received = std::future::poll_fn(|cx| {
            let mut state = self.shared.lock();
            if state.items.is_empty() && !state.is_closed && items_max > 0 {
                state.receiver = Some(cx.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(state.take(items, items_max))
        });
        // A stream that always finds deliveries must still let other tasks run.
        tokio::task::coop::cooperative(received).await
    }

    /// Takes one delivery that waits right now. Returns false if there is none.
    pub fn take_waiting(&mut self, items: &mut Vec<OutboxItem>) -> bool {
        self.shared.lock().take(items, 1) > 0
    }

    /// From here on, delivered messages stay leased when the outbox is dropped.
    pub(super) fn keep_leases(&mut self) {
        self.gone = None;
    }
}

impl Drop for DeliveryOutbox {
    fn drop(&mut self) {
        if let Some(gone) = &self.gone {
            // Fails when the delivery task has ended, and every lease with it.
            let _ = gone.send(self.consumer);
        }
    }
}

#[cfg(test)]
mod tests {
    use skein_node_core::dispatch::GroupKey;
    use skein_proto::ids::{GroupId, Offset, QueueId};

    use super::*;

    /// A message of 10 bytes that is a block of its own, at this offset and position.
    fn item(first: u64, position: u32) -> OutboxItem {
        let key = GroupKey { queue: QueueId::new(1), group: GroupId::new(1) };
        let (consumer, block_first) = (ConsumerId::new(1), Offset::new(first));
        let delivery =
            Delivery { consumer, key, first: block_first, count: 1, attempt: 1, bytes: 10, place: first };
        let (published_at_ms, skip, take, block_count) = (5, 0, 1, 1);
        let slice = BlockSlice {
            index: 7,
            position,
            length: 10,
            block_first,
            block_count,
            published_at_ms,
            skip,
            take,
        };
        let leased_until = LeaseEnd {
            earliest: Instant::now(),
            place: first,
            lapsed_below: Arc::default(),
            is_repeat: false,
            annotations: None,
        };
        OutboxItem { delivery, slice, filter: None, leased_until }
    }

    #[test]
    fn an_unsent_message_is_passed_over_only_when_its_lease_has_really_ended() {
        let (sender, _outbox) = outbox(ConsumerId::new(1), mpsc::unbounded_channel().0);
        let earliest = Instant::now();
        let end = sender.lease_end(&item(5, 0).delivery, earliest, false);
        let later = earliest + std::time::Duration::from_secs(60);
        sender.lapse(5);
        assert!(end > later, "it was renewed");
        sender.lapse(6);
        assert!(end <= later);
    }

    #[test]
    fn only_adjacent_deliveries_are_read_and_sent_together() {
        let mut joined = item(0, 100);
        assert!(joined.join(&item(1, 110)) && joined.join(&item(2, 120)));
        assert_eq!((joined.delivery.count, joined.delivery.bytes), (3, 30));
        let BlockSlice { position, length, block_count, take, .. } = joined.slice;
        assert_eq!((position, length, block_count, take), (100, 30, 3, 3));

        let change = |change: &dyn Fn(&mut OutboxItem)| {
            let mut next = item(3, 130);
            change(&mut next);
            next
        };
        let others = [
            item(4, 130),
            item(3, 131),
            change(&|next| next.delivery.consumer = ConsumerId::new(2)),
            change(&|next| next.delivery.attempt = 2),
            change(&|next| next.leased_until.is_repeat = true),
            change(&|next| next.slice.index = 8),
            change(&|next| next.slice.length = limits::BATCH_BYTES_MAX as u32),
            change(&|next| (next.slice.skip, next.slice.block_count) = (1, 2)),
            change(&|next| next.filter = Some(Arc::new([1]))),
        ];
        for other in others {
            assert!(!joined.clone().join(&other), "{other:?}");
        }
        assert!(joined.join(&item(3, 130)));
        let left = |count| {
            let OutboxItem { delivery, slice, .. } = joined.after(count)?;
            Some((delivery.first.get(), delivery.count, slice.skip, slice.take))
        };
        assert_eq!([0, 3, 4].map(left), [Some((0, 4, 0, 4)), Some((3, 1, 3, 1)), None]);
    }

    #[tokio::test]
    async fn an_outbox_delivers_in_order_to_its_end_and_keeps_no_memory_when_idle() {
        let (sender, mut outbox) = outbox(ConsumerId::new(1), mpsc::unbounded_channel().0);
        let shared = Arc::clone(&outbox.shared);
        assert_eq!(shared.lock().items.capacity(), 0);
        let receiver = skein_node_env::tasks::spawn(async move {
            let mut items = Vec::new();
            while let count @ 1.. = outbox.receive(&mut items, 30).await {
                assert!(count <= 30);
            }
            items
        });
        tokio::task::yield_now().await;
        (0..100).for_each(|first| sender.push(item(first, 0)));
        drop(sender);
        assert!(receiver.await.unwrap().iter().map(|item| item.delivery.first.get()).eq(0..100));
        assert_eq!(shared.lock().items.capacity(), 0);
    }

    #[test]
    fn dropping_an_outbox_reports_a_departure_unless_the_leases_are_kept() {
        let (gone, mut told) = mpsc::unbounded_channel();
        let (sender, receiver) = outbox(ConsumerId::new(1), gone.clone());
        drop(receiver);
        assert_eq!(told.try_recv(), Ok(ConsumerId::new(1)));
        drop(sender);

        let (_sender, mut receiver) = outbox(ConsumerId::new(2), gone);
        receiver.keep_leases();
        drop(receiver);
        assert!(told.try_recv().is_err());
    }
}
