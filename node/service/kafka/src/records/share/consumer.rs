//! Makes a member a consumer of the native group in each partition of its session.

use std::collections::{BTreeMap, btree_map::Entry};

use futures::future;
use skein_node_core::{
    broker::{Outcome, Position, Retention, Settings},
    dispatch::{Credit, GroupKey, PullLimits},
    offsets::{OffsetRange, OffsetSet},
};
use skein_node_service_base::{
    Error, ErrorKind, RequestContext, errors,
    guard::{Action, Audit},
    shards::LocalShards,
};
use skein_node_shard::{
    ConsumerOptions, DeliveryHandle, JoinMode, LeaderSubscription, SettleError, SettleItem, SettleKind,
    UnsettledRange,
};
use skein_proto::{ids::ShardId, names};

use super::{
    Acknowledgement, ShareFetchService, SharePartition, ShareRequest, ShareResponse, keys, read::ShareSource,
    sessions::ShareSession,
};
use crate::{
    epochs::Placement,
    groups::{GroupConfig, ShareStart},
    records::{
        PartitionError,
        partitions::{LocalPartition, PartitionLookup, confirm_partitions},
    },
};

/// Kafka's defaults of `share.delivery.count.limit` and `share.partition.max.record.locks`.
const DELIVERIES_DEFAULT: u32 = 5;
const UNACKED_DEFAULT: u32 = 2_000;

const NO_CREDIT: Credit = Credit { messages: 0, bytes: 0 };

/// A member in one partition. Dropping it releases its records.
pub(super) struct ShareConsumer {
    pub(super) subscription: LeaderSubscription,
    pub(super) limits: PullLimits,
    /// Set after a record that had to go alone: the next probably has to as well.
    pub(super) takes_one: bool,
    delivery: DeliveryHandle,
    /// Whether the leader has changed, or the group was moved or deleted.
    has_ended: bool,
}

