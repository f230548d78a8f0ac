//! Serves ShareFetch and ShareAcknowledge. A share group is the native group of its name in each partition.

mod acquire;
mod consumer;
mod read;
mod sessions;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future;
use skein_kafka::{ResponseError, Uuid};
use skein_node_core::offsets::OffsetRange;
use skein_node_service_base::{
    Charge, DeliveryBudget, NodeHandles, RequestContext, feature_levels,
    guard::{Action, Guard},
    partition::Expansion,
};
use skein_proto::{features::FeatureLevel, limits, schema::node::Reason};

pub(super) use self::sessions::OwnedShareSession;
use self::sessions::{CLOSING_EPOCH, OPENING_EPOCH, ShareSession, ShareSessionKey, ShareSessions};
use super::{Compressor, FetchState, Fetcher, LocalPartitions, PartitionError, PartitionKey};
use crate::{
    authorizer::Authorizer,
    catalog::TopicCatalog,
    cluster::Leaders,
    groups::{GroupConfig, ShareGroups},
    shared::SharedParts,
    topics::TopicKey,
};

/// A topic's id, and the index of a partition.
pub type SharePartition = (Uuid, i32);

/// What a member does with records that it has acquired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acknowledgement {
    /// An ack.
    Accept,
    /// A nack.
    Release,
    /// Makes them dead.
    Reject,
    /// Starts their leases again.
    Renew,
}

/// The fields that ShareFetch and ShareAcknowledge have in common.
#[derive(Debug)]
pub struct ShareRequest<'a> {
    /// The group's name.
    pub group: &'a str,
    /// The member's id.
    pub member: &'a str,
    /// The name under which the native group lists the member.
    pub client_id: &'a str,
    /// The epoch of the share session.
    pub epoch: i32,
    /// The partitions that it names, with their acknowledgements; `None` where these are malformed.
    pub partitions: BTreeMap<SharePartition, Option<Vec<(OffsetRange, Acknowledgement)>>>,
}

/// The other fields of a ShareFetch.
#[derive(Debug)]
pub struct ShareFetch {
    /// The partitions to remove from the session.
    pub forgotten: Vec<SharePartition>,
    /// How long to wait for the first record.
    pub wait: Duration,
    /// The most records to acquire; 0 if the request only acknowledges.
    pub records_max: u32,
    /// The limit on record data in the response, in bytes. The first batch may exceed it.
    pub bytes_max: usize,
}

/// The answer to a [`ShareRequest`].
#[derive(Default)]
pub struct ShareResponse {
    /// The partitions that the request names, and those with records or an error.
    pub partitions: BTreeMap<SharePartition, ShareOutcome>,
    /// The shortest lease of the session's partitions.
    pub lease_ms: u32,
    /// The memory of the records.
    pub charge: Charge,
}

/// One partition of a [`ShareResponse`].
#[derive(Debug, Default)]
pub struct ShareOutcome {
    /// Why not all acknowledgements have taken effect.
    pub acknowledge_error: Option<PartitionError>,
    /// Why nothing could be fetched.
    pub fetch_error: Option<PartitionError>,
    /// Whole batches, which may have more records than were acquired.
    pub batches: Bytes,
    /// The records that are leased to the member, in order, with their attempts.
    pub acquired: Vec<(OffsetRange, u32)>,
}

/// Serves the requests with which members of share groups acquire and settle records.
pub struct ShareFetchService {
    handles: Arc<NodeHandles>,
    guard: Arc<Guard>,
    deliveries: DeliveryBudget,
    expansion: Expansion,
    catalog: Arc<TopicCatalog>,
    authorizer: Arc<Authorizer>,
    leaders: Arc<Leaders>,
    partitions: Arc<LocalPartitions>,
    share_groups: Arc<ShareGroups>,
    fetches: Arc<FetchState>,
    compressor: Compressor,
    sessions: ShareSessions,
}

