//! Tests that messages which exhaust their attempts are parked, and that every drop shows in metrics and logs.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use skein_client::{
    BrowseOptions, Client, CreateOptions, Message, Offset, Overflow, Parked, Parking, Position,
    QueueSettings, QueueUpdate, Reason, Settlement,
};
use skein_cluster_tests::{
    by_hand::{ARRIVES_WITHIN, body, next, send, take_bodies},
    cluster::{HOLD_LEVEL, Setup},
    disk_use::segments_gone,
    scenario::{self, Scenario},
    wait,
};
use skein_proto::broker::{
    RaiseFeatureLevelRequest, UnparkRequest, cluster_client::ClusterClient, queues_client::QueuesClient,
};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(120);

/// Work in the background is done within this time.
const SOON: Duration = Duration::from_secs(30);

const QUEUE: &str = "orders";
const GROUP: &str = "mail";

fn one_attempt() -> QueueSettings {
    QueueSettings { max_deliveries: Some(1), ..QueueSettings::default() }
}

/// Waits until the cluster has the feature level for parking.
pub(crate) async fn wait_parking(client: &Client, queue: &str) -> Result<()> {
    wait::until("the cluster to park", SOON, async || {
        ensure!(client.get_queue(queue).await?.parking != Parking::Off, "its level is too low");
        Ok(())
    })
    .await
}

/// Receives `count` messages one by one, and nacks each.
async fn nack(client: &Client, queue: &str, group: &str, count: usize) -> Result<()> {
    for _ in 0..count {
        let received = client.receive(queue, group, 1, ARRIVES_WITHIN).await?;
        ensure!(received.len() == 1, "nothing came");
        let failures =
            client.settle(queue, group, Settlement::new().nack(received[0].lease_token.clone())).await?;
        ensure!(failures.is_empty(), "{failures:?}");
    }
    Ok(())
}

async fn browse(client: &Client, options: BrowseOptions) -> Result<Vec<String>> {
    let messages = client.browse_with(QUEUE, options).await?;
    Ok(messages.map_ok(|browsed| body(&browsed.message)).try_collect().await?)
}

async fn parked_and_dropped(client: &Client) -> Result<(u64, u64)> {
    let group = client.get_group(QUEUE, GROUP).await?;
    Ok((group.parked_count, group.dropped_count))
}

/// Waits until the node has a metric, and a line in its log with all of these words.
async fn wait_told(scenario: &Scenario, node_id: u64, metric: &str, words: &[&str]) -> Result<()> {
    wait::until(metric, SOON, async || {
        let metrics = scenario.cluster.metrics(node_id).await?;
        ensure!(metrics.lines().any(|line| line == metric), "it is not among the metrics");
        let log = scenario.cluster.log_text(node_id)?;
        ensure!(
            log.lines().any(|line| words.iter().all(|word| line.contains(word))),
            "{words:?} is not logged"
        );
        Ok(())
    })
    .await
}

