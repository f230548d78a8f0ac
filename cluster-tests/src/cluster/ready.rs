//! Waits until a cluster is ready for a test.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::Cluster;
use crate::wait;

/// Every shard of a fresh or healed cluster has a leader within this time. Elections take 1.0–1.5 s on an idle machine.
pub const READY_LIMIT: Duration = Duration::from_secs(30);

impl Cluster {
    /// Waits until every running node reports that every shard has a leader, and reaches all other nodes: only then
    /// does it notice when one of them dies.
    ///
    /// # Errors
    /// When a node ended by itself, or is not ready within [`READY_LIMIT`].
    pub async fn wait_ready(&mut self) -> Result<()> {
        let caller = self.http_caller()?;
        for node_id in self.running() {
            let node = self.nodes.get_mut(&node_id).context("no such node")?;
            let http = node.http;
            let process = node.process.as_mut().context("only running nodes are asked")?;
            let ended = wait::until(&format!("node {node_id} ready"), READY_LIMIT, async || {
                // A node that has ended will never be ready.
                if let Some(status) = process.ended()? {
                    return Ok(Some(status));
                }
                let (status, _) = caller.get(http, "/readyz").await?;
                ensure!(status == 200, "/readyz answers {status}");
                Ok(None)
            })
            .await?;
            if let Some(status) = ended {
                bail!("node {node_id} ended by itself: {status}");
            }
        }
        self.wait_whole().await
    }

    /// Waits until all running nodes reach each other.
    ///
    /// # Errors
    /// When they do not within [`READY_LIMIT`].
    pub async fn wait_whole(&self) -> Result<()> {
        let running = self.running();
        wait::until("all nodes to hear each other", READY_LIMIT, async || {
            for by in &running {
                let nodes = self.topology(*by).await?.nodes;
                let missed = nodes.iter().find(|node| running.contains(&node.node_id) && !node.reachable);
                ensure!(missed.is_none(), "node {by} does not hear {missed:?}");
            }
            Ok(())
        })
        .await
    }

    /// Waits until every follower has all entries on disk. A confirm means only that a quorum has them.
    ///
    /// # Errors
    /// When they do not within [`READY_LIMIT`].
    pub async fn wait_replicated(&self) -> Result<()> {
        wait::until("all followers to have every entry", READY_LIMIT, async || {
            for node_id in self.running() {
                let metrics = self.metrics(node_id).await?;
                let mut lags =
                    metrics.lines().filter(|line| line.starts_with("skein_shard_follower_lag_entries"));
                let behind = lags.find(|line| !line.ends_with(" 0"));
                ensure!(behind.is_none(), "node {node_id} reports {behind:?}");
            }
            Ok(())
        })
        .await
    }

    /// Whether a running node reports that it is ready.
    ///
    /// # Errors
    /// When the node does not answer.
    pub async fn is_ready(&self, node_id: u64) -> Result<bool> {
        Ok(self.http_caller()?.get(self.node(node_id)?.http, "/readyz").await?.0 == 200)
    }
}
