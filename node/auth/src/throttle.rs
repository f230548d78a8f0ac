//! Counts failed logins, and says how long the next attempt must wait.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use super::cache::Cache;

/// The first wait. It doubles with each further failure.
const WAIT_FIRST: Duration = Duration::from_secs(1);

/// The longest backoff. It bounds a legitimate client's wait after a bad client at its address has stopped.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The doublings that reach [`WAIT_MAX`]. Failures beyond them are not counted.
const DOUBLINGS_MAX: u32 = 6;

/// One failure is forgiven in this time, so that occasional typing errors never add up.
const FORGIVE_EVERY: Duration = WAIT_MAX;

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
}

#[derive(Clone, Copy)]
struct Failures {
    /// A leaky bucket: each failure moves this on by [`FORGIVE_EVERY`].
    all_forgiven_at: Duration,
    refused_until: Duration,
    /// When the last failure counts as made. In the future if that attempt was made ahead of its turn.
    counted_at: Duration,
}

/// When an attempt may be verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    /// Once the wait is over.
    Regular,
    /// During the wait. If it fails, it has used up the turn at the end of the wait, so guesses come no more often.
    Ahead,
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
    pub(super) const fn new(threshold: u32) -> Self {
        Self { failures: Cache::new(KEYS_MAX), threshold }
    }

    /// Returns how long attempts are still refused; zero if they are not.
    pub(super) fn wait(&mut self, key: &K, now: Duration) -> Duration {
        self.wait_for(Turn::Regular, key, now)
    }

    /// Like [`Self::wait`], for either kind of turn.
    pub(super) fn wait_for(&mut self, turn: Turn, key: &K, now: Duration) -> Duration {
        let until = self.failures.get(key).map(|failures| match turn {
            Turn::Regular => failures.refused_until,
            Turn::Ahead => failures.counted_at,
        });
        until.unwrap_or_default().saturating_sub(now)
    }

    /// Counts a failure at the time of the turn that it has used.
    pub(super) fn count_failure_in(&mut self, turn: Turn, key: K, now: Duration) {
        let ahead_by = match turn {
            Turn::Ahead => self.wait(&key, now),
            // A hash may end after another attempt has gone ahead.
            Turn::Regular => self.wait_for(Turn::Ahead, &key, now),
        };
        self.count_failure(key, now + ahead_by);
    }

    fn count_failure(&mut self, key: K, now: Duration) {
        let earlier = self.failures.get(&key).map(|failures| failures.all_forgiven_at.saturating_sub(now));
        let level = earlier.unwrap_or_default() + FORGIVE_EVERY;
        let level = level.min(FORGIVE_EVERY * (self.threshold + DOUBLINGS_MAX));
        let count = level.div_duration_f64(FORGIVE_EVERY).ceil() as u32;
        let wait = match count.checked_sub(self.threshold) {
            Some(doublings) => (WAIT_FIRST * (1 << doublings)).min(WAIT_MAX),
            None => Duration::ZERO,
        };
        self.failures.insert(
            key,
            Failures { all_forgiven_at: now + level, refused_until: now + wait, counted_at: now },
        );
    }

    pub(super) fn forgive(&mut self, key: &K) {
        self.failures.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_a_minute_which_leaves_one_guess_a_minute() {
        let (mut throttle, mut now, mut waits) = (Throttle::new(3), Duration::ZERO, Vec::new());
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
    fn failing_ahead_of_each_turn_gains_one_guess_in_all() {
        let guesses_in_an_hour = |turn| {
            let (mut throttle, mut count) = (Throttle::new(3), 0);
            for now in (0..3_600).map(Duration::from_secs) {
                while throttle.wait_for(turn, &(), now).is_zero() {
                    throttle.count_failure_in(turn, (), now);
                    count += 1;
                }
            }
            count
        };
        assert_eq!(guesses_in_an_hour(Turn::Ahead), guesses_in_an_hour(Turn::Regular) + 1);
    }

    #[test]
    fn occasional_failures_never_add_up_and_a_burst_is_forgiven() {
        let (mut throttle, mut now) = (Throttle::new(3), Duration::ZERO);
        (0..1_000).for_each(|_| throttle.count_failure((), now));
        now += FORGIVE_EVERY * (3 + DOUBLINGS_MAX);
        for _ in 0..100 {
            throttle.count_failure((), now);
            assert_eq!(throttle.wait(&(), now), Duration::ZERO);
            now += FORGIVE_EVERY;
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
