//! Tests changes of leader, which wait for no timers but need a majority, and their effect on active consumers.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, future, stream};
use skein_client::{
    Client, Consumer, Delivery, Error, Message, NodeId, Offset, QueueSettings, Reason, ShardId,
};
use skein_cluster_tests::{
    by_hand::hand_over,
    cluster::{LEADER_LIMIT, Setup},
    faults::kill::{self, KILL_LEADER, kill_leader},
    scenario::{self, Scenario},
    wait,
};
use tokio::time;

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

/// Work resumes within this time; the timers below take three times as long.
const RESUME_LIMIT: Duration = Duration::from_secs(6);

/// How long to check that a leased message goes to no other consumer. Longer than a new leader withholds messages.
const QUIET: Duration = Duration::from_secs(4);

/// The name of the fault in which all nodes but the leader are paused.
const PAUSE_FOLLOWERS: &str = "stop the followers for a while";

/// The timeout of a client whose cluster has no majority: long enough for each node that it asks to have looked for a
/// leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);

const QUEUE: &str = "orders";
const GROUP: &str = "mail";
const MESSAGES: usize = 200;

/// How often leadership is transferred while messages are settled one by one, and the pause between transfers: a new
/// leader withholds messages for a moment.
const TRANSFERS: u64 = 30;
const TRANSFER_INTERVAL: Duration = Duration::from_millis(400);

/// Returns a setup with timers that are too long to wait for: twenty seconds of silence.
fn without_timers() -> Setup {
    let settings = "[raft]\nelection_min_ms = 18000\nelection_max_ms = 27000\n".to_owned();
    Setup { settings, ..Setup::default() }.without_failure_timeout()
}

async fn publish(client: &Client, count: usize) -> Result<()> {
    let producer = client.producer(QUEUE).build().await?;
    let sent: Vec<_> = future::join_all((0..count).map(|_| producer.send(Message::new("goose")))).await;
    for confirm in sent {
        time::timeout(RESUME_LIMIT, confirm?).await.context("nothing is confirmed")??;
    }
    Ok(())
}

async fn take(consumer: &mut Consumer, count: usize) -> Result<Vec<Delivery>> {
    let mut taken = Vec::new();
    while taken.len() < count {
        let next = time::timeout(RESUME_LIMIT, consumer.next()).await.context("nothing is delivered")?;
        taken.push(next.context("the consumer ended")??);
    }
    Ok(taken)
}

