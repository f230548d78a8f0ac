//! The consuming half of a channel: consumers, `basic.get`, delivery tags, and their settlement.

use std::{
    collections::{BTreeMap, BTreeSet},
    future, mem,
    pin::pin,
    sync::Arc,
    task::Poll,
};

use bytes::Bytes;
use futures::{FutureExt as _, future::maybe_done};
use skein_amqp::{
    Code, Exception, Outgoing,
    protocol::basic::{self, AMQPMethod},
    types::ShortString,
};
use skein_node_core::offsets::OffsetSet;
use skein_node_service::{
    DeadLetterSources, Error, ErrorKind,
    subscription::{AmqpSubscription, Settle},
};
use skein_proto::{
    limits::CREDIT_MESSAGES_MAX,
    names::DIRECT_REPLY_TO,
    schema::node::{GroupRun, Reason, Subscribe, position::Position},
};
use tokio::time::Instant;

use super::replies::DirectReplies;
use crate::{
    consumers::{
        arguments::{self, Arguments},
        consumer::{Consumer, ConsumerSettings, State, subscribe_to},
        delivery_writer::DeliveryWriter,
        streams::{Event, Failure, Streams},
        tags::{LOST, TagRun, Tags, UnknownTag},
    },
    context::ChannelContext,
    counters::Count,
    exceptions::{Subject, refusal, rolled_back},
};

/// The library under Celery, which raises the prefetch of running consumers for each task that it holds until its time.
/// It does so with `global` only where the broker calls itself RabbitMQ.
const CHANGES_RUNNING_CONSUMERS: &str = "py-amqp";

/// From this many queues on, the idle streams of `basic.get` are closed before another is opened.
const CACHED_GETTERS_MAX: usize = 16;

/// The consumers of one channel.
pub(super) struct Consumers {
    context: ChannelContext,
    writer: DeliveryWriter,
    streams: Streams,
    tags: Tags,
    replies: DirectReplies,
    /// The consumers that are not cancelled.
    by_tag: BTreeMap<ShortString, u64>,
    /// The consumers that serve `basic.get`, by their queue. Some may have ended.
    getters: BTreeMap<String, u64>,
    /// The consumers that have something to write, and the one that wrote last.
    turns: BTreeSet<u64>,
    last_turn: u64,
    /// The prefetch of new consumers. 0: no limit.
    prefetch: u16,
    /// No delivery times out before this.
    deadline: Option<Instant>,
}

impl Consumers {
    pub(super) fn new(context: ChannelContext) -> Self {
        Self {
            writer: DeliveryWriter::new(&context),
            streams: Streams::new(context.clone()),
            tags: Tags::default(),
            replies: DirectReplies::new(context.clone()),
            by_tag: BTreeMap::new(),
            getters: BTreeMap::new(),
            turns: BTreeSet::new(),
            last_turn: 0,
            prefetch: 0,
            deadline: None,
            context,
        }
    }

    /// As with RabbitMQ, a prefetch for each consumer lifts the one for the channel.
    pub(super) fn qos(&mut self, qos: &basic::Qos) {
        self.streams.prefetch = if qos.global { qos.prefetch_count } else { 0 };
        if !qos.global {
            self.prefetch = qos.prefetch_count;
            self.context.stats.lock().channel.prefetch = qos.prefetch_count.into();
        }
        let changes_running = !qos.global && self.context.client.product == CHANGES_RUNNING_CONSUMERS;
        for consumer in self.streams.all_mut() {
            if changes_running {
                consumer.terms.prefetch = qos.prefetch_count;
            }
        }
        self.flush();
        self.writer.method(AMQPMethod::QosOk(basic::QosOk {}));
    }

