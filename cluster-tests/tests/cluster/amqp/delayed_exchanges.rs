//! Tests that a delayed exchange keeps its messages, and routes each when it is due.

use std::{num::NonZeroU64, time::Duration};

use anyhow::{Context as _, Result, ensure};
use lapin::{
    BasicProperties, Channel, ExchangeKind,
    options::{
        ExchangeBindOptions, ExchangeDeclareOptions, ExchangeDeleteOptions, QueueBindOptions,
        QueueDeleteOptions,
    },
    types::AMQPValue,
};
use skein_client::{Client, Message, Policy, Quota, Reason};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    faults::machine,
    scenario, wait,
};

use super::{
    migration::{api, column},
    publishing::{acked, consume, declare, fails, next, publish, table, text},
};

const LIMIT: Duration = Duration::from_secs(120);
const WAIT: Duration = Duration::from_secs(30);

const HOUR_MS: i64 = 3_600_000;
const DELAY_QUEUE: &str = "amq.delayed:later";

#[tokio::test]
async fn messages_are_routed_when_due_however_they_came_and_whatever_was_replaced_meanwhile() {
    scenario::run_with(&Setup { shards: 1, machines: true, ..Setup::patient() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let (cluster, recorder) = (&mut scenario.cluster, &scenario.recorder);
        client.set_policy(Policy::new("short", "").set("max-length", 3_i64)).await?;
        let connection = amqp::connect(cluster, 1).await?;
        let channel = amqp::confirming_channel(&connection).await?;
        declare_topology(&channel).await?;
        cluster.make_leader("jobs", 2).await?;

        send(&channel, ("later", ""), "tomorrow", 24 * HOUR_MS).await?;
        send(&channel, ("later", ""), "direct", HOUR_MS).await?;
        send(&channel, ("amq.fanout", ""), "bound", HOUR_MS).await?;
        send(&channel, ("", "expiring"), "dead", HOUR_MS).await?;
        ensure!(declare(&channel, "at-once", &[]).await? == 1, "only the delayed exchange delays");
        // The one that came through a binding passes through the queue once before it begins to wait.
        wait::until("all to wait", WAIT, async || {
            let queue = client.get_queue(DELAY_QUEUE).await?;
            ensure!(queue.groups[0].delayed_count == 4 && queue.groups[0].unacked_count == 4, "{queue:?}");
            Ok(())
        })
        .await?;
        check_management_api(cluster).await?;
        fails(
            connection.create_channel().await?.queue_purge(DELAY_QUEUE.into(), Default::default()).await,
            "delayed exchange",
        )?;

        ensure!(
            client
                .delete_group(DELAY_QUEUE, "default")
                .await
                .is_err_and(|error| error.cause().reason == Reason::Reserved)
        );
        let returned =
            publish(&channel, ("", DELAY_QUEUE), "around", BasicProperties::default()).await?.await?;
        ensure!(returned.take_message().is_some(), "the default exchange does not know the queue");

        channel
            .queue_delete("jobs".into(), QueueDeleteOptions { if_empty: true, ..Default::default() })
            .await?;
        channel.exchange_delete("later".into(), ExchangeDeleteOptions::default()).await?;
        declare_topology(&channel).await?;
        ensure!(declare(&channel, "jobs", &[]).await? == 0, "nothing is due yet");
        for node_id in cluster.node_ids() {
            machine::set_clock(cluster, recorder, node_id, 2 * HOUR_MS)?;
        }
        cluster.kill(2)?;
        check_deliveries(&channel).await
    })
    .await;
}

