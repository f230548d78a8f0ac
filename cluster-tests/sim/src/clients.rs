//! Runs the workloads of the cluster tests, and then compares the replicas.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use skein_client::Client;
use skein_cluster_tests::{
    by_hand::hand_over,
    observer::Observer,
    recorder::Recorder,
    replicas, wait,
    workload::{Plan, Workload},
};
use skein_node_env::net::Network;
use skein_proto::{
    broker::{GetClusterRequest, Shard, cluster_client::ClusterClient},
    peer::{DigestsRequest, RenewSnapshotRequest, peer_client::PeerClient},
};
use tokio::{task::JoinSet, time};
use tonic::transport::{Channel, Endpoint};

use crate::{
    network::{Interface, address},
    system,
    world::{FAULTS_MS, GRPC_PORT, World},
};

/// For each step after the last fault. Leases of 30 s may have to run out.
const STEP_LIMIT: Duration = Duration::from_secs(45);

/// Nodes look for a checkpoint to save twice in this time.
const SAVE_TIME: Duration = Duration::from_secs(1);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// By node.
type Channels = BTreeMap<u64, Channel>;

pub(crate) async fn run(world: &World, interface: Interface, recorder: &Recorder) -> Result<()> {
    let servers: Vec<_> = (1..=world.nodes).map(|node| address(node, GRPC_PORT).to_string()).collect();
    let (network, mut channels): (Arc<dyn Network>, _) = (Arc::new(interface.clone()), Channels::new());
    for (node, server) in (1..).zip(&servers) {
        let endpoint = Endpoint::from_shared(format!("http://{server}"))?;
        channels.insert(node, skein_node_peer::dial(&network, &endpoint, CONNECT_TIMEOUT));
    }
    let builder = Client::builder().servers(servers).request_timeout(STEP_LIMIT);
    let client = builder.connector(Arc::new(interface)).connect().await?;
    let _observer = Observer::start(channels.values().cloned().collect(), recorder);
    let plain = Plan {
        queues: vec!["orders".to_owned()],
        groups: vec!["mail".to_owned()],
        burst_messages: 1,
        body_bytes_max: 500,
        ..Plan::default()
    };
    let mut workload = Workload::start(client.clone(), recorder, &plain, rand::random()).await?;
    for rule in &world.rules {
        workload.add(&Plan { body_bytes_max: plain.body_bytes_max, ..rule.plan() }, rand::random()).await?;
    }
    let checkpoints: JoinSet<_> =
        channels.values().map(|node| ask_for_checkpoints(node.clone(), world.clone())).collect();
    time::sleep(Duration::from_millis(FAULTS_MS.end).saturating_sub(system::now())).await;
    drop(checkpoints);
    workload.end(STEP_LIMIT).await.context("after the last fault")?;
    compare(&client, &channels, recorder).await.context("comparing replicas")
}

async fn ask_for_checkpoints(channel: Channel, world: World) {
    let mut node = PeerClient::new(channel);
    for shard_id in (0..=world.shards).cycle() {
        time::sleep(world.checkpoint_every / (world.shards + 1)).await;
        // The first call purges the log's first entry, and the second writes a mark. A node with a fault may refuse.
        for after_index in [0, u64::MAX] {
            _ = node.renew_snapshot(RenewSnapshotRequest { shard_id, after_index }).await;
        }
    }
}

/// Compares the replicas' digests. Records each node's queue counts, and each replica's messages while it leads.
async fn compare(client: &Client, channels: &Channels, recorder: &Recorder) -> Result<()> {
    let shards =
        wait::until("every replica to catch up", STEP_LIMIT, async || caught_up(channels).await).await?;
    for shard in shards.values() {
        compare_digests(shard, channels).await.with_context(|| format!("shard {}", shard.shard_id))?;
    }
    for (node, channel) in channels {
        let counts = replicas::counts(channel, *node).await?;
        recorder.with(|history| history.counts.extend(counts));
    }
    for queue in recorder.with(|history| history.kept.clone()) {
        let shard = client.get_queue(&queue).await?.shard;
        for &node in &shards[&shard.get()].wanted_node_ids {
            wait::until(&format!("node {node} to show {queue}"), STEP_LIMIT, async || {
                hand_over(client, shard, node).await?;
                replicas::record_view(channels[&node].clone(), node, recorder, &queue).await
            })
            .await?;
        }
    }
    Ok(())
}

/// Makes the leader write a mark, and compares the digests of the replicas' states there.
async fn compare_digests(shard: &Shard, channels: &Channels) -> Result<()> {
    let shard_id = shard.shard_id;
    let replicas = || shard.wanted_node_ids.iter().map(|node| PeerClient::new(channels[node].clone()));
    let digests = wait::until("a new digest of every replica, at one index", STEP_LIMIT, async || {
        for mut replica in replicas() {
            replica.renew_snapshot(RenewSnapshotRequest { shard_id, after_index: u64::MAX }).await?;
        }
        time::sleep(SAVE_TIME).await;
        let mut digests = Vec::new();
        for mut replica in replicas() {
            let mut own =
                replica.digests(DigestsRequest { shard_ids: vec![shard_id] }).await?.into_inner().digests;
            digests.push(own.pop().filter(|own| own.index >= shard.applied_index).context("one has none")?);
        }
        ensure!(digests.iter().all(|own| own.index == digests[0].index), "{digests:?}");
        Ok(digests)
    })
    .await?;
    ensure!(digests.iter().all(|own| own.digest == digests[0].digest), "the states differ: {digests:?}");
    Ok(())
}

/// Returns the shards, if all their replicas have applied the same.
async fn caught_up(channels: &Channels) -> Result<BTreeMap<u32, Shard>> {
    let mut shards = BTreeMap::new();
    for (node, channel) in channels {
        let topology = ClusterClient::new(channel.clone())
            .get_cluster(GetClusterRequest {})
            .await?
            .into_inner()
            .topology;
        for own in
            topology.unwrap_or_default().shards.iter().filter(|shard| shard.wanted_node_ids.contains(node))
        {
            let first = shards.entry(own.shard_id).or_insert_with(|| own.clone());
            ensure!(
                own.leader_node_id != 0 && own.applied_index == first.applied_index,
                "node {node}: {own:?}, not {first:?}"
            );
        }
    }
    Ok(shards)
}
