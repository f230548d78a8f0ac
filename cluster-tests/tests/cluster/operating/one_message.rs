//! Tests that an operator can find one unacked message, settle it, and pause its group.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use lapin::{
    BasicProperties,
    options::{
        BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, QueueDeclareOptions,
    },
    types::{AMQPValue, FieldTable},
};
use skein_client::{Client, Message, Position, QueueSettings, QueueUpdate};
use skein_cluster_tests::{
    amqp,
    by_hand::{body, next, send, take_bodies},
    cluster::Setup,
    scenario, wait,
};
use skein_proto::{
    dead_letter::HEADER_ERROR,
    names::DEFAULT_GROUP,
    schema::broker::{
        ListBacklogsRequest, ListUnackedRequest, MessageAction, PauseGroupRequest, ResolveMessageRequest,
        StuckReason, UnackedMessage, UnackedState,
    },
};

const LIMIT: Duration = Duration::from_secs(120);
const SOON: Duration = Duration::from_secs(30);
const HOUR: Duration = Duration::from_secs(3_600);
const QUEUE: &str = "payments";

async fn unacked(client: &Client) -> Result<Vec<UnackedMessage>> {
    let request = ListUnackedRequest { queue: QUEUE.into(), group: DEFAULT_GROUP.into(), messages_max: 0 };
    Ok(client.list_unacked(&request).await?.messages)
}

async fn resolve(client: &Client, offset: u64, partition: Option<u32>, action: MessageAction) -> Result<()> {
    let (queue, group) = (QUEUE.into(), DEFAULT_GROUP.into());
    let request =
        ResolveMessageRequest { queue, group, offset: Some(offset), partition, action: action.into() };
    Ok(client.resolve_message(&request).await.map(drop)?)
}

/// Also waits for the feature level of a new cluster.
async fn set_paused(client: &Client, is_paused: bool) -> Result<()> {
    let request = PauseGroupRequest { queue: QUEUE.into(), group: DEFAULT_GROUP.into(), resume: !is_paused };
    wait::until("the pause to change", SOON, async || Ok(client.pause_group(&request).await.map(drop)?)).await
}

async fn stuck(client: &Client) -> Result<StuckReason> {
    let request = ListBacklogsRequest { queue: QUEUE.into(), stuck_after_ms: 2_000, ..Default::default() };
    let listed = client.backlogs(&request).await?;
    Ok(listed.queues.iter().flat_map(|queue| &queue.groups).next().context("no group")?.stuck())
}

