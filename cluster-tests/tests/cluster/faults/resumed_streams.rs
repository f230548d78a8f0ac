//! Tests streams that their node resumes after leader changes, with a generated client that never reconnects.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use skein_client::QueueSettings;
use skein_cluster_tests::{
    cluster::Setup,
    scenario::{self, Scenario},
    wait,
};
use skein_proto::{
    FAILOVER_METADATA,
    broker::{
        ConsumeRequest, ConsumeResponse, Credit, Message, MessageBatch, OffsetRange, PublishBatch,
        PublishOpen, PublishRequest, PublishResponse, StreamSettle, Subscribe, broker_client::BrokerClient,
        consume_request, publish_request,
    },
};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{
    Code, Request, Streaming,
    metadata::MetadataValue,
    transport::{Channel, Endpoint},
};

const LIMIT: Duration = Duration::from_secs(90);

const QUEUE: &str = "orders";
const TOPIC: &str = "events";

/// The node that the clients are connected to, which stays up.
const HOME: u64 = 1;

/// The batches that the publisher keeps in flight.
const WINDOW: u64 = 20;

/// The consumer acks this many first messages last, so they are unacked across all changes.
const UNACKED: u32 = 5;

type Duplex<Q, A> = (mpsc::UnboundedSender<Q>, Streaming<A>);

fn carried<T>(first: T) -> (mpsc::UnboundedSender<T>, Request<UnboundedReceiverStream<T>>) {
    let (requests, outgoing) = mpsc::unbounded_channel();
    let _ = requests.send(first);
    let mut request = Request::new(UnboundedReceiverStream::new(outgoing));
    request.metadata_mut().insert(FAILOVER_METADATA, MetadataValue::from_static("node"));
    (requests, request)
}

/// Opens a stream without a producer id: the client does nothing to avoid duplicates.
async fn publisher(channel: Channel, to: &str) -> Result<Duplex<PublishRequest, PublishResponse>> {
    let open = PublishOpen { queue: to.to_owned(), ..PublishOpen::default() };
    let (requests, request) = carried(PublishRequest { request: Some(publish_request::Request::Open(open)) });
    Ok((requests, BrokerClient::new(channel).publish(request).await?.into_inner()))
}

fn numbered(number: u64) -> PublishRequest {
    let messages = vec![Message { body: number.to_string().into(), ..Message::default() }];
    let batch = PublishBatch { sequence: number, batch: Some(MessageBatch { messages }), routed: None };
    PublishRequest { request: Some(publish_request::Request::Batch(batch)) }
}

/// Publishes 0, 1, 2 and so on until `stop` is set. Returns how many were confirmed.
async fn publish(
    (requests, mut responses): Duplex<PublishRequest, PublishResponse>,
    stop: watch::Receiver<bool>,
) -> Result<u64> {
    let (mut sent, mut confirmed) = (0, 0);
    while !*stop.borrow() || confirmed < sent {
        while !*stop.borrow() && sent < confirmed + WINDOW {
            requests.send(numbered(sent))?;
            sent += 1;
        }
        for confirm in responses.message().await?.context("the publish stream ended")?.confirms {
            ensure!(confirm.sequence == confirmed && !confirm.duplicate, "{confirm:?} for batch {confirmed}");
            confirmed += 1;
        }
    }
    drop(requests);
    ensure!(responses.message().await?.is_none(), "there are more confirms than batches");
    Ok(confirmed)
}

/// A consumer that fails on a message that comes twice or at another offset than its number, and on a failed ack.
struct Worker {
    stream: Duplex<ConsumeRequest, ConsumeResponse>,
    seen: BTreeSet<u64>,
    acks_sent: u64,
    acks_answered: u64,
    subscriptions: u32,
}

impl Worker {
    async fn new(channel: Channel) -> Result<Self> {
        let credit = Some(Credit { messages: 50, bytes: 0 });
        let subscribe =
            Subscribe { queue: QUEUE.to_owned(), group: "mail".to_owned(), credit, ..Subscribe::default() };
        let (requests, request) =
            carried(ConsumeRequest { request: Some(consume_request::Request::Subscribe(subscribe)) });
        let stream = (requests, BrokerClient::new(channel).consume(request).await?.into_inner());
        Ok(Self { stream, seen: BTreeSet::new(), acks_sent: 0, acks_answered: 0, subscriptions: 0 })
    }

    fn ack(&mut self, first: u64, count: u32) -> Result<()> {
        let settle = StreamSettle {
            settle_id: self.acks_sent,
            acks: vec![OffsetRange { first, count }],
            ..StreamSettle::default()
        };
        self.acks_sent += 1;
        Ok(self.stream.0.send(ConsumeRequest { request: Some(consume_request::Request::Settle(settle)) })?)
    }

    async fn step(&mut self) -> Result<()> {
        let response = self.stream.1.message().await?.context("the consume stream ended")?;
        self.subscriptions += u32::from(response.subscribed.is_some());
        for answer in response.settled {
            ensure!(answer.settle_id == self.acks_answered && answer.failures.is_empty(), "{answer:?}");
            self.acks_answered += 1;
        }
        for delivery in response.deliveries {
            for (offset, message) in
                (delivery.first_offset..).zip(delivery.batch.unwrap_or_default().messages)
            {
                ensure!(message.body == offset.to_string(), "offset {offset} holds {:?}", message.body);
                ensure!(self.seen.insert(offset), "{offset} is delivered twice");
                if offset >= UNACKED.into() {
                    self.ack(offset, 1)?;
                }
            }
        }
        Ok(())
    }
}

