//! Limits the connections of a gRPC listener, and keeps a reserve for peers that clients cannot use up.
//!
//! A new connection does not say whose it is. So one that has yet to authenticate, or that finds the limit reached, is
//! served as pending: for a short time, and with little read from it. Its calls may earn it a slot. A call of a peer
//! moves it into the reserve, in which no client is served.

use std::{
    sync::{
        Arc, MutexGuard, Once,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use skein_node_env::{lock::Mutex, net::ConnectionInfo, tasks, telemetry::LogLimit};
use skein_node_service::{connection_stats::ConnectionStats, listener::ShedWatch};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;

use super::pending::Pending;

/// How long a connection stays open when no more is read from it and all its calls have been answered: time for the
/// client to read why they were refused. Further calls on it would hang.
const STALLED_FOR: Duration = Duration::from_secs(1);

/// A number of connections that may be open at a time. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct ConnectionLimit(Arc<Semaphore>);

/// The slots that one listener has for connections. Clones share them.
#[derive(Clone)]
pub(super) struct Slots {
    /// For any connection; used in this order.
    limits: Arc<[ConnectionLimit]>,
    peers: Option<ConnectionLimit>,
    warnings: LogLimit,
    shedding: Option<Arc<ShedWatch>>,
}

/// One connection's claim on its listener's capacity. Its calls decide whether it gets a slot.
pub(super) struct ConnectionClaim {
    state: Mutex<AdmissionState>,
    slots: Slots,
    /// Whether only an authenticated call earns it a slot.
    needs_authentication: bool,
    /// Cancelled once it is no longer pending.
    admitted: CancellationToken,
    /// Cancelled once all that is allowed while it is pending has been read.
    stalled: CancellationToken,
    /// Of its time as pending: the calls that have no answer yet, and all calls that needed no login.
    open_calls: AtomicUsize,
    public_calls: AtomicUsize,
    first_client_call: Once,
    stats: Arc<ConnectionStats>,
}

/// A call on a pending connection, until it is answered.
pub(super) struct PendingCall(Arc<ConnectionClaim>);

enum AdmissionState {
    Pending {
        _pending: Pending,
    },
    Peer {
        _permit: OwnedSemaphorePermit,
    },
    Regular {
        _permit: OwnedSemaphorePermit,
    },
    /// The connection has ended. Its requests may outlive it.
    Nothing,
}

impl ConnectionLimit {
    pub(super) fn new(count: usize) -> Self {
        Self(Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS))))
    }

    pub(super) fn raise_by(&self, count: usize) {
        self.0.add_permits(count);
    }

    pub(super) fn free_count(&self) -> usize {
        self.0.available_permits()
    }

    fn try_take(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).try_acquire_owned().ok()
    }
}

impl Slots {
    pub(super) fn new(limits: impl Into<Arc<[ConnectionLimit]>>) -> Self {
        Self { limits: limits.into(), peers: None, warnings: LogLimit::default(), shedding: None }
    }

    /// Closes clients' connections when the node begins to shed them. A load balancer then chooses another node.
    pub(super) fn with_shedding(self, shedding: &Arc<ShedWatch>) -> Self {
        Self { shedding: Some(Arc::clone(shedding)), ..self }
    }

    /// Adds slots for connections of peers.
    pub(super) fn with_peer_reserve(self, reserve: ConnectionLimit) -> Self {
        Self { peers: Some(reserve), ..self }
    }

    pub(super) const fn has_peer_reserve(&self) -> bool {
        self.peers.is_some()
    }

    /// Admits a connection at once, if a regular slot is free.
    pub(super) fn try_admit(&self) -> Option<ConnectionClaim> {
        let admission = self.admission(self.take_regular()?, false);
        admission.admitted.cancel();
        Some(admission)
    }

    pub(super) fn pending(&self, pending: Pending, needs_authentication: bool) -> ConnectionClaim {
        self.admission(AdmissionState::Pending { _pending: pending }, needs_authentication)
    }

    fn admission(&self, state: AdmissionState, needs_authentication: bool) -> ConnectionClaim {
        ConnectionClaim {
            state: Mutex::new(state),
            slots: self.clone(),
            needs_authentication,
            admitted: CancellationToken::new(),
            stalled: CancellationToken::new(),
            open_calls: AtomicUsize::new(0),
            public_calls: AtomicUsize::new(0),
            first_client_call: Once::new(),
            stats: Arc::default(),
        }
    }

