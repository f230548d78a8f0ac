//! Tests AMQP commits that are too large, or whose queues have changed since their messages were published.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lapin::{
    BasicProperties, Channel, Connection, ExchangeKind,
    options::{BasicPublishOptions, QueueDeclareOptions},
};
use skein_client::{Client, QueueSettings};
use skein_cluster_tests::{amqp::connect, by_hand::stored_bodies, cluster::Setup, scenario};

const LIMIT: Duration = Duration::from_secs(90);

#[tokio::test]
async fn a_commit_routes_again_returns_or_is_refused_whole() {
    scenario::run_with(&Setup { node_count: 1, shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let (client, connection) = (scenario.client().await?, connect(&scenario.cluster, 1).await?);
        let (plain, tx) = (connection.create_channel().await?, transactional(&connection).await?);
        queues_that_are_declared_anew(&plain, &tx, &client).await.context("declared anew")?;
        queues_that_are_gone(&plain, &tx, &client).await.context("gone")?;
        sizes(&plain, &tx, &client).await.context("sizes")
    })
    .await;
}

async fn queues_that_are_declared_anew(plain: &Channel, tx: &Channel, client: &Client) -> Result<()> {
    // A single message is committed without a shard transaction.
    for bodies in [&["alone"][..], &["one", "two"]] {
        declare(plain, "results", &[]).await?;
        for body in bodies {
            send(tx, ("", "results"), body, true).await?;
        }
        delete_after_routing(tx, "results").await?;
        declare(plain, "results", &[]).await?;
        ensure!(commit(tx).await?.is_empty() && stored_bodies(client, "results").await? == bodies);
    }

    declare(plain, "stays", &["a", "both"]).await?;
    declare(plain, "goes", &["b", "both"]).await?;
    for (key, body) in [("a", "1"), ("b", "2"), ("both", "3"), ("b", "4"), ("a", "5")] {
        send(tx, ("amq.direct", key), body, true).await?;
    }
    delete_after_routing(tx, "goes").await?;
    declare(plain, "goes", &["both"]).await?;
    declare(plain, "stays", &["b"]).await?;
    ensure!(commit(tx).await?.is_empty());
    ensure!(stored_bodies(client, "stays").await? == ["1", "2", "3", "4", "5"]);
    ensure!(stored_bodies(client, "goes").await? == ["3"]);
    Ok(())
}

async fn queues_that_are_gone(plain: &Channel, tx: &Channel, client: &Client) -> Result<()> {
    declare(plain, "gone", &[]).await?;
    send(tx, ("", "gone"), "alone", true).await?;
    delete_after_routing(tx, "gone").await?;
    ensure!(commit(tx).await? == [":gone:alone"]);

    declare(plain, "gone", &["lost", "kept"]).await?;
    declare(plain, "kept", &["kept"]).await?;
    plain
        .exchange_declare("brief".into(), ExchangeKind::Fanout, Default::default(), Default::default())
        .await?;
    plain
        .queue_bind("gone".into(), "brief".into(), "".into(), Default::default(), Default::default())
        .await?;
    send(tx, ("amq.direct", "lost"), "returned", true).await?;
    send(tx, ("amq.direct", "lost"), "dropped", false).await?;
    send(tx, ("amq.direct", "kept"), "stored", true).await?;
    send(tx, ("brief", "key"), "returned", true).await?;
    delete_after_routing(tx, "gone").await?;
    plain.exchange_delete("brief".into(), Default::default()).await?;
    // The new queue lacks the bindings.
    declare(plain, "gone", &[]).await?;
    let returns = commit(tx).await?;
    ensure!(returns == ["amq.direct:lost:returned", "brief:key:returned"], "{returns:?}");
    ensure!(stored_bodies(client, "kept").await? == ["stored"] && declare(plain, "gone", &[]).await? == 0);
    Ok(())
}

async fn sizes(plain: &Channel, tx: &Channel, client: &Client) -> Result<()> {
    declare(plain, "large", &[]).await?;
    for body in ["x".repeat(16 << 20), "small".to_owned()] {
        send(tx, ("", "large"), &body, true).await?;
    }
    ensure!(commit(tx).await?.is_empty() && declare(plain, "large", &[]).await? == 2);

    // Each message id counts once for each queue, and a shard accepts 250,000.
    let settings = QueueSettings { dedup_window: Some(Duration::from_secs(600)), ..QueueSettings::default() };
    let queues: Vec<_> = (0..50).map(|number| format!("copy.{number}")).collect();
    for queue in &queues {
        client.create_queue(queue, settings.clone()).await?;
        declare(plain, queue, &["wide"]).await?;
    }
    for number in 0..5_100 {
        send(tx, ("amq.direct", "wide"), &number.to_string(), true).await?;
    }
    let refusal = tx.tx_commit().await.err().context("it was committed")?.to_string();
    ensure!(refusal.contains("rolled back") && refusal.contains("more than 250000"), "{refusal}");
    for queue in &queues {
        ensure!(declare(plain, queue, &[]).await? == 0, "{queue} has messages");
    }
    Ok(())
}

async fn transactional(connection: &Connection) -> Result<Channel> {
    let channel = connection.create_channel().await?;
    channel.tx_select().await?;
    Ok(channel)
}

/// Declares a queue, binds it to `amq.direct`, and returns how many messages are ready.
async fn declare(channel: &Channel, queue: &str, keys: &[&str]) -> Result<u32> {
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    let ready = channel.queue_declare(queue.into(), durable, Default::default()).await?.message_count();
    for key in keys {
        let (options, arguments) = Default::default();
        channel.queue_bind(queue.into(), "amq.direct".into(), (*key).into(), options, arguments).await?;
    }
    Ok(ready)
}

/// Deletes a queue. A channel serves its requests in order, so its messages have been routed by then.
async fn delete_after_routing(tx: &Channel, queue: &str) -> Result<()> {
    tx.queue_delete(queue.into(), Default::default()).await?;
    Ok(())
}

/// Publishes a message whose id is the beginning of its body.
async fn send(tx: &Channel, (exchange, key): (&str, &str), body: &str, mandatory: bool) -> Result<()> {
    let options = BasicPublishOptions { mandatory, immediate: false };
    let properties = BasicProperties::default().with_message_id(body[..body.len().min(16)].into());
    tx.basic_publish(exchange.into(), key.into(), options, body.as_bytes(), properties).await?;
    Ok(())
}

/// Commits, and returns the exchange, the key and the body of each returned message.
async fn commit(tx: &Channel) -> Result<Vec<String>> {
    tx.tx_commit().await?;
    let mut described = Vec::new();
    for returned in tx.wait_for_confirms().await? {
        let (message, body) = (&returned.delivery, str::from_utf8(&returned.delivery.data)?);
        ensure!(returned.reply_code == 312 && *message.properties.message_id() == Some(body.into()));
        described.push(format!("{}:{}:{body}", message.exchange, message.routing_key));
    }
    Ok(described)
}
