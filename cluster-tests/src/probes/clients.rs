//! Publishes or consumes for a probe, in each protocol, until the first error.

use std::{
    convert::Infallible,
    net::SocketAddr,
    pin::pin,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryFutureExt as _, stream};
use http_body_util::{BodyExt as _, Full};
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::TokioExecutor,
};
use serde_json::{Value, json};
use skein_client::Client;
use skein_proto::{
    broker::{
        ConsumeRequest, Credit, Message, MessageBatch, OffsetRange, PublishBatch, PublishOpen,
        PublishRequest, StreamSettle, Subscribe, broker_client::BrokerClient, consume_request,
        publish_request,
    },
    names::DEFAULT_GROUP,
};
use tokio::{
    sync::mpsc,
    time::{self, Interval, MissedTickBehavior},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    codegen::http::Request,
    transport::{Channel, Endpoint},
};

use super::{Probe, Protocol, Role};
use crate::{amqp, kafka};

/// 50 messages a second.
const SEND_EVERY: Duration = Duration::from_millis(20);

/// The most messages that are unconfirmed, or unacked: those of five seconds. HTTP and Kafka send one at a time.
const WINDOW: u16 = 250;

/// More than a consumer gets in its life, so only the credit for messages is renewed.
const CREDIT_BYTES: u64 = 16 << 20;

/// How long a poll waits for messages: the default of Kafka's clients.
const POLL_MS: i32 = 500;

/// Longer than any fault.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// A session ends only by an error.
type Ended = Result<Infallible>;

/// Connects to a node, and works until something fails.
pub(super) async fn session(
    probe: &Probe,
    node_id: u64,
    address: SocketAddr,
    fetch_offset: &mut i64,
) -> Ended {
    match (probe.protocol, probe.role) {
        (Protocol::Library, _) => library(probe, address).await,
        (Protocol::Stubs, Role::Publisher) => probe.on_node(node_id, stub_publisher(probe, address)).await,
        (Protocol::Stubs, Role::Consumer) => probe.on_node(node_id, stub_consumer(probe, address)).await,
        (Protocol::Http, _) => probe.on_node(node_id, http(probe, address)).await,
        (Protocol::Amqp, _) => probe.on_node(node_id, amqp(probe, address)).await,
        (Protocol::Kafka, _) => loop {
            let metadata =
                async { kafka::Connection::open(address, None).await?.leader_of(&probe.queue, 0).await };
            let leader = probe.on_node(node_id, metadata).await?;
            let (_, address) =
                probe.nodes.iter().find(|(id, _)| *id == leader).context("an unknown leader")?;
            let Err(error) = probe.on_node(leader, kafka(probe, *address, fetch_offset)).await;
            // Like Kafka's clients, the probe goes on asking a node that has answered.
            if leader == node_id {
                return Err(error);
            }
            probe.pause_after(&error, leader).await;
        },
    }
}

async fn library(probe: &Probe, address: SocketAddr) -> Ended {
    let client = Client::connect([address.to_string()]).await?;
    if let Role::Publisher = probe.role {
        let producer = &client.producer(&probe.queue).delivery_timeout(DELIVERY_TIMEOUT).build().await?;
        let send =
            |body| async move { Ok(producer.send(skein_client::Message::new(body)).await?.await.map(drop)?) };
        return publish(probe, WINDOW, send).await;
    }
    let mut consumer = client.consumer(&probe.queue, DEFAULT_GROUP).build().await?;
    loop {
        let delivery = consumer.next().await.context("the consumer has ended")??;
        probe.served(&delivery.message.body)?;
        drop(delivery.ack());
    }
}

async fn stub(address: SocketAddr) -> Result<BrokerClient<Channel>> {
    Ok(BrokerClient::new(Endpoint::from_shared(format!("http://{address}"))?.connect().await?))
}

async fn stub_publisher(probe: &Probe, address: SocketAddr) -> Ended {
    let (requests, outgoing) = mpsc::channel(WINDOW.into());
    let send = |request| requests.send(PublishRequest { request: Some(request) });
    let open = PublishOpen { queue: probe.queue.clone(), producer_id: rand::random(), ..Default::default() };
    send(publish_request::Request::Open(open)).await?;
    let mut answers = stub(address).await?.publish(ReceiverStream::new(outgoing)).await?.into_inner();
    let (mut turns, mut unconfirmed, mut sequence) = (turns(), std::collections::VecDeque::new(), 0);
    loop {
        tokio::select! {
            _ = turns.tick(), if unconfirmed.len() < WINDOW.into() => {
                let body = Bytes::from(probe.body());
                unconfirmed.push_back(body.clone());
                sequence += 1;
                let batch = Some(MessageBatch { messages: vec![Message { body, ..Message::default() }] });
                send(publish_request::Request::Batch(PublishBatch { sequence, batch, routed: None })).await?;
            }
            answer = answers.message() => {
                for _ in answer?.context("the stream has ended")?.confirms {
                    probe.served(unconfirmed.pop_front().context("a confirm too many")?)?;
                }
            }
        }
    }
}

