//! Limits the connections of a listener, and keeps a reserve for peers that clients cannot use up.
//!
//! A new connection does not say whose it is. So when the limit is reached, it is still accepted, on probation. A call
//! of a peer moves it into the reserve; without one it is closed after [`PROBATION`], or sooner if newer connections
//! need its slot. Clients are served neither on probation nor in the reserve.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;

use crate::tasks;

/// How long a connection may stay on probation. A peer connects because it has a call to make.
const PROBATION: Duration = Duration::from_secs(2);

/// How long a connection on probation is safe from newer ones: some round trips, so that a peer can make its call, and
/// a probe gets its greeting, while clients flood the listener.
const PROBATION_MIN: Duration = Duration::from_millis(20);

/// A number of connections that may be open at a time. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct ConnectionLimit(Arc<Semaphore>);

/// The slots that one listener has for connections.
pub(super) struct Slots {
    /// For any connection; used in this order.
    limits: Arc<[ConnectionLimit]>,
    reserve: Option<PeerReserve>,
}

struct PeerReserve {
    peers: ConnectionLimit,
    probation: ConnectionLimit,
    /// The connections on probation and when they were accepted, oldest first.
    on_probation: VecDeque<(Instant, Arc<Reservation>)>,
}

/// What a connection takes of its listener, until it is dropped.
pub(super) enum Slot {
    Regular { _permit: OwnedSemaphorePermit },
    Reserved(Arc<Reservation>),
}

/// The slot of a connection that was accepted beyond the limit. Its calls decide what becomes of it.
pub(super) struct Reservation {
    /// `None` once the connection has ended: its requests may outlive it.
    held: Mutex<Option<(Kind, OwnedSemaphorePermit)>>,
    limits: Arc<[ConnectionLimit]>,
    peers: ConnectionLimit,
    closed: CancellationToken,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Probation,
    Peer,
    Regular,
}

impl ConnectionLimit {
    pub(super) fn new(count: usize) -> Self {
        Self(Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS))))
    }

    fn try_take(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).try_acquire_owned().ok()
    }
}

impl Slots {
    pub(super) fn new(limits: impl Into<Arc<[ConnectionLimit]>>) -> Self {
        Self { limits: limits.into(), reserve: None }
    }

    /// Adds slots for `count` connections of peers, and for as many on probation.
    pub(super) fn with_peer_reserve(self, count: usize) -> Self {
        let (peers, probation) = (ConnectionLimit::new(count), ConnectionLimit::new(count));
        Self { reserve: Some(PeerReserve { peers, probation, on_probation: VecDeque::new() }), ..self }
    }

    /// Returns a slot for the connection that `closed` closes; `None` if it is refused.
    pub(super) async fn take(&mut self, closed: &CancellationToken) -> Option<Slot> {
        if let Some(permit) = self.limits.iter().find_map(ConnectionLimit::try_take) {
            return Some(Slot::Regular { _permit: permit });
        }
        let reserve = self.reserve.as_mut()?;
        let permit = reserve.free_probation_slot().await?;
        let reservation = Arc::new(Reservation {
            held: Mutex::new(Some((Kind::Probation, permit))),
            limits: Arc::clone(&self.limits),
            peers: reserve.peers.clone(),
            closed: closed.clone(),
        });
        reserve.on_probation.push_back((Instant::now(), Arc::clone(&reservation)));
        let timed = Arc::clone(&reservation);
        tasks::spawn(closed.clone().run_until_cancelled_owned(async move {
            time::sleep(PROBATION).await;
            timed.close_if_on_probation();
        }));
        Some(Slot::Reserved(reservation))
    }
}