    pub(super) async fn consume(&mut self, consume: basic::Consume) -> Result<(), Exception> {
        let basic::Consume { queue, consumer_tag: mut tag, no_ack, exclusive, nowait, arguments, .. } =
            consume;
        if tag.is_empty() {
            tag = ShortString::truncated(format!("amq.ctag-{}", self.context.env.random().name()));
        }
        if self.by_tag.contains_key(&tag) || self.replies.tag() == Some(tag.as_str()) {
            return Err(Exception::new(
                Code::NotAllowed,
                format_args!("attempt to reuse consumer tag '{tag}'"),
            ));
        }
        if queue.as_str() == DIRECT_REPLY_TO {
            self.replies.consume(tag.as_str(), no_ack)?;
        } else {
            let Arguments { priority, timeout, as_stream } = Arguments::parse(
                &arguments,
                queue.as_str(),
                self.context.vhost(),
                self.context.env.clock().wall_ms(),
            )?;
            let subscribe =
                Subscribe { priority, exclusive, name: tag.to_string(), ..subscribe_to(queue.as_str()) };
            let terms = ConsumerSettings {
                tag: Some(tag.clone()),
                subscribe,
                as_stream,
                no_ack,
                prefetch: self.prefetch,
                link_credit: None,
                timeout,
            };
            let id = Box::pin(self.open(terms)).await?;
            self.by_tag.insert(tag.clone(), id);
        }
        if !nowait {
            self.writer.method(AMQPMethod::ConsumeOk(basic::ConsumeOk { consumer_tag: tag }));
        }
        self.deliver();
        Ok(())
    }

    /// Ends the deliveries to a consumer. Those that are on their way are written if the socket and the prefetch let
    /// them, and given back otherwise.
    pub(super) async fn cancel(&mut self, cancel: basic::Cancel) -> Result<(), Exception> {
        let basic::Cancel { consumer_tag, nowait } = cancel;
        self.replies.cancel(consumer_tag.as_str());
        if let Some(id) = self.by_tag.remove(&consumer_tag) {
            self.deliver();
            self.streams.get_mut(id).into_iter().for_each(Consumer::cancel);
            loop {
                self.deliver();
                let Some(consumer) =
                    self.streams.get_mut(id).filter(|found| found.state == State::Cancelling)
                else {
                    break;
                };
                consumer.leave_backlog();
                consumer.subscriptions.iter_mut().for_each(AmqpSubscription::send_settlements);
                if consumer.is_answered() {
                    consumer.state = State::Cancelled;
                    break;
                }
                self.streams.read_on(id);
                let event = self.streams.next().await;
                self.on_event(event)?.map_or(Ok(()), |failure| self.on_failure(failure))?;
            }
            self.flush();
        }
        if !nowait {
            self.writer.method(AMQPMethod::CancelOk(basic::CancelOk { consumer_tag }));
        }
        Ok(())
    }

    pub(super) const fn dead_letter_sources(&mut self) -> &mut DeadLetterSources {
        &mut self.streams.sources
    }

    /// Sees the channel's earlier settlements and dead letters. It does not wait for the acks of earlier gets, which
    /// the leader takes in order: each get would take as long as a write.
    pub(super) async fn get(&mut self, get: basic::Get) -> Result<(), Exception> {
        self.drain_until(|consumer| match consumer.terms.tag {
            Some(_) => consumer.is_answered(),
            None => consumer.subscriptions.iter().all(AmqpSubscription::has_returned_all),
        })
        .await?;
        let queue = get.queue.as_str();
        let (service, request) = (Arc::clone(&self.context.service), Arc::clone(&self.context.request));
        // Begun before the poll, so that no publish slips between the two.
        let mut publishes = pin!(maybe_done(service.amqp().wait_for_publishes(&request, queue)));
        let _ = futures::poll!(publishes.as_mut());
        let mut id = self.poll_queue(queue).await?;
        if self.streams.get(id).is_none_or(|getter| getter.backlog_count() == 0) {
            publishes.as_mut().await;
            let sources = mem::take(&mut self.streams.sources);
            if service.amqp().await_dead_letters(&request, sources).await
                || publishes.take_output() == Some(true)
            {
                id = self.poll_queue(queue).await?;
            }
        }
        let Some(getter) = self.streams.get_mut(id).filter(|getter| getter.backlog_count() > 0) else {
            self.context.counters.add(Count::GotNothing, 1);
            self.writer.method(AMQPMethod::GetEmpty(basic::GetEmpty {}));
            return Ok(());
        };
        let ready_count: u64 = getter.subscriptions.iter().map(|subscription| subscription.ready_count).sum();
        let ready_count = u32::try_from(ready_count).unwrap_or(u32::MAX);
        // A client that is gone gets no answer, and its message is requeued when the channel closes.
        getter.terms.no_ack = get.no_ack && !self.context.output.is_sealed();
        let deadline =
            getter.write(&mut self.writer, &mut self.tags, 1, |message, out, framing, tag, redelivered| {
                message.encode_get_ok(out, framing, tag, redelivered, ready_count);
            });
        self.watch(deadline);
        self.flush();
        Ok(())
    }

