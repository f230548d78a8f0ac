//! The connections to one cluster, by address. Addresses are dialled in the background, so that no call waits for one
//! that drops packets.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_proto::broker::Reason;
use tokio::{
    sync::watch,
    time::{self, Instant},
};
use tonic::Code;

use super::connection::Connection;
use crate::{
    cause::Cause,
    config::{Security, Timeouts},
    topology::Topology,
};

/// How long to wait for the first dial of a leader, before using another node that forwards to it. Enough within a
/// region; from further away, streams move to the leader once it has answered.
pub(super) const HEAD_START: Duration = Duration::from_millis(100);

/// The minimum time between two dials of an address, however many calls need it.
const REDIAL_AFTER: Duration = Duration::from_millis(100);

/// The minimum time before a redial after a TLS or login failure. Longer than the longest backoff, so that a call which
/// waits for the dial sees its outcome.
const REDIAL_BARRED_AFTER: Duration = Duration::from_secs(1);

/// The maximum number of addresses in the pool. Beyond that, those that have left the topology are removed.
const ADDRESSES_MAX: usize = 256;

/// Holds only connections on which a node of the pinned cluster has answered. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct Pool {
    cluster_id: Arc<str>,
    timeouts: Timeouts,
    security: Arc<Security>,
    entries: watch::Sender<BTreeMap<String, Entry>>,
    /// Streams wait for this to change when they have no route, or not the best one.
    topology: watch::Sender<Topology>,
}

#[derive(Debug)]
struct Entry {
    /// The result of the last dial that has ended; `None` during the first one.
    outcome: Option<Result<Connection, Cause>>,
    /// Whether that dial ran into a timeout, so that the next one is not worth waiting for.
    was_silent: bool,
    is_dialling: bool,
    dialled_at: Instant,
    /// When the last dial ended.
    ended_at: Instant,
    /// How often the token had been replaced when the last dial began.
    renewals: u64,
}

impl Pool {
    /// Creates a pool that is pinned to the cluster of `topology`.
    pub(super) fn new(
        topology: watch::Sender<Topology>,
        timeouts: Timeouts,
        security: Arc<Security>,
    ) -> Self {
        let cluster_id = topology.borrow().cluster_id.as_str().into();
        Self { cluster_id, timeouts, security, entries: watch::Sender::default(), topology }
    }

    /// Returns the connection to an address, if it is open.
    pub(super) fn get(&self, address: &str) -> Option<Connection> {
        self.entries.borrow().get(address)?.open().cloned()
    }

    /// Returns why the last dial of an address failed, if it did. A refusal is ignored during a redial, and after the
    /// token was replaced.
    pub(super) fn failure(&self, address: &str) -> Option<Cause> {
        let entries = self.entries.borrow();
        let entry = entries.get(address)?;
        let is_stale = entry.is_dialling || entry.renewals != self.security.renewals();
        entry.failure().filter(|cause| !(is_stale && cause.bars_connection())).cloned()
    }

    /// Dials an address in the background, unless it is connected or was dialled a moment ago.
    pub(super) fn dial(&self, address: &str) {
        self.dial_after(address, REDIAL_AFTER);
    }

    /// Whether the first dial of an address is in progress, and began less than `HEAD_START` ago.
    pub(super) fn has_head_start(&self, address: &str) -> bool {
        self.entries.borrow().get(address).and_then(Entry::head_start_end).is_some()
    }

    /// Waits as long as an address [has a head start](Self::has_head_start).
    pub(super) async fn wait_head_start(&self, address: &str) {
        let end = self.entries.borrow().get(address).and_then(Entry::head_start_end);
        self.wait_dialled(address, end).await;
    }

    /// Returns the connection to an address. Dials if need be, and waits for that unless the last dial timed out.
    pub(super) async fn reach(&self, address: &str) -> Option<Connection> {
        self.dial_after(address, Duration::ZERO);
        let end = {
            let entries = self.entries.borrow();
            let promising = entries.get(address).filter(|entry| !entry.was_silent);
            promising.map(|entry| entry.dialled_at + self.timeouts.connect)
        };
        self.wait_dialled(address, end).await;
        self.get(address)
    }

