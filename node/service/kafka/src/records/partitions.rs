//! Finds the partitions that a request names, and makes sure that the caller may use them and this node leads them.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use futures::future;
use skein_node_core::broker::Queue;
use skein_node_env::watches::{ReadWatch as _, UpdateWatch as _};
use skein_node_raft::Leadership;
use skein_node_service_base::{
    NodeHandles, RequestContext, errors,
    guard::Action,
    resolver::QueueRef,
    shards::{LEADER_WAIT_MAX, LocalShards},
};
use skein_node_shard::{DeliveryHandle, ShardServer};
use skein_proto::{
    ids::{NodeId, ShardId},
    schema::node::{Reason, UseKind},
};
use tokio::time::{self, Instant};

use super::PartitionError;
use crate::{
    authorizer::Authorizer,
    catalog::TopicCatalog,
    epochs::Placement,
    shared::SharedParts,
    topics::{TopicKey, Topics, is_topic_name},
};

/// How a request names a partition.
#[derive(Debug, Clone, Copy)]
pub struct PartitionKey<'a> {
    /// The topic's name or id.
    pub topic: TopicKey<'a>,
    /// The partition index.
    pub index: i32,
    /// The leader epoch that the client knows; negative if it knows none.
    pub leader_epoch: i32,
}

/// A partition that this node leads or, for a Fetch from its rack, follows.
pub(super) struct LocalPartition<'a> {
    pub(super) queue: QueueRef,
    pub(super) placement: Placement,
    pub(super) server: &'a ShardServer,
    pub(super) term: u64,
    pub(super) is_follower: bool,
}

pub(super) type PartitionLookup<'a> = Result<LocalPartition<'a>, PartitionError>;

/// Which records of transactions a reader sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// Also undecided ones, and those that were aborted recently.
    Uncommitted,
    /// Only committed ones, and no record behind an undecided one.
    Committed,
}

/// The offsets that a partition has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PartitionBounds {
    pub(super) start: u64,
    pub(super) stable: u64,
    pub(super) end: u64,
}

/// The waits that all partitions of one request share.
#[derive(Default)]
struct SharedWaits {
    /// Whether the catalog has caught up; `None` before the attempt.
    has_caught_up: Option<bool>,
    leader_deadline: Option<Instant>,
}

impl PartitionBounds {
    pub(super) fn of(queue: &Queue) -> Self {
        Self {
            start: queue.log_start_offset().get(),
            stable: queue.stable_offset().get(),
            end: queue.next_offset().get(),
        }
    }

    /// Returns the offset at which a reader stops.
    pub(super) const fn end_for(self, isolation: Isolation) -> u64 {
        match isolation {
            Isolation::Uncommitted => self.end,
            Isolation::Committed => self.stable,
        }
    }
}

impl LocalPartition<'_> {
    /// Reads the queue; `None` if its shard has not opened it yet, or has closed it.
    pub(super) fn read<T>(&self, read: impl FnOnce(&Queue) -> T) -> Result<Option<T>, PartitionError> {
        let replica = self.server.group().replica();
        let found = replica.with_messages(|shard| shard.queue(self.queue.id).map(read));
        // A state that was discarded has no queues.
        if replica.is_hollow() { Err(PartitionError::NotLeader(self.placement)) } else { Ok(found) }
    }

    /// Returns the offset from which the records that were served in a leader epoch are lost, if any may be.
    pub(super) fn truncated_at(&self, epoch: i32) -> Option<u64> {
        let term = self.placement.term_of(epoch, self.term)?;
        let replica = self.server.group().replica();
        Some(replica.with_messages(|shard| shard.epoch().truncated_at(self.queue.id, term))?.get())
    }

    /// Returns the offsets of a partition that was opened, as far as this node has applied the log.
    pub(super) fn bounds(&self) -> Result<PartitionBounds, PartitionError> {
        self.read(PartitionBounds::of)?.ok_or(PartitionError::UnknownPartition)
    }
}

/// Finds the partitions that this node may serve.
pub(crate) struct LocalPartitions {
    handles: Arc<NodeHandles>,
    catalog: Arc<TopicCatalog>,
    authorizer: Arc<Authorizer>,
}