    /// Notes an ack, a nack or a reject. It is sent at the next flush, or after the commit of its transaction.
    pub(super) fn settle(&mut self, tag: u64, multiple: bool, how: Settle) -> Result<(), Exception> {
        let apply = |run, how| carry_out(&mut self.streams, &self.context, run, how);
        self.tags.settle(tag, multiple, how, apply).map_err(|UnknownTag| {
            Exception::new(Code::PreconditionFailed, format_args!("unknown delivery tag {tag}"))
        })
    }

    /// Requeues all that is unacked. `answers` is false for `basic.recover-async`.
    pub(super) async fn recover(&mut self, requeue: bool, answers: bool) -> Result<(), Exception> {
        if !requeue {
            return Err(Exception::new(Code::NotImplemented, "requeue=false"));
        }
        self.tags.take_all().for_each(|run| self.streams.settle(run, Settle::Requeue));
        self.drain().await?;
        if answers {
            self.writer.method(AMQPMethod::RecoverOk(basic::RecoverOk {}));
        }
        Ok(())
    }

    pub(super) fn select_tx(&mut self) {
        self.tags.select_tx();
    }

    /// Carries out the settlements of the transaction, and waits until they are replicated.
    pub(super) async fn commit(&mut self) -> Result<(), Exception> {
        self.carry_out_committed();
        self.drain().await
    }

    /// Returns the transaction's acks for each queue, and whether those of messages that have left it may be skipped.
    /// That needs [`Self::check_leases`]: a message that no other consumer has had was purged or dropped.
    pub(super) fn uncommitted_acks(
        &self,
        are_leases_checked: bool,
    ) -> Result<Vec<(GroupRun, OffsetSet, bool)>, Exception> {
        let mut acks = BTreeMap::new();
        for acked in self.tags.uncommitted_acks() {
            if acked.source == LOST {
                return Err(rolled_back("it acks a message that was requeued when its consumer failed"));
            }
            // Without its stream, the queue or group was deleted or moved, and nothing is left to ack.
            let consumer =
                self.streams.get(acked.source.consumer).filter(|found| found.state != State::Released);
            let Some(subscription) = consumer.map(|found| &found.subscriptions[acked.source.partition])
            else {
                continue;
            };
            let Some(run) = subscription.run else { continue };
            let (_, messages, may_skip) = acks
                .entry((run.queue_id, run.group_id, run.seek_count))
                .or_insert((run, OffsetSet::new(), are_leases_checked));
            messages.insert(acked.offsets);
            *may_skip &= subscription.is_sole_holder(acked.offsets);
        }
        Ok(acks.into_values().collect())
    }

    /// Learns from the leaders which leases and streams have ended.
    pub(super) async fn check_leases(&mut self) -> Result<(), Exception> {
        for subscription in self.streams.all_mut().flat_map(|consumer| &mut consumer.subscriptions) {
            subscription.extend_leases();
        }
        self.drain().await
    }

    /// Carries out the nacks and rejects of a transaction that has committed. Its acks only end their leases.
    pub(super) async fn on_committed(&mut self) -> Result<(), Exception> {
        self.carry_out_committed();
        self.drain_until(|consumer| consumer.subscriptions.iter().all(AmqpSubscription::has_returned_all))
            .await
    }

    pub(super) fn rollback(&mut self) {
        self.tags.rollback();
    }

    /// Sends the acks and nacks since the last call, as one settlement for each stream.
    pub(super) fn flush(&mut self) {
        self.streams.flush(|id| {
            self.turns.insert(id);
        });
    }

