//! Consumes one queue or partition: buffers deliveries, and runs the task that communicates with the leader.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
};

use skein_proto::{ids::ShardId, schema::node};
use tokio::{sync::Notify, task::JoinHandle, time};

use super::{
    CLOSE_TIMEOUT, ConsumerBuilder,
    delivery::{BatchCursor, Delivery, DeliveryBatch},
    inbox::{Answers, Inbox},
    session::ConsumerSession,
};
use crate::error::{Cause, ConsumeError};

#[derive(Debug)]
pub(super) struct PartitionStream {
    shared: Arc<Shared>,
    /// The rest of the batch that single messages are taken from.
    current: Option<BatchCursor>,
    /// The value of `Shared::epoch` when that batch was taken from the inbox.
    current_epoch: u64,
    /// The task that talks to the leader; `None` once a caller waits for its end.
    session: Option<JoinHandle<()>>,
}

/// State shared by the consumer, its deliveries and its session.
#[derive(Debug, Default)]
pub(super) struct Shared {
    inbox: Mutex<Inbox>,
    /// How often all delivered messages were lost. Written under the inbox's lock, and read under it together with
    /// batches.
    pub(super) losses: AtomicU64,
    /// Incremented whenever delivered messages may have been lost: all of them, or those that the next stream did not
    /// resume. Written under the inbox's lock, and read under it together with batches.
    epoch: AtomicU64,
    /// The offset of the next message to be taken from the batch that is being read, if messages are taken one by one;
    /// those before it were read.
    reached: AtomicU64,
    /// How often a stream has ended or could not be opened.
    pub(super) interruptions: AtomicU64,
    /// Notified when the consumer ends.
    pub(super) closing: Notify,
    /// How many partitions the queue has, as far as the node has reported; 0 if this is not a partition.
    pub(super) partitions: AtomicU32,
    /// The number of this partition; `None` if this is not a partition.
    pub(super) partition: Option<u32>,
    /// The name of the queue or partition.
    pub(super) queue: String,
    pub(super) group: String,
}

impl PartitionStream {
    pub(super) fn start(settings: ConsumerBuilder, partition: Option<u32>, shard: ShardId) -> Self {
        let (queue, group) = (settings.queue.clone(), settings.group.clone());
        let shared = Arc::new(Shared { partition, queue, group, ..Shared::default() });
        let session = ConsumerSession::new(settings, shard, Arc::clone(&shared));
        Self { shared, current: None, current_epoch: 0, session: Some(tokio::spawn(session.run())) }
    }

    pub(super) fn interruptions(&self) -> u64 {
        self.shared.interruptions.load(Ordering::Relaxed)
    }

    pub(super) fn reported_partitions(&self) -> u32 {
        self.shared.partitions.load(Ordering::Relaxed)
    }

