//! Tracks the entry after which a snapshot may continue: the last one that this replica has applied, or that an
//! unfinished stream has brought. Below feature level 9 only the latter counts, and a restart forgets it.

use std::{sync::Arc, time::Duration};

use skein_node_env::{clock::Clock, lock::Mutex, watches::ReadWatch as _};
use skein_node_storage::log::{Done, RetainedEntry, Staging};
use skein_proto::features::FeatureLevel;
use tokio::sync::oneshot;

use super::ReceiveError;
use crate::state::{replica::Replica, store::ShardStore};

/// How long the entries from a stream that broke off are kept, so that another stream can continue where it ended.
pub(super) const RESUME_WITHIN: Duration = Duration::from_secs(300);

/// Where the next snapshot of a shard may continue. Only the holder of the receiver's turn changes it.
pub(super) struct ResumePoint {
    store: ShardStore,
    catalog: Arc<Replica>,
    clock: Clock,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    staging: Staging,
    /// Until when compaction leaves the staged entries alone, by the monotonic clock.
    protected_until: Duration,
}

impl ResumePoint {
    pub(super) fn new(store: ShardStore, catalog: Arc<Replica>, clock: Clock) -> Self {
        let state = State { staging: store.log.staging(store.replica.shard()), ..State::default() };
        let point = Self { store, catalog, clock, state: Mutex::new(state) };
        point.protect();
        point
    }

    pub(super) fn staging(&self) -> Staging {
        self.state.lock().staging
    }

    /// Whether a stream has brought entries that no state refers to yet.
    pub(super) fn has_entries(&self) -> bool {
        let Staging { base_index, staged_index } = self.staging();
        staged_index > base_index
    }

    pub(super) fn is_protected(&self) -> bool {
        self.clock.monotonic() < self.state.lock().protected_until
    }

    /// Protects the staged entries for another while.
    pub(super) fn protect(&self) {
        if self.has_entries() {
            self.state.lock().protected_until = self.clock.monotonic() + RESUME_WITHIN;
        }
    }

    /// Chooses where a new stream starts.
    pub(super) fn begin(&self, may_have_lost_write: bool) -> Staging {
        let staging = self.next(may_have_lost_write);
        self.write(&[], staging, Box::new(drop));
        staging
    }

    /// Returns where a new stream would start.
    pub(super) fn next(&self, may_have_lost_write: bool) -> Staging {
        let ShardStore { replica, log, repairs, .. } = &self.store;
        let shard = replica.shard();
        let is_intact = !may_have_lost_write && !repairs.is_unfit(shard) && !*replica.is_wrong().current();
        // A discarded state refers to no messages, and so is no base.
        let has_base =
            is_intact && self.is_logged() && replica.next_live_index(0).is_some() && log.takes_gap(shard);
        let base_index = replica.applied().0.filter(|_| has_base).map_or(0, |applied| applied.index);
        let before = self.staging();
        let resumed_index = if before.base_index <= base_index { before.staged_index } else { 0 };
        Staging { base_index, staged_index: resumed_index.max(base_index) }
    }

    /// Writes entries, and waits until the point is durably at `staged_index`.
    pub(super) async fn advance(
        &self,
        entries: &[RetainedEntry],
        staged_index: u64,
    ) -> Result<(), ReceiveError> {
        let (done, durable) = oneshot::channel();
        let staging = Staging { staged_index, ..self.staging() };
        self.write(entries, staging, Box::new(move |result| drop(done.send(result))));
        durable.await.map_err(|_| ReceiveError::Stopped)??;
        self.protect();
        Ok(())
    }

    /// Forgets the point. That reaches the disk before any later retirement of segments.
    pub(super) fn forget(&self) {
        if std::mem::take(&mut *self.state.lock()).staging != Staging::default() {
            self.write(&[], Staging::default(), Box::new(drop));
        }
    }

    fn write(&self, entries: &[RetainedEntry], staging: Staging, done: Done) {
        let (log, shard) = (&self.store.log, self.store.replica.shard());
        self.state.lock().staging = staging;
        match self.is_logged() {
            true => log.stage(shard, entries, staging, done),
            false => log.keep(shard, entries, done),
        }
    }

    /// Whether the log records the point. One that it has must stay current even while the catalog is being rebuilt.
    fn is_logged(&self) -> bool {
        self.catalog.feature_level() >= FeatureLevel::INCREMENTAL_SNAPSHOTS
            || self.store.log.staging(self.store.replica.shard()) != Staging::default()
    }
}
