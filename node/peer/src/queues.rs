//! Asks other nodes about queues whose shards have no replica on this node.

use std::time::Duration;

use skein_node_core::broker::PartitionProgress;
use skein_node_env::tasks::boxed;
use skein_proto::{
    ids::{NodeId, QueueId, ShardId},
    schema::peer::{LookAtPartitionRequest, WaitOpenRequest},
};

use super::{Connections, convert};

/// How long to wait for an answer before the caller asks again.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(1);

impl Connections {
    /// Waits for a while until a queue is open on a node's replica of its shard. Returns whether it is.
    #[boxed]
    pub async fn wait_open(
        &self,
        node: NodeId,
        shard: ShardId,
        queue: QueueId,
        settings_revision: u64,
    ) -> bool {
        self.wait_for(node, shard, queue, Some(settings_revision)).await
    }

    /// Waits for a while until the leader of a queue's shard has closed the queue. Returns whether it has.
    #[boxed]
    pub async fn wait_closed(&self, leader: NodeId, shard: ShardId, queue: QueueId) -> bool {
        self.wait_for(leader, shard, queue, None).await
    }

    async fn wait_for(&self, node: NodeId, shard: ShardId, queue: QueueId, revision: Option<u64>) -> bool {
        let Some(mut peer) = self.peer(node) else { return false };
        let (shard_id, queue_id) = (shard.get(), queue.get());
        let done = peer.wait_open(WaitOpenRequest { shard_id, queue_id, settings_revision: revision });
        matches!(tokio::time::timeout(ANSWER_WAIT_MAX, done).await, Ok(Ok(_)))
    }

    /// Asks the leader of a partition's shard how the partition stands. `None` if the node does not answer, does not
    /// lead the shard, or has not opened the partition yet.
    #[boxed]
    pub async fn look_at_partition(
        &self,
        leader: NodeId,
        shard: ShardId,
        queue: QueueId,
        newer: u32,
        group: &str,
    ) -> Option<PartitionProgress> {
        Some(self.partition_with_pauses(leader, shard, queue, newer, group).await?.0)
    }

    /// Like [`Self::look_at_partition`], with the names of the partition's paused groups.
    #[doc(hidden)]
    #[boxed]
    pub async fn partition_with_pauses(
        &self,
        leader: NodeId,
        shard: ShardId,
        queue: QueueId,
        newer: u32,
        group: &str,
    ) -> Option<(PartitionProgress, Vec<String>)> {
        let mut peer = self.peer(leader)?;
        let (shard_id, queue_id, group) = (shard.get(), queue.get(), group.to_owned());
        let asked = peer.look_at_partition(LookAtPartitionRequest { shard_id, queue_id, newer, group });
        let answer = tokio::time::timeout(ANSWER_WAIT_MAX, asked).await.ok()?.ok()?.into_inner();
        Some((convert::progress_from_proto(answer.look?), answer.paused_groups))
    }
}
