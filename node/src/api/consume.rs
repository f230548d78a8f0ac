//! Serves consume streams: deliveries out, acks in.
//!
//! A stream has two tasks, so that a client that is slow to read can still settle: one receives the client's requests,
//! the other sends deliveries and answers. Bodies are read here and not by the shard's delivery task, so that cold
//! reads for one consumer delay no other.

mod answers;
mod wire;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::BoxStream};
use skein_proto::{
    limits,
    node::{
        ConsumeRequest, ConsumeResponse, Credit as CreditRequest, DeliveryBatch, Leave, Subscribe,
        Subscribed, consume_request::Request as Inbound,
    },
};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

pub(super) use self::wire::{DURATION_MS_MAX, check_duration, check_settle_count, returned};
use self::{
    answers::{Answers, Settling},
    wire::{check_credit, claim, range_requests, ranges, run_request, settle_items},
};
use super::{
    Api, fit,
    names::{self, QueueRef},
    partitions::MorePartitions,
    status,
    stopping::unless_stopping,
    wanted::{Wanted, WantedReader},
};
use crate::{
    broker::{Outcome, Position},
    dispatch::{ConsumerId, Credit, GroupKey},
    shard::{DeliveryHandle, JoinMode, NewsReader, Outbox, OutboxItem, Subscription},
    tasks,
};

/// The credit of a consumer that names none.
const CREDIT_DEFAULT: Credit = Credit { messages: 1_000, bytes: 8 << 20 };

/// A consumer that neither reads nor settles for the time of a lease has stalled, within these bounds: a lease may be
/// shorter than a pause of the network, or too long to tell anything about a client.
const STALLED_MIN: Duration = Duration::from_secs(5);
const STALLED_MAX: Duration = Duration::from_secs(60);

/// How long a client may take to read why its stream ends.
const LAST_WORD_WAIT_MAX: Duration = Duration::from_secs(1);

/// The most responses queued for a client that has not read them yet.
const RESPONSES_MAX: usize = 4;

/// The most deliveries taken from the outbox at a time.
const ITEMS_PER_TURN: usize = 512;

type Responses = mpsc::Sender<Result<ConsumeResponse, Status>>;

impl Api {
    /// Adds a consumer to a group of a queue whose shard this node leads. Creates the group if there is none.
    pub(super) async fn subscribe(
        &self,
        queue: &QueueRef,
        group_name: &str,
        credit: Credit,
        mode: JoinMode,
    ) -> Result<(GroupKey, DeliveryHandle, Subscription), Status> {
        names::check_group_name(group_name)?;
        self.ensure_open(queue).await?;
        let delivery = self.delivery(queue.shard).await?;
        // The controller does this as well, but a message may exhaust its attempts sooner.
        self.server(queue.shard)?.ensure_feature_level().await.map_err(status::from_propose)?;
        let group = if mode.was_there() {
            // Consumers that were in a deleted group must not bring it back.
            self.find_group(queue, group_name)?
        } else {
            let made = self.server(queue.shard)?.ensure_group(queue.id, group_name, Position::First).await;
            match made.map_err(status::from_propose)? {
                Outcome::GroupCreated { group, .. } => group,
                outcome => return Err(status::from_outcome(&outcome, &queue.name)),
            }
        };
        let key = GroupKey { queue: queue.id, group };
        let subscription = delivery
            .subscribe(key, credit, mode)
            .await
            .map_err(|error| status::from_subscribe(error, &queue.name, group_name))?;
        Ok((key, delivery, subscription))
    }

