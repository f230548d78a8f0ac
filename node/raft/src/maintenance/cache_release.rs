//! Releases entries from the log's cache once every replica has them and no queue keeps their messages.
//!
//! While followers and consumers keep up, a node then cycles through a few MiB instead of the whole cache.

use std::{convert::Infallible, sync::Arc, time::Duration};

use skein_node_storage::log::Log;

use crate::{group::RaftGroup, shard_table::ShardTable};

/// How soon a pass is repeated while the log does not grow, if entries had to stay.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// A shard skips one pass for this many of its queues, since a release asks each of them.
const QUEUES_PER_SKIPPED_PASS: usize = 128;

/// The most passes that a shard skips because it has a backlog: half of the default cache size.
const BACKOFF_PASSES_MAX: usize = 16;

/// Makes a pass over all shards whenever the log has grown by about 1 MiB.
pub(crate) struct CacheReleaser {
    log: Log,
    groups: ShardTable<Arc<RaftGroup>>,
    shards: Vec<ShardTurn>,
}

/// A shard, and when its queues are asked next.
struct ShardTurn {
    group: Arc<RaftGroup>,
    passes_to_skip: usize,
    /// Doubles each time that the first cached entry is still live.
    backoff_passes: usize,
}

impl CacheReleaser {
    pub(crate) fn new(groups: ShardTable<Arc<RaftGroup>>, log: Log) -> Self {
        Self { log, groups, shards: Vec::new() }
    }

    /// Runs for as long as it is polled.
    pub(crate) async fn run(mut self) -> Infallible {
        loop {
            if self.pass() {
                let _ = tokio::time::timeout(RETRY_AFTER, self.log.cache_grown()).await;
            } else {
                self.log.cache_grown().await;
            }
        }
    }

    /// Returns whether entries are left that a later pass may release.
    fn pass(&mut self) -> bool {
        let added = self.groups.iter().skip(self.shards.len()).cloned();
        self.shards.extend(added.map(|group| ShardTurn { group, passes_to_skip: 0, backoff_passes: 0 }));
        let mut are_left = false;
        for turn in &mut self.shards {
            // The next entry carries it to all replicas, in time for their next pass.
            turn.group.update_replicated_index();
            let shard = turn.group.shard();
            if let Some(first) = self.log.first_releasable(shard) {
                if let Some(first_needed) = turn.first_needed(first) {
                    self.log.release_cached(shard, first_needed);
                }
                are_left |= self.log.first_releasable(shard).is_some();
            }
        }
        are_left
    }
}

impl ShardTurn {
    /// Returns the first index from `first` on that a follower or a consumer may read; `None` if the pass is skipped.
    fn first_needed(&mut self, first: u64) -> Option<u64> {
        if self.passes_to_skip > 0 {
            self.passes_to_skip -= 1;
            return None;
        }
        let replica = self.group.replica();
        // An applied entry has brought this index, so the state knows the messages of all entries up to it.
        let replicated = replica.replicated_index();
        if replicated < first {
            return Some(first);
        }
        let live = replica.next_live_index(first);
        self.backoff_passes =
            if live == Some(first) { (2 * self.backoff_passes).clamp(1, BACKOFF_PASSES_MAX) } else { 0 };
        self.passes_to_skip = self.backoff_passes + replica.queue_count() / QUEUES_PER_SKIPPED_PASS;
        Some(live.unwrap_or(u64::MAX).min(replicated + 1))
    }
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{Command, Settings};

    use super::*;
    use crate::{
        codec::ProposedCommand,
        testing::{BATCH_BYTES, IsolatedNode, QUEUE, SHARD},
    };

    #[tokio::test]
    async fn entries_stay_in_the_cache_while_a_queue_keeps_their_messages() {
        const BATCH_COUNT: usize = 50;
        let node = IsolatedNode::start(None).await;
        node.lead().await;
        let group = node.group();
        let settings = Settings::default();
        let open = Command::OpenQueue { queue: QUEUE, name: "orders".into(), settings, revision: 1 };
        group.proposals().propose(ProposedCommand::for_shard(&open)).await.unwrap();
        let mut releaser = CacheReleaser::new(node.groups.table().clone(), node.log.clone());
        for _ in 0..BATCH_COUNT {
            let batch = vec![7; BATCH_BYTES].into();
            group.proposals().propose(ProposedCommand::publish(QUEUE, None, 1, batch, &[], 0)).await.unwrap();
            releaser.pass();
        }
        assert!(releaser.pass());
        assert!(node.log.stats().cache_bytes >= BATCH_COUNT * BATCH_BYTES);
        let first = group.replica().next_live_index(0).unwrap();

        group
            .proposals()
            .propose(ProposedCommand::for_shard(&Command::PurgeQueue { queue: QUEUE }))
            .await
            .unwrap();
        for _ in 0..=BACKOFF_PASSES_MAX {
            releaser.pass();
        }
        assert!(node.log.stats().cache_bytes < BATCH_COUNT * BATCH_BYTES / 2);
        assert!(node.log.read_cached(SHARD, first..first + 1, 0).is_none());
        assert!(node.log.read(SHARD, first..first + 1, 0).unwrap()[0].payload.len() > BATCH_BYTES);
    }
}