#[tokio::test]
async fn a_message_that_blocks_its_key_is_found_and_set_aside_while_other_keys_flow() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("dead", QueueSettings::default()).await?;
        let dead_letter_queue = Some("dead".to_owned());
        client
            .create_queue(
                QUEUE,
                QueueSettings { order_by_key: true, dead_letter_queue, ..Default::default() },
            )
            .await?;
        let mut consumer = client.consumer(QUEUE, DEFAULT_GROUP).build().await?;
        set_paused(&client, false).await?;
        client.send(QUEUE, ["poison", "b", "c"].map(|text| Message::new(text).key("ann")).to_vec()).await?;
        next(&mut consumer).await?.nack_after_with(HOUR, "no card").await?;
        wait::until("the group to be stuck", SOON, async || {
            client.send(QUEUE, vec![Message::new("flows").key("bob")]).await?;
            take_bodies(&mut consumer, 1).await?;
            ensure!(stuck(&client).await? == StuckReason::HeldKey);
            Ok(())
        })
        .await?;

        scenario.lose_leader(QUEUE).await?;
        let listed = unacked(&client).await?;
        let rows: Vec<_> = listed.iter().map(|it| (it.state(), it.attempts, &*it.error)).collect();
        let behind = (UnackedState::BehindKey, 0, "");
        ensure!(
            rows == [(UnackedState::Delayed, 1, "no card"), behind, behind] && listed[0].key == "ann",
            "{listed:?}"
        );
        resolve(&client, 1, None, MessageAction::Ack).await?;
        ensure!(
            resolve(&client, 1, None, MessageAction::Retry).await.is_err(),
            "an acked message was retried"
        );
        for attempt in [2, 3] {
            resolve(&client, 0, None, MessageAction::Retry).await?;
            let again = next(&mut consumer).await?;
            ensure!((&*body(&again.message), again.attempt) == ("poison", attempt), "{again:?}");
            ensure!(!unacked(&client).await?[0].consumer.is_empty(), "its holder has no name");
        }
        resolve(&client, 0, None, MessageAction::DeadLetter).await?;
        ensure!(take_bodies(&mut consumer, 1).await? == ["c"]);
        let letter = client.receive("dead", DEFAULT_GROUP, 1, SOON).await?.pop().context("no dead letter")?;
        ensure!(letter.message.headers[HEADER_ERROR] == "no card");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_pause_outlasts_its_leader_and_covers_added_partitions() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings { partitions: Some(2), ..Default::default() }).await?;
        client.create_group(QUEUE, DEFAULT_GROUP, Position::First).await?;
        set_paused(&client, true).await?;
        client.update_queue(QUEUE, QueueUpdate::new().partitions(3)).await?;
        send(&client, "payments/0", &["old", "skipped"]).await?;
        send(&client, "payments/2", &["new"]).await?;
        ensure!(stuck(&client).await? == StuckReason::Paused);
        let single =
            PauseGroupRequest { queue: "payments/2".into(), group: DEFAULT_GROUP.into(), resume: true };
        ensure!(client.pause_group(&single).await.is_err(), "one partition was resumed");
        ensure!(resolve(&client, 1, None, MessageAction::Ack).await.is_err(), "the partition is not needed");
        resolve(&client, 1, Some(0), MessageAction::Ack).await?;

        scenario.lose_leader("payments/0").await?;
        // Longer than the new leader's grace period.
        ensure!(client.receive(QUEUE, DEFAULT_GROUP, 9, Duration::from_secs(3)).await?.is_empty());
        let mut consumer = client.consumer(QUEUE, DEFAULT_GROUP).build().await?;
        set_paused(&client, false).await?;
        let mut bodies = take_bodies(&mut consumer, 2).await?;
        bodies.sort();
        ensure!(bodies == ["new", "old"] && unacked(&client).await?.is_empty(), "{bodies:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn an_amqp_queue_keeps_its_limit_while_paused_and_its_channel_when_a_message_is_taken() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let connection = amqp::connect(&scenario.cluster, 1).await?;
        let channel = amqp::confirming_channel(&connection).await?;
        let mut arguments = FieldTable::default();
        arguments.insert("x-max-length".into(), AMQPValue::LongInt(2));
        channel
            .queue_declare(
                QUEUE.into(),
                QueueDeclareOptions { durable: true, ..Default::default() },
                arguments,
            )
            .await?;
        let mut consumer = channel
            .basic_consume(QUEUE.into(), "".into(), BasicConsumeOptions::default(), FieldTable::default())
            .await?;
        set_paused(&client, true).await?;
        for text in [b"a", b"b", b"c"] {
            channel
                .basic_publish(
                    "".into(),
                    QUEUE.into(),
                    BasicPublishOptions::default(),
                    text,
                    BasicProperties::default(),
                )
                .await?
                .await?;
        }
        ensure!(channel.basic_get(QUEUE.into(), BasicGetOptions::default()).await?.is_none());
        set_paused(&client, false).await?;
        let mut take = async || anyhow::Ok(consumer.next().await.context("cancelled")??);
        ensure!(take().await?.data == b"b" && take().await?.data == b"c");

        let refused =
            resolve(&client, 1, None, MessageAction::DeadLetter).await.err().context("it was dropped")?;
        ensure!(refused.to_string().contains("no dead-letter queue"), "{refused}");
        resolve(&client, 1, None, MessageAction::Ack).await?;
        ensure!(
            resolve(&client, 2, None, MessageAction::Retry).await.is_err(),
            "the channel keeps its delivery"
        );
        ensure!(unacked(&client).await?.len() == 1);
        channel.basic_ack(0, BasicAckOptions { multiple: true }).await?;
        wait::until("the ack", SOON, async || {
            unacked(&client).await?.is_empty().then_some(()).context("unacked")
        })
        .await?;
        ensure!(channel.basic_get(QUEUE.into(), BasicGetOptions::default()).await?.is_none());
        Ok(())
    })
    .await;
}
