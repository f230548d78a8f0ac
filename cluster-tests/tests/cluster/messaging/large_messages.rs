//! Tests that messages of 16 MiB get through every part of a cluster, even one whose segments are no larger.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use lapin::{
    BasicProperties, Channel,
    message::Delivery,
    options::{BasicRejectOptions, QueueDeclareOptions},
    types::{AMQPValue, FieldTable},
};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    wait,
};
use skein_proto::{
    broker::{Message, MessageBatch, ReceiveRequest, SendRequest, broker_client::BrokerClient},
    limits::{LARGE_BODY_BYTES_MAX, LARGE_GRPC_MESSAGE_BYTES_MAX, LARGE_MESSAGE_BYTES_MAX},
    names,
};

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_large_message_is_forwarded_replicated_dead_lettered_and_survives_its_leader() {
    let settings = format!(
        "[log]\nsegment_bytes = {LARGE_BODY_BYTES_MAX}\n\n[limits]\nmessage_bytes_max = {LARGE_MESSAGE_BYTES_MAX}\n"
    );
    let setup = Setup { shards: 1, settings, variables: Vec::new(), ..Setup::default() };
    let mut cluster = Cluster::start_with(&setup).await.unwrap();
    if let Err(error) = Box::pin(check(&mut cluster)).await {
        panic!("{error:#}\n{}", cluster.log_tails());
    }
}

async fn check(cluster: &mut Cluster) -> Result<()> {
    // No two frames of the body are alike.
    let body: Bytes = (0..LARGE_BODY_BYTES_MAX as u64 / 8).flat_map(u64::to_be_bytes).collect();
    let connection = amqp::connect(cluster, 1).await?;
    let channel = amqp::confirming_channel(&connection).await?;
    let mut arguments = FieldTable::default();
    arguments.insert("x-dead-letter-exchange".into(), AMQPValue::LongString("".into()));
    arguments.insert("x-dead-letter-routing-key".into(), AMQPValue::LongString("dead".into()));
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare("large".into(), durable, arguments).await?;
    channel.queue_declare("dead".into(), durable, FieldTable::default()).await?;
    cluster.make_leader("large", 2).await?;

    let mut confirms = Vec::new();
    for body in [b"before", &body[..], b"after"] {
        let properties = BasicProperties::default();
        confirms.push(
            channel.basic_publish("".into(), "large".into(), Default::default(), body, properties).await?,
        );
    }
    for confirm in confirms {
        ensure!(confirm.await?.is_ack());
    }
    cluster.kill(2)?;
    ensure!(take(&channel, "large").await?.data == b"before");
    let large = take(&channel, "large").await?;
    ensure!(large.data == body, "it has {} bytes, or others", large.data.len());
    ensure!(take(&channel, "large").await?.data == b"after");

    // The node that was down gets the dead letter as the first entry of a stream, and then has to serve it.
    large.acker.reject(BasicRejectOptions { requeue: false }).await?;
    cluster.heal().await?;
    cluster.make_leader("dead", 2).await?;
    let mut broker =
        BrokerClient::new(cluster.channel(3)?).max_decoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX);
    let dead = wait::until("the dead letter", LIMIT, async || {
        let (queue, group) = ("dead".to_owned(), names::DEFAULT_GROUP.to_owned());
        let request = ReceiveRequest { queue, group, messages_max: 1, bytes_max: 0, wait_ms: 1_000 };
        broker
            .receive(request)
            .await?
            .into_inner()
            .messages
            .pop()
            .and_then(|it| it.message)
            .context("none came")
    })
    .await?;
    ensure!(dead.body == body && dead.deaths.len() == 1);

    let batch = Some(MessageBatch { messages: vec![Message { body: body.clone(), ..Message::default() }] });
    let request = SendRequest {
        queue: "dead".to_owned(),
        producer_id: 1,
        sequence: 1,
        batch,
        ..SendRequest::default()
    };
    wait::until("a native publish", LIMIT, async || Ok(broker.send(request.clone()).await?)).await?;
    let native = take(&channel, "dead").await?;
    ensure!(native.data == body && native.properties.headers().is_none());
    Ok(())
}

async fn take(channel: &Channel, queue: &str) -> Result<Delivery> {
    wait::until(&format!("a message in {queue}"), LIMIT, async || {
        Ok(channel.basic_get(queue.into(), Default::default()).await?.context("there is none")?.delivery)
    })
    .await
}
