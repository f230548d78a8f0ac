//! Tests nodes that reach each other through TCP relays, which accept connections whether their node lives or not.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_client::{Client, QueueSettings};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    links::Flow,
    scenario, wait,
};
use tokio::{net::TcpStream, time};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

/// Work resumes within this time; the timers below take three times as long.
const RESUME_LIMIT: Duration = Duration::from_secs(6);

/// The message that a node logs when it considers a peer dead.
const DEATH: &str = "the node's process has ended";

const QUEUE: &str = "orders";

/// Returns a setup with timers that are too long to wait for: only a death that is noticed brings a new leader.
fn without_timers() -> Setup {
    let settings = "[raft]\nelection_min_ms = 18000\nelection_max_ms = 27000\n".to_owned();
    Setup { settings, links: true, shards: 2, ..Setup::default() }.without_failure_timeout()
}

async fn publish(client: &Client) -> Result<()> {
    let confirm = async { anyhow::Ok(client.producer(QUEUE).build().await?.send("goose").await?.await?) };
    time::timeout(RESUME_LIMIT, confirm).await.context("nothing is confirmed")??;
    Ok(())
}

fn others(cluster: &Cluster, node_id: u64) -> Vec<u64> {
    cluster.running().into_iter().filter(|other| *other != node_id).collect()
}

#[tokio::test]
async fn a_dead_leader_behind_relays_is_followed_without_waiting_for_timers() {
    scenario::run_with(&without_timers(), LIMIT, async |scenario| {
        scenario.cluster.links()?.act_as_relays();
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        publish(&client).await?;
        let cluster = &mut scenario.cluster;
        let dead = cluster.leader_of(QUEUE).await?;
        cluster.kill(dead)?;
        publish(&client).await?;
        for other in others(cluster, dead) {
            let relay = cluster.links()?.address(other, dead).context("no relay")?;
            TcpStream::connect(relay).await.context("the relay no longer accepts for the dead node")?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_leader_whose_relays_drop_its_connections_and_slow_it_down_is_not_taken_for_dead() {
    scenario::run_with(&without_timers(), LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        let cluster = &scenario.cluster;
        let (links, leader) = (cluster.links()?, cluster.leader_of(QUEUE).await?);
        links.act_as_relays();
        let wait_seen = async |reachable: bool| {
            wait::until("the others to notice", LIMIT, async || {
                for other in others(cluster, leader) {
                    let nodes = cluster.topology(other).await?.nodes;
                    ensure!(nodes.iter().any(|node| node.node_id == leader && node.reachable == reachable));
                }
                Ok(())
            })
            .await
        };

        // The leader's greeting is delayed for twice the timeout in which a node must accept a connection.
        links.set_from(leader, Flow::slow(Duration::from_millis(200)));
        links.drop_connections_to(leader);
        wait_seen(false).await?;
        wait_seen(true).await?;
        links.heal();

        cluster.process(leader)?.pause()?;
        links.drop_connections_to(leader);
        wait::until("the others to find it silent", LIMIT, async || {
            for other in others(cluster, leader) {
                ensure!(cluster.log_text(other)?.contains("the node says nothing"));
            }
            Ok(())
        })
        .await?;
        cluster.process(leader)?.resume()?;
        wait_seen(true).await?;

        publish(&client).await?;
        for other in others(cluster, leader) {
            ensure!(!cluster.log_text(other)?.contains(DEATH), "node {other} took it for dead");
        }
        Ok(())
    })
    .await;
}
