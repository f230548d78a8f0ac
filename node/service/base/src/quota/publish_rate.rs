//! Slows publishers down to their quotas, with a token bucket for each user and namespace that has one.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future;
use skein_node_core::{
    batch,
    broker::{Access, Quota},
};
use skein_node_env::lock::Mutex;
use tokio::time::{self, Instant};

use super::Holder;

/// The burst allowance of a publisher that was idle, in seconds at its permitted rate.
const BURST_S: f64 = 1.0;

/// The longest sleep of a publisher that waits, after which it sees whether its quota has changed.
const SLEEP_MAX: Duration = Duration::from_millis(250);

/// A debt of more seconds than this is forgiven when more is charged. Each connection gets a request through before it
/// is paused, so many connections run it up, and their user must not have to pay for days.
const DEBT_MAX_S: f64 = 300.0;

/// The buckets of one node.
#[derive(Default)]
pub(super) struct PublishRates {
    buckets: Mutex<Buckets>,
    /// Whether there is any bucket. Without one, publishers take no lock.
    has_buckets: AtomicBool,
}

#[derive(Default)]
struct Buckets {
    /// The state that they were made from.
    access: Arc<Access>,
    by_holder: BTreeMap<Holder, Arc<Bucket>>,
}

struct Bucket {
    /// Publishers pass in the order in which they came.
    turn: tokio::sync::Mutex<()>,
    levels: Mutex<Levels>,
}

/// Messages and bytes. A batch may leave a debt, so no batch is too large for its rate.
struct Levels {
    /// 0 for no limit.
    per_s: [f64; 2],
    tokens: [f64; 2],
    at: Instant,
    /// The sums of all costs that were charged without waiting for a turn.
    charged: [f64; 2],
}

impl PublishRates {
    /// Takes over the quotas of a state. A changed quota starts with a full bucket.
    pub(super) fn update(&self, access: &Arc<Access>) {
        let mut buckets = lock(&self.buckets);
        if Arc::ptr_eq(&buckets.access, access) {
            return;
        }
        let users = access.users().map(|user| (Holder::User(user.id), user.quota));
        let namespaces =
            access.namespaces().map(|namespace| (Holder::Namespace(namespace.id), namespace.quota));
        let mut before = std::mem::take(&mut buckets.by_holder);
        for (holder, quota) in users.chain(namespaces).filter(|(_, quota)| rates(*quota) != [0.0; 2]) {
            let bucket = before.remove(&holder).unwrap_or_else(Bucket::unlimited);
            bucket.set_rates(rates(quota));
            buckets.by_holder.insert(holder, bucket);
        }
        // Publishers may still wait at these.
        before.values().for_each(|bucket| bucket.set_rates([0.0; 2]));
        buckets.access = Arc::clone(access);
        self.has_buckets.store(!buckets.by_holder.is_empty(), Ordering::Relaxed);
    }

    /// Waits for the debt of earlier batches, and then for up to `own_wait_max` for that of these.
    pub(super) async fn pass(
        &self,
        user: Option<Holder>,
        namespace: &str,
        batches: &[&[u8]],
        own_wait_max: Duration,
    ) {
        let costs = || {
            let messages = batches.iter().map(|batch| batch::encoded_messages(batch).count()).sum();
            [messages, batches.iter().map(|batch| batch.len()).sum()]
        };
        self.pass_costs(user, namespace, costs, own_wait_max).await;
    }

    /// Like [`Self::pass`], for so many messages and bytes. They are only counted if there is a quota.
    pub(super) async fn pass_costs(
        &self,
        user: Option<Holder>,
        namespace: &str,
        costs: impl Fn() -> [usize; 2],
        own_wait_max: Duration,
    ) {
        for bucket in self.buckets_of(user, namespace) {
            let costs = costs().map(|cost| cost as f64);
            let _turn = bucket.turn.lock().await;
            bucket.take_when_paid(costs).await;
            if !own_wait_max.is_zero() {
                let _ = time::timeout(own_wait_max, bucket.take_when_paid([0.0; 2])).await;
            }
        }
    }