#[tokio::test]
async fn a_delay_queue_comes_back_with_its_exchange_and_goes_after_it_once_it_is_empty() {
    scenario::run_with(&Setup { shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let connection = amqp::connect(&scenario.cluster, 1).await?;
        let channel = amqp::confirming_channel(&connection).await?;
        declare_delayed(&channel, "later").await?;
        // As an exchange from before the feature level lacks it.
        client.delete_queue(DELAY_QUEUE).await?;
        wait::until("a new delay queue", WAIT, async || Ok(client.get_queue(DELAY_QUEUE).await?)).await?;

        declare_delayed(&channel, "unused").await?;
        send(&channel, ("later", ""), "kept", HOUR_MS).await?;
        for exchange in ["later", "unused"] {
            channel.exchange_delete(exchange.into(), ExchangeDeleteOptions::default()).await?;
        }
        // Queues are looked at in the order of their names.
        wait::until("the empty queue to go", WAIT, async || is_gone(&client, "amq.delayed:unused").await)
            .await?;
        ensure!(client.get_queue(DELAY_QUEUE).await?.groups[0].delayed_count == 1);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_due_message_waits_while_a_quota_is_far_exceeded() {
    let setup = Setup { node_count: 1, shards: 1, machines: true, ..Setup::patient() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let (client, cluster) = (scenario.client().await?, &scenario.cluster);
        let connection = amqp::connect(cluster, 1).await?;
        let channel = amqp::confirming_channel(&connection).await?;
        declare_topology(&channel).await?;
        let body = "x".repeat(10_000);
        send(&channel, ("later", ""), &body, HOUR_MS).await?;

        let mut quota = Quota::default();
        quota.stored_bytes = NonZeroU64::new(1_000);
        client.update_namespace("default", quota).await?;
        wait::until("a measurement", WAIT, async || {
            let sent = client.send("at-once", vec![Message::new("")]).await;
            ensure!(sent.is_err_and(|error| error.cause().reason == Reason::QuotaExceeded));
            Ok(())
        })
        .await?;
        machine::set_clock(cluster, &scenario.recorder, 1, 2 * HOUR_MS)?;
        wait::until("a refusal of the due message", WAIT, async || {
            let is_refusal = |line: &str| line.contains("could not be moved") && line.contains("quota");
            ensure!(cluster.log_text(1)?.lines().any(is_refusal));
            Ok(())
        })
        .await?;

        client.update_namespace("default", Quota::default()).await?;
        let channel = connection.create_channel().await?;
        let mut consumer = consume(&channel, "jobs").await?;
        ensure!(next(&mut consumer).await?.data == body.as_bytes());
        Ok(())
    })
    .await;
}

/// `later` feeds `jobs`, and is reached directly, through a binding, and by dead letters.
async fn declare_topology(channel: &Channel) -> Result<()> {
    declare_delayed(channel, "later").await?;
    channel
        .exchange_bind(
            "later".into(),
            "amq.fanout".into(),
            "".into(),
            ExchangeBindOptions::default(),
            table(&[]),
        )
        .await?;
    let expiring = [("x-message-ttl", AMQPValue::LongInt(0)), ("x-dead-letter-exchange", text("later"))];
    declare(channel, "expiring", &expiring).await?;
    for (queue, exchange) in [("jobs", "later"), ("at-once", "amq.fanout")] {
        declare(channel, queue, &[]).await?;
        channel
            .queue_bind(queue.into(), exchange.into(), "".into(), QueueBindOptions::default(), table(&[]))
            .await?;
    }
    Ok(())
}

async fn declare_delayed(channel: &Channel, name: &str) -> Result<()> {
    let (kind, arguments) =
        (ExchangeKind::Custom("x-delayed-message".to_owned()), [("x-delayed-type", text("fanout"))]);
    Ok(channel
        .exchange_declare(name.into(), kind, ExchangeDeclareOptions::default(), table(&arguments))
        .await?)
}

async fn send(channel: &Channel, route: (&str, &str), body: &str, delay_ms: i64) -> Result<()> {
    let properties =
        BasicProperties::default().with_headers(table(&[("x-delay", AMQPValue::LongLongInt(delay_ms))]));
    acked(publish(channel, route, body, properties).await?).await
}

async fn check_management_api(cluster: &Cluster) -> Result<()> {
    let get = async |path: &str| anyhow::Ok(api(cluster, 3, ("guest", "guest"), path).await?.1);
    let (exchange, queues) = (get("exchanges/%2F/later").await?, get("queues").await?);
    ensure!(exchange["messages_delayed"] == 4, "{exchange}");
    ensure!(get("exchanges").await?.as_array().is_some_and(|all| all.contains(&exchange)));
    ensure!(column(&queues, "name") == ["at-once", "expiring", "jobs"], "{queues}");
    Ok(())
}

/// Each message comes once, and only the dead letter has died.
async fn check_deliveries(channel: &Channel) -> Result<()> {
    let (mut consumer, mut arrived) = (consume(channel, "jobs").await?, Vec::new());
    for _ in 0..3 {
        let delivery = next(&mut consumer).await?;
        let headers = delivery.properties.headers().as_ref().context("no headers")?.inner();
        ensure!(headers.get("x-delay") == Some(&AMQPValue::LongLongInt(-HOUR_MS)), "{headers:?}");
        let deaths =
            headers.get("x-death").and_then(AMQPValue::as_array).map_or(0, |all| all.as_slice().len());
        arrived.push(format!("{} {} {deaths}", String::from_utf8_lossy(&delivery.data), delivery.exchange));
    }
    arrived.sort();
    ensure!(arrived == ["bound amq.fanout 0", "dead later 1", "direct later 0"], "{arrived:?}");
    // It overtakes the one for tomorrow, and follows any duplicate of the others.
    send(channel, ("later", ""), "last", 1).await?;
    ensure!(next(&mut consumer).await?.data == b"last");
    Ok(())
}

async fn is_gone(client: &Client, queue: &str) -> Result<()> {
    ensure!(client.get_queue(queue).await.is_err_and(|error| error.cause().reason == Reason::QueueNotFound));
    Ok(())
}
