//! Keeps a producer's stream open: connects to the leader, sends batches, receives confirms, and reconnects.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::Stream;
use skein_proto::{
    broker::Reason,
    ids::{ProducerId, Sequence, ShardId},
    node::{self, publish_request::Request},
    runtime::WhenWoken,
};
use tokio::{
    sync::watch,
    time::{self, Instant, Sleep},
};
use tonic::{Code, Status};

use super::{
    CLOSE_TIMEOUT,
    batcher::{Settled, UnexpectedConfirm},
    partition_stream::Shared,
    partitioner::Partitioner,
    rate_quota,
};
use crate::{
    client::Client, error::Cause, retry::Backoff, route_watch::RouteWatch, topology::Topology, unary::broker,
};

/// After this many failures, nodes other than the leader are tried. One is enough: moving a producer costs nothing.
const FORWARD_FROM: u32 = 1;

/// How many times per delivery timeout to check for expired messages. The next two constants bound the interval.
const EXPIRY_CHECKS: u32 = 20;
const EXPIRY_CHECK_INTERVAL_MAX: Duration = Duration::from_millis(250);
const EXPIRY_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(1);

const NO_LEADER: &str = "the shard has no leader now";

/// The task behind one producer.
pub(super) struct ProducerSession {
    client: Client,
    destination: Destination,
    shard: ShardId,
    shared: Arc<Shared>,
    topology: watch::Receiver<Topology>,
    backoff: Backoff,
    delivery_timeout: Duration,
    expiry_check_interval: Duration,
    /// The streams to all partitions, if the destination is one of them.
    partitioner: Option<Arc<Partitioner>>,
}

/// The destination of a producer.
#[derive(Debug, Clone, Default)]
pub(super) struct Destination {
    /// The name of the queue or topic.
    pub(super) name: String,
    /// See [`ProducerBuilder::mandatory`](super::ProducerBuilder::mandatory).
    pub(super) mandatory: bool,
    /// As in [`node::PublishOpen`].
    pub(super) to_topic: bool,
    pub(super) queue_id: u64,
    /// The number of the partition, and how many there are; both 0 if the destination is not a partition.
    pub(super) partition: u32,
    pub(super) partitions: u32,
}

/// Why a stream is over.
#[derive(Debug)]
enum End {
    /// The producer is closed and everything is settled, and the node does not end the stream.
    Finished,
    /// There is a better route. Unconfirmed batches are resent, and stored once.
    Moved,
    /// The messages that it carried have timed out.
    Expired,
    Failed(Cause),
}

impl ProducerSession {
    pub(super) fn new(
        client: Client,
        destination: Destination,
        shard: ShardId,
        shared: Arc<Shared>,
        delivery_timeout: Duration,
        partitioner: Option<Arc<Partitioner>>,
    ) -> Self {
        let topology = client.router().subscribe();
        let expiry_check_interval =
            (delivery_timeout / EXPIRY_CHECKS).clamp(EXPIRY_CHECK_INTERVAL_MIN, EXPIRY_CHECK_INTERVAL_MAX);
        Self {
            client,
            destination,
            shard,
            shared,
            topology,
            backoff: Backoff::default(),
            delivery_timeout,
            expiry_check_interval,
            partitioner,
        }
    }

    /// Runs until the producer is closed and all accepted messages are settled.
    pub(super) async fn run(mut self) {
        loop {
            let renewals = self.client.router().security().renewals();
            let end = self.stream_until_expiry().await;
            self.end_stream();
            match end {
                End::Finished => return,
                _ if self.shared.lock().is_finished() => return,
                // The current leader is then tried first, and directly.
                End::Moved => self.backoff.reset(),
                End::Expired => {}
                End::Failed(cause) if self.client.router().security().is_renewed_since(renewals, &cause) => {}
                End::Failed(cause) if cause.is_denial() => {
                    tracing::debug!(destination = self.destination.name, %cause, "the producer is denied");
                    let settled = self.shared.lock().refuse(&cause);
                    return publish(&self.shared, settled);
                }
                End::Failed(cause) => self.on_failed(cause).await,
            }
        }
    }