    /// Takes the tokens for so many messages and bytes at once. Returns how long the debt then takes to pay off.
    pub(super) fn charge(&self, user: Option<Holder>, namespace: &str, costs: [usize; 2]) -> Duration {
        let buckets = self.buckets_of(user, namespace);
        buckets.iter().map(|bucket| bucket.charge(costs.map(|cost| cost as f64))).max().unwrap_or_default()
    }

    /// Waits until the present debt is paid off, or its quota changes.
    pub(super) async fn until_paid(&self, user: Option<Holder>, namespace: &str) {
        let buckets = self.buckets_of(user, namespace);
        future::join_all(buckets.iter().map(|bucket| bucket.take_when_paid([0.0; 2]))).await;
    }

    fn buckets_of(&self, user: Option<Holder>, namespace: &str) -> Vec<Arc<Bucket>> {
        if !self.has_buckets.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let Buckets { access, by_holder } = &*lock(&self.buckets);
        let namespace = access.namespace(namespace).map(|namespace| Holder::Namespace(namespace.id));
        [user, namespace].iter().flatten().filter_map(|holder| by_holder.get(holder)).cloned().collect()
    }
}

impl Bucket {
    fn unlimited() -> Arc<Self> {
        let levels = Levels { per_s: [0.0; 2], tokens: [0.0; 2], at: Instant::now(), charged: [0.0; 2] };
        Arc::new(Self { turn: tokio::sync::Mutex::default(), levels: Mutex::new(levels) })
    }

    fn set_rates(&self, per_s: [f64; 2]) {
        let mut levels = lock(&self.levels);
        if levels.per_s != per_s {
            *levels =
                Levels { per_s, tokens: per_s.map(|rate| rate * BURST_S), at: Instant::now(), ..*levels };
        }
    }

    /// Does not wait for what is charged meanwhile, or publishers that are charged would starve those that wait.
    async fn take_when_paid(&self, costs: [f64; 2]) {
        let charged = lock(&self.levels).charged;
        while let Some(wait) = self.take(costs, charged) {
            time::sleep(wait.min(SLEEP_MAX)).await;
        }
    }

    /// Takes the tokens, or returns how long the debt takes to pay off.
    fn take(&self, costs: [f64; 2], charged: [f64; 2]) -> Option<Duration> {
        let mut levels = lock(&self.levels);
        levels.refill();
        let debt_s = levels.debt_s(charged);
        if debt_s > 0.0 {
            // Timers have a resolution of a millisecond.
            return Some(Duration::from_secs_f64(debt_s.max(0.001)));
        }
        levels.tokens.iter_mut().zip(costs).for_each(|(tokens, cost)| *tokens -= cost);
        None
    }

    fn charge(&self, costs: [f64; 2]) -> Duration {
        let mut levels = lock(&self.levels);
        levels.refill();
        for (kind, cost) in costs.into_iter().enumerate() {
            levels.tokens[kind] = levels.tokens[kind].max(-levels.per_s[kind] * DEBT_MAX_S) - cost;
            levels.charged[kind] += cost;
        }
        Duration::from_secs_f64(levels.debt_s(levels.charged))
    }
}

impl Levels {
    fn refill(&mut self) {
        let elapsed_s = std::mem::replace(&mut self.at, Instant::now()).elapsed().as_secs_f64();
        for (tokens, rate) in self.tokens.iter_mut().zip(self.per_s) {
            *tokens = (*tokens + elapsed_s * rate).min(rate * BURST_S);
        }
    }

    /// Returns how long the debt takes to pay off, without the charges since their sums were `charged`.
    fn debt_s(&self, charged: [f64; 2]) -> f64 {
        let limited = (0..2).filter(|kind| self.per_s[*kind] > 0.0);
        let debt_s =
            |kind: usize| -(self.tokens[kind] + (self.charged[kind] - charged[kind])) / self.per_s[kind];
        limited.map(debt_s).filter(|debt_s| *debt_s > 0.0).fold(0.0, f64::max)
    }
}

