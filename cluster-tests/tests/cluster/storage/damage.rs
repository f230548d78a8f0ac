//! Tests damaged logs and lost directories.
//!
//! A node detects damage, and fetches the damaged entries from the others. Without its directory, it refuses to start,
//! and explains how to recover.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use skein_client::{QueueSettings, QueueUpdate, Reason};
use skein_cluster_tests::{
    by_hand::{ARRIVES_WITHIN, next, send, take_bodies},
    cluster::Setup,
    faults::{
        damage::{self, LOSE_DIRECTORY, Place, PutAway},
        kill::{KILL_FOLLOWER, kill, kill_follower},
    },
    scenario::{self, Scenario},
    wait,
    workload::Plan,
};
use skein_proto::broker::{Message, MessageBatch, ReceiveRequest, SendRequest, broker_client::BrokerClient};
use tokio::time;

/// Timeout for a whole test: starting, load, damage, repair, draining, comparing the replicas.
const LIMIT: Duration = Duration::from_secs(180);

/// Timeout for publishing the messages of one step.
const LOAD_LIMIT: Duration = Duration::from_secs(60);

/// Enough that the newest segment has batches in its middle.
const WARM_UP_CONFIRMS: usize = 300;

/// How often a node is killed at most until its newest segment has enough data to be damaged.
const TRIES_MAX: usize = 5;

/// Damage is found and repaired within this time. At the configured speed the log is read through in two seconds.
const REPAIR_LIMIT: Duration = Duration::from_secs(45);

/// A node that refuses to start has ended within this time.
const REFUSE_LIMIT: Duration = Duration::from_secs(20);

/// Every node purges its log within this time. It does so whenever the log has grown by four segments.
const CHECKPOINTS_LIMIT: Duration = Duration::from_secs(100);

/// The size of the messages that fill the log until then.
const FILLER_BYTES: usize = 1_000_000;

/// Nodes that join have replicas of everything within this time.
const SETTLE_LIMIT: Duration = Duration::from_secs(60);

/// The queue whose follower the faults target.
const QUEUE: &str = "orders";

/// A queue that gets messages meanwhile.
const OTHER_QUEUE: &str = "other";

/// The dead-letter queue.
const DLQ: &str = "graveyard";

/// Returns a setup with small segments, and a scrub that reads them as soon as the node has started.
fn watchful() -> Setup {
    let settings = "[log]\nsegment_bytes = 16777216\nscrub_bytes_per_s = 67108864\n".to_owned();
    Setup { settings, ..Setup::default() }
}

/// Returns a load that retains every message, so that any damaged data is needed. One group starts only after the
/// damage.
fn plan() -> Plan {
    Plan { late_groups: vec!["late".to_owned()], large_percent: 100, ..Plan::default() }
}

/// Damages a follower's log while it is down, and starts it again. Returns the follower.
async fn damage(scenario: &mut Scenario, place: Place) -> Result<u64> {
    for _ in 0..TRIES_MAX {
        scenario.wait_confirmed(WARM_UP_CONFIRMS, LOAD_LIMIT).await?;
        let victim = kill_follower(&mut scenario.cluster, &scenario.recorder, QUEUE).await?;
        let damaged = damage::flip(&scenario.cluster, &scenario.recorder, victim, place, scenario.seed)?;
        scenario.cluster.heal().await?;
        if damaged {
            scenario.suspect = Some(victim);
            return Ok(victim);
        }
    }
    bail!("{TRIES_MAX} times a node died just when it had begun a segment");
}

/// Waits until a node has found the damage, and repaired all of it.
async fn wait_repaired(scenario: &Scenario, node_id: u64) -> Result<()> {
    wait::until(&format!("node {node_id} to repair its log"), REPAIR_LIMIT, async || {
        let repaired = scenario.cluster.metric(node_id, "skein_log_repaired_entries_total").await?;
        let damaged = scenario.cluster.metric(node_id, "skein_log_damaged_entries").await?;
        ensure!(repaired > 0 && damaged == 0, "{repaired} entries are repaired, {damaged} are not");
        Ok(())
    })
    .await?;
    let lost = scenario.cluster.metric(node_id, "skein_log_lost_entries").await?;
    ensure!(lost == 0, "{lost} entries are given up, though two replicas have them");
    Ok(())
}

