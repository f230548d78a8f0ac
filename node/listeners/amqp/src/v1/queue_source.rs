//! Feeds a link from its consumer: link credit, filter expressions, and draining.

use std::{mem, time::Duration};

use bytes::BytesMut;
use skein_amqp1::{
    Error,
    filter::Filter,
    message::{Outgoing, Sections},
};
use skein_node_core::offsets::OffsetRange;
use skein_node_service::subscription::{Allowance, AmqpSubscription, DeliverySource, Settle};
use tokio::time::Instant;

use super::{delivery::Deliveries, link::Link, terminus};
use crate::{
    consumers::{
        consumer::{Consumer, TURN_BYTES},
        tags::{Deadline, TagRun},
    },
    context::ChannelContext,
    counters::Count,
};

/// How long messages wait on this node for a link without credit, before other consumers may have them. Leaders send
/// such messages if the client lowers its credit, or the queue has several partitions.
const SURPLUS_WAIT_MAX: Duration = Duration::from_secs(1);

pub(super) struct QueueSource {
    pub(super) consumer: u64,
    /// Whether its first consumer has failed, because this node did not know the kind of the queue yet.
    pub(super) has_retried: bool,
    /// The id of the queue, or of its first partition.
    queue_id: Option<u64>,
    expressions: Vec<Filter>,
    /// Whether the leaders were polled for the current drain.
    pub(super) is_polled: bool,
    /// When the backlog is returned, unless the link gets credit.
    return_at: Option<Instant>,
    /// Nothing is sent or granted meanwhile, so that no later message overtakes the returned ones.
    is_returning: bool,
}

impl QueueSource {
    pub(super) const fn new(consumer: u64, expressions: Vec<Filter>) -> Self {
        Self {
            consumer,
            has_retried: false,
            queue_id: None,
            expressions,
            is_polled: false,
            return_at: None,
            is_returning: false,
        }
    }

    /// Returns whether the consumer is known to read the link's queue. One that replaces another subscribes by name,
    /// and may find a new queue.
    pub(super) fn check_queue(&mut self, consumer: &Consumer) -> Result<bool, Error> {
        let first = &consumer.subscriptions[0];
        let id = first.run.map(|run| run.queue_id);
        self.queue_id = self.queue_id.or(id);
        if id != self.queue_id && !first.is_asking() {
            return Err(terminus::deleted(&consumer.terms.subscribe.queue));
        }
        Ok(id == self.queue_id)
    }

    /// Sends messages for one turn.
    pub(super) fn send(
        &self,
        context: &ChannelContext,
        consumer: &mut Consumer,
        link: &mut Link,
        deliveries: &mut Deliveries,
    ) -> Result<(), Error> {
        let (mut message, mut bytes_left) = (BytesMut::new(), TURN_BYTES);
        let now_ms = if self.expressions.is_empty() { 0 } else { context.env.clock().wall_ms() };
        while !self.is_returning
            && bytes_left > 0
            && link.credit > 0
            && deliveries.is_ready()
            && let Some(source) = consumer.take_turn()
        {
            let (terms, backlog) = (&consumer.terms, &mut consumer.subscriptions[source.partition].backlog);
            let Some(batch) = backlog.offsets().next() else { break };
            let (mut run, mut written) = (OffsetRange::new(batch.first, 0), Ok(()));
            let Deliveries { output, window, tags } = deliveries;
            output.messages(|out, _| {
                loop {
                    let stream_offset = terms.as_stream.is_some().then_some(run.end().get());
                    message.clear();
                    let (_, bytes, charge) = backlog.take(1, 1, |stored, history| {
                        let (queue, delivery_count, is_redelivered) =
                            (&terms.subscribe.queue, history.delivery_count, history.is_redelivered);
                        context.counters.add(Count::Redelivered, is_redelivered.into());
                        Outgoing {
                            stored,
                            queue,
                            delivery_count,
                            is_redelivered,
                            stream_offset,
                            excused_count: history.excused_count,
                            annotations: history.annotations,
                        }
                        .encode(&mut message);
                    })?;
                    bytes_left = bytes_left.saturating_sub(bytes);
                    let is_sent = self.matches(&message, now_ms) && {
                        written = window.write(out, link, tags.next() + run.count, &message, Some(&charge));
                        written.is_ok()
                    };
                    run.count += u64::from(is_sent);
                    if !is_sent || run == batch || bytes_left == 0 || link.credit == 0 || !window.is_open() {
                        return (run.count > 0).then_some(charge);
                    }
                }
            });
            record(consumer, source, run, deliveries);
            written?;
        }
        Ok(())
    }

    /// Passes the link's credit to its consumer. Returns when this must be called again.
    pub(super) fn grant(&mut self, consumer: &mut Consumer, credit: u32) -> Option<Instant> {
        let has_surplus = credit == 0 && consumer.terms.as_stream.is_none() && consumer.backlog_count() > 0;
        self.return_at =
            has_surplus.then(|| self.return_at.unwrap_or_else(|| Instant::now() + SURPLUS_WAIT_MAX));
        // More may follow the backlog, until the leaders have answered.
        if self.is_returning || self.return_at.take_if(|at| *at <= Instant::now()).is_some() {
            consumer.subscriptions.iter_mut().for_each(AmqpSubscription::return_backlog);
            self.is_returning = true;
        }
        self.is_returning =
            self.is_returning && !consumer.subscriptions.iter().all(AmqpSubscription::has_returned_all);
        consumer.terms.link_credit = Some(if self.is_returning { 0 } else { credit });
        self.return_at
    }

    /// Returns whether the queue is known to have no message for the link, and otherwise asks its leaders.
    pub(super) fn drain(&mut self, consumer: &mut Consumer) -> bool {
        // The leaders need the credit and the returned messages first.
        consumer.flush(Allowance { total: u64::MAX, beyond_backlogs: u64::MAX });
        consumer.subscriptions.iter_mut().for_each(AmqpSubscription::send_settlements);
        let is_busy =
            |subscription: &AmqpSubscription| subscription.is_asking() || !subscription.has_returned_all();
        if consumer.backlog_count() > 0 || consumer.subscriptions.iter().any(is_busy) {
            return false;
        }
        if mem::replace(&mut self.is_polled, true) {
            return true;
        }
        consumer.subscriptions.iter_mut().for_each(AmqpSubscription::poll);
        false
    }

    fn matches(&self, message: &[u8], now_ms: u64) -> bool {
        let matches =
            |sections| self.expressions.iter().all(|expression| expression.matches(&sections, now_ms));
        self.expressions.is_empty() || Sections::parse(message).is_ok_and(matches)
    }
}

/// Gives messages that were sent their tags.
fn record(
    consumer: &mut Consumer,
    source: DeliverySource,
    offsets: OffsetRange,
    deliveries: &mut Deliveries,
) {
    if offsets.is_empty() {
        return;
    }
    let subscription = &mut consumer.subscriptions[source.partition];
    subscription.hold(offsets);
    if consumer.terms.no_ack {
        subscription.settle(offsets, Settle::Ack);
        deliveries.tags.skip(offsets.count);
        deliveries.output.counters.add(Count::DeliveredWithoutAck, offsets.count);
    } else {
        let deadline = consumer.terms.timeout.map(|timeout| Deadline { since: Instant::now(), timeout });
        deliveries.tags.push(TagRun { source, offsets, deadline });
        deliveries.output.counters.add(Count::DeliveredToAck, offsets.count);
    }
}
