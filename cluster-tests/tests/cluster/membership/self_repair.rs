//! Tests, under load, that a cluster rebuilds the replicas of dead nodes without an operator.

use std::time::Duration;

use anyhow::{Result, ensure};
use skein_client::Client;
use skein_cluster_tests::{
    cluster::Setup,
    faults::kill::kill,
    scenario::{self, Scenario},
    wait,
    workload::Plan,
};
use skein_proto::broker::{GetPlacementRequest, GetPlacementResponse};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(300);

/// Timeout for one step of a test.
const STEP_LIMIT: Duration = Duration::from_secs(90);

/// Each call asks every node for a report, and reports are cached for longer than this.
const POLL_EVERY: Duration = Duration::from_millis(200);

const SETTINGS: &str = "dead_node_after_s = 5\n";

const SHARDS: u32 = 4;

fn setup(node_count: u64) -> Setup {
    Setup { node_count, shards: SHARDS, settings: SETTINGS.to_owned(), ..Setup::default() }
}

/// Returns a light load on the first `queue_count` shards.
fn plan(queue_count: u32) -> Plan {
    let queues = (1..=queue_count).map(|number| format!("queue-{number}")).collect();
    let groups = vec!["mail".to_owned()];
    Plan { queues, groups, producers: 1, consumers: 1, burst_messages: 1, ..Plan::default() }
}

async fn wait_served(scenario: &Scenario) -> Result<()> {
    scenario.wait_each_confirmed(30, STEP_LIMIT).await
}

/// Waits until every shard has a leader and its desired voters, and the condition holds.
async fn wait_stable(
    client: &Client,
    what: &str,
    condition: impl Fn(&GetPlacementResponse) -> bool,
) -> Result<GetPlacementResponse> {
    wait::until(what, STEP_LIMIT, async || {
        tokio::time::sleep(POLL_EVERY).await;
        let now = client.get_placement(&GetPlacementRequest {}).await?;
        let mut shards = now.shards.iter();
        let is_placed =
            shards.all(|shard| shard.leader_node_id != 0 && shard.voter_node_ids == shard.desired_node_ids);
        ensure!(is_placed && condition(&now), "{now:?}");
        Ok(now)
    })
    .await
}

/// Returns the voters of each message shard.
fn replicas(placement: &GetPlacementResponse) -> Vec<&[u64]> {
    placement.shards.iter().skip(1).map(|shard| &shard.voter_node_ids[..]).collect()
}

fn replica_count(placement: &GetPlacementResponse, nodes: &[u64]) -> usize {
    replicas(placement).concat().iter().filter(|node| nodes.contains(node)).count()
}

fn is_planned(placement: &GetPlacementResponse) -> bool {
    placement.layout_version > 0 && !placement.planning && placement.nodes.iter().all(|node| !node.dead)
}

#[tokio::test(flavor = "multi_thread")]
async fn five_nodes_repair_two_deaths_and_use_the_nodes_that_return() {
    scenario::run_with(&setup(5), LIMIT, async |scenario| {
        let (client, load) = (scenario.client().await?, scenario.start(&plan(1)).await?);
        let before = wait_stable(&client, "a layout", is_planned).await?;
        wait_served(scenario).await?;
        // Without a repair in between, this shard would lose its quorum.
        let lost = &before.shards[1].voter_node_ids[..2];
        for node in lost {
            kill(&mut scenario.cluster, &scenario.recorder, *node)?;
            wait_stable(&client, "the repair", |now| {
                let survives_another = now.tolerance.as_ref().is_some_and(|it| it.node_failures == 1);
                survives_another && now.shards.iter().all(|shard| !shard.voter_node_ids.contains(node))
            })
            .await?;
            wait_served(scenario).await?;
        }
        scenario.cluster.heal().await?;
        wait_stable(&client, "replicas on the returned nodes", |now| {
            is_planned(now) && lost.iter().all(|node| replica_count(now, &[*node]) > 0)
        })
        .await?;
        scenario.asks_every_replica = true;
        scenario.finish(load).await
    })
    .await;
}
