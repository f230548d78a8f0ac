//! Tests how nodes that were down catch up: by the log, or by a snapshot if the others have purged the needed entries.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use skein_client::{Message, QueueSettings, Settlement};
use skein_cluster_tests::{
    cluster::{NO_PAGE_MEMORY, Setup},
    disk_use::segments_gone,
    faults::kill::{KILL_FOLLOWER, kill_follower},
    scenario::{self, Scenario},
    wait,
    workload::{Plan, Workload},
};
use skein_proto::broker::Topology;
use tokio::time;

/// Timeout for a whole test: starting, load, catching up, draining, comparing the replicas.
const LIMIT: Duration = Duration::from_secs(240);

/// Limit for publishing the load of a test.
const LOAD_LIMIT: Duration = Duration::from_secs(90);

/// A node that is back has caught up within this time.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(60);

/// The nodes have discarded the beginning of their logs within this time: they free space every 30 s at least.
const LOG_PURGE_LIMIT: Duration = Duration::from_secs(75);

/// The queue whose follower is killed.
const QUEUE: &str = "orders";

/// The queue for messages that only fill the log.
const FILLER: &str = "filler";

/// Each round makes the log grow by more than the four segments after which a node frees space.
const FILLER_ROUNDS_MAX: usize = 6;
const FILLER_MESSAGES: usize = 800;
const FILLER_BODY_BYTES: usize = 100_000;

/// How many segments must be gone: more than the one or two that are freed because all their messages were acked.
const SEGMENTS_GONE_MIN: u64 = 4;

/// The queues whose messages a snapshot must carry besides the state. Queues are placed on the shards in turn.
const BULK_QUEUES: [&str; 4] = ["bulk-0", "bulk-1", "bulk-2", "bulk-3"];
const BULK_MESSAGES: u64 = 500;
const BULK_BODY_BYTES_MAX: usize = 100_000;

/// The applied index, by shard.
type AppliedIndexes = BTreeMap<u32, u64>;

/// Returns a setup with small segments, and the lowest limit on replica lag that may be configured.
fn impatient() -> Setup {
    let log = "[log]\nsegment_bytes = 16777216\nlag_bytes_max = 16777216\n";
    let settings = format!("{log}{NO_PAGE_MEMORY}");
    Setup { settings, ..Setup::default() }
}

/// Returns a load of messages that no group reads and every replica must have.
fn bulk() -> Plan {
    Plan {
        queues: BULK_QUEUES.map(str::to_owned).into(),
        producers: 1,
        groups: Vec::new(),
        burst_messages: 10,
        messages_max: BULK_MESSAGES,
        body_bytes_max: BULK_BODY_BYTES_MAX,
        large_percent: 100,
        ..Plan::default()
    }
}

/// Publishes messages that are not recorded in the history.
async fn publish_unrecorded(
    scenario: &Scenario,
    queue: &str,
    messages: usize,
    body_bytes: usize,
) -> Result<()> {
    let client = scenario.client().await?;
    client.create_queue(queue, QueueSettings::default()).await?;
    let producer = client.producer(queue).build().await?;
    let body = vec![7; body_bytes];
    let mut confirms = Vec::new();
    for _ in 0..messages {
        confirms.push(producer.send(Message::new(body.clone())).await?);
    }
    for confirm in confirms {
        confirm.await?;
    }
    producer.close().await?;
    Ok(())
}

fn applied(topology: &Topology) -> AppliedIndexes {
    topology.shards.iter().map(|shard| (shard.shard_id, shard.applied_index)).collect()
}

/// Returns the last index that any node has applied, by shard.
async fn furthest(scenario: &Scenario) -> AppliedIndexes {
    let mut furthest = AppliedIndexes::new();
    for (shard, index) in scenario.cluster.topologies().await.iter().flat_map(applied) {
        let known = furthest.entry(shard).or_default();
        *known = index.max(*known);
    }
    furthest
}

/// Returns the shards in which a node has not applied everything up to the wanted index.
async fn missing(scenario: &Scenario, node_id: u64, target: &AppliedIndexes) -> Result<BTreeSet<u32>> {
    let own = applied(&scenario.cluster.topology(node_id).await?);
    let is_missing = |(shard, index): &(&u32, &u64)| own.get(*shard).is_none_or(|own| own < *index);
    Ok(target.iter().filter(is_missing).map(|(shard, _)| *shard).collect())
}

/// Waits until a node reaches the applied indexes that the others had when this was called. They advance meanwhile.
async fn wait_caught_up(scenario: &Scenario, node_id: u64) -> Result<()> {
    let target = furthest(scenario).await;
    wait::until(&format!("node {node_id} to have caught up"), CATCH_UP_LIMIT, async || {
        let missing = missing(scenario, node_id, &target).await?;
        ensure!(missing.is_empty(), "the shards {missing:?} are behind");
        Ok(())
    })
    .await
}

/// Makes the running nodes purge the log entries that a node that is down would need. Only retired segments show that
/// this has happened: the filler is purged from its queue, but only raft can purge its entries, and it does so for all
/// shards in one round.
async fn wait_let_go(scenario: &Scenario) -> Result<()> {
    let client = scenario.client().await?;
    let mut gone_before = BTreeMap::new();
    for node_id in scenario.cluster.running() {
        gone_before.insert(node_id, segments_gone(&scenario.cluster, node_id)?);
    }
    let look = async || {
        for (&node_id, before) in &gone_before {
            let gone = segments_gone(&scenario.cluster, node_id)?.saturating_sub(*before);
            ensure!(gone >= SEGMENTS_GONE_MIN, "node {node_id} let {gone} segments go");
        }
        Ok(())
    };
    for _ in 0..FILLER_ROUNDS_MAX {
        let load = publish_unrecorded(scenario, FILLER, FILLER_MESSAGES, FILLER_BODY_BYTES);
        time::timeout(LOAD_LIMIT, load).await.context("publishing took too long")??;
        client.purge_queue(FILLER).await?;
        if look().await.is_ok() {
            return Ok(());
        }
    }
    wait::until("old segments to go", LOG_PURGE_LIMIT, look).await
}

