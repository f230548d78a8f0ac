//! Asks other nodes about queues whose shard has no replica on this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future;
use skein_proto::{
    ids::{NodeId, ShardId},
    node::{GetQueueRequest, GetQueueResponse, ListQueuesRequest, ListQueuesResponse, Queue as QueueInfo},
};
use tokio::time;
use tonic::{Response, Status};

use super::{
    Api, fit, forward,
    names::QueueRef,
    route,
    status::{self, Reason},
};
use crate::broker::PartitionLook;

/// How long to wait for a node's answer about its queues.
const COUNTS_WAIT_MAX: Duration = Duration::from_secs(2);

/// The pause before a node that did not answer is asked again.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(20);

impl Api {
    /// Whether this node has a replica of a shard.
    pub(super) fn is_here(&self, shard: ShardId) -> bool {
        self.groups.get(shard).is_some_and(|group| group.is_here())
    }

    /// Returns the leader of a shard, as far as this node knows.
    pub(super) fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        self.groups.get(shard)?.leadership().borrow().leader
    }

    /// Whether this node has a replica of a shard, or should have one, as far as it knows. Before it knows the
    /// cluster's nodes, that is every shard.
    #[must_use]
    pub fn is_wanted_here(&self, shard: ShardId) -> bool {
        let placement = self.groups.placement();
        let is_wanted = |nodes: &BTreeSet<NodeId>| nodes.is_empty() || nodes.contains(&self.node);
        self.is_here(shard) || placement.get(&shard).is_none_or(is_wanted)
    }

    /// Returns the node to ask about a shard that is elsewhere: its leader, or, if that is unknown or unreachable,
    /// another reachable node that should have a replica.
    fn whom_to_ask(&self, shard: ShardId) -> Option<NodeId> {
        let leader = self.leader_of(shard);
        let sightings = self.sightings.borrow();
        let is_there = |node: &NodeId| *node != self.node && sightings.reachable.contains(node);
        leader
            .filter(is_there)
            .or_else(|| self.groups.placement().get(&shard)?.iter().copied().find(is_there))
    }

    /// Adds what other nodes know of the queues in a list. What cannot be found out stays unknown.
    pub(super) async fn add_counts(&self, request: &ListQueuesRequest, response: &mut ListQueuesResponse) {
        let elsewhere = response.queues.iter().filter(|queue| !self.is_here(ShardId::new(queue.shard_id)));
        let shards: BTreeSet<_> = elsewhere.map(|queue| ShardId::new(queue.shard_id)).collect();
        let nodes: BTreeSet<_> = shards.into_iter().filter_map(|shard| self.whom_to_ask(shard)).collect();
        let asked = nodes.into_iter().map(|node| self.ask_counts(node, request));
        let pages = future::join_all(asked).await;
        // Another node's page may end earlier, since it has other counts in it. The rest belongs on the next page.
        let ends = pages.iter().filter(|page| page.more).filter_map(|page| page.queues.last());
        if let Some(end) = ends.map(|last| &last.name).min() {
            let count = response.queues.partition_point(|queue| queue.name <= *end).max(1);
            response.more |= count < response.queues.len();
            response.queues.truncate(count);
        }
        let queues = pages.into_iter().flat_map(|page| page.queues);
        let counts: BTreeMap<_, _> =
            queues.filter_map(|queue| Some((queue.queue_id, queue.counts?))).collect();
        for queue in &mut response.queues {
            if queue.counts.is_none() {
                queue.counts = counts.get(&queue.queue_id).cloned();
            }
        }
    }

    /// Returns an answer about a queue. If it says that the queue's shard has no leader, returns what this node knows
    /// of the queue instead, which may be old, without a leader.
    pub(super) fn or_as_known_here(
        &self,
        name: &str,
        answer: Result<Response<GetQueueResponse>, Status>,
    ) -> Result<Response<GetQueueResponse>, Status> {
        answer.or_else(|refused| {
            let has_no_leader = status::reason_of(&refused) == Some(Reason::NoLeader);
            let known = has_no_leader.then(|| self.known_queue(name)).flatten().ok_or(refused)?;
            let mut queue = QueueInfo { leader_node_id: 0, ..self.describe_locally(&known) };
            fit::queue(&mut queue);
            Ok(Response::new(GetQueueResponse { queue: Some(queue) }))
        })
    }

    async fn ask_counts(&self, node: NodeId, request: &ListQueuesRequest) -> ListQueuesResponse {
        let Some(channel) = self.connections.clients(node) else { return ListQueuesResponse::default() };
        let mut queues = forward::queues(channel);
        let answered = queues.list_queues(route::forwarded(request.clone()));
        match time::timeout(COUNTS_WAIT_MAX, answered).await {
            Ok(Ok(answer)) => answer.into_inner(),
            Ok(Err(_)) | Err(_) => ListQueuesResponse::default(),
        }
    }

    /// Describes a queue. If its shard is elsewhere, asks the shard's leader; without an answer, leaves out the counts.
    pub(super) async fn describe_anywhere(&self, queue: &QueueRef) -> QueueInfo {
        if self.is_here(queue.shard) {
            return self.describe(queue).await;
        }
        let leader = self.leader_of(queue.shard);
        let Some(channel) = leader.and_then(|leader| self.connections.clients(leader)) else {
            return self.describe_locally(queue);
        };
        let mut queues = forward::queues(channel);
        let asked = queues.get_queue(route::forwarded(GetQueueRequest { name: queue.name.clone() }));
        let answer = time::timeout(COUNTS_WAIT_MAX, asked).await.ok().and_then(Result::ok);
        let described = answer.and_then(|answer| answer.into_inner().queue);
        described.unwrap_or_else(|| self.describe_locally(queue))
    }

    /// Waits until a queue is open with its settings where its shard is. The shard's leader opens it as soon as its own
    /// catalog tells it to.
    pub(super) async fn wait_open_anywhere(&self, queue: &QueueRef) {
        loop {
            if self.is_here(queue.shard)
                && let Some(group) = self.groups.get(queue.shard)
            {
                return group.replica().wait_open(queue.id, queue.settings_revision).await;
            }
            if let Some(leader) = self.leader_of(queue.shard)
                && self.connections.wait_open(leader, queue.shard, queue.id, queue.settings_revision).await
            {
                return;
            }
            time::sleep(ASK_AGAIN_AFTER).await;
        }
    }

    /// Waits until the leader of a deleted queue's shard has closed it.
    pub(super) async fn wait_closed(&self, queue: &QueueRef) {
        loop {
            match (self.leader_of(queue.shard), self.groups.get(queue.shard)) {
                (Some(leader), Some(group)) if leader == self.node => {
                    return group.replica().wait_closed(queue.id).await;
                }
                (Some(leader), _) => {
                    if self.connections.wait_closed(leader, queue.shard, queue.id).await {
                        return;
                    }
                }
                (None, _) => {}
            }
            time::sleep(ASK_AGAIN_AFTER).await;
        }
    }

    /// Returns how a partition stands, as seen from a newer one and for one of its groups: by this node's replica,
    /// which may lag, or else by its shard's leader. `None` if neither knows.
    pub(super) async fn look_at(&self, queue: &QueueRef, newer: u32, group: &str) -> Option<PartitionLook> {
        if self.groups.get(queue.shard)?.is_here() {
            return self.look_here(queue, newer, group);
        }
        let leader = self.leader_of(queue.shard)?;
        self.connections.look_at_partition(leader, queue.shard, queue.id, newer, group).await
    }

    /// Returns how a partition stands by this node's replica, which it must have.
    pub(super) fn look_here(&self, queue: &QueueRef, newer: u32, group: &str) -> Option<PartitionLook> {
        let (replica, now_ms) = (self.groups.get(queue.shard)?.replica(), self.clock.wall_ms());
        replica.with_messages(|shard| Some(shard.queue(queue.id)?.look(newer, group, now_ms)))
    }
}
