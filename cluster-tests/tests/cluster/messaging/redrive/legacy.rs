//! Tests redrives in upgraded clusters: with groups that earlier versions have left, and with a held feature level.

use anyhow::{Context as _, Result, ensure};
use skein_client::{Client, Position, QueueSettings, REDRIVE_GROUP, RedriveOptions, Retention};
use skein_cluster_tests::{
    by_hand::{next, stored_bodies, take_bodies},
    cluster::{HOLD_LEVEL, Setup},
    scenario, wait,
};

use super::{LIMIT, SOON, amqp_queues::routed_to, create_with_groups, drain, letter, redrive, reject, run};

#[tokio::test]
async fn groups_of_earlier_redrives_are_cleared_and_what_they_moved_stays_moved() {
    run(async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("work", QueueSettings::default()).await?;
        client.create_group("work", "g", Position::First).await?;
        Box::pin(a_retry_queue_is_cleared_without_a_redrive(&client)).await.context("retry queue")?;
        Box::pin(messages_retained_only_by_the_redrive_group_are_not_lost(&client))
            .await
            .context("keeper")?;
        for (queue, retention) in [("bare", Retention::UntilAcked), ("log", Retention::Limits)] {
            client.create_queue(queue, QueueSettings { retention, ..QueueSettings::default() }).await?;
            fill(&client, queue).await?;
            ack_as_earlier_versions(&client, queue).await?;
            ensure!(
                redrive(&client, queue, RedriveOptions::new().header("name", "c")).await? == (1, 1),
                "{queue}"
            );
            ensure!(client.get_queue(queue).await?.groups.is_empty(), "{queue}");
            ensure!(redrive(&client, queue, RedriveOptions::new()).await? == (1, 0), "{queue}");
            ensure!(drain(&client, "work", "g").await? == ["c", "a"], "{queue}");
        }
        Ok(())
    })
    .await;
}

async fn a_retry_queue_is_cleared_without_a_redrive(client: &Client) -> Result<()> {
    for queue in ["in use", "retry"] {
        client.declare_queue(queue, routed_to("", "work")).await?;
        fill(client, queue).await?;
    }
    let mut older_client = client.consumer("in use", REDRIVE_GROUP).build().await?;
    let moving = next(&mut older_client).await?;
    ack_as_earlier_versions(client, "retry").await?;
    wait::until("the group to be deleted", SOON, async || {
        ensure!(client.get_group("retry", REDRIVE_GROUP).await.is_err(), "it is there");
        Ok(())
    })
    .await?;
    ensure!(drain(client, "retry", "default").await? == ["a", "c"]);
    ensure!(redrive(client, "in use", RedriveOptions::new().header("no", "match")).await? == (0, 3));
    moving.ack().await.context("a redrive of an older client is disturbed")?;
    ensure!(take_bodies(&mut older_client, 2).await? == ["b", "c"]);
    Ok(())
}

async fn messages_retained_only_by_the_redrive_group_are_not_lost(client: &Client) -> Result<()> {
    client.create_queue("watched", QueueSettings::default()).await?;
    client.create_group("watched", "alerts", Position::First).await?;
    fill(client, "watched").await?;
    ack_as_earlier_versions(client, "watched").await?;
    drain(client, "watched", "alerts").await?;
    ensure!(redrive(client, "watched", RedriveOptions::new().header("name", "c")).await? == (1, 1));
    ensure!(redrive(client, "watched", RedriveOptions::new()).await? == (1, 0));
    ensure!(drain(client, "work", "g").await? == ["c", "a"]);
    ensure!(client.get_group("watched", REDRIVE_GROUP).await.is_err(), "the group stays");
    Ok(())
}

#[tokio::test]
async fn a_cluster_whose_level_is_held_redrives_each_message_once() {
    let setup = Setup { shards: 2, variables: vec![HOLD_LEVEL], ..Setup::patient() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let dead = create_with_groups(&client, "work", QueueSettings::default()).await?;
        client.delete_group("work", "charge").await?;
        fill(&client, "work").await?;
        reject(&client, "work", "receipt", 3).await?;
        ensure!(redrive(&client, &dead, RedriveOptions::new().header("name", "b")).await? == (1, 2));
        ensure!(redrive(&client, &dead, RedriveOptions::new()).await? == (2, 0));
        ensure!(
            client.get_queue(&dead).await?.groups.is_empty()
                && stored_bodies(&client, &dead).await?.is_empty()
        );

        // A second group would double what this queue dead-letters.
        client
            .create_queue("retry", QueueSettings { dead_letter_queue: Some(dead), ..Default::default() })
            .await?;
        client.create_group("retry", "idle", Position::First).await?;
        fill(&client, "retry").await?;
        ensure!(redrive(&client, "retry", RedriveOptions::new().header("name", "b")).await? == (1, 2));
        ensure!(client.get_queue("retry").await?.groups.len() == 1);
        ensure!(drain(&client, "retry", "idle").await? == ["a", "c"]);
        ensure!(drain(&client, "work", "receipt").await? == ["b", "a", "c", "b"]);

        client
            .create_queue("log", QueueSettings { retention: Retention::Limits, ..Default::default() })
            .await?;
        fill(&client, "log").await?;
        ensure!(redrive(&client, "log", RedriveOptions::new()).await? == (3, 0));
        ensure!(redrive(&client, "log", RedriveOptions::new().to("retry")).await? == (0, 0));
        client.raise_feature_level().await?;
        wait::until("a redrive to clear the group", SOON, async || {
            ensure!(redrive(&client, "log", RedriveOptions::new().to("retry")).await? == (0, 0));
            ensure!(client.get_queue("log").await?.groups.is_empty(), "it is there");
            Ok(())
        })
        .await?;
        ensure!(redrive(&client, "log", RedriveOptions::new().to("retry")).await? == (0, 0));
        ensure!(drain(&client, "retry", "idle").await?.is_empty());
        Ok(())
    })
    .await;
}

/// Stores `a`, `b` and `c` in one block, as dead letters of `work`.
async fn fill(client: &Client, queue: &str) -> Result<()> {
    client
        .send(queue, ["a", "b", "c"].map(|text| letter(text, "work", "g").header("name", text)).into())
        .await?;
    Ok(())
}

/// Creates the state that an earlier version left after it had moved `b`.
async fn ack_as_earlier_versions(client: &Client, queue: &str) -> Result<()> {
    let mut consumer = client.consumer(queue, REDRIVE_GROUP).build().await?;
    next(&mut consumer).await?;
    next(&mut consumer).await?.ack().await?;
    consumer.close().await;
    Ok(())
}
