//! Tests replicas whose last write is torn or damaged: they never vote as if they had not made it.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use skein_client::QueueSettings;
use skein_cluster_tests::{
    by_hand::{send, stored_bodies},
    cluster::{Cluster, LEADER_LIMIT, Setup},
    faults::files::{Harm, end_log_with, find_in_log},
    scenario::{self, Scenario},
    wait,
};
use skein_proto::broker::{Message, MessageBatch, SendRequest, broker_client::BrokerClient};

use crate::command_line::says;

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

/// Two nodes that may elect a leader have done so within this time.
const ELECTS_WITHIN: Duration = Duration::from_secs(4);

pub(crate) const QUEUE: &str = "orders";
const FIRST: &str = "what all have";
const CONFIRMED: &str = "what two have confirmed";
const LATER: &str = "what comes later";

const LEADER: u64 = 1;
const FOLLOWER: u64 = 2;
const BEHIND: u64 = 3;

pub(crate) fn one_shard() -> Setup {
    Setup { shards: 1, settings: "[log]\nsegment_bytes = 16777216\n".to_owned(), ..Setup::default() }
}

/// Publishes a message through one node, as a client that knows only the schema. Repeating it stores it once.
pub(crate) async fn send_once(cluster: &Cluster, node_id: u64, queue: &str, body: &str) -> Result<u64> {
    let batch =
        Some(MessageBatch { messages: vec![Message { body: body.to_owned().into(), ..Message::default() }] });
    let send =
        SendRequest { queue: queue.to_owned(), batch, producer_id: 7, sequence: 1, ..SendRequest::default() };
    let sent = BrokerClient::new(cluster.channel(node_id)?).send(send).await?.into_inner();
    Ok(sent.confirm.context("there is no confirm")?.first_offset)
}

/// Publishes a message that only the leader and one follower store, and kills that follower.
async fn confirm_by_two(scenario: &mut Scenario) -> Result<()> {
    let client = scenario.client().await?;
    client.create_queue(QUEUE, QueueSettings::default()).await?;
    send(&client, QUEUE, &[FIRST]).await?;
    scenario.cluster.make_leader(QUEUE, BEHIND).await?;
    scenario.cluster.terminate(BEHIND).await?;
    scenario.cluster.make_leader(QUEUE, LEADER).await?;
    send(&client, QUEUE, &[CONFIRMED]).await?;
    scenario.cluster.kill(FOLLOWER)
}

fn damage_last_write(dir: &Path, harm: Harm) -> Result<()> {
    let (segment, at) = end_log_with(dir, CONFIRMED)?;
    harm.strike_at(&segment, at, 0)
}

pub(crate) async fn every_replica_has(scenario: &Scenario, bodies: &[&str]) -> Result<()> {
    for node_id in scenario.cluster.running() {
        scenario.cluster.make_leader(QUEUE, node_id).await?;
        let stored = stored_bodies(&scenario.client().await?, QUEUE).await?;
        ensure!(stored == bodies, "node {node_id} has {stored:?}");
    }
    Ok(())
}

async fn the_shard_waits_for_the_leader(harm: Harm) {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        confirm_by_two(scenario).await?;
        let cluster = &mut scenario.cluster;
        cluster.kill(LEADER)?;
        damage_last_write(&cluster.data_dir(FOLLOWER)?, harm)?;
        // The second start finds a log that shows no damage.
        cluster.restart(FOLLOWER)?;
        wait::until("the follower to start", LEADER_LIMIT, async || cluster.is_ready(FOLLOWER).await).await?;
        cluster.kill(FOLLOWER)?;
        cluster.restart(FOLLOWER)?;
        cluster.restart(BEHIND)?;
        let later = async |cluster: &Cluster| send_once(cluster, BEHIND, QUEUE, LATER).await;
        let confirmed = wait::until("a confirm", ELECTS_WITHIN, async || later(cluster).await).await;
        ensure!(confirmed.is_err(), "a message was confirmed at offset {confirmed:?} without the leader");
        ensure!(
            cluster.metric(FOLLOWER, "skein_replicas_recovering").await? > 0,
            "the follower does not say why"
        );
        ensure!(cluster.log_text(FOLLOWER)?.contains("last write is torn or damaged"), "it does not warn");

        cluster.heal().await?;
        let offset = wait::until("a confirm", LEADER_LIMIT, async || later(cluster).await).await?;
        ensure!(offset == 2, "it was confirmed at offset {offset}");
        every_replica_has(scenario, &[FIRST, CONFIRMED, LATER]).await?;
        let marker = scenario.cluster.data_dir(FOLLOWER)?.join("log/lost-write.json");
        wait::until("the loss to be forgotten", LEADER_LIMIT, async || {
            ensure!(!marker.exists());
            Ok(())
        })
        .await
    })
    .await;
}

#[tokio::test]
async fn a_flipped_bit_in_the_last_write_makes_the_shard_wait_for_the_leader() {
    the_shard_waits_for_the_leader(Harm::BitFlip).await;
}

#[tokio::test]
async fn a_last_write_that_left_no_trace_makes_the_shard_wait_for_the_leader() {
    the_shard_waits_for_the_leader(Harm::ZeroedBlock).await;
}