/// Kills a node, publishes many messages that must be retained, and makes the others purge their logs. Returns the dead
/// node.
async fn leave_far_behind(scenario: &mut Scenario, workload: &mut Workload) -> Result<u64> {
    scenario.wait_confirmed(300, LOAD_LIMIT).await?;
    let away = kill_follower(&mut scenario.cluster, &scenario.recorder, QUEUE).await?;
    workload.add(&bulk(), scenario.seed).await?;
    let all = BULK_QUEUES.len() * usize::try_from(BULK_MESSAGES)?;
    scenario.wait_confirmed_in(&bulk().queues, all, LOAD_LIMIT).await?;
    wait_let_go(scenario).await?;
    scenario.suspect = Some(away);
    Ok(away)
}

#[tokio::test]
async fn a_follower_that_missed_200_000_messages_catches_up_by_the_log() {
    scenario::run(LIMIT, async |scenario| {
        scenario.require(KILL_FOLLOWER);
        let work = scenario.start(&Plan::default()).await?;
        let away = kill_follower(&mut scenario.cluster, &scenario.recorder, QUEUE).await?;
        let load = publish_unrecorded(scenario, "bulk", 200_000, 100);
        time::timeout(LOAD_LIMIT, load).await.context("publishing took too long")??;
        scenario.cluster.heal().await?;
        wait_caught_up(scenario, away).await?;
        let installed = scenario.cluster.metric(away, "skein_snapshots_installed_total").await?;
        ensure!(installed == 0, "{installed} snapshots were needed");
        scenario.suspect = Some(away);
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn a_follower_that_was_away_for_too_long_gets_a_snapshot() {
    scenario::run_with(&impatient(), LIMIT, async |scenario| {
        scenario.require(KILL_FOLLOWER);
        let mut work = scenario.start(&Plan::default()).await?;
        let away = leave_far_behind(scenario, &mut work.0).await?;
        scenario.cluster.heal().await?;
        wait_caught_up(scenario, away).await?;
        let installed = scenario.cluster.metric(away, "skein_snapshots_installed_total").await?;
        ensure!(installed > 0, "no snapshot was needed");
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn the_only_node_is_replaced_and_nothing_is_left_behind_with_it() {
    let setup = Setup { node_count: 1, ..impatient() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let mut work = scenario.start(&Plan::default()).await?;
        work.0.add(&bulk(), scenario.seed).await?;
        let all = BULK_QUEUES.len() * usize::try_from(BULK_MESSAGES)?;
        scenario.wait_confirmed_in(&bulk().queues, all, LOAD_LIMIT).await?;
        wait_let_go(scenario).await?;
        // Shards are copied one by one: the new node leads the catalog long before it has received the other shards.
        let invitation = scenario.cluster.invite(Some(1)).await?;
        scenario.cluster.join(&invitation, &impatient().settings)?;
        work.1.add(scenario.cluster.channel(invitation.node_id)?);
        scenario.cluster.wait_removed(1, CATCH_UP_LIMIT).await?;
        scenario.cluster.wait_settled(CATCH_UP_LIMIT).await?;
        let installed =
            scenario.cluster.metric(invitation.node_id, "skein_snapshots_installed_total").await?;
        ensure!(installed > 0, "no snapshot was needed");
        // The new node's messages are compared with the copies that two other nodes then get from it.
        for _ in 0..2 {
            let invitation = scenario.cluster.invite(None).await?;
            scenario.cluster.join(&invitation, &impatient().settings)?;
            work.1.add(scenario.cluster.channel(invitation.node_id)?);
        }
        scenario.cluster.wait_settled(CATCH_UP_LIMIT).await?;
        scenario.finish(work).await
    })
    .await;
}

/// The record belongs to a group with many nacked messages, each with a delay of its own.
#[tokio::test]
async fn a_record_that_is_larger_than_a_piece_comes_whole() {
    let setup = Setup { node_count: 1, shards: 1, ..impatient() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        const DELAYED: u64 = 30_000;
        const PART: u32 = 5_000;
        publish_unrecorded(scenario, QUEUE, usize::try_from(DELAYED)?, 1).await?;
        let client = scenario.client().await?;
        let mut delay = Duration::from_secs(3_600);
        for _ in 0..DELAYED / u64::from(PART) {
            let received = client.receive(QUEUE, "mail", PART, Duration::from_secs(5)).await?;
            let nacks = received.into_iter().fold(Settlement::new(), |nacks, message| {
                delay += Duration::from_millis(1);
                nacks.nack_after(message.lease_token, delay)
            });
            ensure!(client.settle(QUEUE, "mail", nacks).await?.is_empty(), "some were not given back");
        }
        wait_let_go(scenario).await?;
        let invitation = scenario.cluster.invite(Some(1)).await?;
        scenario.cluster.join(&invitation, &impatient().settings)?;
        scenario.cluster.wait_removed(1, CATCH_UP_LIMIT).await?;
        let installed =
            scenario.cluster.metric(invitation.node_id, "skein_snapshots_installed_total").await?;
        ensure!(installed > 0, "no snapshot was needed");
        let group = scenario.client().await?.get_group(QUEUE, "mail").await?;
        ensure!((group.delayed_count, group.returned_count) == (DELAYED, DELAYED), "{group:?}");
        Ok(())
    })
    .await;
}