const fn rates(quota: Quota) -> [f64; 2] {
    [quota.publish_messages_per_s as f64, quota.publish_bytes_per_s as f64]
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::User;
    use skein_proto::{ids::UserId, names::DEFAULT_NAMESPACE};

    use super::*;

    const APP: UserId = UserId::new(1);
    const OWN_WAIT_MAX: Duration = Duration::from_secs(10);

    fn with_quota(publish_messages_per_s: u64, publish_bytes_per_s: u64) -> Arc<Access> {
        let quota = Quota { publish_messages_per_s, publish_bytes_per_s, ..Quota::default() };
        Arc::new(Access::with_users([User { quota, ..User::new(APP, "app".to_owned()) }]))
    }

    /// Publishes batches of ten messages of 100 bytes each, and returns how many seconds that took.
    async fn publish(rates: &PublishRates, user: UserId, batch_count: usize) -> u64 {
        let (batch, began) = (batch::single(&[0; 98], &[]).repeat(10), Instant::now());
        for _ in 0..batch_count {
            rates.pass(Some(Holder::User(user)), DEFAULT_NAMESPACE, &[&batch], OWN_WAIT_MAX).await;
        }
        began.elapsed().as_secs_f64().round() as u64
    }

    #[tokio::test(start_paused = true)]
    async fn the_stricter_rate_holds_for_all_publishers_of_a_user_together() {
        for (messages_per_s, bytes_per_s) in [(100, 0), (0, 10_000), (100, 1 << 30), (1 << 30, 10_000)] {
            let rates = PublishRates::default();
            rates.update(&with_quota(messages_per_s, bytes_per_s));
            let (one, other) = tokio::join!(publish(&rates, APP, 55), publish(&rates, APP, 55));
            assert_eq!((one, other), (9, 10), "the first takes the burst, and then they take turns");
            assert_eq!(publish(&rates, UserId::new(2), 1_000).await, 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_above_the_rate_waits_for_itself_but_not_for_ever() {
        for (bytes_per_s, expected) in [(250, 3), (10, 10)] {
            let rates = PublishRates::default();
            rates.update(&with_quota(0, bytes_per_s));
            assert_eq!(publish(&rates, APP, 1).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_publisher_goes_on_when_the_quota_is_lifted() {
        let rates = PublishRates::default();
        rates.update(&with_quota(0, 1));
        let lift = async {
            time::sleep(Duration::from_secs(3)).await;
            rates.update(&with_quota(0, 0));
        };
        assert_eq!(tokio::join!(publish(&rates, APP, 5), lift).0, 3);
    }

    /// Charges 1,000 bytes, and returns the debt in seconds.
    fn charge(rates: &PublishRates) -> u64 {
        rates.charge(Some(Holder::User(APP)), DEFAULT_NAMESPACE, [1, 1_000]).as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_charge_waits_for_nothing_and_leaves_a_bounded_debt() {
        let rates = PublishRates::default();
        assert_eq!(charge(&rates), 0);
        rates.update(&with_quota(0, 10));
        assert_eq!([(); 6].map(|()| charge(&rates)), [99, 199, 299, 399, 400, 400]);
    }

    #[tokio::test(start_paused = true)]
    async fn publishers_that_are_charged_keep_the_rate_and_starve_none_that_waits() {
        let (rates, began) = (PublishRates::default(), Instant::now());
        rates.update(&with_quota(0, 1_000));
        let charged = async || {
            for _ in 0..50 {
                charge(&rates);
                rates.until_paid(Some(Holder::User(APP)), DEFAULT_NAMESPACE).await;
            }
        };
        let ((), (), waited_s) = tokio::join!(charged(), charged(), publish(&rates, APP, 3));
        assert!(waited_s < 20, "{waited_s} s");
        assert_eq!(began.elapsed().as_secs_f64().round() as u64, 102, "103,000 bytes, less the burst");
    }
}
