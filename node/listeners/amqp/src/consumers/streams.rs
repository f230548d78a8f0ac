//! Runs the streams of a channel's consumers: takes in their responses, and keeps their leases.

use std::{
    collections::{BTreeMap, BTreeSet},
    future, mem,
    pin::Pin,
    task::Poll,
    time::Duration,
};

use futures::{
    StreamExt as _,
    stream::{FuturesUnordered, StreamFuture},
};
use skein_node_service::{
    Charged, DeadLetterSources, Error, ErrorKind,
    subscription::{Allowance, AmqpSubscription, DeliverySource, Feed, History, Settle, offsets_of},
};
use skein_proto::schema::node::{ConsumeResponse, Reason};
use tokio::time::{self, Instant, Sleep};

use super::{
    super::context::ChannelContext,
    consumer::{Consumer, ConsumerSettings, State},
    tags::{TagRun, Tags},
};

/// How long the stream that serves `basic.get` stays open without messages, in case there is another.
const GETTER_IDLE_MAX: Duration = Duration::from_secs(5);

/// An event returned by [`Streams::next`].
pub(crate) enum Event {
    Response(Feed, Box<Charged<ConsumeResponse>>),
    End(DeliverySource, Option<Error>),
    Tick,
}

/// A consumer has lost a stream for good, and is released.
pub(crate) struct Failure {
    pub(crate) consumer: u64,
    pub(crate) terms: ConsumerSettings,
    pub(crate) was_active: bool,
    pub(crate) error: Error,
}

impl Failure {
    /// Whether this node has learned only now that the queue is partitioned or a stream, so that a retry will work.
    pub(crate) fn is_of_other_kind(&self, context: &ChannelContext) -> bool {
        let is_stream = context.service.amqp().is_stream(&context.request, &self.terms.subscribe.queue);
        self.error.reason_code() == Some(Reason::Partitioned) || (is_stream && self.terms.as_stream.is_none())
    }
}

/// The consumers of one channel, by numbers that are not used again.
pub(crate) struct Streams {
    context: ChannelContext,
    consumers: BTreeMap<u64, Consumer>,
    last_id: u64,
    feeds: FuturesUnordered<StreamFuture<Feed>>,
    /// The consumers that may have something to tell their leaders, or to write.
    changed: BTreeSet<u64>,
    timer: Option<Pin<Box<Sleep>>>,
    /// The prefetch of all consumers together. 0: no limit.
    pub(crate) prefetch: u16,
    pub(crate) sources: DeadLetterSources,
}

impl Streams {
    pub(crate) fn new(context: ChannelContext) -> Self {
        let (consumers, feeds, changed, sources) = Default::default();
        Self { context, consumers, last_id: 0, feeds, changed, timer: None, prefetch: 0, sources }
    }