    /// Waits for something to do, and does it. Cancel-safe.
    pub(super) async fn progress(&mut self) -> Result<(), Exception> {
        let Self { writer, replies, turns, streams, .. } = self;
        let writable = async {
            writer.ready().await;
            future::poll_fn(|cx| match replies.poll_next(cx) {
                Poll::Pending if !turns.is_empty() => Poll::Ready(None),
                reply => reply.map(Some),
            })
            .await
        };
        let (reply, event) = tokio::select! {
            biased;
            reply = writable => (reply, None),
            event = streams.next() => (None, Some(event)),
        };
        if let Some(reply) = reply {
            self.context.request.count_outbound(1);
            self.write_reply(&reply);
        }
        if let Some(event) = event {
            self.on_event(event)?.map_or(Ok(()), |failure| self.on_failure(failure))?;
        }
        self.deliver();
        Ok(())
    }

    /// Waits until all that the client has settled is replicated, so that the next call sees it.
    pub(super) async fn drain(&mut self) -> Result<(), Exception> {
        self.drain_until(Consumer::is_answered).await
    }

    /// Cancels the consumers, requeues unacked messages, and waits until that is done. Writes nothing.
    pub(super) async fn close(&mut self) {
        if let Some(tag) = self.replies.tag().map(str::to_owned) {
            self.replies.cancel(&tag);
        }
        (self.by_tag, self.getters, self.turns, self.tags) = Default::default();
        self.streams.all_mut().for_each(Consumer::release);
        self.flush();
        while !self.streams.is_empty() {
            let event = self.streams.next().await;
            // Neither fails: no tag is left to time out, and all streams are meant to end.
            drop(self.on_event(event));
        }
    }

    async fn drain_until(&mut self, is_done: fn(&Consumer) -> bool) -> Result<(), Exception> {
        self.flush();
        for id in self.streams.send_settlements() {
            if let Some(failure) = self.run_until(id, is_done).await? {
                self.on_failure(failure)?;
            }
        }
        self.flush();
        Ok(())
    }

    fn carry_out_committed(&mut self) {
        for (_, run, how) in self.tags.commit() {
            carry_out(&mut self.streams, &self.context, run, how);
        }
    }

    /// Adds a consumer, and waits until its leaders have taken it.
    async fn open(&mut self, terms: ConsumerSettings) -> Result<u64, Exception> {
        let mut id = self.streams.add(terms.clone());
        let mut failure = self.run_until(id, Consumer::is_answered).await?;
        if failure.as_ref().is_some_and(|failure| failure.is_of_other_kind(&self.context)) {
            id = self.streams.add(terms.clone());
            failure = self.run_until(id, Consumer::is_answered).await?;
        }
        let (ChannelContext { service, request, client, .. }, queue) =
            (&self.context, &terms.subscribe.queue);
        if let Some(Failure { error, .. }) = failure {
            return Err(refusal(&error, &self.context, Subject::Queue(queue)));
        }
        if let Some(consumer) = self.streams.get_mut(id) {
            let of_queue = || service.amqp().consumer_timeout(request, queue);
            consumer.terms.timeout = terms.timeout.or_else(of_queue).or(client.consumer_timeout);
            consumer.counts_deliveries = service.amqp().is_quorum_queue(request, queue);
            // Only now, so that a client without permission learns nothing about the queue.
            arguments::check_stream(consumer, self.context.vhost())?;
            if let Some(options) = &mut consumer.terms.as_stream {
                // For partitions that are added later.
                options.start = Some(Position::Offset(0));
            }
        }
        Ok(id)
    }

    /// Polls a queue, and returns the getter whose backlog has the message, if there was one.
    async fn poll_queue(&mut self, queue: &str) -> Result<u64, Exception> {
        let cached = self.getters.get(queue).copied();
        let cached =
            cached.filter(|id| self.streams.get(*id).is_some_and(|getter| getter.state == State::Active));
        // A stream that was kept may belong to a queue of this name that is gone.
        if let Some(id) = cached
            && self.poll(id).await?.is_ok()
        {
            return Ok(id);
        }
        let id = Box::pin(self.open_getter(queue)).await?;
        self.poll(id).await?.map_err(|error| refusal(&error, &self.context, Subject::Queue(queue)))?;
        Ok(id)
    }

