//! Bounds the memory of messages on their way to consumers, from before they are read until they are written to the
//! socket.
//!
//! Bytes that a transport has taken cannot be taken back. So when the budget is used up, the clients that have left a
//! response unread for longest are evicted: otherwise they could starve all others.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use skein_node_env::{lock::Mutex, telemetry::profile::Held};
use tokio::{
    sync::Notify,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;

use crate::{Error, RequestContext, errors};

/// A response up to this size does not queue behind larger ones, and has an eighth of the budget kept for it.
const SMALL_BYTES: usize = 16 << 10;

/// How long a response may stay unread before its client can be evicted.
const GRACE: Duration = Duration::from_secs(1);

/// How often the first waiter looks for clients to evict.
const EVICT_EVERY: Duration = Duration::from_millis(20);

/// How long a response waits for memory before its call is refused.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Unread responses are spread over this many locks, so that threads seldom meet.
const STRIPES: u64 = 16;

/// The node's budget for deliveries. Cheap to clone.
#[derive(Clone)]
pub struct DeliveryBudget(Arc<Budget>);

#[derive(Default)]
struct Budget {
    bytes_max: usize,
    used_bytes: AtomicUsize,
    /// The responses that transports hold, by rising ids.
    unread: [Mutex<BTreeMap<u64, UnreadResponse>>; STRIPES as usize],
    next_id: AtomicU64,
    evicted_total: AtomicU64,
    /// Held by the first waiter; the others queue for it in order.
    turn: tokio::sync::Mutex<()>,
    /// Each waiter holds a clone. Threads that tried `turn` instead would take each other for waiters, and queue up.
    waiters: Arc<()>,
    freed: Notify,
}

struct UnreadResponse {
    since: Instant,
    bytes: usize,
    evict: CancellationToken,
}

/// Bytes taken from the budget until this is dropped.
pub struct Reservation {
    budget: DeliveryBudget,
    bytes: usize,
    unread_id: Option<u64>,
}

/// Keeps a response's bytes counted. A listener drops it once it has written them.
#[derive(Clone, Default)]
pub struct Charge(Option<Arc<Reservation>>);

/// A response with messages, and its charge against the delivery budget.
pub struct Charged<T> {
    /// The response.
    pub response: T,
    /// Its share of the budget.
    pub charge: Charge,
}

impl DeliveryBudget {
    #[doc(hidden)]
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Budget { bytes_max, ..Budget::default() }))
    }

    /// Returns the budget, in bytes.
    pub fn bytes_max(&self) -> usize {
        self.0.bytes_max
    }

    /// Returns the bytes in use.
    pub fn used_bytes(&self) -> usize {
        self.0.used_bytes.load(Relaxed)
    }

    /// Returns how many clients were evicted.
    pub fn evicted_total(&self) -> u64 {
        self.0.evicted_total.load(Relaxed)
    }

    /// Takes bytes for a response, and waits for them if necessary.
    #[doc(hidden)]
    pub async fn reserve(&self, bytes: usize) -> Result<Reservation, Error> {
        let (bytes, is_small) = (bytes.min(self.0.bytes_max / 2), bytes <= SMALL_BYTES);
        let limit = if is_small { self.0.bytes_max } else { self.0.bytes_max - self.0.bytes_max / 8 };
        let is_first = is_small || Arc::strong_count(&self.0.waiters) == 1;
        if let Some(reservation) = is_first.then(|| self.take(bytes, limit)).flatten() {
            return Ok(reservation);
        }
        let reserved = time::timeout(WAIT_MAX, Box::pin(self.wait_for(bytes, limit))).await;
        reserved.map_err(|_| errors::deliveries_over_budget(self.0.bytes_max, WAIT_MAX))
    }

    /// Takes bytes that a reader can do without, such as read-ahead. These get a quarter of the budget at most.
    #[doc(hidden)]
    pub fn reserve_spare(&self, bytes: usize) -> Option<Reservation> {
        self.take(bytes, self.0.bytes_max / 4)
    }

    async fn wait_for(&self, bytes: usize, limit: usize) -> Reservation {
        let _waiter = Arc::clone(&self.0.waiters);
        let _turn = self.0.turn.lock().await;
        let mut evictions = time::interval(EVICT_EVERY);
        evictions.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
        loop {
            let freed = self.0.freed.notified();
            if let Some(reservation) = self.take(bytes, limit) {
                return reservation;
            }
            tokio::select! {
                biased;
                _ = evictions.tick() => self.evict_down_to(limit - bytes),
                () = freed => {}
            }
        }
    }

    fn take(&self, bytes: usize, limit: usize) -> Option<Reservation> {
        let add = |used: usize| Some(used + bytes).filter(|sum| *sum <= limit);
        self.0.used_bytes.fetch_update(Relaxed, Relaxed, add).ok()?;
        Some(Reservation { budget: self.clone(), bytes, unread_id: None })
    }

    fn evict_down_to(&self, target_bytes: usize) {
        let mut excess = self.used_bytes().saturating_sub(target_bytes);
        while excess > 0
            && let Some(UnreadResponse { bytes, evict, .. }) = self.take_overdue()
        {
            excess = excess.saturating_sub(bytes);
            if evict.is_cancelled() {
                continue;
            }
            let total = self.0.evicted_total.fetch_add(1, Relaxed) + 1;
            evict.cancel();
            if total.is_power_of_two() {
                tracing::warn!(
                    total,
                    "evicted a client that does not read its messages, because limits.delivery_bytes_max is used up"
                );
            }
        }
    }

    /// Removes the oldest unread response, if its grace is over.
    fn take_overdue(&self) -> Option<UnreadResponse> {
        let first_of = |stripe| self.unread(stripe).first_key_value().map(|(id, first)| (*id, first.since));
        let (id, _) =
            (0..STRIPES).filter_map(first_of).min().filter(|(_, since)| since.elapsed() >= GRACE)?;
        self.unread(id).remove(&id)
    }

    /// Locks the stripe that has this id.
    fn unread(&self, id: u64) -> Held<'_, BTreeMap<u64, UnreadResponse>> {
        let stripe = &self.0.unread[(id % STRIPES) as usize];
        Held::new("unread responses", stripe.lock())
    }
}

