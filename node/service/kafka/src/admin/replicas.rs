//! Describes replicas: their sizes, their moves, and the catalog's quorum. The planner alone places them.

use std::{collections::BTreeSet, time::Duration};

use futures::future;
use skein_kafka::messages::describe_quorum_response::{PartitionData, ReplicaState};
use skein_node_core::broker::Queue;
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_service_base::RequestContext;
use skein_proto::ids::{NodeId, ShardId};
use tokio::time;

use super::{Administration, TopicView};
use crate::cluster::broker_id;

/// How long a replica has to report the end of its log: several round trips between regions.
const STATUS_WAIT_MAX: Duration = Duration::from_secs(1);

impl Administration {
    /// Returns the stored bytes of a partition, if this node has a replica of it.
    pub fn replica_bytes(&self, context: &RequestContext, topic: &TopicView, partition: i32) -> Option<u64> {
        let partition = u32::try_from(partition).ok()?;
        let queue = self.catalog.with_topics(context, |topics| topics.partition(&topic.name, partition))?;
        let group = self.handles.groups.get(queue.shard).filter(|group| group.is_here())?;
        Some(group.replica().with_messages(|shard| shard.queue(queue.id).map_or(0, Queue::kept_bytes)))
    }

    /// Returns the free space of this node's disk.
    pub fn free_bytes(&self) -> u64 {
        self.handles.disk.current().free_bytes
    }

    /// Returns the brokers on which the planner wants a shard's replicas.
    pub fn desired_replicas(&self, shard: ShardId) -> BTreeSet<i32> {
        self.handles.groups.placement_of(shard).into_iter().map(broker_id).collect()
    }

    /// Describes the catalog's Raft group. `None` if its leader does not answer.
    #[boxed]
    pub async fn quorum(&self) -> Option<PartitionData> {
        if !self.catalog.catch_up().await {
            return None;
        }
        let catalog = self.handles.groups.catalog();
        let leadership = *catalog.leadership().current();
        let replicas = catalog.known_replicas();
        let committed_end = catalog.committed_index()?.cast_signed() + 1;
        let leader = self.replica_state(leadership.leader?, committed_end).await;
        let nodes = replicas.voters.iter().chain(&replicas.learners);
        let mut states = future::join_all(nodes.map(|node| self.replica_state(*node, committed_end))).await;
        // Tools subtract these from the leader's, and fail on a negative lag.
        for state in &mut states {
            if state.replica_id == leader.replica_id {
                state.clone_from(&leader);
            }
            state.log_end_offset = state.log_end_offset.min(leader.log_end_offset);
            state.last_caught_up_timestamp = state.last_caught_up_timestamp.min(leader.last_fetch_timestamp);
        }
        let quorum = PartitionData::default()
            .with_leader_id(leader.replica_id)
            .with_leader_epoch(i32::try_from(leadership.term).unwrap_or(i32::MAX))
            .with_high_watermark(committed_end)
            .with_observers(states.split_off(replicas.voters.len()));
        Some(quorum.with_current_voters(states))
    }

    /// Asks a replica of the catalog for the end of its log. Without an answer, all is -1.
    async fn replica_state(&self, node: NodeId, committed_end: i64) -> ReplicaState {
        let asking = async {
            if node == self.handles.node {
                return Some(self.handles.groups.catalog().last_log_index());
            }
            let (_, status) =
                self.handles.transport.standings(node, vec![ShardId::CATALOG]).await.ok()?.pop()?;
            Some(status.last?.index)
        };
        let state = ReplicaState::default().with_replica_id(broker_id(node).into());
        let Ok(Some(last)) = time::timeout(STATUS_WAIT_MAX, asking).await else {
            return state.with_log_end_offset(-1);
        };
        let (end, now_ms) = (last.cast_signed() + 1, self.handles.clock.wall_ms().cast_signed());
        state
            .with_log_end_offset(end)
            .with_last_fetch_timestamp(now_ms)
            .with_last_caught_up_timestamp(if end >= committed_end { now_ms } else { -1 })
    }
}