#[tokio::test]
async fn an_exhausted_message_is_parked_holds_up_nothing_and_is_redriven() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings { order_by_key: true, ..one_attempt() }).await?;
        wait_parking(&client, QUEUE).await?;
        client.send(QUEUE, ["poison", "b", "c"].map(|text| Message::new(text).key("k")).to_vec()).await?;
        let mut consumer = client.consumer(QUEUE, GROUP).build().await?;
        next(&mut consumer).await?.nack().await?;
        ensure!(take_bodies(&mut consumer, 2).await? == ["b", "c"], "its key is blocked");
        let group = client.get_group(QUEUE, GROUP).await?;
        ensure!((group.parked_count, group.unacked_count, group.dropped_count) == (1, 0, 0), "{group:?}");
        ensure!(group.oldest_parked_at.is_some() && group.oldest_unacked_at.is_none(), "{group:?}");

        scenario.lose_leader(QUEUE).await?;
        ensure!(browse(&client, BrowseOptions::new().parked()).await? == ["poison"], "others are parked");
        let mut queues =
            QueuesClient::new(scenario.cluster.channel(scenario.cluster.follower_of(QUEUE).await?)?);
        let redrive = UnparkRequest { queue: QUEUE.to_owned(), ..UnparkRequest::default() };
        let redriven = wait::until("a follower to know the leader", SOON, async || {
            Ok(queues.unpark(redrive.clone()).await?.into_inner().unparked_messages)
        });
        ensure!(redriven.await? == 1, "it was not redriven");
        let again = next(&mut consumer).await?;
        ensure!((body(&again.message).as_str(), again.offset, again.attempt) == ("poison", Offset::ZERO, 1));
        again.ack().await?;
        ensure!(client.get_queue(QUEUE).await?.message_count == 0, "it is still kept");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn parked_messages_of_partitions_are_selected_by_group_count_and_offset() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings { partitions: Some(2), ..one_attempt() }).await?;
        wait_parking(&client, QUEUE).await?;
        for group in [GROUP, "audit"] {
            client.create_group(QUEUE, group, Position::First).await?;
        }
        send(&client, "orders/0", &["a", "b"]).await?;
        send(&client, "orders/1", &["c", "d"]).await?;
        nack(&client, QUEUE, GROUP, 4).await?;
        nack(&client, "orders/1", "audit", 1).await?;
        ensure!(browse(&client, BrowseOptions::new().parked_by("audit")).await? == ["c"]);
        ensure!(browse(&client, BrowseOptions::new().parked()).await?.len() == 4);

        let refused = client.purge_parked(QUEUE, Parked::all().offset(Offset::ZERO)).await;
        ensure!(refused.is_err_and(|error| error.reason() == Reason::Partitioned));
        let refused = client.redrive_parked(QUEUE, Parked::all().group("nobody")).await;
        ensure!(refused.is_err_and(|error| error.reason() == Reason::GroupNotFound));
        ensure!(client.redrive_parked(QUEUE, Parked::all().group(GROUP).messages_max(3)).await? == 3);
        ensure!(browse(&client, BrowseOptions::new().parked_by(GROUP)).await? == ["d"]);
        ensure!(client.purge_parked("orders/1", Parked::all().offset(Offset::new(1))).await? == 1);
        let group = client.get_group(QUEUE, GROUP).await?;
        ensure!((group.parked_count, group.unacked_count) == (0, 3), "{group:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_queue_of_the_first_level_drops_until_the_level_is_raised() {
    let setup = Setup { node_count: 1, variables: vec![HOLD_LEVEL], ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, one_attempt()).await?;
        send(&client, QUEUE, &["before", "after", "unwanted"]).await?;
        nack(&client, QUEUE, GROUP, 1).await?;
        ensure!(parked_and_dropped(&client).await? == (0, 1));
        ensure!(client.get_queue(QUEUE).await?.parking == Parking::Off, "it claims to park");
        let off = QueueUpdate::new().parking(Parking::Off);
        let refused = client.update_queue(QUEUE, off.clone()).await;
        ensure!(refused.is_err_and(|error| error.reason() == Reason::FeatureLevelTooLow));

        ClusterClient::new(scenario.cluster.channel(1)?)
            .raise_feature_level(RaiseFeatureLevelRequest {})
            .await?;
        nack(&client, QUEUE, GROUP, 1).await?;
        ensure!(parked_and_dropped(&client).await? == (1, 1));
        client.update_queue(QUEUE, off).await?;
        ensure!(!client.create_queue(QUEUE, one_attempt()).await?, "a program declares its queue as before");
        nack(&client, QUEUE, GROUP, 1).await?;
        ensure!(parked_and_dropped(&client).await? == (1, 2));
        ensure!(browse(&client, BrowseOptions::new().parked()).await? == ["after"]);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn drops_show_in_metrics_by_reason_and_in_few_log_lines() {
    let setup = Setup { node_count: 1, shards: 2, ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let overflow = Some(Overflow::DropOldest);
        client
            .create_queue("ring", QueueSettings { max_messages: Some(1), overflow, ..one_attempt() })
            .await?;
        wait_parking(&client, "ring").await?;
        let briefly = CreateOptions::new().parking(Parking::For(Duration::from_secs(3_600)));
        client.create_queue_with(QUEUE, one_attempt(), briefly).await?;
        send(&client, QUEUE, &["poison"]).await?;
        nack(&client, QUEUE, GROUP, 1).await?;
        let parked = r#"skein_group_parked_messages{queue="orders",group="mail"} 1"#;
        wait_told(scenario, 1, parked, &["parked messages", "orders", "mail"]).await?;
        client.update_queue(QUEUE, QueueUpdate::new().parking(Parking::For(Duration::from_secs(1)))).await?;

        for _ in 0..101 {
            send(&client, "ring", &["goose"]).await?;
        }
        let overflown = r#"skein_queue_dropped_total{queue="ring",reason="overflow"} 100"#;
        wait_told(scenario, 1, overflown, &["dropped messages", "ring", "overflow"]).await?;
        let expired = r#"skein_queue_dropped_total{queue="orders",reason="parking_expired"} 1"#;
        wait_told(scenario, 1, expired, &["dropped messages", "orders", "parking_expired"]).await?;
        ensure!(parked_and_dropped(&client).await? == (0, 1));

        client.create_topic("news", None).await?;
        client.publish_to_topic("news", vec![Message::new("unwanted")]).await?;
        wait_told(scenario, 1, "skein_topic_unrouted_total 1", &["dropped messages", "news"]).await?;
        let log = scenario.cluster.log_text(1)?;
        ensure!(log.matches("dropped messages").count() < 20, "the log is flooded");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_parked_message_outlives_its_segment_and_reaches_a_replica_by_snapshot() {
    let settings = "[log]\nsegment_bytes = 16777216\nlag_bytes_max = 16777216\n".to_owned();
    scenario::run_with(&Setup { settings, shards: 1, ..Setup::default() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, one_attempt()).await?;
        wait_parking(&client, QUEUE).await?;
        let (leader, away) =
            (scenario.cluster.leader_of(QUEUE).await?, scenario.cluster.follower_of(QUEUE).await?);
        scenario.cluster.kill(away)?;
        send(&client, QUEUE, &["poison"]).await?;
        nack(&client, QUEUE, GROUP, 1).await?;

        let mut consumer = client.consumer(QUEUE, GROUP).build().await?;
        let first_segment_is_gone = |scenario: &Scenario| {
            let log = scenario.cluster.log_text(leader)?;
            anyhow::Ok(segments_gone(&scenario.cluster, leader)? >= 4 && log.contains("was rewritten"))
        };
        for round in 0.. {
            ensure!(round < 40, "the parked message holds the log's space");
            for _ in 0..5 {
                client.send(QUEUE, vec![Message::new(vec![7; 1_000_000]); 3]).await?;
                for _ in 0..3 {
                    next(&mut consumer).await?.ack().await?;
                }
            }
            if first_segment_is_gone(scenario)? {
                break;
            }
        }
        scenario.cluster.heal().await?;
        ensure!(
            scenario.cluster.metric(away, "skein_snapshots_installed_total").await? > 0,
            "the log had it all"
        );
        scenario.cluster.terminate(away).await?;
        scenario.cluster.heal().await?;
        scenario.cluster.make_leader(QUEUE, away).await?;
        ensure!(browse(&client, BrowseOptions::new().parked()).await? == ["poison"]);
        ensure!(client.redrive_parked(QUEUE, Parked::all()).await? == 1);
        ensure!(take_bodies(&mut consumer, 1).await? == ["poison"]);
        Ok(())
    })
    .await;
}
