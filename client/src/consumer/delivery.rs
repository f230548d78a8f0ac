//! Deliveries, and how they are settled.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime},
};

use skein_proto::{broker::Reason, ids::Offset, limits, node, schema};
use tonic::Code;

use super::{
    acks::{Settle, Settled},
    inbox::lease_lost,
    offset_set::OffsetSet,
    partition_stream::{Shared, wake},
    ranges::offsets_of,
};
use crate::{
    error::{Cause, MalformedMessage, SettleError},
    message::{BatchReader, Message, Provenance},
    wire_time::wall_time,
};

/// The longest lease, and the longest delay of a nacked message.
pub(crate) const SETTLE_DURATION_MAX: Duration = Duration::from_millis(limits::SETTLE_DURATION_MS_MAX as u64);

/// One message, leased to this consumer.
///
/// Settling takes effect in the background; the returned futures may be dropped.
#[derive(Debug)]
pub struct Delivery {
    /// The message.
    pub message: Message,
    /// How it came to the queue.
    pub provenance: Provenance,
    /// Its position in the queue.
    pub offset: Offset,
    /// 1 on first delivery. A delivery does not count if its consumer died with no sign of having begun the message.
    pub attempt: u32,
    /// When it was published, by the clock of the leader at that time.
    pub published_at: SystemTime,
    /// The partition that the message was in; `None` if the queue has no partitions.
    pub partition: Option<u32>,
    lease: Lease,
}

/// Messages with consecutive offsets in the same attempt, leased to this consumer.
#[derive(Debug)]
pub struct DeliveryBatch {
    batch: schema::node::DeliveryBatch,
    lease: Lease,
}

/// The messages of a batch, in order.
#[derive(Debug, Clone)]
pub struct BatchMessages {
    reader: BatchReader,
}

/// The state needed to settle a delivery.
#[derive(Debug, Clone)]
struct Lease {
    shared: Arc<Shared>,
    /// The value of `Shared::losses` when the message was delivered.
    losses: u64,
}

impl Delivery {
    /// Acks the message as processed. Resolves once the ack is replicated, and so survives the loss of a node.
    pub fn ack(&self) -> Settled {
        self.settle(Settle::Ack)
    }

    /// Returns the message to the queue, to be redelivered after the queue's redelivery delay. Without such a delay,
    /// redelivery is immediate after the first three attempts, and then waits 100 ms, doubling up to a minute.
    pub fn nack(&self) -> Settled {
        self.nack_with("")
    }

    /// Like [`Delivery::nack`], and says why. If the message becomes a dead letter, the first 1,024 bytes of `error`
    /// are its header `skein-dead-letter-error`. The text is ignored below feature level 11.
    pub fn nack_with(&self, error: &str) -> Settled {
        self.settle(Settle::Nack { delay: None, attempt: self.attempt, error })
    }

    /// Returns the message to the queue, to be redelivered no sooner than `delay` from now, whatever the queue's
    /// redelivery delay is. `delay` has millisecond precision, and is at most a day.
    pub fn nack_after(&self, delay: Duration) -> Settled {
        self.nack_after_with(delay, "")
    }

    /// Like [`Delivery::nack_after`], with an error text as in [`Delivery::nack_with`].
    pub fn nack_after_with(&self, delay: Duration, error: &str) -> Settled {
        self.settle(Settle::Nack { delay: Some(delay), attempt: self.attempt, error })
    }

    /// Rejects the message: it is not delivered to this group again, and goes to the dead-letter queue if there is one.
    /// Meant for messages that would fail on every retry.
    pub fn reject(&self) -> Settled {
        self.reject_with("")
    }

    /// Like [`Delivery::reject`], with an error text as in [`Delivery::nack_with`].
    pub fn reject_with(&self, error: &str) -> Settled {
        self.settle(Settle::Reject { error })
    }

    /// Makes this delivery cost no attempt when the consumer closes, as if it had not been taken.
    #[doc(hidden)]
    pub fn mark_unseen(&self) {
        self.lease.shared.lock().mark_unseen(self.offset);
    }

