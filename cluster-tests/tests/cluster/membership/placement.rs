//! Tests a cluster with more nodes than a shard has replicas.
//!
//! Shards are spread over the nodes, every node serves all of them, and replicas that are removed from a node return.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use skein_client::{Position, QueueSettings, Reason};
use skein_cluster_tests::{
    cluster::Setup,
    faults::kill::{kill, kill_leader},
    scenario::{self, Scenario},
    wait,
    workload::Plan,
};
use skein_proto::{
    broker::{
        ListQueuesRequest, Message, MessageBatch, ReceiveRequest, SendRequest, SettleRequest,
        broker_client::BrokerClient, queues_client::QueuesClient,
    },
    limits::SHARD_REPLICAS_DEFAULT,
};
use tonic::transport::Channel;

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(240);

/// Replicas are where they belong within this time, under load.
const SETTLE_LIMIT: Duration = Duration::from_secs(60);

/// The number of replicas has changed within this time: before the next regular checkpoint, which would speed it up.
const PROMPT_LIMIT: Duration = Duration::from_secs(25);

/// All nodes have the same view within this time.
const SOON: Duration = Duration::from_secs(15);

/// This many confirms show that the cluster makes progress.
const PROGRESS_CONFIRMS: usize = 300;
const CARRY_ON_LIMIT: Duration = Duration::from_secs(30);

/// Enough that every shard has some.
const QUEUES: usize = 16;

fn five() -> Setup {
    Setup { node_count: 5, ..Setup::default() }
}

fn queue(number: usize) -> String {
    format!("queue-{number:02}")
}

/// Returns how many messages each queue has, as a node reports.
async fn counts(channel: &Channel) -> Result<BTreeMap<String, u64>> {
    let request = ListQueuesRequest { prefix: "queue-".to_owned(), ..ListQueuesRequest::default() };
    let listed = QueuesClient::new(channel.clone()).list_queues(request).await?.into_inner();
    let count = |queue: skein_proto::broker::Queue| {
        let counts = queue.counts.with_context(|| format!("{} has no counts", queue.name))?;
        Ok((queue.name, counts.messages))
    };
    listed.queues.into_iter().map(count).collect()
}

/// Publishes a message to a queue through one node, and consumes it through another.
async fn passes_through(publisher: &Channel, worker: &Channel, queue: &str) -> Result<()> {
    let batch = MessageBatch { messages: vec![Message { body: "hello".into(), ..Message::default() }] };
    let send = SendRequest { queue: queue.to_owned(), batch: Some(batch), ..SendRequest::default() };
    BrokerClient::new(publisher.clone()).send(send).await?;
    let (queue, group) = (queue.to_owned(), "workers".to_owned());
    let receive = ReceiveRequest { queue, group, wait_ms: 5_000, ..ReceiveRequest::default() };
    let mut worker = BrokerClient::new(worker.clone());
    let received = worker.receive(receive.clone()).await?.into_inner().messages;
    let acks = received.iter().map(|message| message.lease_token.clone()).collect();
    let ReceiveRequest { queue, group, .. } = receive;
    let settled = worker.settle(SettleRequest { queue, group, acks, ..SettleRequest::default() }).await?;
    ensure!(received.len() == 1 && settled.into_inner().failures.is_empty(), "{received:?}");
    Ok(())
}

/// Returns how many replicas each node has, the catalog's included.
async fn loads(scenario: &Scenario) -> Result<BTreeMap<u64, usize>> {
    let mut loads = BTreeMap::new();
    for shard in scenario.cluster.topology(1).await?.shards {
        for node in shard.replica_node_ids {
            *loads.entry(node).or_default() += 1;
        }
    }
    Ok(loads)
}