#[tokio::test]
async fn a_dead_leader_is_followed_without_waiting_for_timers() {
    scenario::run_with(&without_timers(), LIMIT, async |scenario| {
        scenario.require(KILL_LEADER);
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        publish(&client, 1).await?;
        let dead = kill_leader(&mut scenario.cluster, &scenario.recorder, QUEUE).await?;
        publish(&client, 1).await?;
        let leader = scenario.cluster.leader_of(QUEUE).await?;
        ensure!(leader != dead, "a dead node leads");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn consumers_keep_their_leases_when_the_leader_dies() {
    consumers_keep_their_leases(KILL_LEADER, async |scenario| {
        kill_leader(&mut scenario.cluster, &scenario.recorder, QUEUE).await.map(drop)
    })
    .await;
}

#[tokio::test]
async fn consumers_keep_their_leases_when_the_leader_steps_down_for_a_while() {
    consumers_keep_their_leases(PAUSE_FOLLOWERS, async |scenario| {
        pause_followers_until_the_leader_gives_up(scenario).await
    })
    .await;
}

/// Messages are in every state when the leader dies: in flight, buffered, unacked, and acked without a response.
#[tokio::test]
async fn busy_consumers_get_nothing_twice_when_the_leader_dies() {
    const TOTAL: usize = 20_000;
    // However busy the machine is, all consumers are back within the grace period.
    let setup = Setup { settings: "[raft]\ngrace_ms = 32000\n".to_owned(), ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        let consumers = (0..3).map(|_| client.consumer(QUEUE, GROUP).build());
        let mut deliveries = stream::select_all(future::try_join_all(consumers).await?);
        let publishing = async {
            for _ in 0..TOTAL / MESSAGES {
                publish(&client, MESSAGES).await?;
            }
            anyhow::Ok(())
        };
        let consuming = async {
            let (mut seen, mut held) = (BTreeSet::new(), VecDeque::new());
            while seen.len() < TOTAL {
                let delivery = deliveries.next().await.context("the consumers ended")??;
                ensure!(seen.insert(delivery.offset), "{} came twice", delivery.offset);
                held.push_back(delivery);
                if held.len() > MESSAGES {
                    drop(held.pop_front().map(|oldest| oldest.ack()));
                }
                if seen.len() == TOTAL / 3 {
                    kill_leader(&mut scenario.cluster, &scenario.recorder, QUEUE).await?;
                }
            }
            Ok(())
        };
        tokio::try_join!(publishing, consuming).map(drop)
    })
    .await;
}

async fn consumers_keep_their_leases(
    fault: &'static str,
    disturb: impl AsyncFnOnce(&mut Scenario) -> Result<()>,
) {
    scenario::run(LIMIT, async |scenario| {
        scenario.require(fault);
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        let half = u32::try_from(MESSAGES / 2)?;
        let build = || client.consumer(QUEUE, GROUP).credit_messages(half).build();
        let mut consumers = [build().await?, build().await?];
        publish(&client, MESSAGES).await?;
        let mut held = Vec::new();
        for consumer in &mut consumers {
            held.extend(take(consumer, MESSAGES / 2).await?);
        }

        disturb(scenario).await?;
        // No other consumer gets the messages that these two have leased, and they may still ack them.
        let mut idle = build().await?;
        let disturbed = time::timeout(QUIET, idle.next()).await;
        ensure!(disturbed.is_err(), "what somebody holds was delivered again: {disturbed:?}");
        let acks = future::join_all(held.iter().map(Delivery::ack));
        let acks = time::timeout(RESUME_LIMIT, acks).await.context("acks are not answered")?;
        for (delivery, ack) in held.iter().zip(acks) {
            ack.with_context(|| format!("acking {}", delivery.offset))?;
        }
        publish(&client, 1).await?;
        drop(consumers);
        let next = take(&mut idle, 1).await?;
        let expected = Offset::new(MESSAGES as u64);
        ensure!(next[0].offset == expected, "{} came again", next[0].offset);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn no_settlement_fails_because_leadership_is_handed_over() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        let mut consumer = client.consumer(QUEUE, GROUP).build().await?;
        let handing_over = tokio::spawn(hand_over_again_and_again(client.clone()));
        let (mut acked, mut given_back) = (BTreeSet::new(), BTreeSet::new());
        while !handing_over.is_finished() || acked.len() % MESSAGES > 0 {
            if acked.len() % MESSAGES == 0 {
                publish(&client, MESSAGES).await?;
            }
            let delivery = take(&mut consumer, 1).await?.remove(0);
            let Delivery { offset, attempt, .. } = delivery;
            ensure!(attempt == 1 || given_back.contains(&offset), "{offset} came again");
            let settled = match offset.get() % 10 == 7 && given_back.insert(offset) {
                true => delivery.nack(),
                false => {
                    ensure!(acked.insert(offset), "{offset} was acked, and came again");
                    delivery.ack()
                }
            };
            let settled =
                time::timeout(RESUME_LIMIT, settled).await.context("a settlement is not answered")?;
            settled.with_context(|| format!("settling {offset} in attempt {attempt}"))?;
        }
        handing_over.await?
    })
    .await;
}

/// Transfers leadership to one node after the other.
async fn hand_over_again_and_again(client: Client) -> Result<()> {
    let shard = client.get_queue(QUEUE).await?.shard;
    for handover in 0..TRANSFERS {
        hand_over(&client, shard, 1 + handover % 3).await?;
        time::sleep(TRANSFER_INTERVAL).await;
    }
    Ok(())
}

#[tokio::test]
async fn leadership_is_transferred_to_the_requested_node() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        let shard = client.get_queue(QUEUE).await?.shard;
        for node_id in [3, 1, 2, 2] {
            publish(&client, 10).await?;
            hand_over(&client, shard, node_id).await?;
            let leader = scenario.cluster.leader_of(QUEUE).await?;
            ensure!(leader == node_id, "node {leader} leads instead of {node_id}");
        }
        for (shard, node_id, reason, sentence) in [
            (shard, 4, Reason::NotAReplica, "has no replica of the shard; name one of its replicas"),
            (
                ShardId::new(9),
                1,
                Reason::ShardNotFound,
                "there is no shard 9; the cluster has 0, the catalog, to 8",
            ),
        ] {
            let refused = client.transfer_leader(shard, NodeId::new(node_id)).await;
            let refused = refused.err().context("it was done")?;
            ensure!(refused.reason() == reason && refused.to_string().contains(sentence), "{refused}");
        }
        Ok(())
    })
    .await;
}