/// Kills the leader, moves the shard to the clients' node and away again, and stops the leader, all under load.
async fn change_leaders(scenario: &mut Scenario, seen: watch::Receiver<usize>) -> Result<()> {
    let progress = async || {
        let before = *seen.borrow();
        seen.clone().wait_for(|seen| *seen > before + 200).await.map(drop)
    };
    progress().await?;
    scenario.cluster.make_leader(QUEUE, 2).await?;
    progress().await?;
    scenario.cluster.kill(2)?;
    progress().await?;
    scenario.cluster.restart(2)?;
    scenario.cluster.wait_ready().await?;
    for leader in [HOME, 3] {
        scenario.cluster.make_leader(QUEUE, leader).await?;
        progress().await?;
    }
    scenario.cluster.terminate(3).await?;
    Ok(progress().await?)
}

async fn nothing_is_lost_or_doubled(to: &str) {
    // The new leader waits for the consumer however busy the machine is.
    let setup = Setup { shards: 1, settings: "[raft]\ngrace_ms = 10000\n".to_owned(), ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings { lease: Some(LIMIT), ..QueueSettings::default() }).await?;
        client.create_topic(TOPIC, None).await?;
        client.bind(TOPIC, QUEUE, None).await?;
        let channel = scenario.cluster.channel(HOME)?;
        let mut worker = Worker::new(channel.clone()).await?;
        let ((stop, stopped), (tell_seen, seen)) = (watch::channel(false), watch::channel(0));
        let publishing = publish(publisher(channel, to).await?, stopped);
        let changing = async {
            change_leaders(scenario, seen).await?;
            Ok(stop.send(true)?)
        };
        let working = async {
            loop {
                worker.step().await?;
                tell_seen.send_replace(worker.seen.len());
            }
        };
        let confirmed = tokio::select! {
            both = async { tokio::try_join!(publishing, changing) } => both?.0,
            failed = working => return failed,
        };
        worker.ack(0, UNACKED)?;
        while (worker.seen.len() as u64) < confirmed || worker.acks_answered < worker.acks_sent {
            worker.step().await?;
        }
        ensure!(worker.subscriptions == 1, "the consumer was told of {} subscriptions", worker.subscriptions);
        wait::until("an empty queue", LIMIT, async || {
            let left = client.get_queue(QUEUE).await?.message_count;
            ensure!(left == 0, "{left} messages are stored twice, or not acked");
            Ok(())
        })
        .await
    })
    .await;
}

#[tokio::test]
async fn a_publisher_and_a_consumer_go_on_while_leaders_die_and_move() {
    nothing_is_lost_or_doubled(QUEUE).await;
}

#[tokio::test]
async fn so_does_a_publisher_to_a_topic() {
    nothing_is_lost_or_doubled(TOPIC).await;
}

#[tokio::test]
async fn a_refusal_still_reaches_the_client_after_the_confirms_before_it() {
    scenario::run_with(&Setup { shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client
            .create_queue(QUEUE, QueueSettings { max_messages: Some(2), ..QueueSettings::default() })
            .await?;
        let channel = scenario.cluster.channel(scenario.cluster.follower_of(QUEUE).await?)?;
        ensure!(publisher(channel.clone(), "missing").await.is_err(), "there is no such queue");
        let (requests, mut responses) = publisher(channel, QUEUE).await?;
        (0..3).try_for_each(|number| requests.send(numbered(number)))?;
        let mut confirmed = 0;
        loop {
            match responses.message().await {
                Ok(Some(response)) => confirmed += response.confirms.len(),
                Err(status) if status.code() == Code::ResourceExhausted && confirmed == 2 => return Ok(()),
                end => bail!("{end:?} after {confirmed} confirms"),
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_consumer_that_is_too_busy_to_read_is_carried_along() {
    let setup = Setup { shards: 1, settings: "[raft]\ngrace_ms = 10000\n".to_owned(), ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings { lease: Some(LIMIT), ..QueueSettings::default() }).await?;
        scenario.cluster.make_leader(QUEUE, 2).await?;
        // Far more than fits the buffers on the way to a client that reads nothing.
        for _ in 0..16 {
            client.send(QUEUE, vec![skein_client::Message::new(vec![7; 500_000])]).await?;
        }
        let address = format!("http://{}", scenario.cluster.grpc_address(HOME)?);
        let channel = Endpoint::from_shared(address)?.initial_stream_window_size(65_535).connect().await?;
        let mut worker = Worker::new(channel).await?;
        while worker.stream.1.message().await?.context("the stream ended")?.deliveries.is_empty() {}
        wait::until("a stream that is held up", LIMIT, async || {
            // One response is half written, and the next one waits behind it.
            let held = scenario.cluster.metric(HOME, "skein_delivery_bytes").await?;
            ensure!(held > 1_500_000, "{held} bytes");
            Ok(())
        })
        .await?;

        scenario.cluster.kill(2)?;
        worker.ack(0, 1)?;
        wait::until("the ack", LIMIT / 3, async || {
            let group = client.get_group(QUEUE, "mail").await?;
            ensure!(group.unacked_count == 15, "{group:?}");
            Ok(())
        })
        .await
    })
    .await;
}