#[tokio::test(flavor = "multi_thread")]
async fn five_nodes_share_the_shards_and_each_of_them_serves_all() {
    scenario::run_with(&Setup { node_count: 5, ..Setup::patient() }, LIMIT, async |scenario| {
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;
        let loads = loads(scenario).await?;
        let shards = scenario.cluster.topology(1).await?.shards.len() - 1;
        let share = (shards * SHARD_REPLICAS_DEFAULT as usize).div_ceil(5);
        ensure!(loads.len() == 5 && loads.values().all(|load| *load <= share + 2), "{loads:?}");

        let client = scenario.client().await?;
        for number in 0..QUEUES {
            client.create_queue(&queue(number), QueueSettings::default()).await?;
            client.create_group(&queue(number), "late", Position::First).await?;
        }
        let nodes = scenario.cluster.node_ids();
        let channels =
            nodes.iter().map(|node| scenario.cluster.channel(*node)).collect::<Result<Vec<_>>>()?;
        for number in 0..QUEUES {
            let (publisher, worker) = (&channels[number % 5], &channels[(number + 2) % 5]);
            passes_through(publisher, worker, &queue(number)).await?;
        }
        let wanted: BTreeMap<_, _> = (0..QUEUES).map(|number| (queue(number), 1)).collect();
        for channel in &channels {
            wait::until("every node to know the counts", SOON, async || {
                let counts = counts(channel).await?;
                ensure!(counts == wanted, "{counts:?}");
                Ok(())
            })
            .await?;
        }

        kill(&mut scenario.cluster, &scenario.recorder, 4)?;
        for number in 0..QUEUES {
            wait::until("all to go on without a node", SOON, async || {
                passes_through(&channels[0], &channels[number % 3], &queue(number)).await
            })
            .await?;
        }
        Ok(())
    })
    .await;
}

