//! Tests how nodes that were down catch up: by the log, or by a snapshot if the others have purged the needed entries.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use skein_client::{Message, QueueSettings, Settlement};
use skein_cluster_tests::{
    cluster::{NO_PAGE_MEMORY, Setup},
    disk_use::segments_gone,
    faults::{
        kill::{KILL_FOLLOWER, KILL_INSTALLER, KILL_RECEIVER, KILL_SENDER, kill, kill_follower},
        schedule::{kill_points, points},
    },
    scenario::{self, Scenario},
    wait,
    workload::{Plan, Workload},
};
use skein_proto::broker::Topology;
use tokio::time;

/// Timeout for a whole test: starting, load, catching up, draining, comparing the replicas.
const LIMIT: Duration = Duration::from_secs(240);

/// Limit for each kill, with the restart after it.
const KILL_LIMIT: Duration = Duration::from_secs(30);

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

/// The approximate size of all bodies. Each has a random size up to the largest.
const BULK_BYTES: u64 = BULK_QUEUES.len() as u64 * BULK_MESSAGES * BULK_BODY_BYTES_MAX as u64 / 2;

/// The delay of each write and sync while a node is to be killed during a snapshot's installation, and roughly how many
/// writes an installation takes.
const SLOW_DISK: Duration = Duration::from_millis(20);
const INSTALL_WRITES: u32 = 10;

/// How long slow snapshots take to transfer the bulk, for each kill that must interrupt them.
const SENDING_PER_KILL: Duration = Duration::from_secs(4);

/// The applied index, by shard.
type AppliedIndexes = BTreeMap<u32, u64>;

/// Returns a setup with small segments, and the lowest limit on replica lag that may be configured.
fn impatient() -> Setup {
    let log = "[log]\nsegment_bytes = 16777216\nlag_bytes_max = 16777216\n";
    let settings = format!("{log}{NO_PAGE_MEMORY}");
    Setup { settings, ..Setup::default() }
}

/// Returns an [`impatient`] setup whose snapshots take long enough for all kills.
fn with_slow_snapshots() -> Setup {
    let bytes_per_s = BULK_BYTES / (SENDING_PER_KILL * kill_points()).as_secs();
    let settings =
        impatient().settings.replace("[log]", &format!("[log]\nsnapshot_bytes_per_s = {bytes_per_s}"));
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
    wait_caught_up_within(scenario, node_id, CATCH_UP_LIMIT).await
}

/// Stops the load, which could outrun slow snapshots, and waits until a node has received them. The messages that the
/// load has added may take as long as the bulk.
async fn wait_slowly_caught_up(scenario: &mut Scenario, workload: &mut Workload, node_id: u64) -> Result<()> {
    workload.stop_publishing(LOAD_LIMIT).await?;
    wait_caught_up_within(scenario, node_id, CATCH_UP_LIMIT + 2 * SENDING_PER_KILL * kill_points()).await?;
    scenario.cluster.wait_ready().await
}

