//! Tests what policies do to queues that hold messages.

use std::time::Duration;

use anyhow::{Result, ensure};
use lapin::{BasicProperties, Channel, options::BasicGetOptions};
use skein_client::{Client, Message, Policy, QueueDeclaration};
use skein_cluster_tests::{amqp, cluster::Setup, scenario, wait};

use super::migration::publish;

const LIMIT: Duration = Duration::from_secs(90);
const WAIT: Duration = Duration::from_secs(20);

#[tokio::test]
async fn a_time_to_live_applies_to_the_messages_published_under_it() {
    scenario::run_with(&Setup { shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let cluster = &mut scenario.cluster;
        let dead_letters = QueueDeclaration::new()
            .argument("x-dead-letter-exchange", "")
            .argument("x-dead-letter-routing-key", "expired");
        client.declare_queue("jobs", dead_letters).await?;
        client.declare_queue("expired", QueueDeclaration::new()).await?;
        let (leader, follower) = (cluster.leader_of("jobs").await?, cluster.follower_of("jobs").await?);
        let connection = amqp::connect(cluster, follower).await?;
        let channel = amqp::confirming_channel(&connection).await?;
        let send = async |id: &str| {
            publish(&channel, "", "jobs", BasicProperties::default().with_message_id(id.into())).await
        };

        ensure!(send("before").await?);
        client.set_policy(Policy::new("ttl", "^jobs$").set("message-ttl", 500_i64)).await?;
        ensure!(send("under").await?);
        client.delete_policy("ttl").await?;
        ensure!(send("after").await?);
        cluster.kill(leader)?;

        // The first message is older, so it would have expired by then.
        wait::until("a dead letter", WAIT, async || has_dead_letters(&client).await).await?;
        ensure!(ids_in(&channel, "jobs").await? == ["before", "after"]);
        ensure!(ids_in(&channel, "expired").await? == ["under"]);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_limit_of_bytes_drops_no_small_message_for_a_large_one_in_its_batch() {
    scenario::run_with(&Setup { node_count: 1, shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.declare_queue("jobs", QueueDeclaration::new()).await?;
        let small = |count| vec![Message::new("ten bytes."); count];
        client.send("jobs", small(3_000)).await?;
        client.send("jobs", [vec![Message::new(vec![0; 200_000])], small(299)].concat()).await?;
        // The first limit ends in the second batch, which stays whole. The other ends among the newest messages,
        // each of which may count up to a byte less.
        for (bytes_max, kept) in [(5_000_i64, 300..=300), (1_000, 100..=111)] {
            client.set_policy(Policy::new("bytes", "^jobs$").set("max-length-bytes", bytes_max)).await?;
            wait::until("the limit to apply", WAIT, async || {
                let group = client.get_group("jobs", "default").await?;
                ensure!(kept.contains(&group.unacked_count), "{group:?}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    })
    .await;
}

async fn has_dead_letters(client: &Client) -> Result<()> {
    ensure!(client.get_queue("expired").await?.message_count > 0, "there is none");
    Ok(())
}

async fn ids_in(channel: &Channel, queue: &str) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    while let Some(got) = channel.basic_get(queue.into(), BasicGetOptions { no_ack: true }).await? {
        ids.extend(got.properties.message_id().iter().map(ToString::to_string));
    }
    Ok(ids)
}
