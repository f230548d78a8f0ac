//! Tests network partitions under load, in every combination. The histories are checked.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_client::{Message, NodeId, Position, QueueSettings, Reason, ShardId};
use skein_cluster_tests::{
    by_hand::hand_over,
    cluster::{Cluster, Setup},
    faults::links::{CUT_OFF, CUT_PAIR, SLOW, cut_off, cut_pair, heal, slow_down},
    scenario::{self, Scenario},
    wait,
    workload::Plan,
};
use skein_proto::{
    REASON_TRAILER,
    broker::{
        CreateGroupRequest, CreateQueueRequest, GetGroupRequest, GetQueueRequest, Node,
        queues_client::QueuesClient,
    },
};
use tokio::time;

/// Timeout for a whole test: starting, faults, draining, comparing the replicas.
const LIMIT: Duration = Duration::from_secs(150);

/// Publishing resumes within this time after a fault that a majority survived: nodes elect by timers, and clients have
/// to notice that their leader no longer leads.
const RESUME_LIMIT: Duration = Duration::from_secs(25);

/// Enough confirms that publishes, deliveries and acks are in flight when a fault begins.
const WARM_UP_CONFIRMS: usize = 300;

/// This many confirms of each publisher show that none is stuck.
const EACH_CONFIRMS: usize = 50;

/// The delay of traffic to and from a node: every response arrives after the heartbeat's timeout.
const LATE: Duration = Duration::from_millis(150);

/// How long a client gives a node to answer.
const ANSWER_LIMIT: Duration = Duration::from_millis(3_300);

/// The message that a node logs each time that it begins to lead a shard.
const LEADS: &str = "server: serving as leader";

/// Longer than a cluster must be quiet before leaders are rebalanced.
const SPREAD: Duration = Duration::from_secs(20);

/// The queue whose leader the faults target.
const QUEUE: &str = "orders";

/// A node reaches all others again within this time.
const BACK_LIMIT: Duration = Duration::from_secs(20);

fn linked() -> Setup {
    Setup { links: true, ..Setup::default() }
}

/// Runs a test on nodes whose links can be cut. The load is already running when the test begins.
async fn run(fault: &'static str, test: impl AsyncFnOnce(&mut Scenario) -> Result<()>) {
    scenario::run_with(&linked(), LIMIT, async |scenario| {
        scenario.require(fault);
        // With a single queue, every confirm goes through the targeted leader.
        let plan = Plan { queues: vec![QUEUE.to_owned()], ..Plan::default() };
        let work = scenario.start(&plan).await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        test(scenario).await?;
        heal(&scenario.cluster, &scenario.recorder)?;
        wait_whole(&scenario.cluster).await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        scenario.finish(work).await
    })
    .await;
}

/// Waits until every node reaches every other one, and knows a leader of each shard.
async fn wait_whole(cluster: &Cluster) -> Result<()> {
    wait::until("all to hear each other", BACK_LIMIT, async || {
        for node_id in cluster.running() {
            let topology = cluster.topology(node_id).await?;
            ensure!(topology.nodes.iter().all(|node| node.reachable), "node {node_id} lacks some");
            ensure!(
                topology.shards.iter().all(|shard| shard.leader_node_id != 0),
                "node {node_id} knows no leader"
            );
        }
        Ok(())
    })
    .await
}

