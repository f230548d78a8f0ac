//! Purges a group's log: entries that every replica has, and entries too old to be kept for lagging followers.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use openraft::RaftMetrics;
use skein_node_env::lock::Mutex;
use skein_node_storage::log::SegmentId;
use skein_proto::ids::NodeId;

use super::{lagging_followers::LaggingFollowers, progress::Progress};
use crate::{
    adapter::handle::RaftHandle, error::GroupFailure, transport::appends::Abandonments, types::TypeConfig,
};

/// Purges one shard's log.
pub(crate) struct Purger {
    handle: Arc<RaftHandle>,
    progress: Progress,
    /// How far openraft was last asked to purge; `u64::MAX` for never.
    requested_index: AtomicU64,
    /// The newest entry that a follower has had no room for.
    refused_index: AtomicU64,
    /// The newest entry that the archive has; `u64::MAX` without an archive.
    archived_index: AtomicU64,
    lagging: Mutex<LaggingFollowers>,
    /// Ends the streams to lagging followers, so that their entries can be purged.
    abandonments: Abandonments,
}

impl Purger {
    pub(crate) fn new(handle: Arc<RaftHandle>, progress: Progress, abandonments: Abandonments) -> Self {
        let (requested_index, refused_index) = (AtomicU64::new(u64::MAX), AtomicU64::new(0));
        Self {
            handle,
            progress,
            requested_index,
            refused_index,
            archived_index: AtomicU64::new(u64::MAX),
            lagging: Mutex::default(),
            abandonments,
        }
    }

    /// Makes the archive count as a replica that has the entries up to an index.
    pub(crate) fn note_archived(&self, index: u64) {
        self.archived_index.store(index, Ordering::Relaxed);
    }

    /// Stops keeping entries for the archive that lie before a segment, until it is next noted.
    pub(crate) fn limit_archive_lag(&self, oldest_retained: SegmentId) {
        let too_old = self.handle.store.log.last_index_before(self.handle.shard, oldest_retained);
        self.archived_index.fetch_max(too_old.unwrap_or(0), Ordering::Relaxed);
    }

    /// As leader, purges the entry after an index, once it is committed.
    pub(crate) async fn purge_after(&self, index: u64) -> Result<(), GroupFailure> {
        if !self.handle.is_leader() {
            return Ok(());
        }
        // A deposed leader may have a longer log.
        let index = index.min(self.handle.last_log_index().saturating_sub(1));
        self.refused_index.fetch_max(index + 1, Ordering::Relaxed);
        if self.handle.metrics().snapshot.is_none_or(|saved| saved.index() <= index) {
            self.handle.checkpoint().await?;
        }
        self.purge(self.handle.store.log.oldest_within(u64::MAX)).await
    }

    /// Purges entries that the checkpoint covers and that every replica has, that one has refused, or that lie in
    /// segments before `oldest_retained`. Replicas that lack some of them are sent a snapshot.
    ///
    /// # Errors
    /// When the group has failed.
    pub(crate) async fn purge(&self, oldest_retained: SegmentId) -> Result<(), GroupFailure> {
        let RaftHandle { shard, raft, store, clock, .. } = &*self.handle;
        let metrics = self.handle.metrics();
        let Some(saved) = metrics.snapshot.as_ref().map(|id| id.index()) else { return Ok(()) };
        let everywhere = store.replica.replicated_index().min(self.archived_index.load(Ordering::Relaxed));
        let unwanted = everywhere.max(self.refused_index.load(Ordering::Relaxed));
        let too_old = store.log.last_index_before(*shard, oldest_retained);
        let upto = saved.min(too_old.map_or(unwanted, |too_old| too_old.max(unwanted)));
        let lacking = self.lacking(&metrics, upto);
        let abandoned = {
            let mut lagging = self.lagging.lock();
            lagging.note(clock.monotonic(), &lacking)
        };
        if metrics.purged.is_some_and(|purged| purged.index() >= upto) {
            return Ok(());
        }
        if self.requested_index.swap(upto, Ordering::Relaxed) == upto && self.handle.is_leader() {
            // If the leader is about to send the entries in question to a node that is down, openraft defers the purge
            // until some other follower has advanced. In a shard without writes none would, so write an entry.
            self.progress.write_empty_entry(clock.wall_ms()).await?;
        } else {
            raft.trigger().purge_log(upto).await.map_err(|fatal| self.handle.failure(&fatal))?;
        }
        if !abandoned.is_empty() {
            tracing::info!(%shard, ?abandoned, "followers lag more and more; they get snapshots instead");
            // Only now: when their streams end, openraft purges as far as it was asked to.
            self.abandonments.abandon(&abandoned);
        }
        Ok(())
    }

    /// Returns the followers that are being sent entries up to `upto`, and about how many bytes each lacks. Those that
    /// lack purged entries are being sent a snapshot, which pins none.
    fn lacking(&self, metrics: &RaftMetrics<TypeConfig>, upto: u64) -> BTreeMap<NodeId, u64> {
        let purged = metrics.purged.map_or(0, |id| id.index());
        let followers = metrics.replication.iter().flatten();
        let reached =
            followers.map(|(node, id)| (NodeId::new(*node), id.as_ref().map_or(0, |id| id.index())));
        let behind = reached.filter(|(_, reached)| (purged..upto).contains(reached));
        behind.map(|(node, reached)| (node, self.handle.log_bytes_after(reached))).collect()
    }
}
