//! A bounded pool of connections that have yet to earn a slot. When it is full, a new one evicts an old one.
//!
//! The evicted one is the oldest from the address that has the most, so a flood from one address evicts only itself.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use skein_node_env::{lock::Mutex, telemetry::LogLimit};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;

/// How long a connection is safe from newer ones: some round trips, so that a peer can make its call, and a probe gets
/// its greeting, however small the pool is.
const SAFE_FOR: Duration = Duration::from_millis(20);

/// Clones share the pool.
#[derive(Clone)]
pub(super) struct PendingPool(Arc<Shared>);

struct Shared {
    /// An evicted connection keeps its permit until it is closed, so the pool bounds open files too.
    free: Arc<Semaphore>,
    entries: Mutex<Entries>,
    /// A description of the pool's connections, for log lines.
    what: &'static str,
    warnings: LogLimit,
}

/// A connection's part of a pool, until it is dropped.
pub(super) struct Pending {
    pool: PendingPool,
    source: IpAddr,
    number: u64,
    _permit: OwnedSemaphorePermit,
}

#[derive(Default)]
struct Entries {
    by_source: BTreeMap<IpAddr, SourceConnections>,
    /// The last one is evicted from.
    ranks: BTreeSet<Rank>,
    next_number: u64,
}

/// When each connection entered, and the token that closes it; oldest first.
type SourceConnections = BTreeMap<u64, (Instant, CancellationToken)>;

/// An address, after the count of its connections and the number of the oldest.
type Rank = (usize, Reverse<u64>, IpAddr);

impl PendingPool {
    pub(super) fn new(count: usize, what: &'static str) -> Self {
        let free = Arc::new(Semaphore::new(count));
        Self(Arc::new(Shared { free, entries: Mutex::default(), what, warnings: LogLimit::default() }))
    }

    /// Adds the connection that `closed` closes.
    pub(super) async fn enter(&self, source: IpAddr, closed: &CancellationToken) -> Pending {
        let evict = async {
            loop {
                if self.0.free.available_permits() == 0 {
                    self.evict();
                }
                time::sleep(SAFE_FOR).await;
            }
        };
        let permit = tokio::select! {
            biased;
            permit = Arc::clone(&self.0.free).acquire_owned() => permit.expect("the semaphore is never closed"),
            never = evict => never,
        };
        let mut entries = self.entries();
        let number = entries.next_number;
        entries.next_number += 1;
        entries.change(source, |own| own.insert(number, (Instant::now(), closed.clone())));
        Pending { pool: self.clone(), source, number, _permit: permit }
    }

    fn evict(&self) {
        let mut entries = self.entries();
        let Some(&(_, _, source)) = entries.ranks.last() else { return };
        let oldest = entries.change(source, |own| {
            own.first_entry()
                .filter(|oldest| oldest.get().0.elapsed() >= SAFE_FOR)
                .map(|oldest| oldest.remove())
        });
        drop(entries);
        let Some((_, closed)) = oldest else { return };
        closed.cancel();
        if self.0.warnings.allows() {
            tracing::warn!(most_from = %source, "too many {}: the oldest are closed", self.0.what);
        }
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.entries.lock()
    }
}

impl Pending {
    /// Returns a number that is higher for a connection that has entered the pool later.
    pub(super) const fn number(&self) -> u64 {
        self.number
    }

    /// Counts the connection under its client's address, once a proxy has named that.
    pub(super) fn set_source(&mut self, source: IpAddr) {
        if source != self.source {
            let mut entries = self.pool.entries();
            let entry = entries.change(self.source, |own| own.remove_entry(&self.number));
            entries.change(source, |own| own.extend(entry));
            self.source = source;
        }
    }

    /// Returns how many connections in the pool come from this one's address.
    pub(super) fn count_of_source(&self) -> usize {
        self.pool.entries().by_source.get(&self.source).map_or(0, BTreeMap::len)
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.pool.entries().change(self.source, |own| own.remove(&self.number));
    }
}

impl Entries {
    /// Changes the connections of one address, and keeps its rank current.
    fn change<T>(&mut self, source: IpAddr, change: impl FnOnce(&mut SourceConnections) -> T) -> T {
        let rank =
            |own: &SourceConnections| own.keys().next().map(|oldest| (own.len(), Reverse(*oldest), source));
        let own = self.by_source.entry(source).or_default();
        if let Some(before) = rank(own) {
            self.ranks.remove(&before);
        }
        let result = change(own);
        self.ranks.extend(rank(own));
        if own.is_empty() {
            self.by_source.remove(&source);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use skein_node_env::tasks;

    use super::*;

    /// Enters the pool, and leaves it when the token is cancelled, as a connection does.
    async fn connect(pool: &PendingPool, host: u8) -> CancellationToken {
        let closed = CancellationToken::new();
        let pending = pool.enter([10, 0, 0, host].into(), &closed).await;
        let cancelled = closed.clone().cancelled_owned();
        tasks::spawn(async move {
            cancelled.await;
            drop(pending);
        });
        closed
    }

    #[tokio::test]
    async fn the_clients_of_a_proxy_are_counted_by_their_own_addresses() {
        let (pool, closed, proxy) =
            (PendingPool::new(2, "tests"), CancellationToken::new(), [10, 0, 0, 1].into());
        let (mut first, second) = (pool.enter(proxy, &closed).await, pool.enter(proxy, &closed).await);
        first.set_source([192, 0, 2, 1].into());
        assert_eq!((first.count_of_source(), second.count_of_source()), (1, 1));
        drop((first, second));
        assert!(pool.entries().ranks.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_connection_of_the_address_with_the_most_is_evicted() {
        let pool = PendingPool::new(3, "connections");
        let mut all = Vec::new();
        let mut open_after = async |hosts: &[u8]| {
            for host in hosts {
                all.push(connect(&pool, *host).await);
            }
            (0..all.len()).filter(|at| !all[*at].is_cancelled()).collect::<Vec<_>>()
        };
        let began = Instant::now();
        assert_eq!(open_after(&[1, 2, 2, 2]).await, [0, 2, 3]);
        assert_eq!(began.elapsed(), SAFE_FOR, "a new connection is not evicted");
        assert_eq!(open_after(&[2, 2, 2, 3]).await, [0, 6, 7]);
        assert_eq!(open_after(&[4]).await, [6, 7, 8], "among equals, the oldest");

        all.iter().for_each(CancellationToken::cancel);
        time::sleep(SAFE_FOR).await;
        assert!(pool.entries().by_source.is_empty() && pool.entries().ranks.is_empty());
    }
}