    fn take_regular(&self) -> Option<AdmissionState> {
        let permit = self.limits.iter().find_map(ConnectionLimit::try_take);
        if permit.is_none() && self.warnings.allows() {
            tracing::warn!(
                "too many connections: new clients are refused; see that clients close theirs, or raise \
                 limits.connections_max and the limit of open files (ulimit -Hn)"
            );
        }
        permit.map(|permit| AdmissionState::Regular { _permit: permit })
    }
}

impl ConnectionClaim {
    /// Moves a pending connection into the reserve for peers or, if that is full, into a regular slot.
    pub(super) fn admit_peer(&self) {
        let mut state = self.state();
        if !matches!(*state, AdmissionState::Pending { .. }) {
            return;
        }
        let reserved = self.slots.peers.as_ref().and_then(ConnectionLimit::try_take);
        let reserved = reserved.map(|permit| AdmissionState::Peer { _permit: permit });
        if let Some(slot) = reserved.or_else(|| self.slots.take_regular()) {
            *state = slot;
            self.admitted.cancel();
        }
    }

    /// Returns whether the connection may serve a client: it has a regular slot, or one is free. It takes that slot,
    /// unless it has yet to authenticate.
    pub(super) fn admit_client(&self, connection: &ConnectionInfo) -> bool {
        self.first_client_call.call_once(|| self.close_when_shed(connection));
        let mut state = self.state();
        match *state {
            AdmissionState::Regular { .. } => return true,
            AdmissionState::Nothing => return false,
            AdmissionState::Pending { .. } | AdmissionState::Peer { .. } => {}
        }
        let Some(slot) = self.slots.take_regular() else { return false };
        if !self.needs_authentication || connection.authenticated.is_cancelled() {
            *state = slot;
            self.admitted.cancel();
        }
        true
    }

    fn close_when_shed(&self, connection: &ConnectionInfo) {
        let Some(shedding) = self.slots.shedding.clone() else { return };
        let (closed, host) = (connection.closed.clone(), connection.remote_addr.ip());
        let stats = Arc::clone(&self.stats);
        tasks::spawn(async move {
            if closed.run_until_cancelled(shedding.wait_next(host)).await.is_some() {
                stats.dismiss("the node is sick");
                closed.cancel();
            }
        });
    }

    pub(super) const fn stats(&self) -> &Arc<ConnectionStats> {
        &self.stats
    }

    /// Counts a call as open, if the connection is pending.
    pub(super) fn begin_call(self: &Arc<Self>) -> Option<PendingCall> {
        (!self.admitted.is_cancelled()).then(|| {
            self.open_calls.fetch_add(1, Ordering::Relaxed);
            PendingCall(Arc::clone(self))
        })
    }

    /// Returns the token that is cancelled once the connection is no longer pending.
    pub(super) const fn admitted(&self) -> &CancellationToken {
        &self.admitted
    }

    /// Notes that no more is read from the connection while it is pending.
    pub(super) fn stall(&self) {
        self.stalled.cancel();
    }

    pub(super) fn release(&self) {
        *self.state() = AdmissionState::Nothing;
    }

    /// Gives the connection a slot once it has authenticated, and closes it if it has none by the deadline.
    pub(super) async fn supervise(&self, connection: &ConnectionInfo, deadline: Instant) {
        let authenticated = async {
            connection.authenticated.cancelled().await;
            if !self.admitted.is_cancelled() {
                self.admit_client(connection);
            }
            std::future::pending::<()>().await;
        };
        let stalled = async {
            self.stalled.cancelled().await;
            let mut was_idle = false;
            while !was_idle {
                was_idle = self.open_calls.load(Ordering::Relaxed) == 0;
                time::sleep(STALLED_FOR).await;
            }
        };
        tokio::select! {
            biased;
            () = authenticated => {}
            () = self.admitted.cancelled() => {}
            () = connection.closed.cancelled() => {}
            () = time::sleep_until(deadline) => connection.closed.cancel(),
            () = stalled => connection.closed.cancel(),
        }
    }

    fn state(&self) -> MutexGuard<'_, AdmissionState> {
        self.state.lock()
    }
}

impl PendingCall {
    /// Counts this call as one that needs no login, and returns how many the connection has made.
    pub(super) fn count_public(&self) -> usize {
        self.0.public_calls.fetch_add(1, Ordering::Relaxed) + 1
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        self.0.open_calls.fetch_sub(1, Ordering::Relaxed);
    }
}