    /// Serves a consume stream for a queue whose shard this node leads.
    pub(super) async fn consume(
        self: Arc<Self>,
        queue: QueueRef,
        subscribe: Subscribe,
        mut inbound: Streaming<ConsumeRequest>,
    ) -> Result<BoxStream<'static, Result<ConsumeResponse, Status>>, Status> {
        let (responses, stream) = mpsc::channel(RESPONSES_MAX);
        // A consumer learns of the group's run when it begins. If the group was moved since, it is refused.
        let has_begun = subscribe.resume.as_ref().is_some_and(|resume| resume.run.is_some());
        if has_begun || queue.older_partitions().is_empty() {
            self.begin_consuming(queue, subscribe, inbound, responses).await?;
        } else {
            // Shows the client at once that the node has taken the stream.
            let _ = responses.try_send(Ok(ConsumeResponse::default()));
            tasks::spawn(async move {
                let mut stopping = self.stopping.clone();
                let mut credit = subscribe.credit;
                let are_done = tokio::select! {
                    () = self.wait_for_older_partitions(&queue, &subscribe.group) => true,
                    () = responses.closed() => return,
                    () = left(&mut inbound, &mut credit) => return,
                    _ = stopping.wait_for(|stopping| *stopping) => false,
                };
                let subscribe = Subscribe { credit, ..subscribe };
                let begun = if are_done {
                    self.begin_consuming(queue, subscribe, inbound, responses.clone()).await
                } else {
                    Err(status::shutting_down())
                };
                if let Err(refused) = begun {
                    let _ = responses.send(Err(refused)).await;
                }
            });
        }
        Ok(ReceiverStream::new(stream).boxed())
    }

    async fn begin_consuming(
        self: Arc<Self>,
        queue: QueueRef,
        subscribe: Subscribe,
        inbound: Streaming<ConsumeRequest>,
        responses: Responses,
    ) -> Result<(), Status> {
        let credit = subscribe.credit.map_or(Ok(CREDIT_DEFAULT), check_credit)?;
        let resume = subscribe.resume.map(claim).transpose()?;
        let Subscribe { group, priority, name, .. } = subscribe;
        let mode = JoinMode::ToStay { priority, resume, name };
        let (key, delivery, subscription) = self.subscribe(&queue, &group, credit, mode).await?;
        let news = subscription.news().expect("it has come to stay");
        let consumer = subscription.consumer();
        let more_partitions = MorePartitions::of(&self, &queue);
        let resumed = subscription.resumed();
        let first = ConsumeResponse {
            partitions: more_partitions.known,
            group_consumers: news.told().consumers,
            subscribed: Some(Subscribed {
                shard_id: queue.shard.get(),
                lease_ms: news.told().lease_ms,
                resumed: resumed.held.iter().flat_map(range_requests).collect(),
                settled: resumed.settled.iter().flat_map(range_requests).collect(),
                given_up: resumed.given_up.iter().flat_map(range_requests).collect(),
                consumer_id: consumer.get(),
                run: Some(run_request(subscription.run())),
            }),
            ..ConsumeResponse::default()
        };
        // The channel cannot be full; this fails only if the client is gone.
        let _ = responses.try_send(Ok(first));
        let (settling, settled) = mpsc::channel(limits::SETTLES_IN_FLIGHT_MAX);
        let server = self.server(queue.shard)?;
        let replica = Arc::clone(server.group().replica());
        let reader = WantedReader::new(key, replica, delivery.clone(), server.bodies().reader());
        let sender = Sender {
            responses,
            stalled_after: Duration::from_millis(u64::from(queue.settings.lease_ms))
                .clamp(STALLED_MIN, STALLED_MAX),
            stopping: self.stopping.clone(),
            more_partitions,
            news,
            answers: Answers::new(settled),
        };
        let taker = Taker { delivery, key, consumer, settling };
        tasks::spawn(sender.run(subscription, reader));
        tasks::spawn(taker.run(inbound));
        Ok(())
    }
}

/// Receives the client's requests. When it ends, for whatever reason, the channel to the sender closes, which ends the
/// sender as well.
struct Taker {
    delivery: DeliveryHandle,
    key: GroupKey,
    consumer: ConsumerId,
    settling: mpsc::Sender<Result<Settling, Status>>,
}

impl Taker {
    async fn run(self, mut inbound: Streaming<ConsumeRequest>) {
        loop {
            // Reserve a place first, so that no more settlements are taken from a client that reads no answers.
            let Ok(place) = self.settling.reserve().await else { return };
            let request = tokio::select! {
                request = inbound.message() => request,
                () = self.settling.closed() => return,
            };
            match request {
                Ok(Some(ConsumeRequest { request: Some(Inbound::Settle(settle)) })) => {
                    let settle_id = settle.settle_id;
                    match settle_items(self.consumer, settle) {
                        Ok(items) => {
                            let outcome = self.delivery.settle_later(self.key, items).await;
                            place.send(Ok(Box::pin(async move { (settle_id, outcome.await) })));
                        }
                        Err(refused) => return place.send(Err(refused)),
                    }
                }
                Ok(Some(ConsumeRequest { request: Some(Inbound::Credit(credit)) })) => {
                    match check_credit(credit) {
                        Ok(credit) => self.delivery.set_credit(self.consumer, credit).await,
                        Err(refused) => return place.send(Err(refused)),
                    }
                }
                Ok(Some(ConsumeRequest { request: Some(Inbound::Leave(Leave { seen })) })) => {
                    match ranges("leave.seen", seen) {
                        Ok(seen) => self.delivery.leave(self.consumer, seen).await,
                        Err(refused) => return place.send(Err(refused)),
                    }
                }
                Ok(Some(_)) => {
                    let message = "a consume stream subscribes once; credit, settlements and a leave follow";
                    return place.send(Err(status::wrong_first_message(message)));
                }
                Ok(None) | Err(_) => return,
            }
        }
    }
}

/// Sends deliveries and answers. When it ends, so does the subscription.
struct Sender {
    responses: Responses,
    stalled_after: Duration,
    stopping: tokio::sync::watch::Receiver<bool>,
    more_partitions: MorePartitions,
    news: NewsReader,
    answers: Answers,
}