impl Reservation {
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes more bytes that a reader can do without, unless over half of the budget would then be in use.
    #[doc(hidden)]
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        if bytes == 0 {
            return true;
        }
        let Some(mut more) = self.budget.take(bytes, self.budget.bytes_max() / 2) else { return false };
        self.bytes += std::mem::take(&mut more.bytes);
        true
    }

    /// Corrects the estimate to the real size of a response that goes to its client now. From here on, the client
    /// answers for the bytes.
    pub fn hand_over(mut self, bytes: usize, context: &RequestContext) -> Charge {
        // The sum wraps around if the estimate was too high.
        self.budget.0.used_bytes.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
        self.bytes = bytes;
        if let Some(evict) = context.evict.clone() {
            let (id, since) = (self.budget.0.next_id.fetch_add(1, Relaxed), Instant::now());
            self.budget.unread(id).insert(id, UnreadResponse { since, bytes, evict });
            self.unread_id = Some(id);
        }
        Charge(Some(Arc::new(self)))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(id) = self.unread_id {
            self.budget.unread(id).remove(&id);
        }
        self.budget.0.used_bytes.fetch_sub(self.bytes, Relaxed);
        self.budget.0.freed.notify_one();
    }
}

impl Charge {
    /// Returns the encoded response as bytes that stay counted until their last slice is dropped.
    #[must_use]
    pub fn attach(self, encoded: Vec<u8>) -> Bytes {
        struct ChargedBuffer {
            encoded: Vec<u8>,
            _reservation: Arc<Reservation>,
        }
        impl AsRef<[u8]> for ChargedBuffer {
            fn as_ref(&self) -> &[u8] {
                &self.encoded
            }
        }
        match self.0 {
            Some(reservation) => Bytes::from_owner(ChargedBuffer { encoded, _reservation: reservation }),
            None => encoded.into(),
        }
    }
}

