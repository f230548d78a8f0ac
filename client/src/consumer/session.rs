//! Keeps a consumer's stream open: subscribes at the leader, receives deliveries, sends settlements, and reconnects.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
    time::Duration,
};

use futures::{Stream, future};
use skein_proto::{
    broker::Reason,
    ids::ShardId,
    runtime::WhenWoken,
    schema::node::{self, consume_request::Request},
};
use tokio::{
    sync::watch,
    time::{self, Instant, Interval, MissedTickBehavior},
};
use tonic::{Code, Status};

use super::{
    CLOSE_TIMEOUT, ConsumerBuilder,
    partition_stream::{Shared, wake},
};
use crate::{
    client::Client,
    error::{Cause, ConsumeError},
    retry::Backoff,
    route_watch::{BetterRoute, RouteWatch},
    topology::Topology,
    unary::broker,
};

/// After this many failures, nodes other than the leader are tried. Moving a consumer later costs redelivery, so it
/// waits for a leader to be elected first: five waits add up to 75-150 ms, and an election takes less.
const FORWARD_FROM: u32 = 5;

/// How many times a lease is extended within its duration. This tolerates two late extensions.
const EXTENSIONS_PER_LEASE: u32 = 3;

/// The task behind one consumer.
pub(super) struct ConsumerSession {
    client: Client,
    subscribe: node::Subscribe,
    shard: ShardId,
    shared: Arc<Shared>,
    topology: watch::Receiver<Topology>,
    backoff: Backoff,
    /// Whether the leases of all unacked messages are extended, and not only those of unread messages.
    extends_all: bool,
    /// The queue's lease duration, in milliseconds.
    lease_ms: u32,
    extensions: Option<Interval>,
}

impl ConsumerSession {
    pub(super) fn new(settings: ConsumerBuilder, shard: ShardId, shared: Arc<Shared>) -> Self {
        let ConsumerBuilder {
            client,
            queue,
            group,
            credit_messages,
            credit_bytes,
            priority,
            auto_extend,
            exclusive,
            name,
        } = settings;
        let credit = node::Credit { messages: credit_messages, bytes: credit_bytes };
        let subscribe = node::Subscribe {
            queue,
            group,
            credit: Some(credit),
            priority,
            name,
            exclusive,
            ..node::Subscribe::default()
        };
        let topology = client.router().subscribe();
        Self {
            client,
            subscribe,
            shard,
            shared,
            topology,
            backoff: Backoff::default(),
            extends_all: auto_extend,
            lease_ms: 0,
            extensions: None,
        }
    }