impl Sender {
    async fn run(mut self, mut subscription: Subscription, mut reader: WantedReader) {
        let (mut stopping, gone) = (self.stopping.clone(), self.responses.clone());
        let sending = async {
            tokio::select! {
                end = self.send_all(subscription.outbox(), &mut reader) => end,
                () = gone.closed() => None,
            }
        };
        let end = unless_stopping(&mut stopping, sending).await;
        let end = end.unwrap_or_else(|| Some(status::shutting_down()));
        // Free what the consumer holds for others now, not only when the client has read the last response.
        drop(subscription);
        if let Some(status) = end {
            let _ = tokio::time::timeout(LAST_WORD_WAIT_MAX, self.responses.send(Err(status))).await;
        }
    }

    /// Returns why the stream ends; `None` if the client ended it.
    async fn send_all(&mut self, outbox: &mut Outbox, reader: &mut WantedReader) -> Option<Status> {
        let mut items = Vec::new();
        loop {
            let mut response = ConsumeResponse::default();
            response.settled.extend(self.answers.pop());
            if response.settled.is_empty() {
                let refusal = self.answers.take_refusal();
                if refusal.is_some() || self.answers.is_done() {
                    return refusal;
                }
            }
            let client_is_there = self.answers.is_client_there();
            tokio::select! {
                biased;
                () = std::future::ready(()), if !response.settled.is_empty() => {}
                () = self.answers.advance() => continue,
                // Polled before the deliveries, which may be ready at any time.
                news = self.news.next() => {
                    response.group_consumers = news.consumers;
                    response.lease_ms = news.lease_ms;
                }
                count = outbox.receive(&mut items, ITEMS_PER_TURN), if client_is_there => if count == 0 {
                    return Some(if reader.was_moved() { status::group_moved() } else { status::leader_moved() });
                },
                partitions = self.more_partitions.next() => response.partitions = partitions,
            }
            if let Err(end) = self.send(response, &mut items, reader).await {
                while outbox.take_waiting(&mut items) {}
                reader.leave_unsent(&items).await;
                return end;
            }
        }
    }

    /// Sends a response with the items' messages added, or as many responses as their bytes need. If an item cannot be
    /// read, leaves those after it in `items`.
    async fn send(
        &mut self,
        mut response: ConsumeResponse,
        items: &mut Vec<OutboxItem>,
        reader: &mut WantedReader,
    ) -> Result<(), Option<Status>> {
        let mut bytes = 0;
        let mut waiting = std::mem::take(items).into_iter();
        while let Some(item) = waiting.next() {
            if item.leased_until <= Instant::now() {
                // The client is so slow that the messages are being delivered again already.
                continue;
            }
            let wanted = match reader.read(&item).await {
                Ok(wanted) => wanted,
                Err(unreadable) => {
                    items.extend(waiting);
                    reader.put_aside(item, items).await;
                    self.send_one(response).await?;
                    return Err(Some(unreadable));
                }
            };
            for Wanted { first, count, batch } in wanted.into_iter().flat_map(fit::pieces) {
                let delivery = DeliveryBatch {
                    first_offset: first.get(),
                    count,
                    attempt: item.delivery.attempt,
                    published_at_ms: item.slice.published_at_ms,
                    batch,
                };
                bytes += fit::item_bytes(&delivery);
                response.deliveries.push(delivery);
                if bytes >= fit::STREAMED_BYTES {
                    self.send_one(std::mem::take(&mut response)).await?;
                    bytes = 0;
                }
            }
        }
        reader.ack_unwanted().await;
        if response == ConsumeResponse::default() {
            return Ok(());
        }
        self.send_one(response).await
    }

    /// Goes on taking settlements while it waits for the client to read.
    async fn send_one(&mut self, response: ConsumeResponse) -> Result<(), Option<Status>> {
        let mut sending = std::pin::pin!(self.responses.send(Ok(response)));
        loop {
            tokio::select! {
                biased;
                sent = &mut sending => return sent.map_err(|_| None),
                () = self.answers.advance() => {}
                () = tokio::time::sleep(self.stalled_after) => return Err(Some(status::stalled())),
            }
        }
    }
}

/// Adds where a consumer connects from to its name, which people see in their terminals. `from` is `None` if another
/// node has done so.
pub(super) fn name_consumer(subscribe: &mut Subscribe, from: Option<SocketAddr>) {
    let Some(from) = from else { return };
    let name = &mut subscribe.name;
    name.retain(|c| !c.is_control());
    name.truncate(name.floor_char_boundary(limits::NAME_BYTES_MAX));
    *name = if name.is_empty() { from.to_string() } else { format!("{name}@{}", from.ip()) };
}

/// Waits until a client that has no messages yet leaves or ends its stream. Notes if it changes its credit.
async fn left(inbound: &mut Streaming<ConsumeRequest>, credit: &mut Option<CreditRequest>) {
    while let Ok(Some(ConsumeRequest { request })) = inbound.message().await {
        match request {
            Some(Inbound::Credit(changed)) => *credit = Some(changed),
            Some(Inbound::Leave(_)) => return,
            _ => {}
        }
    }
}
