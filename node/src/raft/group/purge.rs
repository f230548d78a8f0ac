//! Purges a group's log: entries that every replica has, and entries too old to be kept for replicas that lag.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use openraft::RaftMetrics;
use skein_proto::ids::NodeId;
use tokio::sync::watch;

use super::{GroupFailure, RaftGroup, replica_ids, stragglers::Stragglers};
use crate::{
    clock::Clock,
    log::SegmentId,
    raft::{
        codec::{self, EntryHead},
        types::{Body, TypeConfig},
    },
};

/// What a group remembers between one purge and the next.
pub(super) struct Purging {
    /// How far raft was last asked to purge the log; `u64::MAX` for never.
    asked: AtomicU64,
    stragglers: Mutex<Stragglers>,
    /// The followers that were last given up.
    given_up: watch::Sender<BTreeSet<NodeId>>,
}

impl Purging {
    pub(super) fn new() -> Self {
        let asked = AtomicU64::new(u64::MAX);
        Self { asked, stragglers: Mutex::default(), given_up: watch::Sender::default() }
    }

    /// Changes whenever followers are given up, and holds them: the entries that they are being sent must be purged.
    pub(super) fn given_up(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.given_up.subscribe()
    }
}

impl RaftGroup {
    /// Makes raft purge entries that the checkpoint covers and that either every replica has or that lie in segments
    /// before `kept`. Replicas that lack some of them are sent a snapshot.
    ///
    /// # Errors
    /// When the group has failed.
    pub(in crate::raft) async fn purge(&self, kept: SegmentId, clock: &Clock) -> Result<(), GroupFailure> {
        let metrics = self.metrics();
        let Some(saved) = metrics.snapshot.as_ref().map(|id| id.index()) else { return Ok(()) };
        let replicated = self.saved.replica.replicated_index();
        let too_old = self.saved.log.last_index_before(self.shard, kept);
        let upto = saved.min(too_old.map_or(replicated, |too_old| too_old.max(replicated)));
        let lacking = self.lacking(&metrics, upto);
        let given_up = {
            let mut stragglers = self.purging.stragglers.lock().unwrap_or_else(PoisonError::into_inner);
            stragglers.note(clock.monotonic(), &lacking)
        };
        if metrics.purged.is_some_and(|purged| purged.index() >= upto) {
            return Ok(());
        }
        if self.purging.asked.swap(upto, Ordering::Relaxed) == upto && self.is_leader() {
            // If the leader is about to send the entries in question to a node that is away, openraft puts purging off
            // until some other follower has advanced. In a shard without writes none would, so write an entry.
            self.write_without_commands(clock.wall_ms()).await?;
        } else {
            self.raft.trigger().purge_log(upto).await.map_err(|fatal| self.failure(&fatal))?;
        }
        if !given_up.is_empty() {
            let shard = self.shard;
            tracing::info!(%shard, ?given_up, "replicas fall ever further behind; they get snapshots instead");
            // Only now: when the entries on their way are given up, openraft purges as far as it was asked to.
            self.purging.given_up.send_replace(given_up);
        }
        Ok(())
    }

    /// Returns the followers that are being sent entries up to `upto`, and about how many bytes each lacks. Those that
    /// lack purged entries are being sent a snapshot, which holds back none.
    fn lacking(&self, metrics: &RaftMetrics<TypeConfig>, upto: u64) -> BTreeMap<NodeId, u64> {
        let purged = metrics.purged.map_or(0, |id| id.index());
        let followers = metrics.replication.iter().flatten();
        let reached =
            followers.map(|(node, id)| (NodeId::new(*node), id.as_ref().map_or(0, |id| id.index())));
        let behind = reached.filter(|(_, reached)| (purged..upto).contains(reached));
        behind.map(|(node, reached)| (node, self.log_bytes_after(reached))).collect()
    }

    /// As leader, notes how much of the log every replica has on disk. The next entry tells the others.
    pub fn update_replicated_index(&self) {
        let metrics = self.metrics();
        let Some(followers) = &metrics.replication else { return };
        let committed = metrics.local_committed.as_ref().map_or(0, |id| id.index());
        let everywhere = replica_ids(&metrics)
            .filter(|replica| *replica != self.node.get())
            .map(|replica| followers.get(&replica).and_then(Option::as_ref).map_or(0, |id| id.index()))
            .fold(committed, u64::min);
        self.replicated_index.fetch_max(everywhere, Ordering::Relaxed);
    }

    /// As leader, writes an entry without commands, which tells every replica how much of the log all of them have on
    /// disk. The replicas of a shard without writes would otherwise never learn it, and the shard's last entries would
    /// hold back the log, which all shards share.
    ///
    /// # Errors
    /// When the group has failed.
    pub async fn tell_replicated_index(&self, leader_time_ms: u64) -> Result<(), GroupFailure> {
        self.update_replicated_index();
        let replicated_index = self.replicated_index.load(Ordering::Relaxed);
        // While a replica is down there is nothing new to tell. An entry would only be one more that the replica lacks,
        // and would hold back the segment it lies in.
        if replicated_index <= self.saved.replica.replicated_index() {
            return Ok(());
        }
        self.write_without_commands(leader_time_ms).await
    }

    /// As leader, writes a mark at which the replicas are compared, if the state has changed since the last one. Not
    /// while a replica is away: it would lack the mark, which would hold back the segment that it lies in.
    pub(in crate::raft) async fn mark(&self) -> Result<(), GroupFailure> {
        let caught_up = self.caught_up();
        let are_all_there =
            self.voters().iter().all(|voter| *voter == self.node || caught_up.contains(voter));
        if !are_all_there || caught_up.is_empty() || !self.replica().has_changed_since_mark() {
            return Ok(());
        }
        self.write_without_commands(self.clock.wall_ms()).await
    }

    /// As leader, writes an entry without commands.
    pub(in crate::raft) async fn write_without_commands(
        &self,
        leader_time_ms: u64,
    ) -> Result<(), GroupFailure> {
        let replicated_index = self.replicated_index.load(Ordering::Relaxed);
        let body = Body(codec::encode_entry(EntryHead { leader_time_ms, replicated_index }, &[]));
        self.raft.client_write_ff(body, None).await.map_err(|fatal| self.failure(&fatal))
    }
}