impl ShareFetchService {
    pub(crate) fn new(
        shared: &SharedParts,
        partitions: &Arc<LocalPartitions>,
        share_groups: &Arc<ShareGroups>,
        fetches: &Arc<FetchState>,
        compressor: &Compressor,
    ) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            guard: Arc::clone(&shared.guard),
            deliveries: shared.deliveries.clone(),
            expansion: shared.expansion.clone(),
            catalog: Arc::clone(&shared.catalog),
            authorizer: Arc::clone(&shared.authorizer),
            leaders: Arc::clone(&shared.leaders),
            partitions: Arc::clone(partitions),
            share_groups: Arc::clone(share_groups),
            fetches: Arc::clone(fetches),
            compressor: compressor.clone(),
            sessions: ShareSessions::new(),
        }
    }

    /// Settles records, and then acquires more. Waits for some until `hurried` resolves at the latest.
    pub async fn share_fetch(
        &self,
        context: &RequestContext,
        fetcher: &mut Fetcher,
        request: &ShareRequest<'_>,
        fetch: &ShareFetch,
        hurried: impl Future<Output = ()> + Send,
    ) -> Result<ShareResponse, ResponseError> {
        let key = self.allow_member(context, "ShareFetch", request).await?;
        let (config, sessions) = (GroupConfig::of(&self.guard, &key.0), &self.sessions);
        if request.epoch == OPENING_EPOCH {
            if request.acknowledging().next().is_some() {
                return Err(ResponseError::InvalidRequest);
            }
            fetcher.share_session = Some(sessions.open(key.clone())?);
        }
        // Only the session's own connection fetches, so a cancelled fetch leaves no consumer with credit behind.
        let owned = fetcher.share_session.as_ref().filter(|owned| owned.key == key);
        let mut session = owned.ok_or(ResponseError::ShareSessionNotFound)?.session.lock().await;
        session.advance(request.epoch)?;
        sessions.update(&mut session, request.partitions.keys(), &fetch.forgotten)?;
        let mut response = self.acknowledge(context, &mut session, request, &config).await;
        if fetch.records_max > 0 && fetch.bytes_max > 0 && request.epoch != CLOSING_EPOCH {
            let sources = self.join_partitions(context, &mut session, request, &config, &mut response).await;
            self.acquire(context, sources, fetch, hurried, &mut response).await;
        }
        response.lease_ms = session.lease_ms();
        Ok(response)
    }

    /// Settles records.
    pub async fn share_acknowledge(
        &self,
        context: &RequestContext,
        request: &ShareRequest<'_>,
    ) -> Result<ShareResponse, ResponseError> {
        let key = self.allow_member(context, "ShareAcknowledge", request).await?;
        if request.epoch == OPENING_EPOCH {
            return Err(ResponseError::InvalidShareSessionEpoch);
        }
        let session = self.sessions.find(&key).ok_or(ResponseError::ShareSessionNotFound)?;
        let mut session = session.lock().await;
        session.advance(request.epoch)?;
        let response =
            self.acknowledge(context, &mut session, request, &GroupConfig::of(&self.guard, &key.0)).await;
        Ok(ShareResponse { lease_ms: session.lease_ms(), ..response })
    }

    /// Returns the key of the member's session.
    async fn allow_member(
        &self,
        context: &RequestContext,
        call: &'static str,
        request: &ShareRequest<'_>,
    ) -> Result<ShareSessionKey, ResponseError> {
        let level =
            feature_levels::require_level(&self.handles, FeatureLevel::SHARE_GROUPS, "a share group").await;
        level.map_err(|error| match error.reason_code() {
            Some(Reason::FeatureLevelTooLow) => ResponseError::UnsupportedVersion,
            // This node's catalog may be behind. The client opens a new session.
            _ => ResponseError::ShareSessionNotFound,
        })?;
        if !(1..=limits::NAME_BYTES_MAX).contains(&request.member.len()) {
            return Err(ResponseError::InvalidRequest);
        }
        let group = self.authorizer.allow_group(context, call, Action::Consume, request.group).await?;
        Ok((group, request.member.to_owned()))
    }

    /// Replicates the acknowledgements of a request, and ends the consumers that the session no longer needs.
    async fn acknowledge(
        &self,
        context: &RequestContext,
        session: &mut ShareSession,
        request: &ShareRequest<'_>,
        config: &GroupConfig,
    ) -> ShareResponse {
        let named: Vec<_> = request.acknowledging().collect();
        let mut found = self
            .partitions
            .find_partitions(context, ("ShareAcknowledge", Action::Consume), &keys(&named), false)
            .await;
        self.allow_groups(context, ("ShareAcknowledge", request.group), session, &named, &mut found).await;
        let mut settling = Vec::new();
        for (partition, found) in named.iter().zip(found) {
            let consumer = session.partitions.get(partition).and_then(|slot| slot.consumer.as_ref());
            settling.push(async move {
                let placement = found?.placement;
                let acks =
                    request.partitions[partition].as_ref().ok_or(PartitionError::BadAcknowledgement)?;
                if !config.allows_renewal() && acks.iter().any(|(_, kind)| *kind == Acknowledgement::Renew) {
                    return Err(PartitionError::RenewalDisabled);
                }
                consumer.ok_or(PartitionError::NotAcquired)?.settle(acks, placement).await
            });
        }
        let mut response = ShareResponse::default();
        response.partitions.extend(request.partitions.keys().map(|named| (*named, ShareOutcome::default())));
        for (partition, result) in named.iter().zip(future::join_all(settling).await) {
            response.partitions.entry(*partition).or_default().acknowledge_error = result.err();
        }
        if request.epoch == CLOSING_EPOCH {
            session.close();
        }
        session.drop_forgotten().await;
        response
    }
}

impl ShareRequest<'_> {
    fn acknowledging(&self) -> impl Iterator<Item = SharePartition> {
        let named = self.partitions.iter();
        named.filter(|(_, acks)| !acks.as_ref().is_some_and(Vec::is_empty)).map(|(partition, _)| *partition)
    }
}

fn keys(partitions: &[SharePartition]) -> Vec<PartitionKey<'static>> {
    let key = |&(id, index)| PartitionKey { topic: TopicKey::Id(id), index, leader_epoch: -1 };
    partitions.iter().map(key).collect()
}