impl ShareFetchService {
    /// Returns the partitions of a session that may be fetched from, and notes the errors of the others.
    pub(super) async fn join_partitions<'a>(
        &'a self,
        context: &RequestContext,
        session: &'a mut ShareSession,
        request: &ShareRequest<'_>,
        config: &GroupConfig,
        response: &mut ShareResponse,
    ) -> Vec<ShareSource<'a>> {
        let wanted = session.partitions.iter().filter(|(_, slot)| !slot.is_forgotten);
        let partitions: Vec<_> = wanted.map(|(partition, _)| *partition).collect();
        let mut found = self
            .partitions
            .open_partitions(context, ("ShareFetch", Action::Consume), &keys(&partitions))
            .await;
        self.allow_groups(context, ("ShareFetch", request.group), session, &partitions, &mut found).await;
        let wanted = session.partitions.values_mut().filter(|slot| !slot.is_forgotten);
        let consumers: Vec<_> = wanted.map(|slot| &mut slot.consumer).collect();
        // A deposed leader would deliver records that were accepted under its successor.
        confirm_partitions(&mut found).await;
        let mut joining = Vec::new();
        for ((&partition, consumer), found) in partitions.iter().zip(consumers).zip(found) {
            joining.push(async move {
                let local = found?;
                if !consumer.as_ref().is_some_and(|known| known.is_in(&local)) {
                    let joined = Box::pin(self.join_native_group(context, &local, request)).await;
                    *consumer = joined.map_err(|error| PartitionError::in_shard(local.placement, error))?;
                }
                Ok(consumer.as_mut().map(|consumer| {
                    consumer.limits = limits_of(config, &local.queue.settings);
                    ShareSource { partition, local, consumer, items: Vec::new() }
                }))
            });
        }
        let mut sources = Vec::new();
        for (partition, joined) in partitions.iter().zip(future::join_all(joining).await) {
            match joined {
                Ok(source) => sources.extend(source),
                Err(error) => response.partitions.entry(*partition).or_default().fetch_error = Some(error),
            }
        }
        sources
    }

    /// Refuses the partitions whose native group the caller may not use, and ends its consumers there.
    pub(super) async fn allow_groups(
        &self,
        context: &RequestContext,
        (call, group): (&'static str, &str),
        session: &mut ShareSession,
        partitions: &[SharePartition],
        found: &mut [PartitionLookup<'_>],
    ) {
        let mut verdicts = BTreeMap::new();
        for (partition, found) in partitions.iter().zip(found) {
            let (Some(slot), Ok(local)) = (session.partitions.get_mut(partition), &*found) else { continue };
            let is_claimed =
                slot.is_claimed && slot.consumer.as_ref().is_some_and(|known| known.is_in(local));
            let verdict = match verdicts.entry((partition.0, is_claimed)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(
                    self.share_groups
                        .allow_native_group(context, call, (&local.queue, group), is_claimed)
                        .await,
                ),
            };
            match verdict {
                Ok(is_claimed) => slot.is_claimed = *is_claimed,
                Err(error) => {
                    slot.consumer = None;
                    *found = Err(match error.kind() {
                        ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => error.clone().into(),
                        // The coordinator is away. Clients retry this error.
                        _ => PartitionError::NotLeader(local.placement),
                    });
                }
            }
        }
    }

    /// Creates the group if there is none. Returns `None` while it has to finish older partitions first.
    async fn join_native_group(
        &self,
        context: &RequestContext,
        LocalPartition { queue, server, .. }: &LocalPartition<'_>,
        request: &ShareRequest<'_>,
    ) -> Result<Option<ShareConsumer>, Error> {
        self.expansion.ensure_open(queue).await?;
        let shards = LocalShards::new(&self.handles);
        let delivery = shards.delivery(queue.shard).await?;
        server.ensure_feature_level().await.map_err(errors::from_propose)?;
        // With a stale configuration, a new group could skip the backlog for good.
        if shards.find_group(queue, request.group).is_err() && !self.catalog.catch_up().await {
            return Err(errors::no_leader(ShardId::CATALOG));
        }
        let config = &GroupConfig::of(&self.guard, &names::qualify(&context.namespace, request.group));
        let start = match (queue.settings.retention, config.start()) {
            // A work queue deletes what its only group skips.
            (Retention::UntilAcked, _) | (_, ShareStart::Earliest) => Position::First,
            (_, ShareStart::Latest) => Position::Next,
            (_, ShareStart::Before { ms }) => Position::Time(self.handles.clock.wall_ms().saturating_sub(ms)),
        };
        let key = match server
            .find_or_create_group(queue.id, request.group, start)
            .await
            .map_err(errors::from_propose)?
        {
            Outcome::GroupCreated { group, created } => {
                if created {
                    Audit::group_created(context, "ShareFetch", &queue.name, request.group, start);
                }
                GroupKey { queue: queue.id, group }
            }
            outcome => return Err(errors::from_outcome(&outcome, &queue.name)),
        };
        let is_ordered = queue.settings.order_by_key || queue.settings.single_active_consumer;
        if is_ordered && self.expansion.is_behind_older(queue, request.group).await {
            return Ok(None);
        }
        let name = context.consumer_name(request.client_id);
        let mode = JoinMode::ToStay { priority: 0, resume: None, name };
        let joined = delivery.subscribe_with(key, NO_CREDIT, mode, ConsumerOptions::default()).await;
        let subscription =
            joined.map_err(|error| errors::from_subscribe(error, &queue.name, request.group))?;
        Ok(Some(ShareConsumer {
            subscription,
            limits: limits_of(config, &queue.settings),
            delivery,
            takes_one: false,
            has_ended: false,
        }))
    }
}

impl ShareConsumer {
    /// Whether it still is a consumer of the partition, under its present leader.
    fn is_in(&self, local: &LocalPartition<'_>) -> bool {
        !self.has_ended && self.delivery.term() == local.term
    }

    /// Lets it take more records. Those that are ready are in its outbox on return.
    pub(super) async fn start(&mut self, more: Credit) {
        let messages = if std::mem::take(&mut self.takes_one) { 1 } else { more.messages };
        self.pull(Credit { messages, ..more }, OffsetSet::default()).await;
    }

    /// Lets it take no more records, and returns how many it holds.
    pub(super) async fn stop(&mut self) -> u64 {
        self.pull(NO_CREDIT, OffsetSet::default()).await
    }

    /// Gives records back at no cost of an attempt.
    pub(super) async fn release_unsent(&mut self, unsent: OffsetSet) {
        if !unsent.is_empty() {
            self.pull(NO_CREDIT, unsent).await;
        }
    }

    async fn pull(&mut self, more: Credit, unsent: OffsetSet) -> u64 {
        let unacked = self.delivery.pull(self.subscription.consumer(), more, self.limits, unsent).await;
        self.has_ended = unacked.is_none();
        unacked.unwrap_or(0)
    }

    /// Settles the records that it holds, and fails if there are others.
    pub(super) async fn settle(
        &self,
        acks: &[(OffsetRange, Acknowledgement)],
        placement: Placement,
    ) -> Result<(), PartitionError> {
        let native = |kind| match kind {
            Acknowledgement::Accept => SettleKind::Ack,
            Acknowledgement::Release => SettleKind::Nack { delay_ms: None },
            Acknowledgement::Reject => SettleKind::Reject,
            Acknowledgement::Renew => SettleKind::Extend { lease_ms: self.limits.lease_ms },
        };
        let ranges = acks.iter().map(|&(range, kind)| (range, native(kind))).collect();
        match self.settle_later(ranges).await.await {
            Ok(unsettled) if unsettled.is_empty() => Ok(()),
            Ok(_) => Err(PartitionError::NotAcquired),
            Err(error) => Err(PartitionError::in_shard(placement, errors::from_settle(error))),
        }
    }

    /// See [`DeliveryHandle::settle_later`].
    pub(super) async fn settle_later(
        &self,
        ranges: Vec<(OffsetRange, SettleKind)>,
    ) -> impl Future<Output = Result<Vec<UnsettledRange>, SettleError>> {
        let consumer = self.subscription.consumer();
        let items = ranges.into_iter().map(|(range, kind)| SettleItem { consumer, range, kind }).collect();
        self.delivery.settle_later(self.subscription.run().key, items).await
    }
}

/// The group's configuration comes first, then what was set for the queue, and then Kafka's default.
fn limits_of(config: &GroupConfig, settings: &Settings) -> PullLimits {
    let or = |set: Option<u64>, default| set.and_then(|set| u32::try_from(set).ok()).unwrap_or(default);
    let of_queue = Some(settings.max_deliveries).filter(|set| *set != Settings::default().max_deliveries);
    PullLimits {
        lease_ms: or(config.lock_duration_ms(), settings.lease_ms),
        max_deliveries: or(config.delivery_count_limit(), of_queue.unwrap_or(DELIVERIES_DEFAULT)),
        unacked_max: or(config.record_locks_max(), UNACKED_DEFAULT),
    }
}