    async fn open_getter(&mut self, queue: &str) -> Result<u64, Exception> {
        if self.getters.len() >= CACHED_GETTERS_MAX {
            self.getters.retain(|_, id| {
                let Some(getter) = self.streams.get_mut(*id) else { return false };
                if getter.is_idle() {
                    getter.release();
                }
                getter.state == State::Active
            });
        }
        let subscribe = Subscribe { polls: true, name: "basic.get".to_owned(), ..subscribe_to(queue) };
        let id = self
            .open(ConsumerSettings {
                tag: None,
                subscribe,
                as_stream: None,
                no_ack: false,
                prefetch: 0,
                link_credit: None,
                timeout: None,
            })
            .await?;
        self.getters.insert(queue.to_owned(), id);
        Ok(id)
    }

    /// Asks the partitions in turn, until one has put a message into the getter's backlog.
    async fn poll(&mut self, id: u64) -> Result<Result<(), Error>, Exception> {
        let mut empty_count = 0;
        while let Some(getter) = self.streams.get_mut(id)
            && getter.backlog_count() == 0
            && empty_count < getter.subscriptions.len()
        {
            if getter.unacked_count() >= CREDIT_MESSAGES_MAX.into() {
                let text =
                    format!("the channel has {CREDIT_MESSAGES_MAX} unacked messages of this queue; ack some");
                return Err(Exception::new(Code::PreconditionFailed, text));
            }
            let partition = (getter.next_partition + empty_count) % getter.subscriptions.len();
            let received_count = getter.subscriptions[partition].received_count;
            getter.used_at = Instant::now();
            getter.subscriptions[partition].poll();
            let is_polled = |getter: &Consumer| !getter.subscriptions.iter().any(AmqpSubscription::is_asking);
            if let Some(failure) = self.run_until(id, is_polled).await? {
                return Ok(Err(failure.error));
            }
            // A message that the client has already is left out, and does not show that there is no other.
            let is_empty =
                |getter: &Consumer| getter.subscriptions[partition].received_count == received_count;
            empty_count += usize::from(self.streams.get(id).is_some_and(is_empty));
        }
        Ok(Ok(()))
    }

    /// Runs the streams, without writing deliveries, until a consumer is done or has failed.
    async fn run_until(
        &mut self,
        id: u64,
        is_done: fn(&Consumer) -> bool,
    ) -> Result<Option<Failure>, Exception> {
        while self.streams.get(id).is_some_and(|consumer| !is_done(consumer)) {
            self.streams.read_on(id);
            let event = self.streams.next().await;
            match self.on_event(event)? {
                Some(failure) if failure.consumer == id => return Ok(Some(failure)),
                Some(failure) => self.on_failure(failure)?,
                None => {}
            }
        }
        Ok(None)
    }

    /// Handles an event and, for a consumer of many partitions, further ones that are ready.
    fn on_event(&mut self, event: Event) -> Result<Option<Failure>, Exception> {
        let consumer = match &event {
            Event::Response(feed, _) => self.streams.get(feed.source.consumer),
            _ => None,
        };
        let mut further = 1..consumer.map_or(1, Consumer::partitions_at_once);
        let mut failure = self.on_one_event(event)?;
        while failure.is_none()
            && further.next().is_some()
            && let Some(event) = self.streams.next().now_or_never()
        {
            failure = self.on_one_event(event)?;
        }
        Ok(failure)
    }

    fn on_one_event(&mut self, event: Event) -> Result<Option<Failure>, Exception> {
        match event {
            Event::Response(feed, response) => self.streams.on_response(feed, *response, &mut self.tags),
            Event::End(source, error) => {
                let failure = self.streams.on_end(source, error);
                if failure.as_ref().is_some_and(|failure| !voids_deliveries(&failure.error)) {
                    self.tags.mark_lost(source.consumer);
                }
                return Ok(failure);
            }
            Event::Tick => {
                let now = Instant::now();
                self.streams.on_tick(now);
                self.check_timeout(now)?;
            }
        }
        Ok(None)
    }

