//! Background work on all groups of a node: checkpoints, purging and compaction, releasing cached entries, and finding
//! and repairing damage. This file schedules the periodic part.

pub(super) mod cache_release;
mod compaction;
pub(super) mod comparison;
mod pace;
pub(super) mod rebuild;
pub(super) mod repair;
pub(super) mod scrub;
mod segment_pool;

use std::{convert::Infallible, sync::Arc, time::Duration};

use skein_node_env::{
    clock::{Clock, millis},
    free_space::DiskState,
    ticks,
    watches::ReadWatch as _,
};
use skein_node_storage::log::{Log, LogFailure};
use tokio::sync::watch;

use self::compaction::{Compactor, Pressure};
use super::{error::GroupFailure, group::RaftGroup, shard_table::ShardTable, state::damage::Repairs};

/// A checkpoint is saved after this many bytes of applied entries. A restart replays at most about that many.
const CHECKPOINT_EVERY_BYTES: u64 = 64 << 20;
/// A checkpoint is saved after this long, if anything was applied.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(30);
/// The log is compacted when it has grown by this many segments, for whichever shards.
const COMPACT_EVERY_SEGMENTS: u64 = 4;
/// The log is compacted at least this often. Every shard with new entries is then checkpointed.
const COMPACT_EVERY: Duration = CHECKPOINT_EVERY;
/// While the disk is low, or a replica has no room to catch up, the log is compacted this often.
const COMPACT_EVERY_WHEN_LOW: Duration = Duration::from_secs(2);
/// Leaders send the replicated index when the log has grown by this much since the last time. More often would free no
/// segment.
const ANNOUNCE_BYTES: u64 = 1 << 20;
/// How often the replicas of a shard are compared, if its state has changed. That costs each a checkpoint.
const COMPARE_EVERY: Duration = CHECKPOINT_EVERY;
/// How often the scheduler checks what is due.
const TICK: Duration = Duration::from_millis(500);

