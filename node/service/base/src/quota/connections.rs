//! Counts the connections of each user and namespace. One connection may count for several.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, PoisonError, RwLock, RwLockWriteGuard},
};

use skein_node_env::tasks;
use tokio_util::sync::CancellationToken;

use super::Holder;

/// Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct ConnectionCounts(Arc<RwLock<Counts>>);

#[derive(Default)]
struct Counts {
    by_connection: BTreeMap<SocketAddr, BTreeSet<Holder>>,
    by_holder: BTreeMap<Holder, u64>,
}

impl ConnectionCounts {
    /// Counts a connection until `closed` is cancelled. Returns whether it is new, or the limit that it would exceed.
    pub(super) fn admit(
        &self,
        address: SocketAddr,
        closed: &CancellationToken,
        holder: Holder,
        limit: impl FnOnce() -> u64,
    ) -> Result<bool, u64> {
        let is_counted = |counts: &Counts| {
            counts.by_connection.get(&address).is_some_and(|holders| holders.contains(&holder))
        };
        // Every call comes here, and only a connection's first one changes anything.
        if is_counted(&self.0.read().unwrap_or_else(PoisonError::into_inner)) {
            return Ok(false);
        }
        let mut counts = self.lock();
        if is_counted(&counts) {
            return Ok(false);
        }
        let (count, limit) = (counts.by_holder.get(&holder).copied().unwrap_or(0), limit());
        if limit > 0 && count >= limit {
            return Err(limit);
        }
        counts.by_holder.insert(holder, count + 1);
        let holders = counts.by_connection.entry(address).or_insert_with(|| {
            let (this, closed) = (self.clone(), closed.clone());
            tasks::spawn(async move {
                closed.cancelled().await;
                this.release(address);
            });
            BTreeSet::new()
        });
        Ok(holders.insert(holder))
    }

    fn release(&self, address: SocketAddr) {
        let mut counts = self.lock();
        for holder in counts.by_connection.remove(&address).unwrap_or_default() {
            match counts.by_holder.get_mut(&holder) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(counts.by_holder.remove(&holder)),
            }
        }
    }

    fn lock(&self) -> RwLockWriteGuard<'_, Counts> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}
