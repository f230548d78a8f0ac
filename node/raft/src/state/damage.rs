//! Tracks the damaged entries of this node's log. Readers report them here, and wait for their repair.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use skein_node_env::lock::Mutex;
use skein_node_storage::log::{Entry, Log};
use skein_proto::ids::ShardId;
use tokio::sync::{Notify, watch};

/// How long a reader waits for a repair before it is told of the damage.
const REPAIR_WAIT_MAX: Duration = Duration::from_secs(2);

/// The state of a damaged entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Damage {
    /// A peer may have it.
    Pending,
    /// Raft reads this copy from a peer until the entry is committed. Written earlier, the copy would survive a
    /// truncation and hide the entry that replaces it.
    Substituted(Entry),
    /// No other replica has it either.
    Lost,
    /// The entries from `first` on can be dropped, this one included: they were never committed, or are recorded as a
    /// lost write.
    Droppable { first: u64 },
}

impl Damage {
    const fn is_unrepairable(&self) -> bool {
        matches!(self, Self::Lost | Self::Droppable { .. })
    }
}

/// The damaged entries of this node. Cheap to clone.
#[derive(Clone, Default)]
pub struct Repairs {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    damaged: Mutex<BTreeMap<(ShardId, u64), Damage>>,
    /// Notified when there is something new to repair.
    work: Notify,
    /// Counts the damaged entries that were repaired, found to be lost, or no longer needed.
    settled: watch::Sender<u64>,
    repaired_count: AtomicU64,
}

/// The numbers of damaged, lost and repaired entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepairCounts {
    /// Entries that are damaged now.
    pub damaged: usize,
    /// Damaged entries that no replica has.
    pub lost: usize,
    /// Entries repaired since the node started.
    pub repaired_total: u64,
}

impl Repairs {
    /// Notes that an entry is damaged. It is repaired in the background.
    pub fn report(&self, shard: ShardId, index: u64) {
        let mut damaged = self.inner.damaged.lock();
        if damaged.contains_key(&(shard, index)) {
            return;
        }
        damaged.insert((shard, index), Damage::Pending);
        drop(damaged);
        tracing::error!(%shard, index, "an entry in this node's log is damaged; it is fetched from the other replicas");
        self.inner.work.notify_one();
    }

    /// Waits up to [`REPAIR_WAIT_MAX`] until the entry is repaired or known to be lost. Returns whether it is repaired.
    pub async fn wait(&self, shard: ShardId, index: u64) -> bool {
        let mut settled = self.inner.settled.subscribe();
        let repaired = settled
            .wait_for(|_| self.inner.damaged.lock().get(&(shard, index)).is_none_or(Damage::is_unrepairable));
        // An error is impossible: the sender lives as long as `self`.
        let waited = tokio::time::timeout(REPAIR_WAIT_MAX, repaired).await.is_ok();
        waited && !self.inner.damaged.lock().contains_key(&(shard, index))
    }

    /// Waits until there is a substitute for the entry that the log has at this index.
    pub(crate) async fn wait_substitute(&self, log: &Log, shard: ShardId, index: u64) -> Entry {
        let mut settled = self.inner.settled.subscribe();
        loop {
            let term = log.term_at(shard, index).ok().flatten();
            if let Some(entry) = self.substitute(shard, index, term) {
                return entry;
            }
            // Cannot fail: the sender lives as long as `self`.
            let _ = settled.changed().await;
        }
    }

    /// Returns the entry's substitute, if it has this term.
    pub(crate) fn substitute(&self, shard: ShardId, index: u64, term: Option<u64>) -> Option<Entry> {
        match self.inner.damaged.lock().get(&(shard, index)) {
            Some(Damage::Substituted(entry)) if Some(entry.term) == term => Some(entry.clone()),
            _ => None,
        }
    }