/// Waits until another node leads the queue's shard, and the node itself reports that it leads nothing.
async fn wait_stepped_down(cluster: &Cluster, node_id: u64) -> Result<()> {
    wait::until(&format!("node {node_id} to give {QUEUE} up"), RESUME_LIMIT, async || {
        let leader = cluster.leader_of(QUEUE).await?;
        ensure!(leader != node_id, "it is still the newest leader");
        let topology = cluster.topology(node_id).await?;
        let led = topology.shards.iter().filter(|shard| shard.leader_node_id == node_id).count();
        ensure!(led == 0, "it says that it leads {led} shards");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_cut_off_gives_up_and_is_followed() {
    run(CUT_OFF, async |scenario| {
        let leader = scenario.cluster.leader_of(QUEUE).await?;
        cut_off(&scenario.cluster, &scenario.recorder, leader)?;
        wait_stepped_down(&scenario.cluster, leader).await?;
        scenario.wait_each_confirmed(EACH_CONFIRMS, RESUME_LIMIT).await
    })
    .await;
}

/// Waits until node `by` reports node `missed` as unreachable.
async fn wait_missed(cluster: &Cluster, missed: u64, by: u64) -> Result<()> {
    wait::until(&format!("node {by} to miss node {missed}"), BACK_LIMIT, async || {
        let nodes = cluster.topology(by).await?.nodes;
        let is_missed = |node: &Node| node.node_id == missed && !node.reachable;
        ensure!(nodes.iter().any(is_missed), "it hears it yet");
        Ok(())
    })
    .await
}

/// While nothing is published, only heartbeats maintain leadership. The failure detector is off: on a busy machine, it
/// would stretch the leader lease until the responses are in time.
#[tokio::test]
async fn a_leader_that_is_answered_too_late_gives_way_and_gets_nothing_to_lead() {
    scenario::run_with(&linked().without_failure_timeout(), LIMIT, async |scenario| {
        scenario.require(SLOW);
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        let leader = scenario.cluster.leader_of(QUEUE).await?;
        slow_down(&scenario.cluster, &scenario.recorder, leader, LATE)?;
        wait::until("others to lead all", RESUME_LIMIT, async || {
            let topology = scenario.cluster.topology(leader % 3 + 1).await?;
            let led: Vec<_> = topology.shards.iter().map(|shard| shard.leader_node_id).collect();
            ensure!(led.iter().all(|node| ![0, leader].contains(node)), "{led:?}");
            Ok(())
        })
        .await?;
        client.send(QUEUE, vec![Message::new("somebody serves")]).await?;
        let times_led = || Ok::<_, anyhow::Error>(scenario.cluster.log_text(leader)?.matches(LEADS).count());
        let before = times_led()?;
        ensure!(before > 0, "it never led");
        // Leaders are rebalanced when a cluster has been quiet for a while, but not to a node that cannot lead.
        time::sleep(SPREAD).await;
        ensure!(times_led()? == before, "it was given something to lead");
        let refused = client.transfer_leader(ShardId::new(0), NodeId::new(leader)).await;
        ensure!(refused.is_err(), "it leads");
        Ok(())
    })
    .await;
}

/// The catalog's leader and the leader of the queue's shard cannot reach each other. A third node reaches both, and
/// deposes neither.
#[tokio::test]
async fn a_queue_whose_shard_does_not_hear_of_it_is_there_once_it_does() {
    scenario::run_with(&linked().without_failure_timeout(), LIMIT, async |scenario| {
        scenario.require(CUT_PAIR);
        let client = scenario.client().await?;
        let shards = client.topology_of_leaders().await?.shards.into_iter().map(|shard| shard.id);
        for shard in shards {
            let leader = if shard == ShardId::CATALOG { 1 } else { 2 };
            hand_over(&client, shard, leader).await?;
        }
        cut_pair(&scenario.cluster, &scenario.recorder, 1, 2)?;
        wait_missed(&scenario.cluster, 1, 2).await?;
        let refused = async |node_id| {
            let mut node = QueuesClient::new(scenario.cluster.channel(node_id)?);
            let created =
                node.create_queue(CreateQueueRequest { name: QUEUE.to_owned(), ..Default::default() });
            let answer = time::timeout(ANSWER_LIMIT, created).await;
            let refused = answer.with_context(|| format!("node {node_id} does not answer"))?.err();
            refused.with_context(|| format!("node {node_id} says that it is there"))
        };
        // The response may be late once, if a node freezes at that moment.
        let refused =
            |node_id| wait::until("an answer in time", RESUME_LIMIT, async move || refused(node_id).await);
        let (created, not_heard) = tokio::join!(refused(1), refused(2));
        let (created, not_heard) = (created?, not_heard?);
        ensure!(created.message().contains("one that is cut off from the catalog's"), "{created}");
        ensure!(not_heard.message().contains("node 2 cannot reach it"), "{not_heard}");
        heal(&scenario.cluster, &scenario.recorder)?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        client.send(QUEUE, vec![Message::new("it is there")]).await?;
        Ok(())
    })
    .await;
}

/// If the first of two partitions has made a change, the caller must not be told that nothing was done.
#[tokio::test]
async fn a_call_that_succeeds_on_only_some_partitions_has_an_unknown_outcome() {
    scenario::run_with(&linked().without_failure_timeout(), LIMIT, async |scenario| {
        scenario.require(CUT_PAIR);
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings { partitions: Some(2), ..Default::default() }).await?;
        for (partition, leader) in [("orders/0", 1), ("orders/1", 2)] {
            scenario.cluster.make_leader(partition, leader).await?;
        }
        cut_pair(&scenario.cluster, &scenario.recorder, 1, 2)?;
        wait_missed(&scenario.cluster, 2, 1).await?;
        let mut node = QueuesClient::new(scenario.cluster.channel(1)?);
        let mail =
            || CreateGroupRequest { queue: QUEUE.to_owned(), group: "mail".to_owned(), ..Default::default() };
        let refused = node.create_group(mail()).await.err().context("it is in both")?;
        let reason = refused.metadata().get(REASON_TRAILER).context("no reason is given")?;
        ensure!(reason == Reason::OutcomeUnknown.as_str_name(), "{refused}");
        ensure!(refused.message().contains("orders/1"), "{refused}");
        let only_read = node.get_group(GetGroupRequest { queue: QUEUE.to_owned(), group: "mail".to_owned() });
        let refused = only_read.await.err().context("a partition that nobody can ask has answered")?;
        let reason = refused.metadata().get(REASON_TRAILER).context("no reason is given")?;
        ensure!(reason == Reason::NoLeader.as_str_name(), "nothing was changed: {refused}");
        heal(&scenario.cluster, &scenario.recorder)?;
        ensure!(client.create_group(QUEUE, "mail", Position::First).await?, "one of them had it not");
        client.get_group(QUEUE, "mail").await?;
        Ok(())
    })
    .await;
}

/// Publishers and consumers end when a queue does not exist, but try another node when this one cannot know.
#[tokio::test]
async fn a_node_that_is_cut_off_does_not_say_that_a_queue_does_not_exist() {
    scenario::run_with(&linked(), LIMIT, async |scenario| {
        scenario.require(CUT_OFF);
        let client = scenario.client().await?;
        hand_over(&client, ShardId::CATALOG, 1).await?;
        let mut node = QueuesClient::new(scenario.cluster.channel(3)?);
        let mut reason_of = async |name: &str| {
            let answer = node.get_queue(GetQueueRequest { name: name.to_owned() }).await;
            let refused = answer.err().with_context(|| format!("{name} is there"))?;
            let reason = refused.metadata().get(REASON_TRAILER).context("no reason is given")?;
            Ok::<_, anyhow::Error>(reason.to_str()?.to_owned())
        };
        ensure!(reason_of("unknown").await? == Reason::QueueNotFound.as_str_name(), "all hear each other");
        cut_off(&scenario.cluster, &scenario.recorder, 3)?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        let reason = reason_of(QUEUE).await?;
        ensure!(reason == Reason::NoLeader.as_str_name(), "{reason}");
        wait::until("it to say that it is not ready", LIMIT, async || {
            ensure!(!scenario.cluster.is_ready(3).await?, "it hears no leader");
            Ok(())
        })
        .await?;
        heal(&scenario.cluster, &scenario.recorder)?;
        wait_whole(&scenario.cluster).await?;
        let reason = reason_of("unknown").await?;
        ensure!(reason == Reason::QueueNotFound.as_str_name(), "it hears all again: {reason}");
        Ok(())
    })
    .await;
}
