//! Incremental fetch sessions (KIP-227): requests and responses name only the partitions that have changed.
//!
//! A session belongs to its connection. A partition that was read to its end is idle, and is left out of Fetches until
//! its shard appends to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter, mem,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures::future;
use skein_kafka::{ELEMENTS_MAX, ResponseError, Uuid};
use skein_node_core::broker::Catalog;
use skein_node_env::watches::ReadWatch as _;
use skein_node_raft::RaftGroup;
use skein_node_service_base::{Charge, RequestContext};
use skein_proto::ids::{QueueId, ShardId};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use super::{FetchLimits, FetchService, FetchedRecords, PlannedFetch};
use crate::{
    records::{FetchFrom, Fetcher, PartitionError, PartitionKey, followers::CHECK_EVERY},
    topics::{NAME_BYTES_MAX, TopicKey},
};

/// Fewer partitions get no session. It would save little, and is woken by every append to its shards.
const PARTITIONS_MIN: usize = 64;

/// The most partitions in all sessions of a node, at about 250 bytes each. Further clients send full requests.
const NODE_PARTITIONS_MAX: usize = 4 * ELEMENTS_MAX;

/// How often idle partitions are looked at, for changes that are no append, such as retention.
const FULL_SCAN_EVERY: Duration = Duration::from_secs(5);

/// A partition of a session.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionPartition {
    topic: SessionTopic,
    index: i32,
}

/// The partitions that a response names, and the result of each.
pub type SessionChanges = (Vec<SessionPartition>, Vec<Result<FetchedRecords, PartitionError>>);