    /// Makes the lease end `lease` from now; zero stands for the queue's lease. `lease` has millisecond precision, and
    /// is at most a day.
    pub fn extend(&self, lease: Duration) -> Settled {
        self.settle(Settle::Extend { lease })
    }

    fn settle(&self, settle: Settle<'_>) -> Settled {
        self.lease.settle(settle, self.offset, 1)
    }
}

impl DeliveryBatch {
    pub(super) fn new(batch: schema::node::DeliveryBatch, shared: Arc<Shared>, losses: u64) -> Self {
        Self { batch, lease: Lease { shared, losses } }
    }

    pub(super) fn into_wire(self) -> schema::node::DeliveryBatch {
        self.batch
    }

    /// Returns the offset of the first message; the others follow.
    #[must_use]
    pub fn first_offset(&self) -> Offset {
        Offset::new(self.batch.first_offset)
    }

    /// Returns the number of messages.
    #[must_use]
    pub fn message_count(&self) -> u32 {
        self.batch.count
    }

    /// Returns the attempt: 1 on first delivery.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.batch.attempt
    }

    /// Returns when the messages were published, by the clock of the leader at that time.
    #[must_use]
    pub fn published_at(&self) -> SystemTime {
        wall_time(self.batch.published_at_ms)
    }

    /// Returns the partition that the messages were in; `None` if the queue has no partitions.
    #[must_use]
    pub fn partition(&self) -> Option<u32> {
        self.lease.shared.partition
    }

    /// Returns the messages. Bodies are not copied.
    #[must_use]
    pub fn messages(&self) -> BatchMessages {
        BatchMessages { reader: BatchReader::new(self.batch.batch.clone()) }
    }

    /// Acks all messages as processed. Resolves once the ack is replicated, and so survives the loss of a node.
    pub fn ack(&self) -> Settled {
        self.settle(Settle::Ack)
    }

    /// Returns all messages to the queue, to be redelivered as after [`Delivery::nack`].
    pub fn nack(&self) -> Settled {
        self.settle(Settle::Nack { delay: None, attempt: self.attempt(), error: "" })
    }

    /// Returns all messages to the queue, to be redelivered no sooner than `delay` from now, whatever the queue's
    /// redelivery delay is. `delay` has millisecond precision, and is at most a day.
    pub fn nack_after(&self, delay: Duration) -> Settled {
        self.settle(Settle::Nack { delay: Some(delay), attempt: self.attempt(), error: "" })
    }

    /// Rejects all messages, like [`Delivery::reject`].
    pub fn reject(&self) -> Settled {
        self.settle(Settle::Reject { error: "" })
    }

    /// Makes all leases end `lease` from now; zero stands for the queue's lease. `lease` has millisecond precision, and
    /// is at most a day.
    pub fn extend(&self, lease: Duration) -> Settled {
        self.settle(Settle::Extend { lease })
    }

    fn settle(&self, settle: Settle<'_>) -> Settled {
        self.lease.settle(settle, self.first_offset(), self.batch.count)
    }
}

impl BatchMessages {
    /// Returns each message together with its provenance.
    pub fn with_provenance(self) -> impl Iterator<Item = Result<(Message, Provenance), MalformedMessage>> {
        self.reader.with_provenance()
    }
}

impl Iterator for BatchMessages {
    type Item = Result<Message, MalformedMessage>;

    fn next(&mut self) -> Option<Self::Item> {
        self.reader.next()
    }
}

impl Lease {
    fn settle(&self, settle: Settle<'_>, first: Offset, count: u32) -> Settled {
        if let Some(duration) = settle.duration()
            && duration > SETTLE_DURATION_MAX
        {
            // The node would end the stream, and with it the leases of all other messages.
            let sentence = format!("a lease or a delay of {duration:?} is too long; give at most a day");
            let cause = Cause::new(Code::InvalidArgument, Reason::InvalidSetting, sentence);
            return Settled::failed(SettleError::NotAccepted(cause));
        }
        let (settled, waker) = {
            let mut inbox = self.shared.lock();
            if self.shared.losses.load(Ordering::Relaxed) != self.losses {
                if inbox.is_over() && settle == Settle::Ack {
                    // Many programs drop the future that reports it.
                    tracing::warn!(offset = %first, "an ack came after its consumer was closed, and has no effect");
                }
                // The inbox may contain the same message again, but from a later delivery.
                return Settled::failed(SettleError::LeaseLost(lease_lost()));
            }
            inbox.settle(settle, first, count)
        };
        wake(waker);
        settled
    }
}

