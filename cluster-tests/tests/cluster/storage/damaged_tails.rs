//! Tests a cluster that restarts with damage in entries that no node knows to be committed.

use std::{fs, path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use skein_client::QueueSettings;
use skein_cluster_tests::{
    by_hand::send,
    cluster::{Cluster, LEADER_LIMIT},
    faults::files::{Harm, copy_files, find_in_log},
    scenario::{self, Scenario},
    wait,
};
use skein_node_env::disk::RealDisk;
use skein_node_storage::log::{Log, LogOptions};
use skein_proto::{
    ids::ShardId,
    peer::{Vote, VoteRequest, VoteResponse, peer_client::PeerClient},
};

use crate::storage::lost_writes::{QUEUE, every_replica_has, one_shard};

const LIMIT: Duration = Duration::from_secs(90);
const SHARD: ShardId = ShardId::new(1);
const BODIES: [&str; 4] = ["on all nodes", "first on two nodes", "second on two nodes", "on one node"];
const LATER: &str = "after the restart";

fn open_log(data_dir: &Path) -> Result<Log> {
    let options = LogOptions { segment_bytes: 16 << 20, ..LogOptions::default() };
    Ok(Log::open(Arc::new(RealDisk), &data_dir.join("log"), options, |failure| panic!("{failure}"))?)
}

/// Appends the entries of `source` up to the one with `last_body`, without a commit position.
fn replicate(source: &Log, data_dir: &Path, last_body: &str) -> Result<()> {
    let (log, state) = (open_log(data_dir)?, source.shard_state(SHARD));
    for entry in source.read(SHARD, state.live, usize::MAX)? {
        let is_last = entry.payload.windows(last_body.len()).any(|bytes| bytes == last_body.as_bytes());
        if entry.index >= log.shard_state(SHARD).live.start
            && log.term_at(SHARD, entry.index)? != Some(entry.term)
        {
            log.truncate_after(SHARD, entry.index.checked_sub(1));
            log.append(SHARD, vec![entry], Box::new(drop));
        }
        if is_last {
            break;
        }
    }
    log.close();
    // In a later write, so that damage to the entries does not count as a torn write.
    let log = open_log(data_dir)?;
    log.save_vote(SHARD, state.vote.context("the source has no vote")?, Box::new(drop));
    log.close();
    Ok(())
}

/// Leaves all nodes down, as after a power cut while [`BODIES`] were being replicated.
async fn interrupt_replication(scenario: &mut Scenario) -> Result<()> {
    let client = scenario.client().await?;
    client.create_queue(QUEUE, QueueSettings::default()).await?;
    every_replica_has(scenario, &[]).await?;
    let (cluster, copies) = (&mut scenario.cluster, tempfile::tempdir()?);
    let copy = |node_id: u64| copies.path().join(node_id.to_string());
    for node_id in cluster.node_ids() {
        cluster.terminate(node_id).await?;
        copy_files(&cluster.data_dir(node_id)?, &copy(node_id))?;
    }
    cluster.heal().await?;
    for body in BODIES {
        send(&client, QUEUE, &[body]).await?;
    }
    cluster.make_leader(QUEUE, 1).await?;
    cluster.node_ids().into_iter().try_for_each(|node_id| cluster.kill(node_id))?;
    let source = open_log(&cluster.data_dir(1)?)?;
    for (node_id, last) in [(1, 3), (2, 0), (3, 2)] {
        replicate(&source, &copy(node_id), BODIES[last])?;
    }
    source.close();
    cluster
        .node_ids()
        .into_iter()
        .try_for_each(|node_id| copy_files(&copy(node_id), &cluster.data_dir(node_id)?))
}

async fn pre_vote(cluster: &Cluster, node_id: u64, term: u64) -> Result<VoteResponse> {
    let vote = Some(Vote { term, node_id: 2, committed: false });
    let request = VoteRequest { shard_id: SHARD.get(), vote, pre_vote: true, ..VoteRequest::default() };
    Ok(PeerClient::new(cluster.peer_channel(node_id)?).vote(request).await?.into_inner())
}

#[tokio::test]
async fn two_damaged_logs_and_a_torn_write_keep_all_that_a_quorum_had() {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        interrupt_replication(scenario).await?;
        let cluster = &mut scenario.cluster;
        for (node_id, damaged) in [(1, 1), (3, 2), (1, 3)] {
            let (segment, at) = find_in_log(&cluster.data_dir(node_id)?, BODIES[damaged])?;
            Harm::BitFlip.strike_at(&segment, at, 0)?;
        }
        fs::write(
            cluster.data_dir(2)?.join("log/lost-write.json"),
            r#"{"was_durable":false,"shards":null}"#,
        )?;

        // Node 1 cannot finish starting without node 3. It reports the end of its log, but answers no candidate.
        cluster.restart(1)?;
        cluster.restart(2)?;
        let status = wait::until("a status", LEADER_LIMIT, async || pre_vote(cluster, 1, 0).await).await?;
        ensure!(status.last_log_id.is_some() && !status.vote_granted, "{status:?}");
        ensure!(pre_vote(cluster, 1, 99).await.is_err(), "it answered a candidate");

        cluster.heal().await?;
        send(&scenario.client().await?, QUEUE, &[LATER]).await?;
        every_replica_has(scenario, &[BODIES[0], BODIES[1], BODIES[2], LATER]).await
    })
    .await;
}