/// What the sessions of a node share.
pub(super) struct FetchSessions {
    partitions: Arc<Semaphore>,
    opened_count: AtomicU32,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum SessionTopic {
    Name(Arc<str>),
    Id(Uuid),
}

pub(in crate::records) struct FetchSession {
    id: i32,
    next_epoch: i32,
    positions: BTreeMap<SessionPartition, FetchPosition>,
    /// One permit for each position.
    permits: OwnedSemaphorePermit,
    active: BTreeSet<SessionPartition>,
    idle: BTreeMap<ShardId, IdleShard>,
    /// The count of leader changes and the catalog's revision at the last full scan, and when that was.
    scanned: ([u64; 2], Instant),
}

#[derive(Clone, Copy)]
struct FetchPosition {
    from: FetchFrom,
    leader_epoch: i32,
    /// The start, the stable offset and the end that the client knows.
    reported: Option<[u64; 3]>,
    /// Where it was last idle.
    queue: Option<(ShardId, QueueId)>,
}

struct IdleShard {
    group: Arc<RaftGroup>,
    seen_append_count: u64,
    partitions: BTreeMap<QueueId, SessionPartition>,
}

impl FetchService {
    /// Opens, changes or closes a connection's session, as a request says. Returns its id, or 0 if there is none.
    pub fn update_session(
        &self,
        fetcher: &mut Fetcher,
        (id, epoch): (i32, i32),
        named: (&[PartitionKey<'_>], &[FetchFrom]),
        forgotten: &[(TopicKey<'_>, &[i32])],
    ) -> Result<i32, ResponseError> {
        let (current, sessions) = (fetcher.session.take().filter(|_| epoch > 0), &self.sessions);
        let session = match current.filter(|session| session.id == id) {
            Some(session) if session.next_epoch != epoch => {
                return Err(ResponseError::InvalidFetchSessionEpoch);
            }
            None if epoch == 0 && named.0.len() >= PARTITIONS_MIN => sessions.open(),
            current => current,
        };
        fetcher.session = session.and_then(|session| session.updated(named, forgotten));
        match &fetcher.session {
            Some(session) => Ok(session.id),
            None if epoch > 0 => Err(ResponseError::FetchSessionIdNotFound),
            None => Ok(0),
        }
    }

    /// Like [`Self::fetch`], for the partitions of the connection's session.
    pub async fn fetch_in_session(
        &self,
        context: &RequestContext,
        fetcher: &mut Fetcher,
        limits: FetchLimits<'_>,
        hurried: impl Future<Output = ()> + Send,
    ) -> (SessionChanges, Charge) {
        let Fetcher { session: Some(session), redirects, read_ahead, .. } = fetcher else {
            return Default::default();
        };
        let wait = limits.wait.min(self.review_idle(session).await);
        let (deadline, mut hurried) = (Instant::now() + wait, pin!(future::maybe_done(hurried)));
        session.activate_grown();
        loop {
            let active: Vec<_> = session.active.iter().cloned().collect();
            let (keys, froms): (Vec<_>, Vec<_>) =
                active.iter().map(|partition| session.request_of(partition)).unzip();
            let limits = FetchLimits { wait: deadline.saturating_duration_since(Instant::now()), ..limits };
            let planned = tokio::select! {
                biased;
                planned = self.plan_fetch(context, redirects, (&keys, &froms), limits, &mut hurried) => planned,
                () = session.wait_grown(), if !limits.wait.is_zero() => continue,
            };
            session.note_idle(&active, &planned);
            let (results, charge) = self.read_planned(context, planned, read_ahead).await;
            let results = active.into_iter().zip(results);
            return (
                results.filter(|(partition, result)| session.is_news(partition, result)).unzip(),
                charge,
            );
        }
    }

    /// Activates all idle partitions if they may have moved, gone or been forbidden. Returns how long a Fetch may wait.
    async fn review_idle(&self, session: &mut FetchSession) -> Duration {
        let revision = self.handles.groups.catalog().replica().with_catalog(Catalog::revision);
        let versions = [*self.leaders.changes().current(), revision];
        let followed = session.idle.values().filter(|shard| !shard.group.is_leader());
        let checks: Vec<_> = followed.map(|shard| self.followers.may_serve(&shard.group)).collect();
        let may_serve = future::join_all(checks).await;
        let (scanned, scanned_at) = session.scanned;
        if scanned != versions || scanned_at.elapsed() >= FULL_SCAN_EVERY || may_serve.contains(&false) {
            session.scanned = (versions, Instant::now());
            session.active = session.positions.keys().cloned().collect();
            session.idle.clear();
        }
        if may_serve.is_empty() { Duration::MAX } else { CHECK_EVERY }
    }
}

impl SessionPartition {
    /// Returns its topic and its index.
    pub fn key(&self) -> (TopicKey<'_>, i32) {
        match &self.topic {
            SessionTopic::Name(name) => (TopicKey::Name(name), self.index),
            SessionTopic::Id(id) => (TopicKey::Id(*id), self.index),
        }
    }
}

impl SessionTopic {
    /// `None` for an impossible name, which could take much memory.
    fn of(key: TopicKey<'_>) -> Option<Self> {
        match key {
            TopicKey::Name(name) => (name.len() <= NAME_BYTES_MAX).then(|| Self::Name(name.into())),
            TopicKey::Id(id) => Some(Self::Id(id)),
        }
    }
}

impl FetchSessions {
    pub(super) fn new() -> Self {
        Self { partitions: Arc::new(Semaphore::new(NODE_PARTITIONS_MAX)), opened_count: AtomicU32::new(0) }
    }

    fn open(&self) -> Option<FetchSession> {
        let id = self.opened_count.fetch_add(1, Ordering::Relaxed).cast_signed().rem_euclid(i32::MAX) + 1;
        let permits = Arc::clone(&self.partitions).try_acquire_many_owned(0).ok()?;
        let (positions, active, idle) = Default::default();
        Some(FetchSession {
            id,
            next_epoch: 0,
            positions,
            permits,
            active,
            idle,
            scanned: ([0; 2], Instant::now()),
        })
    }
}

impl FetchSession {
    /// Applies a request. `None` if the session would exceed a limit.
    fn updated(
        mut self,
        (keys, froms): (&[PartitionKey<'_>], &[FetchFrom]),
        forgotten: &[(TopicKey<'_>, &[i32])],
    ) -> Option<Self> {
        self.next_epoch = self.next_epoch.checked_add(1).unwrap_or(1);
        for &(topic, indexes) in forgotten {
            let topic = SessionTopic::of(topic)?;
            for &index in indexes {
                self.remove(&SessionPartition { topic: topic.clone(), index });
            }
        }
        let mut froms = froms.iter();
        for of_topic in keys.chunk_by(|left, right| left.topic == right.topic) {
            let topic = SessionTopic::of(of_topic[0].topic)?;
            for (&PartitionKey { index, leader_epoch, .. }, &from) in of_topic.iter().zip(&mut froms) {
                let partition = SessionPartition { topic: topic.clone(), index };
                let reported = self.remove(&partition).and_then(|before| before.reported);
                self.positions
                    .insert(partition.clone(), FetchPosition { from, leader_epoch, reported, queue: None });
                self.active.insert(partition);
            }
        }
        let (count, held) = (self.positions.len(), self.permits.num_permits());
        let more = u32::try_from(count.saturating_sub(held)).ok().filter(|_| count <= ELEMENTS_MAX)?;
        self.permits.merge(Arc::clone(self.permits.semaphore()).try_acquire_many_owned(more).ok()?);
        drop(self.permits.split(held.saturating_sub(count)));
        Some(self)
    }

    fn remove(&mut self, partition: &SessionPartition) -> Option<FetchPosition> {
        let position = self.positions.remove(partition)?;
        self.active.remove(partition);
        if let Some((shard, queue)) = position.queue
            && let Some(idle) = self.idle.get_mut(&shard)
        {
            idle.partitions.remove(&queue);
        }
        Some(position)
    }

    fn request_of<'a>(&self, partition: &'a SessionPartition) -> (PartitionKey<'a>, FetchFrom) {
        let (FetchPosition { from, leader_epoch, .. }, (topic, index)) =
            (self.positions[partition], partition.key());
        (PartitionKey { topic, index, leader_epoch }, from)
    }

    /// Waits until an idle partition has grown, and activates it.
    async fn wait_grown(&mut self) {
        let groups: Vec<_> = self.idle.values().map(|shard| Arc::clone(&shard.group)).collect();
        let woken = Arc::new(Notify::new());
        let _watches: Vec<_> =
            groups.iter().map(|group| group.replica().watch_appends(iter::empty(), &woken)).collect();
        while !self.activate_grown() {
            woken.notified().await;
        }
    }

    /// Returns whether any idle partition may have grown.
    fn activate_grown(&mut self) -> bool {
        let before = self.active.len();
        for IdleShard { group, seen_append_count, partitions } in self.idle.values_mut() {
            match group.replica().appends_since(seen_append_count) {
                Some(grown) => self.active.extend(grown.iter().filter_map(|queue| partitions.remove(queue))),
                None => self.active.extend(mem::take(partitions).into_values()),
            }
        }
        self.active.len() > before
    }

    /// The plan must be newer than the last [`Self::activate_grown`], or an append between the two would be missed.
    fn note_idle(&mut self, active: &[SessionPartition], planned: &PlannedFetch<'_>) {
        for (request_index, local) in planned.idle() {
            let (partition, queue) = (&active[request_index], &local.queue);
            self.active.remove(partition);
            if let Some(position) = self.positions.get_mut(partition) {
                position.queue = Some((queue.shard, queue.id));
            }
            let group = Arc::clone(local.server.group());
            let new = IdleShard { group, seen_append_count: 0, partitions: BTreeMap::new() };
            self.idle.entry(queue.shard).or_insert(new).partitions.insert(queue.id, partition.clone());
        }
    }

    /// Whether the response must name a partition. Notes what the client knows then.
    fn is_news(
        &mut self,
        partition: &SessionPartition,
        result: &Result<FetchedRecords, PartitionError>,
    ) -> bool {
        let bounds = result.as_ref().ok().map(|read| [read.start, read.stable, read.end]);
        let known = self
            .positions
            .get_mut(partition)
            .and_then(|position| mem::replace(&mut position.reported, bounds));
        known != bounds
            || !result.as_ref().is_ok_and(|read| read.batches.is_empty() && read.follower.is_none())
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const TOPIC: TopicKey<'static> = TopicKey::Id(Uuid::nil());

    fn with(session: Option<FetchSession>, indexes: Range<i32>) -> Option<FetchSession> {
        let keys: Vec<_> =
            indexes.map(|index| PartitionKey { topic: TOPIC, index, leader_epoch: -1 }).collect();
        session?.updated((&keys, &vec![FetchFrom { offset: 0, bytes_max: 1 }; keys.len()]), &[])
    }

    #[test]
    fn sessions_stay_within_their_limits_and_give_back_what_they_held() {
        let sessions = FetchSessions { partitions: Arc::new(Semaphore::new(100)), ..FetchSessions::new() };
        let first = with(sessions.open(), 0..60).unwrap();
        assert!(with(sessions.open(), 0..41).is_none());
        let first = first.updated((&[], &[]), &[(TOPIC, &[7, 70])]);
        let _second = with(sessions.open(), 0..41).unwrap();
        assert!(with(first, 0..60).is_none());
        assert_eq!(sessions.partitions.available_permits(), 59);

        let largest = with(FetchSessions::new().open(), 0..65_536);
        assert!(largest.is_some() && with(largest, -1..0).is_none());
    }
}