/// Pauses all nodes but a queue's leader, until the leader reports that it leads no more.
async fn pause_followers_until_the_leader_gives_up(scenario: &Scenario) -> Result<()> {
    let leader = scenario.cluster.leader_of(QUEUE).await?;
    let shard_id = scenario.client().await?.get_queue(QUEUE).await?.shard.get();
    let followers: Vec<_> = scenario.cluster.node_ids().into_iter().filter(|id| *id != leader).collect();
    for node_id in &followers {
        kill::pause(&scenario.cluster, &scenario.recorder, *node_id)?;
    }
    let stepped_down = wait::until("the leader to give up", RESUME_LIMIT, async || {
        let topology = scenario.cluster.topology(leader).await?;
        let shard = topology.shards.iter().find(|shard| shard.shard_id == shard_id);
        let known = shard.context("the shard is gone")?.leader_node_id;
        ensure!(known == 0, "node {known} leads");
        Ok(())
    })
    .await;
    for node_id in &followers {
        kill::resume(&scenario.cluster, &scenario.recorder, *node_id)?;
    }
    scenario.recorder.fault_done(PAUSE_FOLLOWERS);
    stepped_down
}

#[tokio::test]
async fn a_leader_without_a_majority_says_that_there_is_none() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        publish(&client, 1).await?;
        pause_followers_until_the_leader_gives_up(scenario).await?;
        publish(&client, 1).await
    })
    .await;
}

#[tokio::test]
async fn without_a_majority_everybody_is_told_so_and_may_still_look() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        publish(&client, 3).await?;
        // The leader has every entry that it confirmed. Followers may not know yet that those are committed.
        let kept = scenario.cluster.leader_of(QUEUE).await?;
        for node_id in scenario.cluster.running().into_iter().filter(|node_id| *node_id != kept) {
            kill::kill(&mut scenario.cluster, &scenario.recorder, node_id)?;
        }
        // This client asks all nodes, of which most are dead.
        let client = Client::builder().servers(scenario.cluster.addresses()).request_timeout(REQUEST_TIMEOUT);
        let client = client.connect().await?;
        wait::until("nobody to lead", RESUME_LIMIT, async || {
            let topology = scenario.cluster.topology(kept).await?;
            ensure!(topology.shards.iter().all(|shard| shard.leader_node_id == 0), "some lead");
            Ok(())
        })
        .await?;
        let seen = client.get_queue(QUEUE).await?;
        ensure!(seen.leader.is_none() && seen.message_count == 3, "{seen:?}");
        let (node, goose) = (NodeId::new(kept), vec![Message::new("goose")]);
        let asked = Box::pin(async {
            tokio::join!(
                async { client.send(QUEUE, goose).await.err() },
                async { client.receive(QUEUE, GROUP, 1, Duration::ZERO).await.err() },
                async { client.get_group(QUEUE, GROUP).await.err() },
                async { client.create_queue("new", QueueSettings::default()).await.err() },
                async { client.transfer_leader(seen.shard, node).await.err() },
                async { client.drain_node(node).await.err() },
                async { client.add_node(None).await.err() },
            )
        });
        // With the timeout of the command line.
        let hasty = Client::builder().servers([scenario.cluster.grpc_address(kept)?.to_string()]);
        let hasty = Box::pin(hasty.request_timeout(Duration::from_secs(5)).connect()).await?;
        let listed = Box::pin(hasty.list_bindings(None));
        let (refused, bindings) = tokio::join!(asked, listed);
        ensure!(bindings?.is_empty());
        for refused in <[_; 7]>::from(refused) {
            let is_told =
                matches!(&refused, Some(Error::NotAccepted(cause)) if cause.reason == Reason::NoLeader);
            ensure!(is_told, "{refused:?}");
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_node_that_leaves_hands_nothing_to_a_drained_one() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        // Among followers with equal logs, the one with the highest id would be asked.
        scenario.client().await?.drain_node(NodeId::new(3)).await?;
        wait::until("node 1 to see node 3 drained", LEADER_LIMIT, async || {
            let topology = scenario.cluster.topology(1).await?;
            ensure!(topology.nodes.iter().any(|node| node.drained), "it has not heard of it");
            for shard in topology.shards {
                ensure!(
                    [1, 2].contains(&shard.leader_node_id) && shard.behind_node_ids.is_empty(),
                    "{shard:?}"
                );
            }
            Ok(())
        })
        .await?;
        scenario.cluster.terminate(1).await?;
        let log = scenario.cluster.log_text(1)?;
        let handovers: Vec<_> = log.lines().filter(|line| line.contains("handed leadership over")).collect();
        ensure!(
            !handovers.is_empty() && handovers.iter().all(|line| line.ends_with("to=2")),
            "{handovers:#?}"
        );
        Ok(())
    })
    .await;
}
