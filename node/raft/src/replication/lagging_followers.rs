//! Finds lagging followers that pin the log and fall further and further behind. They are abandoned, and get a
//! snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use skein_proto::ids::NodeId;

/// A follower that lacks more than is kept for it is abandoned if it lacks no less after this time. One that gains on
/// the log is waited for: it will catch up, and with less effort than a snapshot takes.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Followers that are still being sent entries which should be purged.
#[derive(Debug, Default)]
pub(crate) struct LaggingFollowers(BTreeMap<NodeId, LagSample>);

/// A follower's lag at one point in time.
#[derive(Debug, Clone, Copy)]
struct LagSample {
    at: Duration,
    bytes: u64,
    /// Its lag at the most recent check.
    last_bytes: u64,
}

impl LaggingFollowers {
    /// Records these followers' current lag, in bytes, and forgets all others. Returns the followers to abandon.
    pub(crate) fn note(&mut self, now: Duration, lacking: &BTreeMap<NodeId, u64>) -> BTreeSet<NodeId> {
        self.0.retain(|node, _| lacking.contains_key(node));
        let mut abandoned = BTreeSet::new();
        for (&node, &bytes) in lacking {
            let fresh = LagSample { at: now, bytes, last_bytes: bytes };
            let noted = self.0.entry(node).or_insert(fresh);
            let is_over = now.saturating_sub(noted.at) >= GRACE_PERIOD;
            // It may have stood still for a while, and be catching up now.
            let gains = bytes < noted.last_bytes;
            noted.last_bytes = bytes;
            if is_over && bytes < noted.bytes {
                *noted = fresh;
            } else if is_over && !gains {
                *noted = fresh;
                abandoned.insert(node);
            }
        }
        abandoned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns when a follower is abandoned that lacks this many bytes at these seconds; `None` for when it is within
    /// the limit.
    fn abandoned(lacking: &[(u64, Option<u64>)]) -> Vec<u64> {
        let mut lagging = LaggingFollowers::default();
        let is_abandoned = |(at_s, bytes): &&(u64, Option<u64>)| {
            let lacking = bytes.map(|bytes| (NodeId::new(2), bytes)).into_iter().collect();
            !lagging.note(Duration::from_secs(*at_s), &lacking).is_empty()
        };
        lacking.iter().filter(is_abandoned).map(|(at_s, _)| *at_s).collect()
    }

    #[test]
    fn a_follower_is_abandoned_if_its_lag_grows_but_not_if_it_shrinks() {
        assert_eq!(abandoned(&[(0, Some(50)), (29, Some(90)), (31, Some(90)), (40, Some(99))]), [31]);
        assert_eq!(abandoned(&[(0, Some(90)), (20, Some(99)), (31, Some(89)), (62, Some(88))]), [0; 0]);
    }

    #[test]
    fn a_follower_that_resumes_is_not_abandoned() {
        assert_eq!(abandoned(&[(0, Some(50)), (29, Some(99)), (31, Some(90)), (40, Some(70))]), [0; 0]);
        assert_eq!(abandoned(&[(0, Some(50)), (29, Some(99)), (31, Some(90)), (40, Some(95))]), [40]);
    }

    #[test]
    fn the_grace_period_restarts_once_the_lag_is_within_the_limit() {
        assert_eq!(
            abandoned(&[(0, Some(50)), (20, None), (31, Some(60)), (60, Some(70)), (61, Some(70))]),
            [61]
        );
    }
}
