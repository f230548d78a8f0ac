//! Requests checkpoints during a lifetime, and compares the replicas at its end.

use std::{collections::BTreeMap, iter, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::future;
use skein_cluster_tests::{by_hand::hand_over, replicas, wait};
use skein_proto::{
    broker::{GetClusterRequest, NodeStanding, Shard, cluster_client::ClusterClient},
    peer::{DigestsRequest, RenewSnapshotRequest, peer_client::PeerClient},
};
use tokio::{task::JoinSet, time};
use tonic::transport::Channel;

use crate::{
    clients::{Clients, STEP_LIMIT},
    cluster::roster,
    network::Host,
    trace,
};

/// The time allowed for saving a checkpoint. Nodes check twice within it whether one is due.
const SAVE_TIME: Duration = Duration::from_secs(1);

/// A channel to each node, by node id.
type Channels = BTreeMap<u64, Channel>;

pub(crate) async fn ask_for_checkpoints(cx: &Clients) -> Result<()> {
    let nodes = (1..=cx.world.last_node(&cx.faults)).filter(|_| !cx.world.tuning.own_checkpoints);
    let _asking: JoinSet<_> = nodes.map(|node| ask_node(cx.clone(), node)).collect();
    cx.until_healed().await;
    Ok(())
}

async fn ask_node(cx: Clients, node: Host) {
    let mut node = PeerClient::new(cx.channel(node));
    for shard_id in iter::repeat_with(|| cx.shards()).flatten() {
        time::sleep(cx.world.checkpoint_every / (cx.shards().end() + 1)).await;
        // The first call purges the log's first entry, and the second writes a mark. A node with a fault may refuse.
        for after_index in [0, u64::MAX] {
            _ = node.renew_snapshot(RenewSnapshotRequest { shard_id, after_index }).await;
        }
    }
}

/// Compares the replicas' digests. Records each node's queue counts, and each replica's messages while it leads.
pub(crate) async fn compare(cx: &Clients) -> Result<()> {
    let Clients { client, recorder, .. } = cx;
    let live = roster::live(cx.world.nodes);
    let channels: &Channels = &live.into_iter().map(|node| (node.into(), cx.channel(node))).collect();
    let shards =
        wait::until("every replica to catch up", STEP_LIMIT, async || caught_up(cx, channels).await).await?;
    future::try_join_all(shards.values().map(async |shard| {
        compare_digests(shard, channels).await.with_context(|| format!("shard {}", shard.shard_id))
    }))
    .await?;
    for (node, channel) in channels {
        let counts = replicas::counts(channel, *node).await?;
        recorder.with(|history| history.counts.extend(counts));
    }
    let mut kept = Vec::new();
    for queue in recorder.with(|history| history.kept.clone()) {
        kept.push((client.get_queue(&queue).await?.shard, queue));
    }
    for (&node, channel) in channels {
        for (shard, queue) in
            kept.iter().filter(|(shard, _)| shards[&shard.get()].wanted_node_ids.contains(&node))
        {
            wait::until(&format!("node {node} to show {queue}"), STEP_LIMIT, async || {
                hand_over(client, *shard, node).await?;
                replicas::record_view(channel.clone(), node, recorder, queue).await
            })
            .await?;
        }
    }
    // A replica fetches damaged entries from its peers, which would hide the damage from the checks above.
    if let Some(line) = trace::find("an entry in this node's log is damaged") {
        ensure!(cx.faults.iter().any(|fault| fault.kind.is_damage()), "no fault damaged a disk, but: {line}");
    }
    Ok(())
}

/// Makes the leader write a mark, and compares the digests of the replicas' states at that index.
async fn compare_digests(shard: &Shard, channels: &Channels) -> Result<()> {
    let shard_id = shard.shard_id;
    let holders = || channels.iter().filter(|(node, _)| has_replica(**node, shard));
    let replicas = || holders().map(|(_, channel)| PeerClient::new(channel.clone()));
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

/// Returns the shards. Fails unless each shard's replicas are on the desired nodes and have the same applied index.
async fn caught_up(cx: &Clients, channels: &Channels) -> Result<BTreeMap<u32, Shard>> {
    let mut shards = BTreeMap::new();
    for (node, channel) in channels {
        let answer = ClusterClient::new(channel.clone()).get_cluster(GetClusterRequest {}).await?;
        let topology = answer.into_inner().topology.unwrap_or_default();
        let members = topology.nodes.iter().filter(|node| node.standing() != NodeStanding::Invited);
        let expected = roster::members(cx.world.nodes).into_iter().map(u64::from);
        ensure!(members.map(|node| node.node_id).eq(expected), "other members: {topology:?}");
        for own in topology.shards.iter().filter(|shard| has_replica(*node, shard)) {
            let is_placed = own.replica_node_ids == own.wanted_node_ids && own.learner_node_ids.is_empty();
            ensure!(is_placed, "node {node}: replicas still move: {own:?}");
            let first = shards.entry(own.shard_id).or_insert_with(|| own.clone());
            ensure!(
                own.leader_node_id != 0 && own.applied_index == first.applied_index,
                "node {node}: {own:?}, not {first:?}"
            );
        }
    }
    ensure!(shards.keys().copied().eq(cx.shards()), "some shards have no replica: {shards:?}");
    Ok(shards)
}

/// Whether a node should have a replica of the shard. Every member has the catalog, as a voter or a learner.
fn has_replica(node: u64, shard: &Shard) -> bool {
    shard.shard_id == 0 || shard.wanted_node_ids.contains(&node)
}
