//! Compares the disk space that a node's log takes with the size of its live data.

use std::{fs, os::unix::fs::MetadataExt as _, time::Duration};

use anyhow::{Context as _, Result, ensure};
use skein_proto::broker::{ListQueuesRequest, queues_client::QueuesClient};

use crate::{cluster::Cluster, wait};

/// The size of a block in `st_blocks`, whatever the file system's own block size.
const BLOCK_BYTES: u64 = 512;

/// Segments with less than half live data are compacted, so the log takes at most twice the live bytes.
const LIVE_FACTOR: u64 = 2;

/// How many segments may remain without live data: the segment being written, the one prepared to follow it, a spare,
/// two in reserve, and one with the last entries of the shards, which raft retains until all replicas have them.
const SEGMENTS_EXTRA: u64 = 6;

/// Returns the bytes that a node's log takes on the disk, reserved space included.
///
/// # Errors
/// When the log's directory cannot be read.
pub fn log_bytes(cluster: &Cluster, node_id: u64) -> Result<u64> {
    let dir = cluster.data_dir(node_id)?.join("log");
    let files = fs::read_dir(&dir).with_context(|| format!("cannot list {}", dir.display()))?;
    // A file that was removed or renamed since it was listed takes nothing under its old name.
    let blocks = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.blocks()));
    Ok(blocks.sum::<u64>() * BLOCK_BYTES)
}

/// Returns how many segments a node has discarded since its log was created. Segments are numbered from 1, and no
/// number is used twice.
///
/// # Errors
/// When the log's directory cannot be read.
pub fn segments_gone(cluster: &Cluster, node_id: u64) -> Result<u64> {
    let numbers = segments(cluster, node_id)?;
    Ok(numbers.iter().max().map_or(0, |newest| newest - numbers.len() as u64))
}

fn segments(cluster: &Cluster, node_id: u64) -> Result<Vec<u64>> {
    let dir = cluster.data_dir(node_id)?.join("log");
    let files = fs::read_dir(&dir).with_context(|| format!("cannot list {}", dir.display()))?;
    Ok(files.filter_map(|file| file.ok()?.file_name().to_str()?.strip_suffix(".seg")?.parse().ok()).collect())
}

/// Returns the bytes of all stored messages, as a node counts them.
///
/// # Errors
/// When it does not answer.
pub async fn live_bytes(cluster: &Cluster, node_id: u64) -> Result<u64> {
    let answer =
        QueuesClient::new(cluster.admin_channel(node_id)?).list_queues(ListQueuesRequest::default()).await;
    let answer = answer.with_context(|| format!("ListQueues on node {node_id}"))?.into_inner();
    ensure!(!answer.more, "more queues than fit a page");
    Ok(answer.queues.into_iter().map(|queue| queue.counts.unwrap_or_default().bytes).sum())
}

/// Waits until every running node's log is within its guaranteed size: twice the live bytes, and [`SEGMENTS_EXTRA`]
/// segments.
///
/// # Errors
/// When a log still takes more after `limit`.
pub async fn wait_given_back(cluster: &Cluster, segment_bytes: u64, limit: Duration) -> Result<()> {
    for node_id in cluster.running() {
        wait::until(&format!("node {node_id} to give space back"), limit, async || {
            let live = live_bytes(cluster, node_id).await?;
            let spares = cluster.metric(node_id, "skein_log_spare_segments").await?;
            let allowed = LIVE_FACTOR * live + SEGMENTS_EXTRA * segment_bytes;
            let taken = log_bytes(cluster, node_id)?;
            ensure!(taken <= allowed, "{taken} bytes, {live} of them needed, {spares} spare segments");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