/// Why maintenance has stopped. The node must stop.
#[derive(Debug, thiserror::Error)]
pub enum MaintenanceError {
    /// A group stopped.
    #[error(transparent)]
    Group(#[from] GroupFailure),
    /// The log could not be written.
    #[error(transparent)]
    Log(#[from] LogFailure),
}

/// Schedules checkpoints, digest marks and compaction.
pub(super) struct Scheduler {
    groups: ShardTable<Arc<RaftGroup>>,
    log: Log,
    lag_bytes_max: u64,
    clock: Clock,
    disk: watch::Receiver<DiskState>,
    compactor: Compactor,
    last_compaction: LogGrowth,
    /// How much the log has grown since the replicated indexes were last sent.
    unannounced_bytes: u64,
}

/// A moment, and how much had been written to the log by then.
#[derive(Clone, Copy)]
struct LogGrowth {
    at: Duration,
    /// Excludes the bytes rewritten by compaction.
    log_bytes: u64,
}

impl Scheduler {
    pub(super) fn new(
        groups: ShardTable<Arc<RaftGroup>>,
        log: Log,
        repairs: Repairs,
        lag_bytes_max: u64,
        clock: Clock,
        disk: watch::Receiver<DiskState>,
    ) -> Self {
        let (compactor, last_compaction) =
            (Compactor::new(log.clone(), repairs), LogGrowth::now(&log, &clock));
        Self { groups, log, lag_bytes_max, clock, disk, compactor, last_compaction, unannounced_bytes: 0 }
    }

    /// Runs for as long as it is polled.
    pub(super) async fn run(mut self) -> Result<Infallible, MaintenanceError> {
        let mut due = tokio::time::Instant::now();
        let (mut sync_count, mut marked_at) = (0, self.last_compaction.at);
        loop {
            tokio::time::sleep_until(due).await;
            // The log's growth is extrapolated from the time between two rounds, which must not be short.
            due = ticks::steady_deadline(due, TICK);
            let syncs_now = self.log.stats().sync_count;
            if std::mem::replace(&mut sync_count, syncs_now) == syncs_now {
                // Damage to a write that another one follows cannot be mistaken for a torn write.
                self.log.flush_committed();
            }
            if self.clock.monotonic() >= marked_at + COMPARE_EVERY {
                marked_at = self.clock.monotonic();
                for group in self.groups.iter().filter(|group| group.is_leader()) {
                    group.progress.write_mark().await?;
                }
            }
            self.checkpoint_if_due().await?;
            self.compact_if_due().await?;
        }
    }

    async fn checkpoint_if_due(&self) -> Result<(), GroupFailure> {
        for group in self.groups.iter() {
            group.update_replicated_index();
            let replica = group.replica();
            if replica.offloads.take_checkpoint_request()
                || replica.bytes_since_checkpoint() >= CHECKPOINT_EVERY_BYTES
                || replica.has_unsaved_mark()
            {
                group.checkpoint().await?;
            }
        }
        Ok(())
    }

    async fn compact_if_due(&mut self) -> Result<(), MaintenanceError> {
        let now = LogGrowth::now(&self.log, &self.clock);
        let grown_bytes = now.log_bytes - self.last_compaction.log_bytes;
        let growth_max_bytes = COMPACT_EVERY_SEGMENTS * self.log.segment_bytes();
        let elapsed = now.at - self.last_compaction.at;
        let disk = *self.disk.current();
        let is_short = disk.is_low || self.groups.iter().any(|group| group.lacks_room());
        let every = if is_short { COMPACT_EVERY_WHEN_LOW } else { COMPACT_EVERY };
        let is_due = grown_bytes >= growth_max_bytes || self.compactor.has_more() || elapsed >= every;
        if !is_due {
            return Ok(());
        }
        self.last_compaction = now;
        self.unannounced_bytes += grown_bytes;
        if self.unannounced_bytes >= ANNOUNCE_BYTES {
            self.unannounced_bytes = 0;
            for group in self.groups.iter().filter(|group| group.is_leader()) {
                group.tell_replicated_index(self.clock.wall_ms()).await?;
            }
        }
        // By how much the log would grow in the usual interval, at this rate.
        let growth_bytes = grown_bytes * millis(COMPACT_EVERY) / millis(elapsed).max(1);
        self.log.limit_spares(segment_pool::worth_keeping(growth_bytes, self.log.segment_bytes(), disk));
        let pressure = match (is_short, growth_bytes >= growth_max_bytes) {
            (true, _) => {
                Pressure::Disk { room_bytes: self.log.room_bytes(disk.free_bytes), is_low: disk.is_low }
            }
            (false, true) => Pressure::Writes,
            (false, false) => Pressure::None,
        };
        let groups: Vec<_> = self.groups.iter().cloned().collect();
        self.compactor.begin(&groups, pressure).await;
        self.compactor.checkpoint(&groups).await?;
        self.purge().await?;
        Ok(self.compactor.finish(&groups).await?)
    }

    /// Purges the log, but keeps entries for lagging followers, as long as those entries lie in the newest part of the
    /// log. The limit applies to the log and not to the entries that a follower lacks, because a few entries of one
    /// shard pin whole segments.
    ///
    /// While the disk is low, keeps none: a follower that lacks purged entries gets a snapshot, and publishers must not
    /// wait until its node is back.
    async fn purge(&self) -> Result<(), GroupFailure> {
        let lag_bytes = if self.disk.current().is_low { 0 } else { self.lag_bytes_max };
        let oldest_retained = self.log.oldest_within(lag_bytes);
        // The archive gives way long before the disk is low.
        let DiskState { free_bytes, mark_bytes, .. } = *self.disk.current();
        let room_bytes = (free_bytes.saturating_sub(mark_bytes) / 2).max(self.log.segment_bytes());
        let oldest_for_archive = self.log.oldest_within(room_bytes);
        for group in self.groups.iter() {
            group.purger.limit_archive_lag(oldest_for_archive);
            group.purger.purge(oldest_retained).await?;
        }
        Ok(())
    }
}

impl LogGrowth {
    fn now(log: &Log, clock: &Clock) -> Self {
        let stats = log.stats();
        Self { at: clock.monotonic(), log_bytes: stats.bytes_written - stats.bytes_rewritten }
    }
}
