//! Makes nodes save checkpoints, compare them and purge their logs now, instead of every 30 s.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use skein_client::ShardId;
use skein_proto::peer::{
    DigestsRequest, ReadIndexRequest, RenewSnapshotRequest, StateDigest, peer_client::PeerClient,
};
use tonic::{Code, transport::Channel};

use crate::{by_hand::hand_over, cluster::Cluster, wait};

/// Every replica has saved a checkpoint within this time after it was asked to.
const SAVE_LIMIT: Duration = Duration::from_secs(20);

/// The request for a mark is repeated: the leader may have been transferring its leadership.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(3);

/// Makes a shard's leader write a mark, at which its replicas are compared. Waits until all of them have saved it.
///
/// # Errors
/// When a replica does not save it in time.
pub async fn mark(cluster: &Cluster, shard_id: u32) -> Result<()> {
    let mut before = 0;
    for node_id in cluster.running() {
        before = before.max(newest_mark(cluster.peer_channel(node_id)?, shard_id).await?);
    }
    let mut asked_at = None;
    wait::until("every replica to save a checkpoint", SAVE_LIMIT, async || {
        ask_if_due(cluster, shard_id, &mut asked_at).await?;
        for node_id in cluster.running() {
            ensure!(
                newest_mark(cluster.peer_channel(node_id)?, shard_id).await? > before,
                "not node {node_id}"
            );
        }
        Ok(())
    })
    .await
}

/// Checks that the replicas of every shard have the same state, by their digests at a new mark.
///
/// # Errors
/// When they differ, or do not have a digest in time. Nodes of the first release have none, and pass.
pub async fn compare(cluster: &Cluster) -> Result<()> {
    let first = *cluster.running().first().context("no node runs")?;
    let asked = PeerClient::new(cluster.peer_channel(first)?).digests(DigestsRequest::default()).await;
    if asked.is_err_and(|status| status.code() == Code::Unimplemented) {
        return Ok(());
    }
    let compared = cluster.topology(first).await?.shards.into_iter().map(async |shard| {
        let shard_id = shard.shard_id;
        let what = format!("the replicas of shard {shard_id} to have a digest at one index");
        let mut asked_at = None;
        let digests = wait::until(&what, SAVE_LIMIT, async || {
            ask_if_due(cluster, shard_id, &mut asked_at).await?;
            let mut newest = BTreeSet::new();
            // The topology leaves out the catalog's learners.
            for node_id in &if shard_id == 0 { cluster.running() } else { shard.replica_node_ids.clone() } {
                let request = DigestsRequest { shard_ids: vec![shard_id] };
                let mut digests = PeerClient::new(cluster.peer_channel(*node_id)?)
                    .digests(request)
                    .await?
                    .into_inner()
                    .digests;
                let digest = digests.pop().filter(|digest| digest.index > shard.applied_index);
                newest
                    .insert(digest.map(|digest| (digest.index, digest.digest)).context("one has none yet")?);
            }
            ensure!(newest.first().map(|first| first.0) == newest.last().map(|last| last.0), "{newest:?}");
            Ok(newest)
        });
        let digests = digests.await?;
        ensure!(digests.len() == 1, "the replicas of shard {shard_id} have different states: {digests:?}");
        Ok(())
    });
    try_join_all(compared).await?;
    for node_id in cluster.running() {
        let mismatched = cluster.metric(node_id, "skein_state_digests_mismatched_total").await?;
        ensure!(mismatched == 0, "node {node_id} has had another state than its peers");
    }
    Ok(())
}

/// Like [`mark`], without waiting for the checkpoints.
///
/// # Errors
/// When the shard has no leader, or the leader does not answer.
pub async fn ask_for_mark(cluster: &Cluster, shard_id: u32) -> Result<()> {
    // A leadership transfer returns before the new leader has won, and only a leader writes a mark.
    let leader = wait::until("a leader that a quorum confirms", SAVE_LIMIT, async || {
        for node_id in cluster.running() {
            if PeerClient::new(cluster.peer_channel(node_id)?)
                .read_index(ReadIndexRequest { shard_id })
                .await
                .is_ok()
            {
                return Ok(node_id);
            }
        }
        bail!("shard {shard_id} has none")
    });
    renew_snapshot(cluster, leader.await?, shard_id, u64::MAX).await
}

/// Makes every node save a checkpoint of a shard and purge the beginning of its log, so that it depends on the
/// checkpoint.
///
/// # Errors
/// When a node does not finish in time.
pub async fn purge(cluster: &Cluster, shard_id: u32) -> Result<()> {
    let client = cluster.admin_client().await?;
    for node_id in cluster.running() {
        hand_over(&client, ShardId::new(shard_id), node_id).await?;
        mark(cluster, shard_id).await?;
        renew_snapshot(cluster, node_id, shard_id, 0).await?;
    }
    Ok(())
}

async fn ask_if_due(cluster: &Cluster, shard_id: u32, asked_at: &mut Option<Instant>) -> Result<()> {
    if asked_at.is_some_and(|at| at.elapsed() < ASK_AGAIN_AFTER) {
        return Ok(());
    }
    *asked_at = Some(Instant::now());
    ask_for_mark(cluster, shard_id).await
}

async fn renew_snapshot(cluster: &Cluster, node_id: u64, shard_id: u32, after_index: u64) -> Result<()> {
    let request = RenewSnapshotRequest { shard_id, after_index };
    PeerClient::new(cluster.peer_channel(node_id)?)
        .renew_snapshot(request)
        .await
        .context("renewing a snapshot")?;
    Ok(())
}

async fn newest_mark(channel: Channel, shard_id: u32) -> Result<u64> {
    let request = DigestsRequest { shard_ids: vec![shard_id] };
    let digests = PeerClient::new(channel).digests(request).await?.into_inner().digests;
    Ok(digests.iter().map(|StateDigest { index, .. }| *index).max().unwrap_or(0))
}