/// Returns two nodes without which an earlier partition has no majority, and a later partition that still has one, on
/// nodes without a replica of the earlier one.
fn half_lost(replicas: &[BTreeSet<u64>]) -> Option<([u64; 2], usize)> {
    let pairs = replicas.iter().enumerate().flat_map(|(later, nodes)| {
        replicas[..later]
            .iter()
            .flat_map(move |earlier| earlier.iter().map(move |kept| (later, nodes, earlier, *kept)))
    });
    pairs.into_iter().find_map(|(later, nodes, earlier, kept)| {
        let lost: Vec<_> = earlier.iter().copied().filter(|node| *node != kept).collect();
        let left = nodes.iter().filter(|node| !lost.contains(node)).count();
        let lost = <[u64; 2]>::try_from(lost).ok()?;
        (left >= 2 && !nodes.contains(&kept)).then_some((lost, later))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_that_were_there_from_the_beginning_wait_for_no_others() {
    scenario::run_with(&five(), LIMIT, async |scenario| {
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;
        let client = scenario.client().await?;
        client
            .create_queue("orders", QueueSettings { partitions: Some(8), ..QueueSettings::default() })
            .await?;
        let shards = scenario.cluster.topology(1).await?.shards;
        let mut replicas = Vec::new();
        for partition in 0..8 {
            let shard = client.get_queue(&format!("orders/{partition}")).await?.shard.get();
            let shard = shards.iter().find(|known| known.shard_id == shard).context("no such shard")?;
            replicas.push(shard.replica_node_ids.iter().copied().collect());
        }
        let (lost, later) = half_lost(&replicas).with_context(|| format!("{replicas:?}"))?;
        for node_id in lost {
            kill(&mut scenario.cluster, &scenario.recorder, node_id)?;
        }
        let alive = *scenario.cluster.running().first().context("nobody is left")?;
        let channel = scenario.cluster.channel(alive)?;
        wait::until("a partition to go on without others", SOON, async || {
            passes_through(&channel, &channel, &format!("orders/{later}")).await
        })
        .await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_replica_returns_by_snapshot_also_after_restarts() {
    scenario::run(LIMIT, async |scenario| {
        let mut load = scenario.start(&Plan::default()).await?;
        scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
        for node_id in [4, 5] {
            let invitation = scenario.cluster.invite(None).await?;
            ensure!(invitation.node_id == node_id, "it gets the id {}", invitation.node_id);
            scenario.cluster.join(&invitation, "")?;
            load.1.add(scenario.cluster.channel(node_id)?);
        }
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;
        let let_go = "garbage-collected a removed replica";
        wait::until("replicas to be let go of", SOON, async || {
            let logs: String = (1..=3).map(|node| scenario.cluster.log_text(node)).collect::<Result<_>>()?;
            ensure!(logs.contains(let_go), "nobody has let go of one");
            Ok(())
        })
        .await?;
        for node_id in [1, 2, 3] {
            kill(&mut scenario.cluster, &scenario.recorder, node_id)?;
            scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
            scenario.cluster.heal().await?;
        }
        for node_id in [4, 5] {
            scenario.cluster.remove(node_id).await?;
            scenario.cluster.wait_removed(node_id, SETTLE_LIMIT).await?;
        }
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;
        for _ in 0..2 {
            kill_leader(&mut scenario.cluster, &scenario.recorder, "orders").await?;
            scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
            scenario.cluster.heal().await?;
        }
        scenario.finish(load).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn there_are_as_many_replicas_as_are_asked_for_and_five_survive_the_loss_of_two() {
    scenario::run_with(&five(), LIMIT, async |scenario| {
        let load = scenario.start(&Plan::default()).await?;
        scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
        let client = scenario.client().await?;
        for wrong in [0, 2, 4, 9] {
            let refused = client.set_replicas(wrong).await.err().map(|error| error.reason());
            ensure!(refused == Some(Reason::InvalidSetting), "{wrong} replicas: {refused:?}");
        }
        for replicas in [5, 3, 5] {
            client.set_replicas(replicas).await?;
            let settled = wait::until("the cluster to be settled", PROMPT_LIMIT, async || {
                let topology = client.topology_of_leaders().await?;
                ensure!(topology.is_settled(), "{topology:?}");
                Ok(topology)
            });
            let shards = settled.await?.shards;
            ensure!(
                shards[1..].iter().all(|shard| shard.replicas.len() == replicas as usize),
                "too early: {shards:?}"
            );
            scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
        }
        for node_id in [2, 4] {
            kill(&mut scenario.cluster, &scenario.recorder, node_id)?;
        }
        scenario.wait_confirmed(PROGRESS_CONFIRMS, CARRY_ON_LIMIT).await?;
        scenario.cluster.heal().await?;
        scenario.finish(load).await
    })
    .await;
}

/// Returns the nodes that are raft leaders of a shard with followers, whatever they report to clients.
async fn leads(scenario: &Scenario, shard_id: u32) -> Result<Vec<u64>> {
    let follower = format!("skein_shard_follower_lag_entries{{shard=\"{shard_id}\",");
    let mut leaders = Vec::new();
    for node_id in scenario.cluster.running() {
        if scenario.cluster.metrics(node_id).await?.contains(&follower) {
            leaders.push(node_id);
        }
    }
    Ok(leaders)
}

/// Shard 15 is on nodes 1, 4 and 5. By a member list without nodes 1 and 4, it would be on nodes 2, 3 and 5, and node 2
/// would form it: neither node 2 nor node 3 has any data of the shard that would prevent that.
#[tokio::test(flavor = "multi_thread")]
async fn a_shard_has_one_leader_when_founders_are_no_longer_listed() {
    let setup = Setup { shards: 16, ..five() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        scenario.cluster.wait_settled(SETTLE_LIMIT).await?;
        let is_right =
            |leaders: &[u64]| !leaders.is_empty() && leaders.iter().all(|leader| [1, 4, 5].contains(leader));
        let leaders = leads(scenario, 15).await?;
        ensure!(is_right(&leaders), "the shard is led by {leaders:?}");
        scenario.cluster.terminate(2).await?;
        let config = scenario.cluster.data_dir(2)?.with_file_name("node.toml");
        let listed = fs::read_to_string(&config)?;
        let is_gone =
            |line: &&str| ["{ node_id = 1,", "{ node_id = 4,"].iter().any(|gone| line.contains(gone));
        let (gone, left): (Vec<_>, Vec<_>) = listed.lines().partition(is_gone);
        ensure!(gone.len() == 2, "nodes 1 and 4 were not listed:\n{listed}");
        fs::write(&config, left.join("\n"))?;
        scenario.cluster.restart(2)?;
        scenario.cluster.wait_ready().await?;
        let leaders = leads(scenario, 15).await?;
        ensure!(is_right(&leaders), "the shard is now led by {leaders:?}");
        Ok(())
    })
    .await;
}