impl PeerReserve {
    /// Returns a slot on probation, for which it closes the oldest connection there if it has to.
    async fn free_probation_slot(&mut self) -> Option<OwnedSemaphorePermit> {
        self.on_probation.retain(|(_, reservation)| reservation.is_on_probation());
        let evict_oldest = async {
            if let Some((since, oldest)) = self.on_probation.front() {
                time::sleep_until(*since + PROBATION_MIN).await;
                oldest.close_if_on_probation();
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            permit = Arc::clone(&self.probation.0).acquire_owned() => permit.ok(),
            never = evict_oldest => never,
        }
    }
}

impl Slot {
    pub(super) fn reservation(&self) -> Option<Arc<Reservation>> {
        match self {
            Self::Regular { .. } => None,
            Self::Reserved(reservation) => Some(Arc::clone(reservation)),
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Self::Reserved(reservation) = self {
            *reservation.held() = None;
        }
    }
}

impl Reservation {
    /// Moves a connection on probation into the reserve for peers, unless that is full.
    pub(super) fn admit_peer(&self) {
        if let Some(held @ (Kind::Probation, _)) = &mut *self.held()
            && let Some(permit) = self.peers.try_take()
        {
            *held = (Kind::Peer, permit);
        }
    }

    /// Returns whether the connection may serve a client: it takes a regular slot if one has become free.
    pub(super) fn admit_client(&self) -> bool {
        let mut held = self.held();
        let Some(held) = &mut *held else { return false };
        if held.0 != Kind::Regular {
            let Some(permit) = self.limits.iter().find_map(ConnectionLimit::try_take) else { return false };
            *held = (Kind::Regular, permit);
        }
        true
    }

    fn is_on_probation(&self) -> bool {
        matches!(*self.held(), Some((Kind::Probation, _)))
    }

    fn close_if_on_probation(&self) {
        if self.is_on_probation() {
            self.closed.cancel();
        }
    }

    fn held(&self) -> MutexGuard<'_, Option<(Kind, OwnedSemaphorePermit)>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes a slot, which is released when its token is cancelled, as a connection's is.
    async fn connect(slots: &mut Slots) -> (CancellationToken, Option<Arc<Reservation>>) {
        let closed = CancellationToken::new();
        let slot = slots.take(&closed).await.unwrap();
        let (reservation, cancelled) = (slot.reservation(), closed.clone().cancelled_owned());
        tasks::spawn(async move {
            cancelled.await;
            drop(slot);
        });
        (closed, reservation)
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_keeps_its_connection_however_many_clients_come() {
        let mut slots = Slots::new([ConnectionLimit::new(1)]).with_peer_reserve(2);
        let (client, reservation) = connect(&mut slots).await;
        assert!(reservation.is_none());
        let mut flood = Vec::new();
        for _ in 0..5 {
            flood.push(connect(&mut slots).await.0);
        }
        let (peer, reservation) = connect(&mut slots).await;
        let reservation = reservation.unwrap();
        reservation.admit_peer();
        assert!(!reservation.admit_client(), "the reserve serves no clients");
        for _ in 0..5 {
            flood.push(connect(&mut slots).await.0);
        }
        let open = || (0..flood.len()).filter(|at| !flood[*at].is_cancelled()).collect::<Vec<_>>();
        assert_eq!(open(), [8, 9], "the newest are on probation");
        time::sleep(2 * PROBATION).await;
        assert!(open().is_empty() && !peer.is_cancelled() && !client.is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn the_reserve_is_bounded_and_a_client_on_probation_gets_a_slot_that_becomes_free() {
        let mut slots = Slots::new([ConnectionLimit::new(1)]).with_peer_reserve(1);
        let (first, _) = connect(&mut slots).await;
        let mut peers = Vec::new();
        for _ in 0..2 {
            let (closed, reservation) = connect(&mut slots).await;
            reservation.unwrap().admit_peer();
            peers.push(closed);
        }
        let (second, reservation) = connect(&mut slots).await;
        let reservation = reservation.unwrap();
        assert!(!peers[0].is_cancelled() && peers[1].is_cancelled() && !reservation.admit_client());
        first.cancel();
        time::sleep(PROBATION / 2).await;
        assert!(reservation.admit_client());
        time::sleep(PROBATION).await;
        assert!(!second.is_cancelled());
    }
}