    pub(crate) fn substitutes(&self) -> Vec<(ShardId, Entry)> {
        let damaged = self.inner.damaged.lock();
        let substitutes = damaged.iter().filter_map(|((shard, _), damage)| match damage {
            Damage::Substituted(entry) => Some((*shard, entry.clone())),
            _ => None,
        });
        substitutes.collect()
    }

    /// Whether the shard's replica on this node lacks an entry that a peer may yet send.
    pub fn is_unfit(&self, shard: ShardId) -> bool {
        self.inner
            .damaged
            .lock()
            .iter()
            .any(|((damaged, _), damage)| *damaged == shard && *damage == Damage::Pending)
    }

    /// Returns the numbers of damaged, lost and repaired entries.
    pub fn counts(&self) -> RepairCounts {
        let damaged = self.inner.damaged.lock();
        let lost = damaged.values().filter(|damage| **damage == Damage::Lost).count();
        let repaired_total = self.inner.repaired_count.load(Ordering::Relaxed);
        RepairCounts { damaged: damaged.len(), lost, repaired_total }
    }

    /// Whether the entry is damaged and, as far as is known, no other replica has it either.
    pub fn is_lost(&self, shard: ShardId, index: u64) -> bool {
        self.inner.damaged.lock().get(&(shard, index)) == Some(&Damage::Lost)
    }

    /// Whether nothing more is done to repair the entry, at least for now.
    pub(crate) fn is_unrepairable(&self, shard: ShardId, index: u64) -> bool {
        self.inner.damaged.lock().get(&(shard, index)).is_some_and(Damage::is_unrepairable)
    }

    pub(crate) fn pending(&self) -> Vec<(ShardId, u64)> {
        self.entries(|damage| *damage == Damage::Pending)
    }

    pub(crate) fn unrepairable(&self) -> Vec<(ShardId, u64)> {
        self.entries(Damage::is_unrepairable)
    }

    fn entries(&self, is_wanted: impl Fn(&Damage) -> bool) -> Vec<(ShardId, u64)> {
        let damaged = self.inner.damaged.lock();
        damaged.iter().filter(|(_, damage)| is_wanted(damage)).map(|(entry, _)| *entry).collect()
    }

    /// Records the outcome for a damaged entry: `None` if it is repaired or no longer needed. Returns its state before.
    pub(crate) fn settle(&self, entry: (ShardId, u64), outcome: Option<Damage>) -> Option<Damage> {
        let mut damaged = self.inner.damaged.lock();
        let before = match outcome {
            Some(damage) => damaged.insert(entry, damage),
            None => damaged.remove(&entry),
        };
        drop(damaged);
        self.inner.settled.send_modify(|count| *count += 1);
        before
    }

    /// Drops a damaged entry from the log, and all after it, if that is allowed. Returns whether it did.
    pub(crate) fn drop_tail(&self, log: &Log, shard: ShardId, index: u64) -> bool {
        let damage = self.inner.damaged.lock().get(&(shard, index)).cloned();
        let Some(Damage::Droppable { first }) = damage else { return false };
        tracing::warn!(
            %shard, index, first,
            "the other replicas lack a damaged entry, or have replaced it; the entries from `first` on are dropped"
        );
        log.truncate_after(shard, first.checked_sub(1));
        self.inner.damaged.lock().retain(|(of, at), _| *of != shard || *at < first);
        self.inner.settled.send_modify(|count| *count += 1);
        true
    }

    /// Counts a repair, and wakes the readers that wait for the entry.
    pub(crate) fn settle_repaired(&self, entry: (ShardId, u64)) {
        self.settle(entry, None);
        self.inner.repaired_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Holds a peer's copy of an entry that may yet be replaced.
    pub(crate) fn settle_substituted(&self, shard: ShardId, entry: Entry) {
        self.settle((shard, entry.index), Some(Damage::Substituted(entry)));
        self.inner.work.notify_one();
    }

    /// Waits until there is something new to repair.
    pub(crate) async fn reported(&self) {
        self.inner.work.notified().await;
    }
}
