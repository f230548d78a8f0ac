//! Tests redrives of queues that AMQP clients use.

use anyhow::{Context as _, Result, ensure};
use lapin::{
    BasicProperties, Channel,
    message::Delivery,
    options::{BasicGetOptions, BasicRejectOptions, QueueDeclareOptions},
    types::FieldTable,
};
use skein_client::{Client, DeclaredBinding, QueueDeclaration, RedriveOptions, Routing, TopicDeclaration};
use skein_cluster_tests::{amqp, wait};

use super::{SOON, redrive, run, wait_stored};

#[tokio::test]
async fn declared_queues_give_up_their_messages_and_get_no_group() {
    run(async |scenario| {
        let client = scenario.client().await?;
        let connection = amqp::connect(&scenario.cluster, 1).await?;
        let channel = amqp::confirming_channel(&connection).await?;
        Box::pin(a_retry_loop_has_one_copy_in_each_round(&client, &channel)).await.context("retry loop")?;
        Box::pin(dead_letters_leave_and_handled_ones_stay_away(&client, &channel))
            .await
            .context("dead letters")
    })
    .await;
}

async fn a_retry_loop_has_one_copy_in_each_round(client: &Client, channel: &Channel) -> Result<()> {
    client.declare_queue("jobs", routed_to("", "jobs.retry")).await?;
    client.declare_queue("jobs.retry", routed_to("", "jobs")).await?;
    publish(channel, ("", "jobs"), "waits").await?;
    fail(channel, "jobs").await?;
    wait_stored(client, "jobs.retry", 1).await?;
    ensure!(redrive(client, "jobs.retry", RedriveOptions::new()).await? == (1, 0));
    get(channel, "jobs").await?.acker.ack(Default::default()).await?;

    // Set only now, so that the first job cannot expire before it is redriven.
    client.set_policy(skein_client::Policy::new("ttl", r"^jobs\.retry$").set("message-ttl", 20_i64)).await?;
    publish(channel, ("", "jobs"), "keeps failing").await?;
    for round in 1..=4 {
        ensure!(fail(channel, "jobs").await?.data == b"keeps failing", "in round {round}");
        wait::until("the job to come back once", SOON, async || {
            let [jobs, retry] = [client.get_queue("jobs").await?, client.get_queue("jobs.retry").await?];
            ensure!(retry.message_count == 0 && jobs.next_offset.get() == 3 + round, "{jobs:?} {retry:?}");
            Ok(())
        })
        .await?;
    }
    ensure!(ready(channel, "jobs").await? == 1 && client.get_queue("jobs.retry").await?.groups.len() == 1);
    Ok(())
}

async fn dead_letters_leave_and_handled_ones_stay_away(client: &Client, channel: &Channel) -> Result<()> {
    client.declare_queue("work", routed_to("dlx", "dead")).await?;
    client.declare_queue("dlq", QueueDeclaration::new()).await?;
    for (topic, queue) in [("ev", "work"), ("dlx", "dlq")] {
        client.declare_topic(topic, TopicDeclaration::new(Routing::Fanout)).await?;
        client.declare_binding(DeclaredBinding::to_queue(topic, queue)).await?;
    }
    for number in 0..25 {
        publish(channel, ("ev", "order.paid"), &number.to_string()).await?;
        fail(channel, "work").await?;
    }
    wait_stored(client, "dlq", 25).await?;
    ensure!(redrive(client, "dlq", RedriveOptions::new()).await? == (25, 0));
    ensure!(
        ready(channel, "dlq").await? == 0
            && channel.basic_get("dlq".into(), Default::default()).await?.is_none()
    );
    ensure!(client.get_group("dlq", "default").await?.unacked_count == 0);
    wait_stored(client, "dlq", 0).await?;

    // Of the next four, one is acked, one stays unacked, one is purged, and one is left.
    for _ in 0..3 {
        let back = fail(channel, "work").await?;
        ensure!((back.exchange.as_str(), back.routing_key.as_str()) == ("ev", "order.paid"), "{back:?}");
    }
    wait_stored(client, "dlq", 3).await?;
    get(channel, "dlq").await?.acker.ack(Default::default()).await?;
    let unacked = get(channel, "dlq").await?;
    ensure!(channel.queue_purge("dlq".into(), Default::default()).await? == 1);
    fail(channel, "work").await?;
    wait::until("the fourth", SOON, async || {
        (ready(channel, "dlq").await? == 1).then_some(()).context("not yet")
    })
    .await?;
    ensure!(redrive(client, "dlq", RedriveOptions::new()).await? == (1, 1));
    unacked.acker.ack(Default::default()).await?;
    wait_stored(client, "dlq", 0).await?;
    ensure!(ready(channel, "work").await? == 22 && client.get_queue("dlq").await?.groups.len() == 1);
    Ok(())
}

pub(super) fn routed_to(exchange: &str, key: &str) -> QueueDeclaration {
    QueueDeclaration::new()
        .argument("x-dead-letter-exchange", exchange)
        .argument("x-dead-letter-routing-key", key)
}

async fn publish(channel: &Channel, (exchange, key): (&str, &str), body: &str) -> Result<()> {
    let properties = BasicProperties::default();
    let confirm =
        channel.basic_publish(exchange.into(), key.into(), Default::default(), body.as_bytes(), properties);
    ensure!(confirm.await?.await?.is_ack());
    Ok(())
}

async fn get(channel: &Channel, queue: &str) -> Result<Delivery> {
    let got = channel.basic_get(queue.into(), BasicGetOptions::default()).await?;
    Ok(got.with_context(|| format!("{queue} is empty"))?.delivery)
}

async fn fail(channel: &Channel, queue: &str) -> Result<Delivery> {
    let delivery = get(channel, queue).await?;
    delivery.acker.reject(BasicRejectOptions { requeue: false }).await?;
    Ok(delivery)
}

async fn ready(channel: &Channel, queue: &str) -> Result<u32> {
    let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    Ok(channel.queue_declare(queue.into(), options, FieldTable::default()).await?.message_count())
}