    /// Ends the last stream, and wakes the task that sends on it. While that task waits, the stream is only half
    /// closed, and the node keeps it open.
    fn end_stream(&self) {
        let sender = {
            let mut batcher = self.shared.lock();
            batcher.end_stream();
            batcher.take_sender()
        };
        if let Some(sender) = sender {
            sender.wake();
        }
    }

    async fn stream_until_expiry(&mut self) -> End {
        let shared = Arc::clone(&self.shared);
        let held_back = rate_quota::wait_out(self.client.clone(), &shared, self.delivery_timeout);
        let expiry = check_expiry(&shared, self.expiry_check_interval);
        let timers = WhenWoken::new(async {
            tokio::select! {
                never = held_back => match never {},
                end = expiry => end,
            }
        });
        tokio::select! {
            end = self.stream() => end,
            end = timers => end,
        }
    }

    /// Runs one stream, from connecting to its end.
    async fn stream(&mut self) -> End {
        let router = self.client.router();
        self.topology.mark_unchanged();
        let Some(route) = router.route(self.shard, self.backoff.attempt(), FORWARD_FROM) else {
            return End::Failed(no_leader());
        };
        let mut route_watch = RouteWatch::new(&self.client, self.shard, &route);
        let mut overdue = std::pin::pin!(route.overdue());
        let requests = Requests::begin(Arc::clone(&self.shared), &self.destination);
        let mut broker = broker(route.channel.clone());
        let mut opening = std::pin::pin!(broker.publish(requests));
        let mut responses = tokio::select! {
            opened = &mut opening => match opened {
                Ok(responses) => responses.into_inner(),
                Err(status) => return End::Failed(Cause::of_node(&route.address, &status)),
            },
            cause = &mut overdue => return End::Failed(cause),
            _ = route_watch.better(&self.client, &mut self.topology, self.shard) => return End::Moved,
        };
        self.shared.lock().accepted();
        let mut is_open = false;
        loop {
            tokio::select! {
                response = responses.message() => match response {
                    Ok(Some(response)) => {
                        is_open = true;
                        if let Err(unexpected) = self.on_response(&response) {
                            return End::Failed(Cause::from_status(&Status::internal(unexpected.to_string())));
                        }
                    }
                    Ok(None) => return End::Failed(stream_ended()),
                    Err(status) => return End::Failed(Cause::from_status(&status)),
                },
                cause = &mut overdue, if !is_open => return End::Failed(cause),
                _ = route_watch.better(&self.client, &mut self.topology, self.shard) => return End::Moved,
            }
        }
    }

