//! One consumer of a channel, with a stream for each partition of its queue.

use std::time::Duration;

use bytes::BytesMut;
use skein_amqp::{Framing, Outgoing, types::ShortString};
use skein_node_service::subscription::{
    Allowance, AmqpSubscription, DeliverySource, Feed, Settle, StreamOptions,
};
use skein_proto::{limits::CREDIT_MESSAGES_MAX, names::DEFAULT_GROUP, partitions, schema::node::Subscribe};
use tokio::time::Instant;

use super::{
    super::{context::ChannelContext, counters::Count},
    delivery_writer::DeliveryWriter,
    tags::{Deadline, TagRun, Tags},
};

/// A consumer's turn ends after this many bytes.
pub(crate) const TURN_BYTES: usize = 64 << 10;

/// The consumer options that a client has requested.
#[derive(Clone)]
pub(crate) struct ConsumerSettings {
    /// `None` for the consumer that serves `basic.get` on a queue.
    pub(crate) tag: Option<ShortString>,
    /// With the name of the whole queue.
    pub(crate) subscribe: Subscribe,
    /// Set for a stream consumer, which has no group.
    pub(crate) as_stream: Option<StreamOptions>,
    pub(crate) no_ack: bool,
    /// 0: no limit.
    pub(crate) prefetch: u16,
    /// With AMQP 1.0, how many more messages the client takes. Unlike a prefetch, an ack returns none.
    pub(crate) link_credit: Option<u32>,
    pub(crate) timeout: Option<Duration>,
}

/// How far a consumer is on its way to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Active,
    /// Messages that the leader has already sent are still delivered.
    Cancelling,
    /// It only keeps the leases of the client's unacked messages.
    Cancelled,
    /// Its streams are ending.
    Released,
}

/// A consumer, from its first request until its last stream has ended.
pub(crate) struct Consumer {
    id: u64,
    pub(crate) terms: ConsumerSettings,
    pub(crate) state: State,
    pub(crate) subscriptions: Vec<AmqpSubscription>,
    pub(crate) is_partitioned: bool,
    /// Whether its queue is a quorum queue, whose messages say how often they were delivered.
    pub(crate) counts_deliveries: bool,
    /// The partition that is looked at first.
    pub(crate) next_partition: usize,
    /// When it has last served `basic.get`.
    pub(crate) used_at: Instant,
}

impl Consumer {
    pub(crate) fn new(id: u64, terms: ConsumerSettings, is_partitioned: bool) -> Self {
        Self {
            id,
            terms,
            state: State::Active,
            subscriptions: Vec::with_capacity(1),
            is_partitioned,
            counts_deliveries: false,
            next_partition: 0,
            used_at: Instant::now(),
        }
    }

    pub(crate) fn record_stats(&self, context: &ChannelContext) {
        let (terms, mut stats) = (&self.terms, context.stats.lock());
        let listed = stats.consumers.entry(self.id).or_default();
        if listed.queue.is_empty() {
            listed.queue.clone_from(&terms.subscribe.queue);
            listed.tag = terms.tag.as_ref().map(ToString::to_string).unwrap_or_default();
            (listed.no_ack, listed.exclusive) = (terms.no_ack, terms.subscribe.exclusive);
        }
        if self.state != State::Active {
            listed.tag.clear();
        }
        (listed.prefetch, listed.unacked_messages) = (terms.prefetch.into(), self.unacked_count());
        listed.timeout_ms = terms.timeout.map_or(0, |timeout| timeout.as_millis() as u64);
    }

    /// Subscribes to the next partition, or to the queue if it has none.
    pub(crate) fn subscribe(&mut self, context: &ChannelContext, allowance: u64) -> Feed {
        let (mut subscribe, partition) = (self.terms.subscribe.clone(), self.subscriptions.len());
        if self.is_partitioned {
            subscribe.queue =
                partitions::name(&subscribe.queue, u32::try_from(partition).unwrap_or(u32::MAX));
        }
        let source = DeliverySource { consumer: self.id, partition };
        let as_stream = self.terms.as_stream.clone();
        // For a stream consumer it sets the size of responses, and a link has no credit yet.
        let allowance =
            if as_stream.is_some() && self.terms.link_credit.is_some() { u64::MAX } else { allowance };
        let (subscription, feed) = AmqpSubscription::open(
            context.service.amqp(),
            &context.request,
            source,
            subscribe,
            as_stream,
            allowance,
        );
        self.subscriptions.push(subscription);
        feed
    }

    /// Whether its unacked messages count towards a prefetch limit.
    pub(crate) const fn is_limited(&self) -> bool {
        self.terms.tag.is_some() && !self.terms.no_ack
    }

    pub(crate) fn unacked_count(&self) -> u64 {
        self.subscriptions.iter().map(AmqpSubscription::unacked_count).sum()
    }

    pub(crate) fn backlog_count(&self) -> u64 {
        self.subscriptions.iter().map(|subscription| subscription.backlog.count()).sum()
    }

    pub(crate) fn is_answered(&self) -> bool {
        self.subscriptions.iter().all(AmqpSubscription::is_answered)
    }

    /// Returns how many partitions to serve between two sums over all, so that the work stays linear.
    pub(crate) fn partitions_at_once(&self) -> usize {
        self.subscriptions.len().div_ceil(16)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.is_answered() && self.unacked_count() == 0
    }