impl<T> Charged<T> {
    /// Wraps a response without messages.
    #[doc(hidden)]
    pub fn free(response: T) -> Self {
        Self { response, charge: Charge::default() }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use skein_proto::schema::node::Reason;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns a client that holds a response, and the token that evicts it.
    async fn unread(budget: &DeliveryBudget, bytes: usize) -> (Bytes, CancellationToken) {
        let evict = CancellationToken::new();
        let context = RequestContext { evict: Some(evict.clone()), ..RequestContext::internal() };
        (budget.reserve(bytes).await.unwrap().hand_over(bytes, &context).attach(vec![0; 8]), evict)
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_count_until_the_transport_drops_the_last_of_them() {
        let budget = DeliveryBudget::new(8 * MIB);
        let (response, _) = unread(&budget, MIB).await;
        let unwritten = response.slice(4..);
        drop(response);
        assert_eq!(budget.used_bytes(), MIB);
        drop(unwritten);
        assert_eq!((budget.used_bytes(), budget.unread(0).len()), (0, 0));
    }

    #[tokio::test]
    async fn a_reservation_grows_only_within_half_of_the_budget() {
        let budget = DeliveryBudget::new(8 * MIB);
        let mut reservation = budget.reserve(3 * MIB).await.unwrap();
        assert_eq!([MIB, 1].map(|bytes| reservation.try_grow(bytes)), [true, false]);
        assert_eq!(budget.used_bytes(), 4 * MIB);
        drop(reservation);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[tokio::test]
    async fn the_real_size_replaces_a_higher_or_lower_estimate() {
        let budget = DeliveryBudget::new(8 * MIB);
        for bytes in [10, 1_000] {
            let _charge = budget.reserve(100).await.unwrap().hand_over(bytes, &RequestContext::internal());
            assert_eq!(budget.used_bytes(), bytes);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_evicts_only_the_oldest_client_and_only_after_its_grace() {
        let budget = DeliveryBudget::new(8 * MIB);
        // The oldest response gets the last stripe, and the newer one the first.
        for _ in 1..STRIPES {
            drop(unread(&budget, 1).await);
        }
        let began = Instant::now();
        let (oldest, evict_oldest) = unread(&budget, 4 * MIB).await;
        let (_newer, evict_newer) = unread(&budget, 3 * MIB).await;
        let transport = async {
            evict_oldest.cancelled().await;
            drop(oldest);
        };
        let (reserved, ()) = tokio::join!(budget.reserve(MIB), transport);
        assert_eq!(reserved.map(|reserved| reserved.bytes()), Ok(MIB));
        assert!(began.elapsed() >= GRACE && !evict_newer.is_cancelled());
        assert_eq!(budget.evicted_total(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn small_responses_pass_large_ones_that_wait_and_these_are_refused_in_the_end() {
        let budget = DeliveryBudget::new(8 * MIB);
        let _being_read = (budget.reserve(4 * MIB).await.unwrap(), budget.reserve(3 * MIB).await.unwrap());
        let mut large = Box::pin(budget.reserve(MIB));
        assert!((&mut large).now_or_never().is_none());
        let small: Vec<_> = std::iter::from_fn(|| budget.reserve(SMALL_BYTES).now_or_never()).collect();
        assert_eq!((small.len(), budget.used_bytes()), (MIB / SMALL_BYTES, 8 * MIB));
        assert!(budget.reserve_spare(1).is_none());
        assert_eq!(large.await.err().unwrap().reason_code(), Some(Reason::OverBudget));
    }
}