/// The deliveries that a transaction acks, by stream.
#[derive(Debug, Clone, Default)]
pub(crate) struct PendingAcks(Vec<(Lease, Vec<node::OffsetRange>)>);

impl PendingAcks {
    pub(crate) fn add(&mut self, delivery: &Delivery) {
        self.push(&delivery.lease, node::OffsetRange { first: delivery.offset.get(), count: 1 });
    }

    pub(crate) fn add_batch(&mut self, batch: &DeliveryBatch) {
        self.push(&batch.lease, offsets_of(&batch.batch));
    }

    fn push(&mut self, lease: &Lease, range: node::OffsetRange) {
        let is_same =
            |other: &Lease| Arc::ptr_eq(&other.shared, &lease.shared) && other.losses == lease.losses;
        match self.0.iter_mut().find(|(other, _)| is_same(other)) {
            Some((_, ranges)) => ranges.push(range),
            None => self.0.push((lease.clone(), vec![range])),
        }
    }

    pub(crate) fn to_wire(&self) -> Result<Vec<node::TransactionAcks>, Cause> {
        let acks = self.0.iter().map(|(Lease { shared, losses }, ranges)| {
            let run = shared.lock().run();
            // Checked after `run` is read, so that `run` cannot be newer than the delivery.
            if shared.losses.load(Ordering::Relaxed) != *losses {
                let sentence = "the message's consumer has ended, or its group was moved";
                return Err(Cause::new(Code::FailedPrecondition, Reason::LeaseLost, sentence));
            }
            let (queue, group) = (shared.queue.clone(), shared.group.clone());
            let ranges = OffsetSet::of(ranges).ranges();
            Ok(node::TransactionAcks { queue, group, run, ranges, ..Default::default() })
        });
        acks.collect()
    }

    /// Acks the deliveries to free their credit, because a commit does not end leases. A failure of these acks is
    /// harmless.
    pub(crate) fn end_leases(self) {
        for (lease, ranges) in self.0 {
            for range in ranges {
                drop(lease.settle(Settle::Ack, Offset::new(range.first), range.count));
            }
        }
    }
}

/// Takes single messages out of a batch.
#[derive(Debug)]
pub(super) struct BatchCursor {
    batch: DeliveryBatch,
    reader: BatchReader,
    taken_count: u32,
}

impl BatchCursor {
    pub(super) fn new(batch: DeliveryBatch) -> Self {
        let reader = BatchReader::new(batch.batch.batch.clone());
        Self { batch, reader, taken_count: 0 }
    }

    pub(super) fn next(&mut self) -> Option<Result<Delivery, MalformedMessage>> {
        let (message, provenance) = match self.reader.next_with_provenance()? {
            Ok(message) => message,
            Err(error) => return Some(Err(error)),
        };
        let offset = self.batch.first_offset().plus(self.taken_count.into());
        self.taken_count += 1;
        Some(Ok(Delivery {
            message,
            provenance,
            offset,
            attempt: self.batch.attempt(),
            published_at: self.batch.published_at(),
            partition: self.batch.partition(),
            lease: self.batch.lease.clone(),
        }))
    }

    /// Returns the offsets of the messages that have not been taken.
    pub(super) fn rest(&self) -> Option<node::OffsetRange> {
        let schema::node::DeliveryBatch { first_offset, count, .. } = self.batch.batch;
        let taken = self.taken_count;
        (count > taken)
            .then(|| node::OffsetRange { first: first_offset + u64::from(taken), count: count - taken })
    }

    /// Returns the messages that have not been taken, as a batch.
    pub(super) fn into_rest(mut self) -> Option<DeliveryBatch> {
        let batch = &mut self.batch.batch;
        batch.first_offset += u64::from(self.taken_count);
        batch.count = batch.count.saturating_sub(self.taken_count);
        batch.batch = self.reader.into_rest();
        (batch.count > 0).then_some(self.batch)
    }
}