    /// Runs until the consumer is closed and its acks are answered, or until an error that cannot be retried.
    pub(super) async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let is_in_time = {
            let mut going_on = std::pin::pin!(self.go_on());
            tokio::select! {
                () = &mut going_on => return,
                () = WhenWoken::new(shared.closing.notified()) => {}
            }
            let is_over = shared.lock().is_over_between_streams();
            !is_over && time::timeout(CLOSE_TIMEOUT, going_on).await.is_ok()
        };
        if !is_in_time {
            tracing::trace!(name: "suspended", target: "leases", consumer = %self.subscribe.name, "leases suspended");
            self.lose(&closed());
        }
    }

    /// Runs a stream, and opens another one whenever it ends.
    async fn go_on(&mut self) {
        loop {
            let renewals = self.client.router().security().renewals();
            let cause = self.stream().await;
            self.shared.interruptions.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(queue = self.subscribe.queue, %cause, "the consume stream ended");
            tracing::trace!(name: "suspended", target: "leases", consumer = %self.subscribe.name, "leases suspended");
            if self.shared.lock().is_over() {
                return self.lose(&cause);
            }
            if cause.reason == Reason::GroupMoved {
                // The group was moved: this consumer's deliveries are invalid, and delivery continues from the group's
                // new position.
                self.lose(&cause);
                continue;
            }
            if !cause.is_retryable() && !self.client.router().security().is_renewed_since(renewals, &cause) {
                self.lose(&cause);
                let reader = self.shared.lock().fail(ConsumeError::NotAccepted(cause));
                return wake(reader);
            }
            let sender = self.shared.lock().suspend();
            wake(sender);
            self.wait().await;
        }
    }

    fn lose(&self, cause: &Cause) {
        let (answers, sender) = self.shared.lose(cause);
        answers.publish();
        wake(sender);
    }

    /// Runs one stream, from connecting to its end, and returns why it ended.
    async fn stream(&mut self) -> Cause {
        if self.shard == ShardId::CATALOG {
            // This partition was added later. Find its shard first: moving to its leader with unacked messages would
            // lose leases.
            match self.client.shard_of(&self.subscribe.queue).await {
                Ok(shard) => self.shard = shard,
                Err(error) if error.cause().bars_connection() => return error.cause().clone(),
                Err(error) => return unavailable(&format!("the partition is not found yet: {error}")),
            }
        }
        let router = self.client.router();
        let mut opening_permit = Some(router.opening_permit(self.shard).await);
        self.topology.mark_unchanged();
        let Some(route) = router.route(self.shard, self.backoff.attempt(), FORWARD_FROM) else {
            return unavailable("the shard has no leader now");
        };
        let mut overdue = std::pin::pin!(route.overdue());
        let mut route_watch = RouteWatch::new(&self.client, self.shard, &route);
        let mut has_direct_route = false;
        let requests = Requests::begin(Arc::clone(&self.shared), self.subscribe.clone());
        let mut broker = broker(route.channel.clone());
        let mut opening = std::pin::pin!(broker.consume(requests));
        let mut responses = loop {
            tokio::select! {
                opened = &mut opening => match opened {
                    Ok(responses) => break responses.into_inner(),
                    Err(status) => return Cause::of_node(&route.address, &status),
                },
                cause = &mut overdue => return cause,
                better = route_watch.better(&self.client, &mut self.topology, self.shard) => match better {
                    BetterRoute::NewLeader | BetterRoute::Detour => return self.moved(),
                    BetterRoute::Direct => has_direct_route = true,
                },
            }
        };
        // A new partition takes the stream at once, and subscribes it only once the older ones are read.
        let mut is_subscribed = false;
        loop {
            let is_open = opening_permit.is_none();
            // Move to the leader only when that causes no message to be delivered again.
            if has_direct_route && is_subscribed && self.drain() {
                return self.moved();
            }
            tokio::select! {
                response = responses.message() => match response {
                    Ok(Some(response)) => {
                        opening_permit = None;
                        is_subscribed |= response.subscribed.is_some();
                        self.on_response(response);
                    }
                    Ok(None) => return unavailable("the node ended the stream"),
                    Err(status) => return Cause::from_status(&status),
                },
                () = next_tick(&mut self.extensions), if is_open => {
                    let sender = self.shared.extend_leases(self.extends_all);
                    wake(sender);
                }
                cause = &mut overdue, if !is_open => return cause,
                better = route_watch.better(&self.client, &mut self.topology, self.shard) => match better {
                    BetterRoute::NewLeader | BetterRoute::Detour => return self.moved(),
                    BetterRoute::Direct => has_direct_route = true,
                },
            }
        }
    }

    fn drain(&self) -> bool {
        let (is_drained, sender) = self.shared.lock().drain();
        wake(sender);
        is_drained
    }

    fn moved(&mut self) -> Cause {
        // The current leader is then tried first, and directly.
        self.backoff.reset();
        unavailable("another node serves the queue now")
    }

    fn on_response(&mut self, response: node::ConsumeResponse) {
        self.backoff.reset();
        if response.partitions > self.shared.partitions.load(Ordering::Relaxed) {
            self.shared.partitions.store(response.partitions, Ordering::Relaxed);
            let reader = self.shared.lock().take_reader();
            wake(reader);
        }
        if let Some(subscribed) = &response.subscribed {
            for node::OffsetRange { first, count } in &subscribed.resumed {
                let consumer = &self.subscribe.name;
                tracing::trace!(name: "resumed", target: "leases", %consumer, first, count, "leases resumed");
            }
            self.shard = ShardId::new(subscribed.shard_id);
            self.client.router().remember_shard(&self.subscribe.queue, self.shard);
            self.lease_ms = subscribed.lease_ms;
            self.extensions = extensions(self.lease_ms);
        }
        if response.lease_ms > 0 && response.lease_ms != self.lease_ms {
            self.lease_ms = response.lease_ms;
            self.extensions = extensions(self.lease_ms);
            // Messages that came just before may have the new lease already.
            self.extensions.iter_mut().for_each(Interval::reset_immediately);
        }
        let (answers, wakers) = self.shared.receive(response);
        answers.publish();
        wakers.into_iter().for_each(wake);
    }

    async fn wait(&mut self) {
        let deadline = Instant::now() + self.backoff.next_delay(rand::random());
        tokio::select! {
            () = time::sleep_until(deadline) => {}
            _ = self.topology.changed() => self.backoff.reset(),
        }
    }
}

/// Returns the timer for extending leases of this length.
fn extensions(lease_ms: u32) -> Option<Interval> {
    let every = Duration::from_millis(lease_ms.into()) / EXTENSIONS_PER_LEASE;
    let mut extensions = (!every.is_zero()).then(|| time::interval_at(Instant::now() + every, every))?;
    extensions.set_missed_tick_behavior(MissedTickBehavior::Delay);
    Some(extensions)
}

async fn next_tick(interval: &mut Option<Interval>) {
    match interval {
        Some(interval) => drop(interval.tick().await),
        None => future::pending().await,
    }
}

fn unavailable(sentence: &str) -> Cause {
    Cause::from_status(&Status::new(Code::Unavailable, sentence))
}

fn closed() -> Cause {
    unavailable("the consumer was closed")
}

/// The requests of one stream. They are taken from the inbox only when the connection is writable, so that acks are
/// coalesced while it is not.
struct Requests {
    shared: Arc<Shared>,
    stream: u64,
    credit: node::Credit,
    subscribe: Option<node::Subscribe>,
}

impl Requests {
    fn begin(shared: Arc<Shared>, mut subscribe: node::Subscribe) -> Self {
        let (stream, resume) = shared.lock().begin_stream();
        subscribe.resume = resume;
        Self { shared, stream, credit: subscribe.credit.unwrap_or_default(), subscribe: Some(subscribe) }
    }
}

impl Stream for Requests {
    type Item = node::ConsumeRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let request = |request| Some(node::ConsumeRequest { request: Some(request) });
        if let Some(subscribe) = self.subscribe.take() {
            return Poll::Ready(request(Request::Subscribe(subscribe)));
        }
        let mut inbox = self.shared.lock();
        if inbox.take_cancel(self.stream) {
            return Poll::Ready(request(Request::Cancel(node::Cancel {})));
        }
        if let Some(draining) = inbox.take_handover(self.stream, self.credit) {
            return Poll::Ready(request(draining));
        }
        inbox.poll_send(self.stream, cx.waker()).map(|settle| match settle {
            Some(settle) => request(Request::Settle(settle)),
            None => inbox.take_leave(self.stream).and_then(|leave| request(Request::Leave(leave))),
        })
    }
}