#[tokio::test]
async fn damage_in_a_cold_segment_is_repaired_from_the_others() {
    scenario::run_with(&watchful(), LIMIT, async |scenario| {
        let place = Place::ColdSegment;
        scenario.require(place.fault());
        let mut work = scenario.start(&plan()).await?;
        wait::until("every node to have cold segments", LOAD_LIMIT, async || {
            for node_id in scenario.cluster.running() {
                let segments = scenario.cluster.metric(node_id, "skein_log_segments").await?;
                ensure!(segments >= 3, "node {node_id} has {segments} segments");
            }
            Ok(())
        })
        .await?;
        let victim = damage(scenario, place).await?;
        wait_repaired(scenario, victim).await?;
        work.0.start_late_groups().await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, LOAD_LIMIT).await?;
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn damage_in_the_newest_segment_is_repaired_from_the_others() {
    scenario::run_with(&watchful(), LIMIT, async |scenario| {
        let place = Place::NewestSegment;
        scenario.require(place.fault());
        let mut work = scenario.start(&plan()).await?;
        let victim = damage(scenario, place).await?;
        wait_repaired(scenario, victim).await?;
        work.0.start_late_groups().await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, LOAD_LIMIT).await?;
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn damage_in_the_newest_batch_loses_nothing_that_the_others_have() {
    scenario::run_with(&watchful(), LIMIT, async |scenario| {
        let place = Place::LastBatch;
        scenario.require(place.fault());
        let mut work = scenario.start(&plan()).await?;
        // The damage may look like a write that was cut off. Then there is nothing to repair, and the leader sends the
        // batch again.
        damage(scenario, place).await?;
        work.0.start_late_groups().await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, LOAD_LIMIT).await?;
        scenario.finish(work).await
    })
    .await;
}

/// Starts a node that has lost a directory. It must refuse, and explain what to do. Then the directory is restored.
async fn refuses(scenario: &mut Scenario, node_id: u64, lost: PutAway) -> Result<()> {
    scenario.cluster.restart(node_id)?;
    let status = scenario.cluster.wait_ended(node_id, REFUSE_LIMIT).await?;
    ensure!(!status.success() && status.code().is_some(), "node {node_id} left with {status}");
    let said = scenario.cluster.log_text(node_id)?;
    for part in ["its log is lost", "mount it", &format!("skein cluster replace {node_id}")] {
        ensure!(said.contains(part), "node {node_id} does not say \"{part}\":\n{said}");
    }
    lost.restore()?;
    scenario.cluster.heal().await
}

#[tokio::test]
async fn a_node_whose_directory_was_emptied_refuses_to_start() {
    scenario::run(LIMIT, async |scenario| {
        scenario.require(LOSE_DIRECTORY);
        scenario.require(KILL_FOLLOWER);
        let work = scenario.start(&Plan::default()).await?;
        // The node that founded the cluster would found another one, if it did not ask the others.
        let founder = scenario.cluster.node_ids().into_iter().min().context("there are nodes")?;
        let follower = kill_follower(&mut scenario.cluster, &scenario.recorder, QUEUE).await?;
        scenario.cluster.heal().await?;
        for node_id in [founder, follower.max(founder + 1)] {
            scenario.wait_confirmed(WARM_UP_CONFIRMS, LOAD_LIMIT).await?;
            kill(&mut scenario.cluster, &scenario.recorder, node_id)?;
            let lost = damage::lose_directory(&scenario.cluster, &scenario.recorder, node_id)?;
            refuses(scenario, node_id, lost).await?;
        }
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn a_node_whose_log_alone_is_gone_refuses_to_start() {
    scenario::run(LIMIT, async |scenario| {
        scenario.require(KILL_FOLLOWER);
        let work = scenario.start(&Plan::default()).await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, LOAD_LIMIT).await?;
        let follower = kill_follower(&mut scenario.cluster, &scenario.recorder, QUEUE).await?;
        let lost = damage::lose_log(&scenario.cluster, &scenario.recorder, follower)?;
        refuses(scenario, follower, lost).await?;
        scenario.finish(work).await
    })
    .await;
}

/// Returns the bodies that a group receives from the first message on, up to `messages_max`.
async fn receive(scenario: &Scenario, group: &str, messages_max: u32) -> Result<Vec<String>> {
    let (queue, group) = (QUEUE.to_owned(), group.to_owned());
    let request = ReceiveRequest { queue, group, messages_max, wait_ms: 5_000, ..ReceiveRequest::default() };
    let received = BrokerClient::new(scenario.cluster.channel(1)?).receive(request).await?.into_inner();
    let bodies = received.messages.into_iter().filter_map(|received| Some(received.message?.body));
    bodies.map(|body| Ok(String::from_utf8(body.into())?)).collect()
}

/// Creates the queue, sends some messages one after the other, and returns them once all replicas have them.
async fn send_some(scenario: &Scenario) -> Result<Vec<String>> {
    scenario.client().await?.create_queue(QUEUE, QueueSettings::default()).await?;
    let bodies: Vec<_> = (10..30).map(|number| format!("message {number}")).collect();
    for body in &bodies {
        let messages = vec![Message { body: body.clone().into(), ..Message::default() }];
        let (queue, batch) = (QUEUE.to_owned(), Some(MessageBatch { messages }));
        let send = SendRequest { queue, batch, ..SendRequest::default() };
        BrokerClient::new(scenario.cluster.channel(1)?).send(send).await?;
        // Otherwise a follower may get many messages in its last write, and damage to one of them truncates them all.
        scenario.cluster.wait_replicated().await?;
    }
    Ok(bodies)
}

#[tokio::test]
async fn nodes_that_start_together_repair_each_other() {
    scenario::run(LIMIT, async |scenario| {
        let bodies = send_some(scenario).await?;
        let count = u32::try_from(bodies.len())?;

        // Without node 3, each node has to start with a damaged message of which only the other has an intact copy.
        for node_id in [1, 2, 3] {
            kill(&mut scenario.cluster, &scenario.recorder, node_id)?;
        }
        for (node_id, body) in [(1, &bodies[5]), (2, &bodies[6])] {
            damage::flip_message(&scenario.cluster, &scenario.recorder, node_id, body)?;
            scenario.cluster.restart(node_id)?;
        }
        scenario.cluster.wait_ready().await?;
        ensure!(receive(scenario, "first", count).await? == bodies, "something is missing");
        scenario.cluster.heal().await?;

        // A message that two of three nodes have lost is fetched from the third.
        for node_id in [1, 2] {
            kill(&mut scenario.cluster, &scenario.recorder, node_id)?;
            damage::flip_message(&scenario.cluster, &scenario.recorder, node_id, &bodies[7])?;
        }
        scenario.cluster.heal().await?;
        for node_id in [1, 2] {
            wait_repaired(scenario, node_id).await?;
        }
        ensure!(receive(scenario, "second", count).await? == bodies, "something is missing");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn data_damaged_on_every_node_is_refused_and_blocks_nothing_else() {
    scenario::run_with(&Setup { shards: 1, ..watchful() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        client.create_queue(OTHER_QUEUE, QueueSettings::default()).await?;
        let lost = "a message that is lost";
        for batch in [&[lost, "what came with it"][..], &["one"], &["two"]] {
            send(&client, QUEUE, batch).await?;
        }
        // Raft cannot do without an entry that it has not purged.
        let filler = "x".repeat(FILLER_BYTES);
        let mut sent_count = 0;
        wait::until("every node to purge the first entries", CHECKPOINTS_LIMIT, async || {
            send(&client, OTHER_QUEUE, &[&filler]).await?;
            sent_count += 1;
            for node_id in [1, 2, 3] {
                let in_log = scenario.cluster.metric(node_id, "skein_log_entries").await?;
                ensure!(in_log + 1 < sent_count, "node {node_id} has {in_log} entries");
            }
            Ok(())
        })
        .await?;
        for node_id in [1, 2, 3] {
            kill(&mut scenario.cluster, &scenario.recorder, node_id)?;
            damage::flip_message(&scenario.cluster, &scenario.recorder, node_id, lost)?;
        }
        scenario.cluster.heal().await?;
        // Until then, the nodes may transfer leadership, and the next leader delivers the messages once more.
        wait::until("every node to give the entry up", REPAIR_LIMIT, async || {
            for node_id in [1, 2, 3] {
                let lost = scenario.cluster.metric(node_id, "skein_log_lost_entries").await?;
                ensure!(lost == 1, "node {node_id} has given {lost} entries up");
            }
            Ok(())
        })
        .await?;
        let mut consumer = client.consumer(QUEUE, "mail").credit_messages(1).build().await?;
        let first = time::timeout(ARRIVES_WITHIN, consumer.next()).await?.context("the consumer ended")?;
        let refused = first.err().context("it was served")?;
        ensure!(refused.reason() == Reason::MessageDamaged, "{refused}");
        let mut consumer = client.consumer(QUEUE, "mail").build().await?;
        let mut others = take_bodies(&mut consumer, 2).await?;
        // The first consumer may just have been given the next message, which then comes back a little later.
        others.sort();
        ensure!(others == ["one", "two"], "{others:?}");
        let group = client.get_group(QUEUE, "mail").await?;
        ensure!((group.unacked_count, group.dropped_count) == (2, 0), "{group:?}");
        consumer.close().await;

        // The lost message is dead-lettered like any other. Its remains block no other dead letters either.
        client.create_queue(DLQ, QueueSettings::default()).await?;
        let short = Duration::from_millis(1);
        client.update_queue(QUEUE, QueueUpdate::new().dead_letter_queue(DLQ).message_ttl(short)).await?;
        send(&client, QUEUE, &["late"]).await?;
        let mut graves = client.consumer(DLQ, "undertaker").build().await?;
        for _ in 0..2 {
            let dead = next(&mut graves).await?.message;
            let is_marked =
                dead.headers.get("skein-dead-letter-damaged").is_some_and(|value| value == "true");
            ensure!(is_marked && dead.body.is_empty(), "{dead:?}");
        }
        ensure!(take_bodies(&mut graves, 1).await? == ["late"], "others are concerned");
        Ok(())
    })
    .await;
}

/// The configuration of the first node lists no other one. It knows them from the catalog.
#[tokio::test]
async fn a_starting_node_repairs_damage_from_nodes_that_joined_later() {
    let setup = Setup { node_count: 1, ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        for _ in 0..2 {
            let invitation = scenario.cluster.invite(None).await?;
            scenario.cluster.join(&invitation, "")?;
        }
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;
        let bodies = send_some(scenario).await?;
        kill(&mut scenario.cluster, &scenario.recorder, 1)?;
        damage::flip_message(&scenario.cluster, &scenario.recorder, 1, &bodies[5])?;
        scenario.cluster.heal().await?;
        wait_repaired(scenario, 1).await?;
        ensure!(
            receive(scenario, "first", u32::try_from(bodies.len())?).await? == bodies,
            "something is missing"
        );
        Ok(())
    })
    .await;
}
