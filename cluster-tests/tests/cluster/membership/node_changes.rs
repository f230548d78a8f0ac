//! Tests nodes that join a running cluster, replace dead ones, leave it, and lead nothing while they are drained.

use std::{fs, process::ExitStatus, time::Duration};

use anyhow::{Result, ensure};
use skein_client::{NodeId, Shard};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    faults::kill::{kill, kill_leader},
    scenario, wait,
    workload::Plan,
};
use skein_proto::broker::{AddNodeRequest, RemoveNodeRequest, cluster_client::ClusterClient};
use tonic::Code;

/// Timeout for a whole test: starting, load, joining and leaving, draining, comparing the replicas.
const LIMIT: Duration = Duration::from_secs(240);

/// A node has joined, or left, within this time, under load.
const SETTLE_LIMIT: Duration = Duration::from_secs(60);

/// A node that was refused, or removed, has ended within this time.
const END_LIMIT: Duration = Duration::from_secs(20);

/// The exit code of a node that was removed.
const REMOVED_EXIT: i32 = 3;

/// This many confirms show that the cluster makes progress.
const PROGRESS_CONFIRMS: usize = 300;
const CARRY_ON_LIMIT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_lost_its_data_is_replaced_and_the_others_can_then_fail() {
    scenario::run(LIMIT, async |scenario| {
        let mut load = scenario.start(&Plan::default()).await?;
        scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
        kill(&mut scenario.cluster, &scenario.recorder, 3)?;
        fs::remove_dir_all(scenario.cluster.data_dir(3)?)?;
        scenario.cluster.restart(3)?;
        let ended = scenario.cluster.wait_ended(3, END_LIMIT).await?;
        let log = scenario.cluster.log_text(3)?;
        ensure!(!ended.success() && log.contains("skein cluster replace 3"), "{log}");

        let invitation = scenario.cluster.invite(Some(3)).await?;
        ensure!(invitation.node_id == 4, "it gets the id {}", invitation.node_id);
        scenario.cluster.join_where_was(3, &invitation)?;
        load.1.add(scenario.cluster.channel(4)?);
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;

        // The new node is a voter: with it, the cluster survives the loss of either of the others.
        for node_id in [1, 2] {
            kill(&mut scenario.cluster, &scenario.recorder, node_id)?;
            scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
            scenario.cluster.heal().await?;
        }
        scenario.suspect = Some(4);
        scenario.finish(load).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_grows_from_one_to_five_and_shrinks_to_three_under_load() {
    let setup = Setup { node_count: 1, ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let mut load = scenario.start(&Plan::default()).await?;
        for invited in [[2, 3], [4, 5]] {
            for node_id in invited {
                let invitation = scenario.cluster.invite(None).await?;
                ensure!(invitation.node_id == node_id, "it gets the id {}", invitation.node_id);
                scenario.cluster.join(&invitation, "")?;
                load.1.add(scenario.cluster.channel(node_id)?);
            }
            scenario.cluster.wait_settled(SETTLE_LIMIT).await?;
            scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
        }
        // The first node, which has led everything, is removed, and then the newest.
        for node_id in [1, 5] {
            scenario.cluster.remove(node_id).await?;
            scenario.cluster.wait_removed(node_id, SETTLE_LIMIT).await?;
            scenario.cluster.wait_settled(SETTLE_LIMIT).await?;
            scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
        }
        kill_leader(&mut scenario.cluster, &scenario.recorder, "orders").await?;
        scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
        scenario.finish(load).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_node_returns_with_a_torn_write_to_members_that_it_never_knew() {
    let setup = Setup { shards: 4, settings: "dead_node_after_s = 5\n".to_owned(), ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;
        kill(&mut scenario.cluster, &scenario.recorder, 3)?;
        for replaces in [Some(1), Some(2), None] {
            let invitation = scenario.cluster.invite(replaces).await?;
            scenario.cluster.join(&invitation, &setup.settings)?;
        }
        for node_id in [1, 2] {
            scenario.cluster.wait_removed(node_id, SETTLE_LIMIT).await?;
        }
        let client = scenario.client().await?;
        wait::until("the cluster to settle despite a dead learner", SETTLE_LIMIT, async || {
            let topology = client.topology_of_leaders().await?;
            let is_repaired =
                |shard: &Shard| shard.replicas == [4, 5, 6].map(NodeId::new) && shard.activity.is_empty();
            ensure!(topology.is_settled() && topology.shards.iter().all(is_repaired), "{topology:?}");
            Ok(())
        })
        .await?;

        let marker = scenario.cluster.data_dir(3)?.join("log/lost-write.json");
        fs::write(marker, r#"{"was_durable": false, "shards": null}"#)?;
        scenario.cluster.restart(3)?;
        wait::until("node 3 to discard replicas, and get its share", SETTLE_LIMIT, async || {
            ensure!(scenario.cluster.log_text(3)?.contains("garbage-collected a removed replica"));
            let shards = scenario.cluster.topology(4).await?.shards;
            ensure!(
                shards.iter().filter(|shard| shard.replica_node_ids.contains(&3)).count() == 3,
                "{shards:?}"
            );
            Ok(())
        })
        .await?;
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;
        scenario.cluster.wait_ready().await?;
        let load = scenario.start(&Plan::default()).await?;
        kill(&mut scenario.cluster, &scenario.recorder, 4)?;
        scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
        scenario.finish(load).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_joins_and_removals_are_refused() {
    let setup = Setup { shards: 2, ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let mut cluster = ClusterClient::new(scenario.cluster.channel(1)?);
        let refused = cluster.remove_node(RemoveNodeRequest { node_id: 9, undo: false }).await.unwrap_err();
        ensure!(refused.code() == Code::NotFound && refused.message().contains("no node 9"));
        let refused = cluster.add_node(AddNodeRequest { replaces_node_id: 9 }).await.unwrap_err();
        ensure!(refused.code() == Code::NotFound && refused.message().contains("no node 9"));

        let invitation = scenario.cluster.invite(None).await?;
        let mut guess = invitation.clone();
        guess.token = "guess".into();
        scenario.cluster.join(&guess, "")?;
        let node_id = guess.node_id;
        refused_to_start(&mut scenario.cluster, node_id, "nobody was invited with this token").await?;
        scenario.cluster.restart(node_id)?;
        refused_to_start(&mut scenario.cluster, node_id, "belongs to no cluster").await?;
        scenario.cluster.start_with_token(node_id, &invitation.token)?;
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;

        // A node that has lost its directory does not come back as the same node, though it has the token.
        scenario.cluster.kill(node_id)?;
        fs::remove_dir_all(scenario.cluster.data_dir(node_id)?)?;
        scenario.cluster.start_with_token(node_id, &invitation.token)?;
        refused_to_start(&mut scenario.cluster, node_id, "has joined with this token from another").await?;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_removed_while_it_was_away_stays_out() {
    let setup = Setup { shards: 2, ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let invitation = scenario.cluster.invite(None).await?;
        scenario.cluster.join(&invitation, "")?;
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;
        let node_id = invitation.node_id;
        scenario.cluster.kill(node_id)?;
        scenario.client().await?.remove_node(NodeId::new(node_id)).await?;
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;

        // The others notify the node that it was removed, and it remembers that.
        for why in ["was removed from the cluster", "was removed from its cluster and cannot come back"] {
            scenario.cluster.restart(node_id)?;
            let ended = refused_to_start(&mut scenario.cluster, node_id, why).await?;
            // A supervisor should not restart a node that ends with this code.
            ensure!(ended.code() == Some(REMOVED_EXIT), "it ended with {ended}");
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_leaving_may_stay_after_all() {
    scenario::run(LIMIT, async |scenario| {
        let load = scenario.start(&Plan::default()).await?;
        scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
        let client = scenario.client().await?;
        // Node 3 loses some of its leaderships and replicas. The rest are needed as long as node 2 is down.
        kill(&mut scenario.cluster, &scenario.recorder, 2)?;
        client.remove_node(NodeId::new(3)).await?;
        wait_led(&scenario.cluster, |leads| leads[2] == 0, END_LIMIT).await?;
        scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
        client.cancel_removal(NodeId::new(3)).await?;
        client.cancel_removal(NodeId::new(3)).await?;
        scenario.cluster.heal().await?;
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;
        let topology = scenario.cluster.topology(1).await?;
        ensure!(topology.shards.iter().all(|shard| shard.replica_node_ids == [1, 2, 3]), "{topology:?}");
        scenario.finish(load).await
    })
    .await;
}

async fn refused_to_start(cluster: &mut Cluster, node_id: u64, why: &str) -> Result<ExitStatus> {
    let ended = cluster.wait_ended(node_id, END_LIMIT).await?;
    let log = cluster.log_text(node_id)?;
    ensure!(!ended.success() && log.contains(why), "it ended with {ended}: {log}");
    Ok(ended)
}

/// Waits until nodes 1 to 3 lead as many shards as they should.
async fn wait_led(cluster: &Cluster, is_so: impl Fn([usize; 3]) -> bool, limit: Duration) -> Result<()> {
    wait::until("the leaders", limit, async || {
        let topology = cluster.topology(*cluster.running().last().unwrap_or(&1)).await?;
        let count = |node| topology.shards.iter().filter(|shard| shard.leader_node_id == node).count();
        let leads = [1, 2, 3].map(count);
        ensure!(is_so(leads), "they lead {leads:?}");
        Ok(())
    })
    .await
}