async fn wait_caught_up_within(scenario: &Scenario, node_id: u64, limit: Duration) -> Result<()> {
    let target = furthest(scenario).await;
    wait::until(&format!("node {node_id} to have caught up"), limit, async || {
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

/// Waits until a node that is sent snapshots has written this many bytes since it started, or lacks nothing. Returns
/// the shards that it still lacks.
async fn wait_written(
    scenario: &Scenario,
    node_id: u64,
    bytes: u64,
    target: &AppliedIndexes,
) -> Result<BTreeSet<u32>> {
    wait::until(&format!("node {node_id} to write {bytes} bytes"), CATCH_UP_LIMIT, async || {
        let missing = missing(scenario, node_id, target).await?;
        let written = scenario.cluster.metric(node_id, "skein_log_written_bytes_total").await?;
        ensure!(missing.is_empty() || written >= bytes, "{written}, and the shards {missing:?} are behind");
        Ok(missing)
    })
    .await
}

/// Returns a bulk queue that is on one of these shards.
async fn bulk_queue_on(scenario: &Scenario, shards: &BTreeSet<u32>) -> Result<&'static str> {
    let client = scenario.client().await?;
    for queue in BULK_QUEUES {
        if shards.contains(&client.get_queue(queue).await?.shard.get()) {
            return Ok(queue);
        }
    }
    bail!("all snapshots have arrived before the last kill")
}

/// Returns how much of the snapshots arrives between two kills. All steps together leave some of them to be sent.
fn step_bytes(point: f64) -> u64 {
    (point * 0.75 * BULK_BYTES as f64 / f64::from(kill_points())) as u64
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
async fn a_node_that_takes_anothers_place_gets_snapshots_and_dies_while_they_are_sent() {
    scenario::run_with(&impatient(), LIMIT, async |scenario| {
        scenario.require(KILL_RECEIVER);
        let mut work = scenario.start(&Plan::default()).await?;
        let gone = leave_far_behind(scenario, &mut work.0).await?;
        let target = furthest(scenario).await;
        let invitation = scenario.cluster.invite(Some(gone)).await?;
        let joins = invitation.node_id;
        scenario.cluster.join_where_was(gone, &invitation)?;
        wait::until("the new node to answer", CATCH_UP_LIMIT, async || {
            scenario.cluster.topology(joins).await.map(drop)
        })
        .await?;
        let missing = wait_written(scenario, joins, BULK_BYTES / 4, &target).await?;
        ensure!(!missing.is_empty(), "everything had arrived before it was killed");
        kill(&mut scenario.cluster, &scenario.recorder, joins)?;
        scenario.recorder.fault_done(KILL_RECEIVER);
        scenario.cluster.restart(joins)?;
        scenario.cluster.wait_settled(CATCH_UP_LIMIT).await?;
        wait_caught_up(scenario, joins).await?;
        let installed = scenario.cluster.metric(joins, "skein_snapshots_installed_total").await?;
        ensure!(installed > 0, "no snapshot was needed");
        scenario.suspect = Some(joins);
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

#[tokio::test]
async fn the_receiver_of_a_snapshot_dies_again_and_again() {
    let limit = LIMIT + KILL_LIMIT * kill_points();
    scenario::run_with(&with_slow_snapshots(), limit, async |scenario| {
        scenario.require(KILL_RECEIVER);
        let mut work = scenario.start(&Plan::default()).await?;
        let away = leave_far_behind(scenario, &mut work.0).await?;
        let target = furthest(scenario).await;
        for point in points(scenario.seed, kill_points()) {
            scenario.cluster.restart(away)?;
            // Data that has arrived is not written again, so each kill comes later in the transfer.
            let missing = wait_written(scenario, away, step_bytes(point), &target).await?;
            bulk_queue_on(scenario, &missing).await?;
            kill(&mut scenario.cluster, &scenario.recorder, away)?;
            scenario.recorder.fault_done(KILL_RECEIVER);
        }
        scenario.cluster.restart(away)?;
        wait_slowly_caught_up(scenario, &mut work.0, away).await?;
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn the_sender_of_a_snapshot_dies_again_and_again() {
    let limit = LIMIT + KILL_LIMIT * kill_points();
    scenario::run_with(&with_slow_snapshots(), limit, async |scenario| {
        scenario.require(KILL_SENDER);
        let mut work = scenario.start(&Plan::default()).await?;
        let away = leave_far_behind(scenario, &mut work.0).await?;
        let target = furthest(scenario).await;
        scenario.cluster.restart(away)?;
        let mut bytes = 0;
        for point in points(scenario.seed, kill_points()) {
            // The receiver resumes the transfer, so each kill comes later in it.
            bytes += step_bytes(point);
            let missing = wait_written(scenario, away, bytes, &target).await?;
            let queue = bulk_queue_on(scenario, &missing).await?;
            let sender = scenario.cluster.leader_of(queue).await?;
            kill(&mut scenario.cluster, &scenario.recorder, sender)?;
            scenario.recorder.fault_done(KILL_SENDER);
            scenario.cluster.restart(sender)?;
        }
        wait_slowly_caught_up(scenario, &mut work.0, away).await?;
        let installed = scenario.cluster.metric(away, "skein_snapshots_installed_total").await?;
        ensure!(installed > 0, "no snapshot was needed");
        scenario.finish(work).await
    })
    .await;
}

/// Returns how many snapshots a node has begun to install since it started, and has not finished.
fn installing_count(scenario: &Scenario, node_id: u64) -> Result<usize> {
    let log = scenario.cluster.log_text(node_id)?;
    Ok(log.matches("installing it").count() - log.matches("has been installed here").count())
}

#[tokio::test]
async fn a_node_dies_again_and_again_while_it_installs_a_snapshot() {
    let limit = LIMIT + KILL_LIMIT * kill_points();
    scenario::run_with(&Setup { machines: true, ..impatient() }, limit, async |scenario| {
        scenario.require(KILL_INSTALLER);
        let work = scenario.start(&Plan::default()).await?;
        let away = kill_follower(&mut scenario.cluster, &scenario.recorder, QUEUE).await?;
        scenario.cluster.machine(away)?.slow_disk_down(SLOW_DISK)?;
        for mut point in points(scenario.seed, kill_points()) {
            // Only a kill during an installation counts. After one that came too late, the next comes sooner.
            loop {
                wait_let_go(scenario).await?;
                scenario.cluster.restart(away)?;
                wait::until("a snapshot to arrive", CATCH_UP_LIMIT, async || {
                    ensure!(scenario.cluster.log_text(away)?.contains("installing it"), "none has");
                    Ok(())
                })
                .await?;
                time::sleep((SLOW_DISK * INSTALL_WRITES).mul_f64(point)).await;
                kill(&mut scenario.cluster, &scenario.recorder, away)?;
                if installing_count(scenario, away)? > 0 {
                    break;
                }
                point /= 2.0;
            }
            scenario.recorder.fault_done(KILL_INSTALLER);
        }
        scenario.cluster.machine(away)?.slow_disk_down(Duration::ZERO)?;
        scenario.cluster.heal().await?;
        wait_caught_up(scenario, away).await?;
        scenario.suspect = Some(away);
        scenario.finish(work).await
    })
    .await;
}