async fn stub_consumer(probe: &Probe, address: SocketAddr) -> Ended {
    let (requests, outgoing) = mpsc::channel(WINDOW.into());
    let send = |request| requests.send(ConsumeRequest { request: Some(request) });
    let (queue, group) = (probe.queue.clone(), DEFAULT_GROUP.to_owned());
    let credit = Some(Credit { messages: WINDOW.into(), bytes: CREDIT_BYTES });
    send(consume_request::Request::Subscribe(Subscribe { queue, group, credit, ..Default::default() }))
        .await?;
    let mut answers = stub(address).await?.consume(ReceiverStream::new(outgoing)).await?.into_inner();
    let mut settle_id = 0;
    loop {
        for delivery in answers.message().await?.context("the stream has ended")?.deliveries {
            for message in delivery.batch.unwrap_or_default().messages {
                probe.served(message.body)?;
            }
            settle_id += 1;
            let acks = vec![OffsetRange { first: delivery.first_offset, count: delivery.count }];
            send(consume_request::Request::Settle(StreamSettle { settle_id, acks, ..Default::default() }))
                .await?;
        }
    }
}

async fn http(probe: &Probe, address: SocketAddr) -> Ended {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    let client = &legacy::Client::builder(TokioExecutor::new()).build(connector);
    let post = |path: String, body: String| async move {
        let request = Request::post(format!("http://{address}/api/v1/queues/{}/{path}", probe.queue));
        let (head, body) = client.request(request.body(Full::new(Bytes::from(body)))?).await?.into_parts();
        let answer: Value = serde_json::from_slice(&body.collect().await?.to_bytes())?;
        ensure!(head.status.is_success(), "{answer}");
        Ok(answer)
    };
    if let Role::Publisher = probe.role {
        let (producer_id, sequence) = (rand::random::<u64>(), AtomicU64::new(1));
        let send = |body| {
            let sequence = sequence.fetch_add(1, Ordering::Relaxed);
            post(format!("messages?producer_id={producer_id}&sequence={sequence}"), body).map_ok(drop)
        };
        return publish(probe, 1, send).await;
    }
    loop {
        let request = json!({ "wait_ms": POLL_MS, "messages_max": WINDOW }).to_string();
        let received = post(format!("groups/{DEFAULT_GROUP}/receive"), request).await?;
        let mut acks = Vec::new();
        for message in received["messages"].as_array().context("an answer without messages")? {
            probe.served(message["body"].as_str().context("a message without a body")?)?;
            acks.push(&message["lease_token"]);
        }
        if !acks.is_empty() {
            post(format!("groups/{DEFAULT_GROUP}/settle"), json!({ "acks": acks }).to_string()).await?;
        }
    }
}

async fn amqp(probe: &Probe, address: SocketAddr) -> Ended {
    let connection = amqp::connect_to(&format!("amqp://guest:guest@{address}/%2f")).await?;
    let (channel, queue) = (&amqp::confirming_channel(&connection).await?, probe.queue.as_str());
    if let Role::Publisher = probe.role {
        let send = |body: String| async move {
            let (options, properties) = Default::default();
            let confirm =
                channel.basic_publish("".into(), queue.into(), options, body.as_bytes(), properties);
            ensure!(confirm.await?.await?.is_ack(), "a message was nacked");
            Ok(())
        };
        return publish(probe, WINDOW, send).await;
    }
    channel.basic_qos(WINDOW, Default::default()).await?;
    let (options, arguments) = Default::default();
    let mut deliveries = channel.basic_consume(queue.into(), "".into(), options, arguments).await?;
    loop {
        let delivery = deliveries.next().await.context("the consumer was cancelled")??;
        probe.served(&delivery.data)?;
        delivery.ack(Default::default()).await?;
    }
}

async fn kafka(probe: &Probe, leader: SocketAddr, offset: &mut i64) -> Ended {
    let (mut connection, mut turns) = (kafka::Connection::open(leader, None).await?, turns());
    loop {
        if let Role::Publisher = probe.role {
            turns.tick().await;
            let body = probe.body();
            let batch = kafka::batch(&[kafka::record(None, Some(body.as_bytes()))], None)?;
            let code = connection.produce(&probe.queue, 0, batch).await?.error_code;
            ensure!(code == 0, "Produce has error {code}");
            probe.served(body)?;
        } else {
            let fetched = connection.fetch(&probe.queue, 0, *offset, POLL_MS).await?;
            ensure!(fetched.error_code == 0, "Fetch has error {}", fetched.error_code);
            for record in kafka::records_in(&fetched)? {
                *offset = record.offset + 1;
                probe.served(record.value.unwrap_or_default())?;
            }
        }
    }
}

/// Sends at a steady rate, with up to `window` messages unconfirmed. `send` returns with the confirm.
async fn publish<F: Future<Output = Result<()>>>(
    probe: &Probe,
    window: u16,
    send: impl Fn(String) -> F,
) -> Ended {
    let (mut turns, send) = (turns(), &send);
    let sends = stream::poll_fn(|context| turns.poll_tick(context).map(Some)).map(|_| async move {
        let body = probe.body();
        send(body.clone()).await?;
        probe.served(body)
    });
    let mut confirms = pin!(sends.buffer_unordered(window.into()));
    loop {
        confirms.next().await.context("the turns never end")??;
    }
}

fn turns() -> Interval {
    let mut turns = time::interval(SEND_EVERY);
    turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
    turns
}
