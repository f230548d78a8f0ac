//! A leader's view of its followers' progress, and the replicated index: how much of the log every replica has.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use openraft::{Instant as _, RaftMetrics};
use skein_node_env::tasks;
use skein_proto::ids::{NodeId, ShardId};
use tokio::time;

use crate::{
    adapter::handle::RaftHandle,
    codec::{self, EntryHead},
    error::GroupFailure,
    types::{Body, TypeConfig},
    wire::ReplicaLag,
};

/// How many entries a replica may lack and still count as caught up. If it is made leader, the shard is unavailable
/// until it has them.
pub(crate) const LACKING_ENTRIES_MAX: u64 = 1_024;
/// The same in bytes, approximately.
const LACKING_BYTES_MAX: u64 = 16 << 20;

/// An entry that is not committed within this time waits for a quorum, and not just for a disk.
const COMMIT_WAIT_MAX: Duration = Duration::from_millis(500);

/// How far a follower is behind in a shard's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FollowerLag {
    /// The follower.
    pub node: NodeId,
    /// The number of entries that it lacks.
    pub entries: u64,
    /// The approximate size of those entries in the log, in bytes.
    pub bytes: u64,
}

/// The replication progress of one shard. Clones share it.
#[derive(Clone)]
pub(crate) struct Progress {
    handle: Arc<RaftHandle>,
    /// The newest index known to be on every replica's disk. The proposer puts it into each entry.
    replicated_index: Arc<AtomicU64>,
}

impl Progress {
    pub(crate) fn new(handle: Arc<RaftHandle>) -> Self {
        Self { handle, replicated_index: Arc::default() }
    }