    fn on_response(&mut self, response: &node::PublishResponse) -> Result<(), UnexpectedConfirm> {
        // A topic's stream is open before any of its queues has been asked.
        if !response.opened.as_ref().is_some_and(|opened| opened.is_topic) {
            self.backoff.reset();
        }
        let mut settled = Settled::default();
        let (taken, waker) = {
            let mut batcher = self.shared.lock();
            if let Some(opened) = &response.opened {
                batcher.opened(opened);
                self.shared.capacity.notify_waiters();
                self.client.router().note_accepted();
                self.shard = ShardId::new(opened.shard_id);
                self.client.router().remember_shard(&self.destination.name, self.shard);
            }
            if let Some(last) = response.confirms.last() {
                let now = Instant::now();
                batcher.note_progress(now);
                batcher.pacer.note_confirmed(Sequence::new(last.sequence), now);
            }
            let taken =
                response.confirms.iter().try_for_each(|confirm| batcher.confirm(confirm, &mut settled));
            let waker = if batcher.is_finished() { batcher.close() } else { batcher.waker_if_sendable() };
            (taken, waker)
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        publish(&self.shared, settled);
        taken
    }

    async fn on_failed(&mut self, cause: Cause) {
        tracing::debug!(destination = self.destination.name, %cause, "the publish stream ended");
        let is_repartitioned = cause.reason == Reason::PartitionsChanged && self.repartition().await;
        if is_repartitioned {
            return self.backoff.reset();
        }
        if !cause.is_retryable() && cause.reason != Reason::PartitionsChanged {
            let settled = self.shared.lock().refuse(&cause);
            publish(&self.shared, settled);
        }
        // A node waits about as long for a leader as this client waits for the node, so the client may time out before
        // the node reports the reason.
        let is_leaderless =
            cause.reason == Reason::Unspecified && self.client.router().leader(self.shard).is_none();
        let cause =
            if is_leaderless { Cause::new(Code::Unavailable, Reason::NoLeader, NO_LEADER) } else { cause };
        self.shared.lock().note_failure(cause);
        let deadline = Instant::now() + self.backoff.next_delay(rand::random());
        loop {
            let check = Instant::now() + self.expiry_check_interval;
            tokio::select! {
                () = time::sleep_until(deadline) => return,
                _ = self.topology.changed() => {
                    self.backoff.reset();
                    return;
                }
                () = time::sleep_until(check) => { expire(&self.shared, Instant::now()); }
            }
        }
    }
}

impl ProducerSession {
    /// Distributes refused messages again over the current partitions. Returns `false` if no new partitions are known.
    async fn repartition(&mut self) -> bool {
        let Some(partitioner) = &self.partitioner else { return false };
        match partitioner.repartition(self.destination.partition).await {
            Ok(Some(partitions)) => {
                self.destination.partitions = partitions;
                true
            }
            Ok(None) => false,
            Err(error) => {
                let destination = &self.destination.name;
                tracing::debug!(destination, %error, "cannot see how many partitions there are");
                false
            }
        }
    }
}

/// Fails messages that time out. Returns when a timeout or the end of the producer requires the stream to end.
async fn check_expiry(shared: &Shared, interval: Duration) -> End {
    let mut checks = time::interval(interval);
    checks.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
    let mut finished_since = None;
    loop {
        let now = checks.tick().await;
        if expire(shared, now) {
            return End::Expired;
        }
        let is_finished = shared.lock().is_finished();
        if is_finished && now - *finished_since.get_or_insert(now) >= CLOSE_TIMEOUT {
            return End::Finished;
        }
    }
}

fn expire(shared: &Shared, now: Instant) -> bool {
    let (settled, stream_is_over) = shared.lock().expire(now);
    publish(shared, settled);
    stream_is_over
}

fn publish(shared: &Shared, settled: Settled) {
    if !settled.is_empty() {
        settled.publish();
        shared.capacity.notify_waiters();
    }
}

fn no_leader() -> Cause {
    Cause::from_status(&Status::new(Code::Unavailable, NO_LEADER))
}

fn stream_ended() -> Cause {
    Cause::from_status(&Status::new(Code::Unavailable, "the node ended the stream"))
}

/// The requests of one stream. They are taken from the batcher only when the connection is writable, so that batches
/// grow while it is not.
struct Requests {
    shared: Arc<Shared>,
    stream: u64,
    open: Option<node::PublishOpen>,
    /// The pacing timer. When it fires, the next batch need not wait for a confirm.
    due: Option<Pin<Box<Sleep>>>,
}

impl Requests {
    fn begin(shared: Arc<Shared>, destination: &Destination) -> Self {
        let Destination { name, mandatory, to_topic, queue_id, partitions, .. } = destination.clone();
        let (stream, producer_id): (u64, ProducerId) = shared.lock().begin_stream();
        let open = node::PublishOpen {
            queue: name,
            producer_id: producer_id.get(),
            mandatory,
            partitions,
            partial: false,
            to_topic,
            queue_id,
        };
        Self { shared, stream, open: Some(open), due: None }
    }
}

impl Stream for Requests {
    type Item = node::PublishRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let request = |request| Poll::Ready(Some(node::PublishRequest { request: Some(request) }));
        if let Some(open) = self.open.take() {
            return request(Request::Open(open));
        }
        let Self { shared, stream, due, .. } = &mut *self;
        let mut batcher = shared.lock();
        if !batcher.is_current(*stream) || batcher.is_finished() {
            return Poll::Ready(None);
        }
        if due.take_if(|due| due.as_mut().poll(cx).is_ready()).is_some() {
            batcher.note_due();
        }
        let next = if batcher.awaits_opening() { None } else { batcher.next_to_send() };
        match next {
            Some((sequence, batch)) => {
                batcher.pacer.note_sent(sequence, Instant::now);
                *due = batcher.due_after().map(|interval| Box::pin(time::sleep(interval)));
                request(Request::Batch(node::PublishBatch { sequence: sequence.get(), batch, routed: None }))
            }
            None => {
                batcher.wait_to_send(cx.waker());
                Poll::Pending
            }
        }
    }
}