    /// Records the result of a dial that began at `dialled_at`.
    pub(super) fn record(&self, address: &str, outcome: Result<Connection, Cause>, dialled_at: Instant) {
        let mut is_news = outcome.is_ok();
        let was_silent = outcome.is_err() && dialled_at.elapsed() >= self.timeouts.connect.min(HEAD_START);
        self.entries.send_modify(|entries| {
            let renewals = entries.get(address).map_or(0, |entry| entry.renewals);
            let (outcome, ended_at) = (Some(outcome), Instant::now());
            let entry = Entry { outcome, was_silent, is_dialling: false, dialled_at, ended_at, renewals };
            let before = entries.insert(address.to_owned(), entry);
            is_news |= before.is_some_and(|before| before.head_start_end().is_some());
        });
        self.topology.send_if_modified(|_| is_news);
    }

    /// Removes unused addresses once the pool has `ADDRESSES_MAX` entries.
    pub(super) fn prune(&self, in_use: impl FnOnce() -> Vec<String>) {
        if self.entries.borrow().len() >= ADDRESSES_MAX {
            let in_use = in_use();
            self.entries.send_modify(|entries| entries.retain(|address, _| in_use.contains(address)));
        }
    }

    /// Fails if the view from the node at `address` is of another cluster.
    pub(super) fn check_cluster(&self, address: &str, view: &Topology) -> Result<(), Cause> {
        if *view.cluster_id == *self.cluster_id {
            return Ok(());
        }
        let sentence = format!(
            "{address} belongs to cluster {:?}, and this client to cluster {:?}; if the cluster was formed anew, \
             connect again",
            view.cluster_id, self.cluster_id
        );
        Err(Cause::new(Code::FailedPrecondition, Reason::WrongCluster, sentence))
    }

    fn dial_after(&self, address: &str, pause: Duration) {
        let (dialled_at, renewals) = (Instant::now(), self.security.renewals());
        let is_due = self.entries.send_if_modified(|entries| match entries.get_mut(address) {
            Some(entry) => {
                let is_barred =
                    entry.failure().is_some_and(Cause::bars_connection) && entry.renewals == renewals;
                let due_at =
                    if is_barred { entry.ended_at + REDIAL_BARRED_AFTER } else { entry.dialled_at + pause };
                let is_due = !entry.is_dialling && entry.open().is_none() && due_at <= dialled_at;
                if is_due {
                    (entry.is_dialling, entry.dialled_at, entry.renewals) = (true, dialled_at, renewals);
                }
                is_due
            }
            None => {
                let first = Entry {
                    outcome: None,
                    was_silent: false,
                    is_dialling: true,
                    dialled_at,
                    ended_at: dialled_at,
                    renewals,
                };
                entries.insert(address.to_owned(), first);
                true
            }
        });
        if is_due {
            let (pool, address) = (self.clone(), address.to_owned());
            tokio::spawn(async move { pool.record(&address, pool.open(&address).await, dialled_at) });
        }
    }

    async fn open(&self, address: &str) -> Result<Connection, Cause> {
        let opened = Connection::open(address, self.timeouts, &self.security).await;
        let checked = opened.and_then(|(connection, view)| {
            self.check_cluster(address, &view)?;
            // The cluster has already reached the level, so this node is only lagging.
            let is_behind = |cause: Cause| Cause::unavailable(cause.message);
            self.security.check_level(address, view.feature_level).map_err(is_behind)?;
            Ok(connection)
        });
        checked.inspect_err(|cause| {
            let known = self.entries.borrow().get(address).and_then(Entry::failure).map(|known| known.reason);
            if (cause.bars_connection() || cause.reason == Reason::WrongCluster)
                && known != Some(cause.reason)
            {
                tracing::warn!(%cause, "an address is not used");
            }
        })
    }

    async fn wait_dialled(&self, address: &str, until: Option<Instant>) {
        let Some(until) = until else { return };
        let mut entries = self.entries.subscribe();
        let dialled = entries.wait_for(|entries| entries.get(address).is_none_or(|entry| !entry.is_dialling));
        // The entry shows whether the dial ended in time, and its result.
        let _ = time::timeout_at(until, dialled).await;
    }
}

impl Entry {
    fn open(&self) -> Option<&Connection> {
        self.outcome.as_ref()?.as_ref().ok().filter(|connection| connection.is_open())
    }

    fn failure(&self) -> Option<&Cause> {
        self.outcome.as_ref()?.as_ref().err()
    }

    fn head_start_end(&self) -> Option<Instant> {
        Some(self.dialled_at + HEAD_START).filter(|end| self.outcome.is_none() && Instant::now() < *end)
    }
}
