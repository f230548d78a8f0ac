//! The shared state and the progress of one group's outgoing snapshots.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, MutexGuard, Weak},
    time::Duration,
};

use skein_node_env::{free_space::DiskState, lock::Mutex};
use skein_proto::ids::NodeId;
use tokio::{sync::watch, time::Instant};

use super::Throttle;
use crate::state::replica::Replica;

/// For how long a refusal counts, unless the node takes a snapshot before: several times the pause between attempts.
const REFUSAL_LASTS: Duration = Duration::from_secs(10);

/// How far a snapshot has come, in bytes of messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// The bytes that the receiver already had, plus those sent since.
    pub done_bytes: u64,
    /// The shard's live bytes when the stream began.
    pub total_bytes: u64,
}

/// The snapshots that one group sends.
pub(crate) struct OutgoingSnapshots {
    pub(super) throttle: Arc<Throttle>,
    pub(super) catalog: Arc<Replica>,
    pub(super) disk: watch::Receiver<DiskState>,
    meters: Mutex<BTreeMap<NodeId, Weak<Mutex<SnapshotProgress>>>>,
    /// When nodes last refused a snapshot for lack of disk space.
    refusals: Mutex<BTreeMap<NodeId, Instant>>,
}

/// Reports a snapshot's progress for as long as it lives.
#[derive(Default)]
pub(super) struct Meter(Arc<Mutex<SnapshotProgress>>);

impl OutgoingSnapshots {
    pub(crate) fn new(
        throttle: Arc<Throttle>,
        catalog: Arc<Replica>,
        disk: watch::Receiver<DiskState>,
    ) -> Arc<Self> {
        Arc::new(Self { throttle, catalog, disk, meters: Mutex::default(), refusals: Mutex::default() })
    }

    /// Without a throttle, at the first feature level, on a disk without free space.
    #[cfg(test)]
    pub(crate) fn unthrottled() -> Arc<Self> {
        let machine = crate::state::replica::Machine::Catalog(skein_node_core::broker::Catalog::new());
        let catalog = Replica::new(skein_proto::ids::ShardId::CATALOG, machine, None);
        let throttle = Throttle::new(0, skein_node_env::clock::Clock::real());
        Self::new(Arc::new(throttle), Arc::new(catalog), watch::channel(DiskState::default()).1)
    }

    pub(crate) fn progress(&self, to: NodeId) -> Option<SnapshotProgress> {
        lock(&self.meters).get(&to)?.upgrade().map(|progress| *lock(&progress))
    }

    /// Returns the nodes that refuse snapshots for lack of disk space.
    pub(crate) fn refusing(&self) -> BTreeSet<NodeId> {
        let mut refusals = lock(&self.refusals);
        refusals.retain(|_, at| at.elapsed() < REFUSAL_LASTS);
        refusals.keys().copied().collect()
    }

    /// Notes that a node has no room for a snapshot. Returns whether that is news.
    pub(crate) fn note_refusal(&self, by: NodeId) -> bool {
        lock(&self.refusals).insert(by, Instant::now()).is_none_or(|at| at.elapsed() >= REFUSAL_LASTS)
    }

    /// Notes that a node has begun to take a snapshot.
    pub(super) fn meter(&self, to: NodeId, progress: SnapshotProgress) -> Meter {
        lock(&self.refusals).remove(&to);
        let progress = Arc::new(Mutex::new(progress));
        let mut meters = lock(&self.meters);
        meters.retain(|_, meter| meter.strong_count() > 0);
        meters.insert(to, Arc::downgrade(&progress));
        Meter(progress)
    }
}

impl Meter {
    pub(super) fn add(&self, bytes: usize) {
        let mut progress = lock(&self.0);
        progress.done_bytes = progress.total_bytes.min(progress.done_bytes + bytes as u64);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