    pub(super) fn poll_delivery(&mut self, cx: &Context<'_>) -> Poll<Option<Result<Delivery, ConsumeError>>> {
        loop {
            self.leave_lost();
            if let Some(delivery) = self.current.as_mut().and_then(BatchCursor::next) {
                let delivery = delivery.map_err(ConsumeError::from);
                match &delivery {
                    Ok(delivery) => self.note_reached(delivery.offset.get() + 1),
                    Err(_) => {
                        self.current = None;
                        self.begin_close();
                    }
                }
                return Poll::Ready(Some(delivery));
            }
            self.current = match std::task::ready!(self.poll_inbox(cx)) {
                Some(Ok(batch)) => {
                    self.note_reached(batch.first_offset().get());
                    Some(BatchCursor::new(batch))
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            };
        }
    }

    pub(super) fn poll_batch(
        &mut self,
        cx: &Context<'_>,
    ) -> Poll<Option<Result<DeliveryBatch, ConsumeError>>> {
        self.leave_lost();
        let rest = self.current.take().and_then(BatchCursor::into_rest);
        // A batch that is taken whole counts as read.
        self.note_reached(u64::MAX);
        rest.map_or_else(|| self.poll_inbox(cx), |rest| Poll::Ready(Some(Ok(rest))))
    }

    fn note_reached(&self, offset: u64) {
        self.shared.reached.store(offset, Ordering::Relaxed);
    }

    pub(super) fn cancel(&self) {
        let waker = self.shared.lock().cancel();
        wake(waker);
    }

    pub(super) fn begin_close(&self) {
        let rest = self.current.as_ref().and_then(BatchCursor::rest);
        let waker = self.shared.lock().close(rest);
        wake(waker);
        self.shared.closing.notify_one();
    }

    /// Waits for the end of the session, at most for `CLOSE_TIMEOUT`.
    pub(super) async fn ended(&mut self) {
        if let Some(session) = self.session.take() {
            // The session has the same timeout for unanswered acks, and fails them when it expires.
            let _ = time::timeout(CLOSE_TIMEOUT, session).await;
        }
    }

    fn poll_inbox(&mut self, cx: &Context<'_>) -> Poll<Option<Result<DeliveryBatch, ConsumeError>>> {
        let (polled, losses) = {
            let mut inbox = self.shared.lock();
            self.current_epoch = self.shared.epoch.load(Ordering::Relaxed);
            (inbox.poll_batch(cx.waker()), self.shared.losses.load(Ordering::Relaxed))
        };
        polled.map(|batch| {
            batch.map(|batch| batch.map(|batch| DeliveryBatch::new(batch, Arc::clone(&self.shared), losses)))
        })
    }

    /// Removes lost messages from the rest of the current batch. They are delivered again: to another consumer, or
    /// here.
    fn leave_lost(&mut self) {
        if self.shared.epoch.load(Ordering::Relaxed) != self.current_epoch
            && let Some(rest) = self.current.take().and_then(BatchCursor::into_rest)
        {
            self.shared.lock().put_back(rest.into_wire());
        }
    }
}

impl Drop for PartitionStream {
    fn drop(&mut self) {
        self.begin_close();
    }
}

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles a node's response. Returns the answers to publish and the tasks to wake.
    pub(super) fn receive(&self, response: node::ConsumeResponse) -> (Answers, [Option<Waker>; 2]) {
        let mut inbox = self.lock();
        if inbox.drop_older(&response.deliveries) || response.subscribed.is_some() {
            self.epoch.fetch_add(1, Ordering::Relaxed);
        }
        inbox.receive(response)
    }

    /// See [`Inbox::extend_leases`].
    pub(super) fn extend_leases(&self, all: bool) -> Option<Waker> {
        let mut inbox = self.lock();
        inbox.extend_leases(self.reached.load(Ordering::Relaxed), all)
    }

    /// Discards all deliveries, and fails their settlements. Returns the answers to publish and the task to wake.
    pub(super) fn lose(&self, cause: &Cause) -> (Answers, Option<Waker>) {
        let mut inbox = self.lock();
        self.losses.fetch_add(1, Ordering::Relaxed);
        self.epoch.fetch_add(1, Ordering::Relaxed);
        inbox.lose(cause)
    }
}

/// Wakes a task. The caller must not hold a lock.
pub(super) fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::message::{EncodableMessage, Message};

    fn delivery(first_offset: u64, count: u32) -> node::ConsumeResponse {
        let mut batch = BytesMut::new();
        (first_offset..first_offset + u64::from(count))
            .for_each(|offset| EncodableMessage::new(Message::new(offset.to_string())).append_to(&mut batch));
        let delivery =
            node::DeliveryBatch { first_offset, count, batch: batch.freeze(), ..Default::default() };
        node::ConsumeResponse { deliveries: vec![delivery], ..Default::default() }
    }

    fn take(stream: &mut PartitionStream) -> Option<u64> {
        match stream.poll_delivery(&Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(Ok(delivery))) => {
                assert_eq!(delivery.message.body, delivery.offset.to_string());
                Some(delivery.offset.get())
            }
            _ => None,
        }
    }

    #[test]
    fn lost_messages_of_the_current_batch_are_skipped() {
        let mut stream =
            PartitionStream { shared: Arc::default(), current: None, current_epoch: 0, session: None };
        stream.shared.receive(delivery(0, 10)).0.publish();
        assert_eq!([take(&mut stream), take(&mut stream)], [Some(0), Some(1)]);
        drop(stream.shared.lock().suspend());
        assert_eq!(take(&mut stream), Some(2), "nobody has said yet that it is lost");
        stream.shared.lock().begin_stream();
        let resumed =
            vec![node::OffsetRange { first: 3, count: 2 }, node::OffsetRange { first: 7, count: 3 }];
        let subscribed = Some(node::Subscribed { resumed, ..Default::default() });
        // One of the lost messages is redelivered.
        stream.shared.receive(node::ConsumeResponse { subscribed, ..delivery(5, 1) }).0.publish();
        let left: Vec<_> = std::iter::from_fn(|| take(&mut stream)).collect();
        assert_eq!(left, [3, 4, 7, 8, 9, 5]);
    }
}
