//! Orders the connections of each transactional producer by age.
//!
//! The old protocol's EndTxn does not name its transaction. A client that gets no answer repeats it on a new
//! connection, and the first copy must not end the transaction after that.

use std::{
    collections::BTreeSet,
    sync::{
        MutexGuard,
        atomic::{AtomicI64, AtomicU64, Ordering::Relaxed},
    },
};

use skein_node_env::lock::Mutex;

/// The connections of one node.
#[derive(Default)]
pub(super) struct Ranks {
    next_number: AtomicU64,
    /// A producer id and a connection's number: at most one entry for each connection.
    producers: Mutex<BTreeSet<(i64, u64)>>,
}

/// One connection's place among them.
pub(super) struct Rank<'a> {
    ranks: &'a Ranks,
    number: u64,
    /// The last producer that used the connection, or -1.
    producer_id: AtomicI64,
}

impl Ranks {
    pub(super) fn newest(&self) -> Rank<'_> {
        Rank { ranks: self, number: self.next_number.fetch_add(1, Relaxed), producer_id: AtomicI64::new(-1) }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<(i64, u64)>> {
        self.producers.lock()
    }
}

impl Rank<'_> {
    pub(super) fn note_producer(&self, producer_id: i64) {
        let before = self.producer_id.swap(producer_id, Relaxed);
        if before != producer_id {
            let mut producers = self.ranks.lock();
            producers.remove(&(before, self.number));
            producers.extend((producer_id >= 0).then_some((producer_id, self.number)));
        }
    }

    /// Whether the producer uses a newer connection.
    pub(super) fn is_superseded(&self, producer_id: i64) -> bool {
        self.ranks.lock().range((producer_id, self.number + 1)..=(producer_id, u64::MAX)).next().is_some()
    }
}

impl Drop for Rank<'_> {
    fn drop(&mut self) {
        self.note_producer(-1);
    }
}