    /// Begins to open the streams of a new consumer.
    pub(crate) fn add(&mut self, mut terms: ConsumerSettings) -> u64 {
        if self.context.service.amqp().is_stream(&self.context.request, &terms.subscribe.queue) {
            terms.as_stream.get_or_insert_default();
        }
        self.last_id += 1;
        let partitions =
            self.context.service.amqp().partition_count(&self.context.request, &terms.subscribe.queue);
        let mut consumer = Consumer::new(self.last_id, terms, partitions.is_some());
        consumer.counts_deliveries = self
            .context
            .service
            .amqp()
            .is_quorum_queue(&self.context.request, &consumer.terms.subscribe.queue);
        let allowance = consumer.allowance(self.allowance());
        for _ in 0..partitions.unwrap_or(1) {
            self.feeds.push(consumer.subscribe(&self.context, allowance).into_future());
        }
        self.consumers.insert(self.last_id, consumer);
        self.last_id
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Consumer> {
        self.consumers.get(&id)
    }

    /// Returns a consumer, which the next flush looks at.
    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut Consumer> {
        let consumer = self.consumers.get_mut(&id)?;
        self.changed.insert(id);
        Some(consumer)
    }

    /// Returns all consumers, which the next flush looks at.
    pub(crate) fn all_mut(&mut self) -> impl Iterator<Item = &mut Consumer> {
        self.changed.extend(self.consumers.keys());
        self.consumers.values_mut()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.consumers.is_empty()
    }

    /// Returns how many more messages the channel's prefetch lets the client have.
    pub(crate) fn allowance(&self) -> u64 {
        self.prefetch_less(Consumer::unacked_count)
    }

    /// Notes a settlement. The messages of a stream that has ended are not the client's any more.
    pub(crate) fn settle(&mut self, run: TagRun, how: Settle) {
        if how != Settle::Ack
            && let Some(consumer) = self.consumers.get(&run.source.consumer)
        {
            self.sources.note_return(&consumer.terms.subscribe.queue);
        }
        if let Some(consumer) =
            self.get_mut(run.source.consumer).filter(|found| found.state != State::Released)
        {
            consumer.subscriptions[run.source.partition].settle(run.offsets, how);
        }
    }

    /// Sends settlements and credit, and reads on where a backlog has shrunk. Passes the consumers that can write.
    pub(crate) fn flush(&mut self, mut can_write: impl FnMut(u64)) {
        if self.changed.is_empty() {
            return;
        }
        if self.prefetch > 0 {
            self.changed.extend(self.consumers.keys());
        }
        let allowance = self.allowance();
        let beyond_backlogs =
            self.prefetch_less(|consumer| consumer.unacked_count() + consumer.backlog_count());
        while let Some(id) = self.changed.pop_first() {
            let Some(consumer) = self.consumers.get_mut(&id) else { continue };
            for subscription in &mut consumer.subscriptions {
                let is_full = subscription.is_full();
                self.feeds.extend(subscription.paused.take_if(|_| !is_full).map(Feed::into_future));
            }
            consumer.flush(Allowance { total: allowance, beyond_backlogs });
            consumer.record_stats(&self.context);
            if consumer.terms.tag.is_some()
                && consumer.backlog_count() > 0
                && consumer.allowance(allowance) > 0
            {
                can_write(id);
            }
        }
    }

    /// Sends the acks that a flush has left waiting. Returns the consumers that wait for answers.
    pub(crate) fn send_settlements(&mut self) -> Vec<u64> {
        let subscriptions = self.consumers.values_mut().flat_map(|consumer| &mut consumer.subscriptions);
        subscriptions.for_each(AmqpSubscription::send_settlements);
        self.consumers.iter().filter(|(_, consumer)| !consumer.is_answered()).map(|(id, _)| *id).collect()
    }

    /// Resumes reading a consumer's streams that owe an answer or are ending, regardless of their backlog. The credit
    /// bounds the deliveries that arrive first.
    pub(crate) fn read_on(&mut self, id: u64) {
        for subscription in self.consumers.get_mut(&id).into_iter().flat_map(|found| &mut found.subscriptions)
        {
            let is_read = !subscription.is_answered() || !subscription.is_full();
            self.feeds.extend(subscription.paused.take_if(|_| is_read).map(Feed::into_future));
        }
    }

    /// Waits for a response, the end of a stream, or the timer. Cancel-safe.
    pub(crate) fn next(&mut self) -> impl Future<Output = Event> {
        future::poll_fn(|cx| {
            if self.timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
                self.timer = None;
                return Poll::Ready(Event::Tick);
            }
            match self.feeds.poll_next_unpin(cx) {
                Poll::Ready(Some((Some(Ok(response)), feed))) => {
                    Poll::Ready(Event::Response(feed, Box::new(response)))
                }
                Poll::Ready(Some((end, feed))) => {
                    Poll::Ready(Event::End(feed.source, end.and_then(Result::err)))
                }
                Poll::Ready(None) | Poll::Pending => Poll::Pending,
            }
        })
    }

    /// Lets a tick come at this time, or before.
    pub(crate) fn wake_at(&mut self, at: Option<Instant>) {
        match (&mut self.timer, at) {
            (Some(timer), Some(at)) if at < timer.deadline() => timer.as_mut().reset(at),
            (None, Some(at)) => self.timer = Some(Box::pin(time::sleep_until(at))),
            _ => {}
        }
    }