    /// Tells the client that a consumer has ended. Its tags stay valid, and settle nothing.
    fn on_failure(&mut self, failure: Failure) -> Result<(), Exception> {
        let Failure { terms, was_active, error, .. } = failure;
        let Some(consumer_tag) = terms.tag.filter(|_| was_active) else { return Ok(()) };
        self.by_tag.remove(&consumer_tag);
        let is_cancelled = voids_deliveries(&error) || error.reason_code() == Some(Reason::ConsumerExclusive);
        if !is_cancelled {
            return Err(refusal(&error, &self.context, Subject::Queue(&terms.subscribe.queue)));
        }
        if self.context.client.capabilities.consumer_cancel_notify {
            self.writer.method(AMQPMethod::Cancel(basic::Cancel { consumer_tag, nowait: true }));
        }
        Ok(())
    }

    /// Writes deliveries for as long as the socket takes them.
    fn deliver(&mut self) {
        self.flush();
        while let Some(&id) = self.turns.range(self.last_turn + 1..).next().or(self.turns.first())
            && self.writer.is_ready()
        {
            self.turns.remove(&id);
            let channel_allowance = self.streams.allowance();
            let Some(consumer) = self.streams.get_mut(id) else { continue };
            let allowance = consumer.allowance(channel_allowance).min(consumer.backlog_count());
            let Some(consumer_tag) = consumer.terms.tag.clone().filter(|_| allowance > 0) else { continue };
            let (end_tag, mut deadline) = (self.tags.next() + allowance, None);
            for _ in 0..consumer.partitions_at_once() {
                let left = end_tag - self.tags.next();
                let timeout_at = consumer.write(
                    &mut self.writer,
                    &mut self.tags,
                    left,
                    |message, out, framing, tag, again| {
                        message.encode_deliver(out, framing, consumer_tag.as_str(), tag, again);
                    },
                );
                deadline = deadline.or(timeout_at);
                if self.tags.next() >= end_tag || !self.writer.is_ready() {
                    break;
                }
            }
            if consumer.backlog_count() > 0 {
                self.turns.insert(id);
            }
            self.last_turn = id;
            self.watch(deadline);
        }
        self.flush();
    }

    fn write_reply(&mut self, reply: &Bytes) {
        let (consumer_tag, tag) = (self.replies.tag().unwrap_or_default(), self.tags.next());
        self.tags.skip(1);
        self.context.counters.add(Count::DeliveredWithoutAck, 1);
        self.writer.messages(|out, framing| {
            Outgoing::of(reply).encode_deliver(out, framing, consumer_tag, tag, false);
            None
        });
    }

    /// Makes sure that the consumer timeout is checked at this time.
    fn watch(&mut self, deadline: Option<Instant>) {
        self.deadline = self.deadline.into_iter().chain(deadline).min();
        self.streams.wake_at(self.deadline);
    }

    fn check_timeout(&mut self, now: Instant) -> Result<(), Exception> {
        let mut next = mem::take(&mut self.deadline);
        if next.is_some_and(|at| at <= now) {
            let first = self.tags.first_deadline();
            if let Some((_, timeout)) = first.filter(|(at, _)| *at <= now) {
                let text = format!(
                    "delivery acknowledgement on channel {} timed out. Timeout value used: {} ms. Ack sooner, or raise \
                     the queue's x-consumer-timeout",
                    self.context.number,
                    timeout.as_millis()
                );
                return Err(Exception::new(Code::PreconditionFailed, text));
            }
            next = first.map(|(at, _)| at);
        }
        self.watch(next);
        Ok(())
    }
}

/// Carries out a settlement of the client.
fn carry_out(streams: &mut Streams, context: &ChannelContext, run: TagRun, how: Settle) {
    context.counters.add(Count::Acked, if how == Settle::Ack { run.offsets.count } else { 0 });
    streams.settle(run, how);
}

/// Whether a stream has ended because its queue or group was deleted, or its group was moved.
fn voids_deliveries(error: &Error) -> bool {
    error.kind() == ErrorKind::NotFound || error.reason_code() == Some(Reason::GroupMoved)
}
