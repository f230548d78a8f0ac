//! Counts failed logins, and says how long the next attempt must wait.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use super::cache::Cache;

/// The first wait. It doubles with each further failure.
const WAIT_FIRST: Duration = Duration::from_secs(1);

/// The doublings that reach a minute. Failures beyond them are not counted.
const DOUBLINGS_MAX: u32 = 6;

/// The keys that a throttle remembers: a few megabytes.
const KEYS_MAX: usize = 32_768;

/// Where a client is: an IPv4 address, or an IPv6 /64, since one host commonly has all of that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address(Option<IpAddr>);

/// Exponential backoff for each key. Times are those of the monotonic clock.
pub(super) struct Throttle<K> {
    failures: Cache<K, Failures>,
    /// The failure that causes the first wait.
    threshold: u32,
    /// The longest wait. One failure is forgiven in this time, so that occasional ones never add up.
    period: Duration,
}

#[derive(Clone, Copy)]
struct Failures {
    /// A leaky bucket: each failure moves this on by one period.
    all_forgiven_at: Duration,
    refused_until: Duration,
}

impl Address {
    pub(super) fn of(remote: Option<SocketAddr>) -> Self {
        Self(remote.map(|remote| match remote.ip().to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits((ip.to_bits() >> 64) << 64).into(),
            ip @ IpAddr::V4(_) => ip,
        }))
    }
}

impl<K: Ord + Copy> Throttle<K> {
    pub(super) const fn new(threshold: u32, period: Duration) -> Self {
        Self { failures: Cache::new(KEYS_MAX), threshold, period }
    }

    /// Returns how long attempts are still refused; zero if they are not.
    pub(super) fn wait(&mut self, key: &K, now: Duration) -> Duration {
        self.failures.get(key).map_or(Duration::ZERO, |failures| failures.refused_until.saturating_sub(now))
    }

    pub(super) fn count_failure(&mut self, key: K, now: Duration) {
        let earlier = self.failures.get(&key).map(|failures| failures.all_forgiven_at.saturating_sub(now));
        let level = earlier.unwrap_or_default() + self.period;
        let level = level.min(self.period * (self.threshold + DOUBLINGS_MAX));
        let count = level.as_nanos().div_ceil(self.period.as_nanos()) as u32;
        let wait = match count.checked_sub(self.threshold) {
            Some(doublings) => (WAIT_FIRST * (1 << doublings)).min(self.period),
            None => Duration::ZERO,
        };
        self.failures.insert(key, Failures { all_forgiven_at: now + level, refused_until: now + wait });
    }

    pub(super) fn forgive(&mut self, key: &K) {
        self.failures.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn waits_double_up_to_a_minute_which_leaves_one_guess_a_minute() {
        let (mut throttle, mut now, mut waits) = (Throttle::new(3, MINUTE), Duration::ZERO, Vec::new());
        while now < Duration::from_secs(3_600) {
            throttle.count_failure((), now);
            waits.push(throttle.wait(&(), now).as_secs());
            now += throttle.wait(&(), now);
        }
        assert_eq!(waits[..8], [0, 0, 1, 2, 4, 8, 16, 32]);
        assert_eq!(waits.iter().max(), Some(&60));
        assert!((60..=70).contains(&waits.len()), "{waits:?}");
    }

    #[test]
    fn occasional_failures_never_add_up_and_a_burst_is_forgiven() {
        let (mut throttle, mut now) = (Throttle::new(3, MINUTE), Duration::ZERO);
        (0..1_000).for_each(|_| throttle.count_failure((), now));
        now += MINUTE * (3 + DOUBLINGS_MAX);
        for _ in 0..100 {
            throttle.count_failure((), now);
            assert_eq!(throttle.wait(&(), now), Duration::ZERO);
            now += MINUTE;
        }
    }

    #[test]
    fn an_address_is_an_ipv4_address_or_an_ipv6_network() {
        let of = |remote: &str| Address::of(Some(remote.parse().unwrap()));
        assert_eq!(of("192.0.2.1:1"), of("[::ffff:192.0.2.1]:2"));
        assert_ne!(of("[::ffff:192.0.2.1]:1"), of("[::ffff:192.0.2.2]:1"));
        assert_eq!(of("[2001:db8:0:1::1]:1"), of("[2001:db8:0:1:ffff::2]:2"));
        assert_ne!(of("[2001:db8:0:1::1]:1"), of("[2001:db8:0:2::1]:1"));
    }
}
