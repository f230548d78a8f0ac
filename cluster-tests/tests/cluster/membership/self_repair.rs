//! Tests, under load, when replicas move without an operator and when they must stay.
//!
//! The cases are the loss of nodes or of a zone, maintenance, and an upgrade.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, ensure};
use skein_client::{Client, NodeId};
use skein_cluster_tests::{
    cluster::{HOLD_LEVEL, Setup},
    faults::kill::kill,
    scenario::{self, Scenario},
    wait,
    workload::Plan,
};
use skein_proto::broker::{
    GetPlacementRequest, GetPlacementResponse, PausePlannerRequest, RepairObstacle, ResumePlannerRequest,
};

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

/// Waits until the planner has declined to rebuild each replica on these nodes, and checks that none has moved.
async fn wait_blocked(
    client: &Client,
    before: &GetPlacementResponse,
    absent: &[u64],
    obstacle: RepairObstacle,
) -> Result<GetPlacementResponse> {
    let count = replica_count(before, absent);
    ensure!(count > 0, "the nodes {absent:?} have no replicas");
    let now = wait_stable(client, obstacle.as_str_name(), |now| {
        now.blocked_repairs.iter().filter(|blocked| blocked.obstacle() == obstacle).count() == count
    })
    .await?;
    ensure!(replicas(&now) == replicas(before), "replicas have moved from {before:?} to {now:?}");
    Ok(now)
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

fn survives_zone_loss(placement: &GetPlacementResponse) -> bool {
    placement.tolerance.as_ref().is_some_and(|tolerance| tolerance.survives_zone_loss)
}

#[tokio::test(flavor = "multi_thread")]
async fn nine_nodes_serve_on_without_a_zone_and_keep_its_replicas_there() {
    scenario::run_with(&setup(5).in_zones("a,b,c"), LIMIT, async |scenario| {
        for _ in 6..=9 {
            let invitation = scenario.cluster.invite(None).await?;
            scenario.cluster.join(&invitation, SETTINGS)?;
        }
        scenario.cluster.wait_ready().await?;
        let (client, load) = (scenario.client().await?, scenario.start(&plan(SHARDS)).await?);
        let is_safe = |now: &_| is_planned(now) && survives_zone_loss(now) && now.nodes.len() == 9;
        let before = wait_stable(&client, "the spread over zones", is_safe).await?;
        for shard in &before.shards {
            let zones: BTreeSet<_> =
                shard.voter_node_ids.iter().map(|node| scenario.cluster.zone(*node)).collect();
            ensure!(zones.len() == 3, "{shard:?}");
        }
        wait_served(scenario).await?;

        // The planner is lost with the zone.
        let zone = scenario.cluster.zone(before.shards[0].leader_node_id);
        let lost: Vec<_> = (1..=9).filter(|node| scenario.cluster.zone(*node) == zone).collect();
        for node in &lost {
            kill(&mut scenario.cluster, &scenario.recorder, *node)?;
        }
        wait_served(scenario).await?;
        ensure!(!survives_zone_loss(&wait_blocked(&client, &before, &lost, RepairObstacle::Zones).await?));
        wait_served(scenario).await?;

        scenario.cluster.heal().await?;
        wait_stable(&client, "the zone's return", is_safe).await?;
        scenario.finish(load).await
    })
    .await;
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

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_repaired_while_a_node_is_drained_or_the_planner_is_paused() {
    scenario::run_with(&setup(5), LIMIT, async |scenario| {
        let (client, load) = (scenario.client().await?, scenario.start(&plan(1)).await?);
        let before = wait_stable(&client, "a layout", is_planned).await?;
        let (drained, other) = (replicas(&before)[0][0], replicas(&before)[0][1]);
        client.drain_node(NodeId::new(drained)).await?;
        kill(&mut scenario.cluster, &scenario.recorder, drained)?;
        wait_blocked(&client, &before, &[drained], RepairObstacle::Maintenance).await?;
        scenario.cluster.heal().await?;
        wait_stable(&client, "the node's return", |now| now.blocked_repairs.is_empty()).await?;

        client.pause_planner(&PausePlannerRequest::default()).await?;
        client.undrain_node(NodeId::new(drained)).await?;
        kill(&mut scenario.cluster, &scenario.recorder, other)?;
        wait_blocked(&client, &before, &[other], RepairObstacle::Maintenance).await?;
        client.resume_planner(&ResumePlannerRequest {}).await?;
        wait_stable(&client, "the repair", |now| replica_count(now, &[other]) == 0).await?;
        scenario.cluster.heal().await?;
        wait_stable(&client, "the node's return", is_planned).await?;
        scenario.finish(load).await
    })
    .await;
}

/// All levels below the ninth place replicas alike, and less evenly than the planner would.
#[tokio::test(flavor = "multi_thread")]
async fn raising_the_feature_level_moves_no_replica_and_adds_no_shard() {
    let setup = Setup { node_count: 5, variables: vec![HOLD_LEVEL], ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let (client, load) = (scenario.client().await?, scenario.start(&plan(1)).await?);
        let invitation = scenario.cluster.invite(None).await?;
        scenario.cluster.join(&invitation, "")?;
        scenario.cluster.wait_settled(STEP_LIMIT).await?;
        let before =
            wait_stable(&client, "six nodes", |now| now.layout_version == 0 && now.nodes.len() == 6).await?;
        client.raise_feature_level().await?;
        wait_stable(&client, "a layout", is_planned).await?;
        // This also restarts nodes.
        scenario.finish(load).await?;
        let after = wait_stable(&client, "a layout", is_planned).await?;
        ensure!(replicas(&after) == replicas(&before), "replicas have moved from {before:?} to {after:?}");
        Ok(())
    })
    .await;
}