    pub(crate) fn replicated_index(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.replicated_index)
    }

    /// How far each other replica is behind. Empty if this node does not lead.
    pub(crate) fn follower_lags(&self) -> Vec<FollowerLag> {
        let metrics = self.handle.metrics();
        let Some(followers) = &metrics.replication else { return Vec::new() };
        let end = metrics.last_log_index.map_or(0, |index| index + 1);
        let lag = |replica| {
            let reached = followers.get(&replica).and_then(Option::as_ref).map_or(0, |id| id.index() + 1);
            let (node, entries) = (NodeId::new(replica), end.saturating_sub(reached));
            let bytes = if entries == 0 { 0 } else { self.handle.log_bytes_after(reached.saturating_sub(1)) };
            FollowerLag { node, entries, bytes }
        };
        self.other_replicas(&metrics).map(lag).collect()
    }

    /// Returns what a replica lacks that has the entries up to an index. `None` if this node does not lead.
    pub(crate) async fn measure_lag(&self, after_index: u64) -> Option<ReplicaLag> {
        self.handle.is_leader().then_some(())?;
        let replica = Arc::clone(self.handle.replica());
        let committed = replica.wait_applied(self.handle.last_log_index());
        let lacks_quorum = time::timeout(COMMIT_WAIT_MAX, committed).await.is_err();
        let next = after_index.saturating_add(1);
        let live = tasks::spawn_blocking(move || replica.live_in(&[0..next, next..u64::MAX])).await.ok()?;
        let [held_bytes, missing_bytes] = [live[0], live[1]].map(|part| part.disk_bytes());
        let voters = self.handle.voters().into_iter().collect();
        Some(ReplicaLag { live_bytes: held_bytes + missing_bytes, missing_bytes, lacks_quorum, voters })
    }

    /// The followers that have nearly all of the log and are [responsive](Self::responsive).
    pub(crate) fn caught_up(&self) -> BTreeSet<NodeId> {
        let metrics = self.handle.metrics();
        let responsive = self.responsive(&metrics);
        let others = metrics.replication.iter().flatten().map(|(id, matched)| (NodeId::new(*id), matched));
        let others = others.filter(|(node, _)| *node != self.handle.node && responsive.contains(node));
        // A replica without a match index may have nothing, however short the log is.
        let matched = others.filter_map(|(node, matched)| Some((node, matched.as_ref()?.index())));
        let last = metrics.last_log_index.unwrap_or_default();
        let caught_up = matched.filter(|(_, matched)| {
            last.saturating_sub(*matched) <= LACKING_ENTRIES_MAX
                && self.handle.log_bytes_after(*matched) <= LACKING_BYTES_MAX
        });
        caught_up.map(|(node, _)| node).collect()
    }

    /// The replicas that have answered a heartbeat within the lease, and are not known to be silent or stalled.
    pub(crate) fn responsive(&self, metrics: &RaftMetrics<TypeConfig>) -> BTreeSet<NodeId> {
        let in_time = metrics.heartbeat.iter().flatten().filter(|(_, answered)| {
            answered.as_ref().is_some_and(|answered| answered.elapsed() <= self.handle.lease)
        });
        let is_working = |node: &NodeId| {
            let condition = self.handle.transport.condition(*node);
            !condition.is_silent && !condition.is_stalled
        };
        in_time.map(|(id, _)| NodeId::new(*id)).filter(is_working).collect()
    }

    /// As leader, raises the replicated index to the lowest match index. The next entry carries it to the followers.
    pub(crate) fn update_replicated_index(&self) {
        let metrics = self.handle.metrics();
        let Some(followers) = &metrics.replication else { return };
        let committed = metrics.local_committed.as_ref().map_or(0, |id| id.index());
        // A learner of the catalog may stay dead for good, and would pin the log that all shards share.
        let ignored = match self.handle.shard == ShardId::CATALOG {
            true => &self.handle.replica_set().learners - &self.caught_up(),
            false => BTreeSet::new(),
        };
        let everywhere = self
            .other_replicas(&metrics)
            .filter(|replica| !ignored.contains(&NodeId::new(*replica)))
            .map(|replica| followers.get(&replica).and_then(Option::as_ref).map_or(0, |id| id.index()))
            .fold(committed, u64::min);
        self.replicated_index.fetch_max(everywhere, Ordering::Relaxed);
    }

    /// As leader, writes an empty entry if the replicated index has risen since the last entry that carried it.
    pub(crate) async fn tell_replicated_index(&self, leader_time_ms: u64) -> Result<(), GroupFailure> {
        self.update_replicated_index();
        let replicated_index = self.replicated_index.load(Ordering::Relaxed);
        // While a replica is down the index stands still. An entry would only be one more that the replica lacks, and
        // would pin its segment.
        if replicated_index <= self.handle.replica().replicated_index() {
            return Ok(());
        }
        self.write_empty_entry(leader_time_ms).await
    }

    /// As leader, writes a mark at which the replicas' digests are compared, if the state has changed since the last
    /// one. Not while a replica is down: it would lack the mark, which would pin its segment.
    pub(crate) async fn write_mark(&self) -> Result<(), GroupFailure> {
        let RaftHandle { node, clock, store, .. } = &*self.handle;
        let caught_up = self.caught_up();
        let are_all_up = self.handle.voters().iter().all(|voter| voter == node || caught_up.contains(voter));
        if !are_all_up || caught_up.is_empty() || !store.replica.has_changed_since_mark() {
            return Ok(());
        }
        self.write_empty_entry(clock.wall_ms()).await
    }

    /// As leader, writes an entry without commands.
    pub(crate) async fn write_empty_entry(&self, leader_time_ms: u64) -> Result<(), GroupFailure> {
        let replicated_index = self.replicated_index.load(Ordering::Relaxed);
        let body = Body(codec::encode_entry(EntryHead { leader_time_ms, replicated_index }, &[]));
        self.handle.raft.client_write_ff(body, None).await.map_err(|fatal| self.handle.failure(&fatal))
    }

    /// The ids of all other voters and learners.
    fn other_replicas(&self, metrics: &RaftMetrics<TypeConfig>) -> impl Iterator<Item = u64> {
        let own = self.handle.node.get();
        metrics.membership_config.nodes().map(|(id, _)| *id).filter(move |id| *id != own)
    }
}