    /// Returns how many more messages the client may be sent, if the channel's prefetch leaves `channel_allowance`.
    pub(crate) fn allowance(&self, channel_allowance: u64) -> u64 {
        if let Some(credit) = self.terms.link_credit {
            return u64::from(CREDIT_MESSAGES_MAX).saturating_sub(self.unacked_count()).min(credit.into());
        }
        let limit = match self.terms.prefetch {
            // As with RabbitMQ, it uses none of the channel's prefetch, but waits while that is used up.
            _ if !self.is_limited() => return if channel_allowance == 0 { 0 } else { u64::MAX },
            0 => CREDIT_MESSAGES_MAX.into(),
            prefetch => u64::from(prefetch),
        };
        limit.saturating_sub(self.unacked_count()).min(channel_allowance)
    }

    /// Sends the client's settlements and credit to the leaders.
    pub(crate) fn flush(&mut self, of_channel: Allowance) {
        if self.state == State::Cancelled && self.unacked_count() == 0 {
            return self.release();
        }
        let takes_more = self.state == State::Active && self.terms.tag.is_some();
        let own = self.allowance(u64::MAX).saturating_sub(self.backlog_count());
        let beyond_backlogs = if self.is_limited() { own.min(of_channel.beyond_backlogs) } else { own };
        let allowance = Allowance { total: self.allowance(of_channel.total), beyond_backlogs };
        for subscription in &mut self.subscriptions {
            if takes_more {
                subscription.grant(allowance);
            }
            subscription.flush();
        }
    }

    /// Returns the next partition in turn that has a backlog.
    pub(crate) fn take_turn(&mut self) -> Option<DeliverySource> {
        let count = self.subscriptions.len();
        let mut in_turn = (0..count).map(|later| (self.next_partition + later) % count);
        let partition = in_turn.find(|partition| self.subscriptions[*partition].backlog.count() > 0)?;
        self.next_partition = (partition + 1) % count;
        Some(DeliverySource { consumer: self.id, partition })
    }

    /// Writes up to `count_max` messages of one partition's backlog, with `encode` for the frames of each. Returns when
    /// they time out.
    pub(crate) fn write(
        &mut self,
        writer: &mut DeliveryWriter,
        tags: &mut Tags,
        mut count_max: u64,
        encode: impl Fn(&Outgoing<'_>, &mut BytesMut, Framing, u64, bool),
    ) -> Option<Instant> {
        let source = self.take_turn()?;
        let subscription = &mut self.subscriptions[source.partition];
        let ConsumerSettings { subscribe, as_stream, no_ack, timeout, .. } = &self.terms;
        let deadline = timeout.filter(|_| !no_ack).map(|timeout| Deadline { since: Instant::now(), timeout });
        let (mut bytes_left, first_tag, mut redelivered_count) = (TURN_BYTES, tags.next(), 0);
        while count_max > 0 && bytes_left > 0 && subscription.backlog.count() > 0 {
            writer.messages(|out, framing| {
                out.reserve(subscription.backlog.bytes().min(bytes_left));
                let mut tag = tags.next();
                let mut offset = subscription.backlog.offsets().next()?.first.get();
                let (offsets, bytes, charge) =
                    subscription.backlog.take(count_max, bytes_left, |message, history| {
                        let delivery_count =
                            if self.counts_deliveries { history.delivery_count.into() } else { 0 };
                        let message = Outgoing::of(message)
                            .in_queue(&subscribe.queue)
                            .with_delivery_count(delivery_count)
                            .with_stream_offset(as_stream.is_some().then_some(offset));
                        encode(&message, out, framing, tag, history.is_redelivered);
                        (tag, offset) = (tag + 1, offset + 1);
                        redelivered_count += u64::from(history.is_redelivered);
                    })?;
                (count_max, bytes_left) = (count_max - offsets.count, bytes_left.saturating_sub(bytes));
                subscription.hold(offsets);
                if *no_ack {
                    tags.skip(offsets.count);
                    subscription.settle(offsets, Settle::Ack);
                } else {
                    tags.push(TagRun { source, offsets, deadline });
                }
                Some(charge)
            });
        }
        let count = match (self.terms.tag.is_some(), no_ack) {
            (true, false) => Count::DeliveredToAck,
            (true, true) => Count::DeliveredWithoutAck,
            (false, false) => Count::GotToAck,
            (false, true) => Count::GotWithoutAck,
        };
        writer.counters.add(count, tags.next() - first_tag);
        writer.counters.add(Count::Redelivered, redelivered_count);
        deadline?.at()
    }

    /// Asks the leaders to end the deliveries.
    pub(crate) fn cancel(&mut self) {
        if self.state == State::Active && self.terms.tag.is_some() {
            self.state = State::Cancelling;
            // The cancel activates the next single active consumer, which must find these messages.
            self.leave_backlog();
            self.subscriptions.iter_mut().for_each(AmqpSubscription::cancel);
        }
    }

    /// Gives back the messages that the client has not been sent.
    pub(crate) fn leave_backlog(&mut self) {
        let waiting = self.subscriptions.iter_mut().filter(|subscription| subscription.backlog.count() > 0);
        waiting.for_each(AmqpSubscription::leave);
    }

    /// Requeues all that the client has not settled, and ends the streams.
    pub(crate) fn release(&mut self) {
        let is_consuming = self.state == State::Active && self.terms.tag.is_some();
        self.state = State::Released;
        self.subscriptions.iter_mut().for_each(|subscription| subscription.release(is_consuming));
    }
}

pub(crate) fn subscribe_to(queue: &str) -> Subscribe {
    let (queue, group) = (queue.to_owned(), DEFAULT_GROUP.to_owned());
    Subscribe { queue, group, counts_prefetched: true, ..Subscribe::default() }
}