    pub(crate) fn on_response(&mut self, feed: Feed, response: Charged<ConsumeResponse>, tags: &mut Tags) {
        let (source, partitions) = (feed.source, response.response.partitions as usize);
        self.adopt(source, &response.response, tags);
        let Some(consumer) = self.consumers.get_mut(&source.consumer) else { return };
        self.changed.insert(source.consumer);
        let subscription = &mut consumer.subscriptions[source.partition];
        let renew_at = subscription.on_response(response);
        if subscription.is_full() {
            subscription.paused = Some(feed);
        } else {
            self.feeds.push(feed.into_future());
        }
        while consumer.is_partitioned
            && consumer.state == State::Active
            && consumer.subscriptions.len() < partitions
        {
            self.feeds.push(consumer.subscribe(&self.context, 0).into_future());
        }
        let idle_at = consumer.terms.tag.is_none().then(|| Instant::now() + GETTER_IDLE_MAX);
        self.wake_at(renew_at);
        self.wake_at(idle_at);
    }

    /// Notes the end of a stream, which is a failure unless its consumer was released.
    pub(crate) fn on_end(&mut self, source: DeliverySource, error: Option<Error>) -> Option<Failure> {
        let consumer = self.get_mut(source.consumer)?;
        consumer.subscriptions[source.partition].has_ended = true;
        let failure = (consumer.state != State::Released).then(|| {
            let ended =
                || Error::new(ErrorKind::NotFound, Reason::QueueNotFound, "the queue has ended the consumer");
            let (terms, was_active) = (consumer.terms.clone(), consumer.state == State::Active);
            consumer.release();
            Failure { consumer: source.consumer, terms, was_active, error: error.unwrap_or_else(ended) }
        });
        if consumer.subscriptions.iter().all(|subscription| subscription.has_ended) {
            self.consumers.remove(&source.consumer);
            self.context.stats.lock().consumers.remove(&source.consumer);
        }
        self.read_on(source.consumer);
        failure
    }

    /// Renews leases, and ends the streams of `basic.get` that are no longer used.
    pub(crate) fn on_tick(&mut self, now: Instant) {
        let mut consumers = mem::take(&mut self.consumers);
        for consumer in consumers.values_mut().filter(|consumer| consumer.state != State::Released) {
            for subscription in &mut consumer.subscriptions {
                self.wake_at(subscription.renew(now));
            }
            if consumer.terms.tag.is_none() {
                if consumer.is_idle() && consumer.used_at + GETTER_IDLE_MAX <= now {
                    consumer.release();
                } else {
                    self.wake_at(Some(now + GETTER_IDLE_MAX));
                }
            }
        }
        self.consumers = consumers;
    }

    /// Moves the tags of messages that come again to the stream that has their leases now. The client has them still
    /// if their first stream came too late to a new leader.
    fn adopt(&mut self, source: DeliverySource, response: &ConsumeResponse, tags: &mut Tags) {
        // With AMQP 1.0 a delivery ends with its link, so no other link can take it over.
        if self.get(source.consumer).is_some_and(|consumer| consumer.terms.link_credit.is_some()) {
            return;
        }
        let again = response.deliveries.iter().filter(|delivery| History::of(delivery).is_redelivered);
        for offsets in again.map(offsets_of) {
            let Some(own) =
                self.consumers.get(&source.consumer).map(|own| &own.subscriptions[source.partition])
            else {
                return;
            };
            let Some(run) = own.run.filter(|_| !own.has_left) else { return };
            let mut adopted = Vec::new();
            for (&consumer, other) in &mut self.consumers {
                for (partition, subscription) in other.subscriptions.iter_mut().enumerate() {
                    let from = DeliverySource { consumer, partition };
                    if from != source && subscription.run == Some(run) {
                        adopted.extend(subscription.disown(offsets).into_iter().map(|part| (from, part)));
                    }
                }
            }
            for (from, part) in adopted {
                tags.repoint(from, part, source);
                self.changed.insert(from.consumer);
                if let Some(own) = self.consumers.get_mut(&source.consumer) {
                    own.subscriptions[source.partition].hold(part);
                }
            }
        }
    }

    /// Returns the channel's prefetch, minus the `count` of each consumer that it limits.
    fn prefetch_less(&self, count: impl Fn(&Consumer) -> u64) -> u64 {
        if self.prefetch == 0 {
            return u64::MAX;
        }
        let limited = self.consumers.values().filter(|consumer| consumer.is_limited());
        u64::from(self.prefetch).saturating_sub(limited.map(count).sum())
    }
}