#[tokio::test]
async fn a_leader_makes_up_for_a_lost_write_while_the_third_replica_stays_away() {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        confirm_by_two(scenario).await?;
        let cluster = &mut scenario.cluster;
        damage_last_write(&cluster.data_dir(FOLLOWER)?, Harm::BitFlip)?;
        cluster.restart(FOLLOWER)?;
        cluster.wait_ready().await?;
        wait::until("a confirm", LEADER_LIMIT, async || send_once(cluster, FOLLOWER, QUEUE, LATER).await)
            .await?;
        every_replica_has(scenario, &[FIRST, CONFIRMED, LATER]).await
    })
    .await;
}

/// The write that is torn everywhere was never confirmed. Each node waits for the others to report that they lack it.
#[tokio::test]
async fn a_cluster_whose_last_writes_are_all_torn_recovers_by_itself() {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        send(&client, QUEUE, &[FIRST]).await?;
        send(&client, QUEUE, &[CONFIRMED]).await?;
        let cluster = &mut scenario.cluster;
        for node_id in cluster.node_ids() {
            let dir = cluster.data_dir(node_id)?;
            wait::until("every log to have it", LEADER_LIMIT, async || {
                find_in_log(&dir, CONFIRMED).map(drop)
            })
            .await?;
        }
        // Pause all nodes first, or the others would hold an election and write more.
        cluster.node_ids().into_iter().try_for_each(|node_id| cluster.process(node_id)?.pause())?;
        for node_id in cluster.node_ids() {
            cluster.kill(node_id)?;
            let dir = cluster.data_dir(node_id)?;
            let (segment, at) = end_log_with(&dir, CONFIRMED)?;
            // The batch's header on two nodes, and its payload on the third.
            Harm::BitFlip.strike_at(&segment, if node_id == BEHIND { at } else { at - at % 4096 + 4 }, 0)?;
            fs::remove_file(dir.join("log/witness"))?;
        }
        cluster.heal().await?;
        send(&client, QUEUE, &[LATER]).await?;
        every_replica_has(scenario, &[FIRST, LATER]).await
    })
    .await;
}

#[tokio::test]
async fn a_lone_node_that_lost_a_confirmed_write_says_so_and_how_to_go_on() {
    scenario::run_with(&Setup { node_count: 1, ..one_shard() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        send(&client, QUEUE, &[FIRST]).await?;
        send(&client, QUEUE, &[CONFIRMED]).await?;
        let cluster = &mut scenario.cluster;
        cluster.kill(1)?;
        let dir = cluster.data_dir(1)?;
        damage_last_write(&dir, Harm::BitFlip)?;
        for _ in 0..2 {
            cluster.restart(1)?;
            says(cluster, "cluster recover --dry-run", true, &["give up a lost write"]).await?;
            let (status, why) = cluster.get(1, "/readyz").await?;
            ensure!(status == 503 && why.contains("recovering from a lost write"), "{why}");
            ensure!(cluster.log_text(1)?.contains("accept the loss with `skein cluster recover`"));
            cluster.kill(1)?;
        }
        cluster.restart(1)?;
        says(cluster, "cluster recover", true, &["the recovered shards have leaders"]).await?;
        wait::until("the log to forget the loss", LEADER_LIMIT, async || {
            ensure!(!dir.join("log/lost-write.json").exists());
            Ok(())
        })
        .await?;
        cluster.heal().await?;
        every_replica_has(scenario, &[FIRST]).await
    })
    .await;
}

/// Two faults together hide the loss, and the two other nodes continue. Then the old leader returns.
#[tokio::test]
async fn a_replica_stops_when_a_leader_contradicts_what_it_has_committed() {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        confirm_by_two(scenario).await?;
        let cluster = &mut scenario.cluster;
        cluster.terminate(LEADER).await?;
        let dir = cluster.data_dir(FOLLOWER)?;
        damage_last_write(&dir, Harm::ZeroedBlock)?;
        fs::remove_file(dir.join("log/witness"))?;
        cluster.restart(FOLLOWER)?;
        cluster.restart(BEHIND)?;
        cluster.wait_ready().await?;
        wait::until("a confirm", LEADER_LIMIT, async || send_once(cluster, BEHIND, QUEUE, LATER).await)
            .await?;
        cluster.restart(LEADER)?;
        let (status, said) = (cluster.wait_ended(LEADER, LEADER_LIMIT).await?, cluster.log_text(LEADER)?);
        ensure!(status.code() == Some(1) && said.contains("Keep this data directory"), "{status}:\n{said}");
        Ok(())
    })
    .await;
}

/// The leader is gone for good, and the only other node that had its last message has lost it.
#[tokio::test]
async fn an_operator_gives_up_a_lost_write_that_only_a_lost_node_has() {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        confirm_by_two(scenario).await?;
        let cluster = &mut scenario.cluster;
        cluster.kill(LEADER)?;
        damage_last_write(&cluster.data_dir(FOLLOWER)?, Harm::BitFlip)?;
        cluster.restart(FOLLOWER)?;
        cluster.restart(BEHIND)?;
        says(cluster, "cluster recover", false, &["node 1 does not answer", "name it as lost"]).await?;
        says(cluster, "cluster recover 1", true, &["give up a lost write"]).await?;
        send(&scenario.client().await?, QUEUE, &[LATER]).await?;
        every_replica_has(scenario, &[FIRST, LATER]).await
    })
    .await;
}