impl LocalPartitions {
    pub(crate) fn new(shared: &SharedParts) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            catalog: Arc::clone(&shared.catalog),
            authorizer: Arc::clone(&shared.authorizer),
        }
    }

    /// Returns the partitions in the order of their keys.
    pub(super) async fn find_partitions(
        &self,
        context: &RequestContext,
        need: (&'static str, Action),
        keys: &[PartitionKey<'_>],
        may_follow: bool,
    ) -> Vec<PartitionLookup<'_>> {
        let (mut found, mut waits, mut rest) = (Vec::with_capacity(keys.len()), SharedWaits::default(), keys);
        while let Some(first) = rest.first() {
            let count = rest.iter().take_while(|key| key.topic == first.topic).count();
            let (of_topic, others) = rest.split_at(count);
            rest = others;
            match self.allowed_topic(context, need, first.topic, &mut waits).await {
                Ok(topic) => {
                    for key in of_topic {
                        found.push(self.find_partition(context, &topic, key, may_follow, &mut waits).await);
                        tokio::task::consume_budget().await;
                    }
                    // The name may have passed to a new topic meanwhile.
                    if let TopicKey::Id(id) = first.topic
                        && self.catalog.with_topics(context, |topics| topics.by_id(id)).is_none()
                    {
                        found
                            .iter_mut()
                            .rev()
                            .take(count)
                            .for_each(|found| *found = Err(PartitionError::UnknownTopicId));
                    }
                }
                Err(error) => found.resize_with(found.len() + count, || Err(error.clone())),
            }
        }
        found
    }

    /// Like [`Self::find_partitions`], and opens the queues that only the catalog has so far. Those need not be empty:
    /// they may be restored ones.
    pub(super) async fn open_partitions(
        &self,
        context: &RequestContext,
        need: (&'static str, Action),
        keys: &[PartitionKey<'_>],
    ) -> Vec<PartitionLookup<'_>> {
        self.open_found(self.find_partitions(context, need, keys, false).await).await
    }

    pub(super) async fn open_found<'a>(
        &self,
        mut found: Vec<PartitionLookup<'a>>,
    ) -> Vec<PartitionLookup<'a>> {
        let mut opening = Vec::new();
        for partition in &mut found {
            if partition.as_ref().is_ok_and(|local| !local.is_follower && local.read(|_| ()) == Ok(None)) {
                opening.push(Box::pin(self.open_partition(partition)));
            }
        }
        future::join_all(opening).await;
        found
    }

    async fn open_partition(&self, found: &mut PartitionLookup<'_>) {
        let Ok(local) = found else { return };
        let shards = LocalShards::new(&self.handles);
        let error = match time::timeout(LEADER_WAIT_MAX, shards.open_if_absent(&local.queue)).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) if error.reason_code() == Some(Reason::QueueNotFound) => {
                PartitionError::UnknownPartition
            }
            _ => PartitionError::NotLeader(local.placement),
        };
        *found = Err(error);
    }

    /// Returns the name of a topic on which the caller may act. One that it may not know of is refused first.
    async fn allowed_topic<'k>(
        &self,
        context: &RequestContext,
        (call, action): (&'static str, Action),
        topic: TopicKey<'k>,
        waits: &mut SharedWaits,
    ) -> Result<Cow<'k, str>, PartitionError> {
        let name = match topic {
            TopicKey::Name(name) => Cow::Borrowed(name),
            TopicKey::Id(id) => {
                let topic = self.look_up_or_catch_up(context, waits, move |topics| topics.by_id(id)).await?;
                Cow::Owned(topic.ok_or(PartitionError::UnknownTopicId)?.name)
            }
        };
        if !is_topic_name(&name) {
            return Err(PartitionError::UnknownPartition);
        }
        self.authorizer.allow(context, call, action, &name).await?;
        match call {
            "Produce" => context.note_use(UseKind::PublishQueue, &name),
            "Fetch" | "ShareFetch" => context.note_use(UseKind::Consume, &name),
            _ => {}
        }
        Ok(name)
    }

    async fn find_partition(
        &self,
        context: &RequestContext,
        topic: &str,
        key: &PartitionKey<'_>,
        may_follow: bool,
        waits: &mut SharedWaits,
    ) -> PartitionLookup<'_> {
        let index = u32::try_from(key.index).map_err(|_| PartitionError::UnknownPartition)?;
        let found = self
            .look_up_or_catch_up(context, waits, |topics| {
                topics.partition(topic, index).map(|queue| (topics.placement(&queue), queue))
            })
            .await?;
        let (placement, queue) = found.ok_or(PartitionError::UnknownPartition)?;
        let server = self.handles.shards.get(queue.shard).ok_or(PartitionError::NotLeader(placement))?;
        let epoch = key.leader_epoch;
        let followed = may_follow.then(|| *server.group().leadership().current());
        let followed = followed
            .filter(|known| self.is_led_elsewhere(known.leader) && epoch <= placement.epoch(known.term));
        let term = match followed.map(|known| known.term).or_else(|| serving_term(server)) {
            Some(term) if epoch <= placement.epoch(term) => term,
            _ => {
                let deadline = *waits.leader_deadline.get_or_insert_with(|| Instant::now() + LEADER_WAIT_MAX);
                Box::pin(self.hold_for_leader(server, placement, epoch, deadline)).await?
            }
        };
        check_epoch(placement, epoch, term)?;
        Ok(LocalPartition { queue, placement, server, term, is_follower: followed.is_some() })
    }

    fn is_led_elsewhere(&self, leader: Option<NodeId>) -> bool {
        leader.is_some_and(|leader| {
            leader != self.handles.node && self.handles.sightings.current().reachable.contains(&leader)
        })
    }

    /// Looks something up, and again after a catch-up if the catalog lacks it: another node may just have created it.
    async fn look_up_or_catch_up<T>(
        &self,
        context: &RequestContext,
        waits: &mut SharedWaits,
        look_up: impl Fn(Topics<'_>) -> Option<T>,
    ) -> Result<Option<T>, PartitionError> {
        loop {
            match (self.catalog.with_topics(context, &look_up), waits.has_caught_up) {
                (Some(found), _) => return Ok(Some(found)),
                (None, Some(true)) => return Ok(None),
                (None, Some(false)) => return Err(errors::no_leader(ShardId::CATALOG).into()),
                (None, None) => {}
            }
            waits.has_caught_up = Some(self.catalog.catch_up().await);
        }
    }

    /// Waits while this node may be about to serve a shard, since a refusal costs the client its backoff. Returns the
    /// term in which it does.
    async fn hold_for_leader(
        &self,
        server: &ShardServer,
        placement: Placement,
        epoch: i32,
        deadline: Instant,
    ) -> Result<u64, PartitionError> {
        let (mut leadership, mut delivery) = (server.group().leadership(), server.delivery());
        loop {
            let Leadership { term, leader } = *leadership.current_and_update();
            delivery.mark_unchanged();
            if let Some(serving) = serving_term(server).filter(|serving| epoch <= placement.epoch(*serving)) {
                return Ok(serving);
            }
            let is_settled = self.is_led_elsewhere(leader) && epoch <= placement.epoch(term);
            let has_changed = !is_settled
                && tokio::select! {
                    changed = leadership.changed() => changed.is_ok(),
                    changed = delivery.changed() => changed.is_ok(),
                    () = time::sleep_until(deadline) => false,
                };
            if !has_changed {
                check_epoch(placement, epoch, term)?;
                return Err(PartitionError::NotLeader(placement));
            }
        }
    }
}

