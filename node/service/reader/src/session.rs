//! A consume stream on the leader: deliveries out, acks in.
//!
//! A stream has two tasks, so that a client that is slow to read can still settle: one receives the client's requests,
//! and a [`DeliverySender`] sends deliveries and answers.

use std::{mem, sync::Arc};

use futures::StreamExt as _;
use skein_node_core::dispatch::{ConsumerId, GroupKey};
use skein_node_env::tasks;
use skein_node_service_base::{
    Charged, Error, RequestContext, Requests, Responses, errors, feature_levels::require_level,
    in_flight::InFlight, partition::PartitionCount, resolver::QueueRef, stream::Responder,
};
use skein_node_shard::{ConsumerOptions, DeliveryHandle, JoinMode};
use skein_proto::{
    features::FeatureLevel,
    runtime::WhenWoken,
    schema::node::{
        ConsumeRequest, ConsumeResponse, Leave, Polled, Subscribe, Subscribed,
        consume_request::Request as Inbound,
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{
    answers::{Answers, SettlementFuture},
    sender::{DeliverySender, OrderedRequest, stalled_after, updates_of},
    subscriptions::Subscriptions,
    wire::{
        CREDIT_DEFAULT, check_credit, claim, range_requests, ranges, releases, reported_errors, run_request,
        settle_items,
    },
};

/// The most polls and cancels that wait for the sender. Beyond them, the client's requests wait.
const ORDERED_REQUESTS_MAX: usize = 16;

/// A stream that has not joined its group yet.
pub(super) struct ConsumeSession {
    pub subscriptions: Arc<Subscriptions>,
    pub context: RequestContext,
    pub queue: QueueRef,
    pub subscribe: Subscribe,
    pub inbound: Requests<ConsumeRequest>,
}

impl ConsumeSession {
    /// Serves the stream, for a queue whose shard this node leads.
    pub(super) async fn open(mut self) -> Result<Responses<Charged<ConsumeResponse>>, Error> {
        let (mut responder, responses) = Responder::new();
        // A consumer learns of the group's run when it begins. If the group was moved since, it is refused.
        let has_begun = self.subscribe.resume.as_ref().is_some_and(|resume| resume.run.is_some());
        if has_begun || self.queue.partitions_before == 0 {
            tasks::spawn(self.join().await?.run(responder));
            return Ok(responses);
        }
        // Shows the client at once that the node has taken the stream.
        responder.send(Charged::free(ConsumeResponse::default()));
        tasks::spawn(async move {
            let (mut stopping, gone) = (self.subscriptions.handles.stopping.clone(), responder.closed());
            let group = self.subscribe.group.clone();
            tokio::select! {
                () = self.subscriptions.expansion.wait_for_older_partitions(&self.queue, &group) => {}
                () = gone => return,
                () = left(&mut self.inbound, &mut self.subscribe, &mut responder) => return,
                () = async { drop(stopping.wait_for(|stopping| *stopping).await) } => {
                    return responder.fail(errors::shutting_down());
                }
            }
            match self.join().await {
                Ok(sender) => drop(tasks::spawn(sender.run(responder))),
                Err(refused) => responder.fail(refused),
            }
        });
        Ok(responses)
    }

    /// Joins the group, and begins to take the client's requests.
    async fn join(self) -> Result<DeliverySender, Error> {
        let Self { subscriptions, context, queue, subscribe, inbound } = self;
        let credit =
            subscribe.credit.filter(|_| !subscribe.polls).map_or(Ok(CREDIT_DEFAULT), check_credit)?;
        let resume = subscribe.resume.map(claim).transpose()?;
        let Subscribe { group, priority, name, exclusive, polls, counts_prefetched, .. } = subscribe;
        let mode = JoinMode::ToStay { priority, resume, name };
        let options = ConsumerOptions { exclusive, polls, counts_prefetched };
        let (key, delivery, subscription) =
            subscriptions.subscribe(&context, &queue, &group, credit, mode, options).await?;
        let updates = subscription.group_updates().expect("it has come to stay");
        let consumer = subscription.consumer();
        let partitions = PartitionCount::of(&subscriptions.resolver, &queue);
        let resumed = subscription.resumed();
        let first = ConsumeResponse {
            partitions: partitions.known,
            group_consumers: updates.told().consumers,
            subscribed: Some(Subscribed {
                shard_id: queue.shard.get(),
                lease_ms: updates.told().lease_ms,
                resumed: resumed.held.iter().flat_map(range_requests).collect(),
                settled: resumed.settled.iter().flat_map(range_requests).collect(),
                given_up: resumed.given_up.iter().flat_map(range_requests).collect(),
                consumer_id: consumer.get(),
                run: Some(run_request(subscription.run())),
            }),
            ..ConsumeResponse::default()
        };
        let (settling, answers) = Answers::new();
        let reader = subscriptions.reader(&queue, key, delivery.clone())?;
        let (ordered_sender, ordered_requests) = mpsc::channel(ORDERED_REQUESTS_MAX);
        let receiver = RequestReceiver {
            delivery,
            key,
            consumer,
            settling,
            ordered_sender,
            polls,
            subscriptions: Arc::clone(&subscriptions),
        };
        tasks::spawn(receiver.run(inbound));
        Ok(DeliverySender {
            subscriptions,
            context,
            subscription,
            reader,
            stalled_after: stalled_after(queue.settings.lease_ms),
            updates: WhenWoken::new(updates_of(updates, partitions)),
            answers,
            ordered_requests: WhenWoken::new(ReceiverStream::new(ordered_requests)),
            ordered_request: None,
            next: first,
            items: Vec::new(),
            items_bytes: 0,
            renew_at: None,
        })
    }
}

/// Receives the client's requests. When it ends, for whatever reason, the channel to the sender closes, which ends the
/// sender as well.
struct RequestReceiver {
    delivery: DeliveryHandle,
    key: GroupKey,
    consumer: ConsumerId,
    settling: InFlight<SettlementFuture>,
    ordered_sender: mpsc::Sender<OrderedRequest>,
    polls: bool,
    subscriptions: Arc<Subscriptions>,
}

impl RequestReceiver {
    async fn run(self, mut inbound: Requests<ConsumeRequest>) {
        if let Err(refused) = self.take_requests(&mut inbound).await {
            self.settling.end_with(Err(refused));
        }
    }

    async fn take_requests(&self, inbound: &mut Requests<ConsumeRequest>) -> Result<(), Error> {
        // No more settlements are taken from a client that reads no answers.
        while self.settling.wait_for_capacity().await {
            let request = tokio::select! {
                biased;
                request = inbound.next() => request,
                () = self.settling.closed() => None,
            };
            let Some(ConsumeRequest { request }) = request else { break };
            match request {
                Some(Inbound::Settle(mut settle)) => {
                    let unseen = ranges("settle.unseen", mem::take(&mut settle.unseen))?;
                    let (settle_id, reported) = (settle.settle_id, reported_errors(&settle));
                    let is_deferrable = settle.deferrable;
                    let releases = releases(self.consumer, &settle.nacks)?;
                    if !releases.is_empty() {
                        self.require_amqp1_level("a nack with `release`").await?;
                    }
                    let items = settle_items(self.consumer, settle)?;
                    if !reported.annotations.is_empty() {
                        self.require_amqp1_level("a nack with `annotations` or `excused`").await?;
                    }
                    if !unseen.is_empty() {
                        self.require_amqp1_level("a settlement with `unseen`").await?;
                        self.delivery.return_unseen(self.consumer, unseen).await;
                    }
                    let outcome =
                        self.delivery.settle_with(self.key, items, reported, releases, is_deferrable).await;
                    self.settling.push(Box::pin(async move { Ok((settle_id, outcome.await)) }));
                }
                Some(Inbound::Credit(credit)) => {
                    let credit = check_credit(credit)?;
                    self.delivery.set_credit(self.consumer, credit).await;
                }
                Some(Inbound::Leave(Leave { seen })) => {
                    let seen = ranges("leave.seen", seen)?;
                    self.delivery.leave(self.consumer, seen).await;
                }
                Some(Inbound::Cancel(_)) => Box::pin(self.cancel()).await?,
                Some(Inbound::Poll(_)) if self.polls => {
                    let _ = self.ordered_sender.send(OrderedRequest::Poll).await;
                }
                Some(Inbound::Poll(_)) => {
                    self.require_amqp1_level("a poll on a stream without `polls`").await?;
                    let _ = self.ordered_sender.send(OrderedRequest::Drain(None)).await;
                }
                _ => {
                    let message = "a consume stream subscribes once; credit, settlements and a leave follow";
                    return Err(errors::wrong_first_message(message));
                }
            }
        }
        Ok(())
    }

    async fn require_amqp1_level(&self, what: &str) -> Result<(), Error> {
        require_level(&self.subscriptions.handles, FeatureLevel::AMQP1, what).await
    }

    async fn cancel(&self) -> Result<(), Error> {
        self.subscriptions.require_amqp_level("cancel").await?;
        self.delivery.cancel_later(self.consumer).await.await.map_err(errors::from_settle)?;
        // Fails when the stream has ended.
        let _ = self.ordered_sender.send(OrderedRequest::Cancel).await;
        Ok(())
    }
}

/// Waits until a client that has no messages yet leaves or ends its stream. Notes if it changes its credit or is
/// cancelled, and answers that nothing is ready.
async fn left(
    inbound: &mut Requests<ConsumeRequest>,
    subscribe: &mut Subscribe,
    responder: &mut Responder<Charged<ConsumeResponse>>,
) {
    let mut answer = ConsumeResponse::default();
    while let Some(ConsumeRequest { request }) = inbound.next().await {
        match request {
            Some(Inbound::Credit(changed)) => subscribe.credit = Some(changed),
            Some(Inbound::Leave(_)) => return,
            Some(Inbound::Cancel(_)) => {
                (subscribe.polls, subscribe.exclusive, answer.cancelled) = (true, false, true);
            }
            Some(Inbound::Poll(_)) => answer.polled = Some(Polled::default()),
            _ => {}
        }
        if answer != ConsumeResponse::default() {
            // Sent before the wait, which ends at any point when the partition becomes ready.
            responder.send(Charged::free(mem::take(&mut answer)));
            responder.demand().await;
        }
    }
}