/// Refuses each partition for whose shard no quorum confirms this node as leader. The remaining partitions then have
/// every previously confirmed record.
pub(super) async fn confirm_partitions(found: &mut [PartitionLookup<'_>]) {
    let servers = found.iter().flatten().map(|local| local.server).collect();
    let deposed = deposed_among(servers).await;
    for partition in found {
        let placement = partition.as_ref().ok().map(|local| local.placement);
        if let Some(placement) = placement.filter(|placement| deposed.contains(&placement.shard)) {
            *partition = Err(PartitionError::NotLeader(placement));
        }
    }
}

/// Gets one read index for each of these shards, and returns those that this node turns out not to lead.
pub(super) async fn deposed_among(servers: Vec<&ShardServer>) -> Vec<ShardId> {
    let shards: BTreeMap<_, _> = servers.into_iter().map(|server| (server.group().shard(), server)).collect();
    let confirming: Vec<_> = shards.into_values().map(|server| Box::pin(deposed(server))).collect();
    future::join_all(confirming).await.into_iter().flatten().collect()
}

pub(super) async fn deposed(server: &ShardServer) -> Option<ShardId> {
    let confirmed = time::timeout(LEADER_WAIT_MAX, server.group().confirm_leadership()).await;
    (confirmed != Ok(true)).then(|| server.group().shard())
}

/// Refuses all mentions of a partition that has several.
pub(super) fn refuse_repeated(found: &mut [PartitionLookup<'_>]) {
    if found.len() < 2 {
        return;
    }
    let with_position =
        |(position, found): (usize, &PartitionLookup<'_>)| Some((found.as_ref().ok()?.queue.id, position));
    let mut positions: Vec<_> = found.iter().enumerate().filter_map(with_position).collect();
    positions.sort_unstable();
    for same in positions.chunk_by(|left, right| left.0 == right.0).filter(|same| same.len() > 1) {
        same.iter().for_each(|&(_, position)| found[position] = Err(PartitionError::Repeated));
    }
}

/// Returns the term in which this node leads a shard, once it has applied all entries of earlier leaders.
fn serving_term(server: &ShardServer) -> Option<u64> {
    let delivery = server.delivery();
    let term = delivery.current().as_ref().map(DeliveryHandle::term);
    term.filter(|_| server.group().is_leader())
}

pub(super) fn check_epoch(placement: Placement, epoch: i32, term: u64) -> Result<(), PartitionError> {
    match placement.epoch(term) {
        current if (0..current).contains(&epoch) => Err(PartitionError::FencedEpoch(placement)),
        current if epoch > current => Err(PartitionError::UnknownEpoch),
        _ => Ok(()),
    }
}
