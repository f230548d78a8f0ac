//! Chooses the cluster's time from the nodes' clocks, so that no single one decides it. Pure.
//!
//! A clock is given as its epoch: what it showed when this node's monotonic time was zero.

use skein_node_env::clock::TOLERANCE_MS;

/// A peer's answer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading {
    /// Its system clock. An older release does not say.
    pub system_ms: Option<i64>,
    /// The time that it uses, if that goes back to a majority.
    pub confirmed_ms: Option<i64>,
}

/// The clocks that one comparison has read.
pub(super) struct Ballot {
    own_ms: i64,
    /// The system clocks, sorted, including this node's.
    epochs_ms: Vec<i64>,
    peer_confirmed_ms: Option<i64>,
    has_answer: bool,
    member_count: usize,
}

/// A time for the node to follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Time {
    pub epoch_ms: i64,
    /// Whether it goes back to a majority of the clocks. Otherwise it is the best guess that the readings allow.
    pub is_confirmed: bool,
}

/// The result of a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Choice {
    Time(Time),
    /// Only older releases have answered.
    SystemClock,
    /// Nobody has answered.
    Alone,
    /// The log has to decide, and is not open yet.
    Undecided,
}

impl Ballot {
    pub(super) fn new(own_ms: i64, member_count: usize) -> Self {
        Self { own_ms, epochs_ms: vec![own_ms], peer_confirmed_ms: None, has_answer: false, member_count }
    }

    pub(super) fn add(&mut self, reading: Reading) {
        self.has_answer = true;
        self.peer_confirmed_ms = self.peer_confirmed_ms.or(reading.confirmed_ms);
        self.epochs_ms.extend(reading.system_ms);
        self.epochs_ms.sort_unstable();
    }

    /// Returns the time on which a majority of the members agrees: this node's own, if it is among them.
    pub(super) fn majority(&self) -> Option<i64> {
        let quorum = self.member_count / 2 + 1;
        let ends = self.epochs_ms.windows(quorum).map(|clocks| (clocks[0], clocks[quorum - 1]));
        let agreeing = ends.filter(|(first_ms, last_ms)| first_ms.abs_diff(*last_ms) <= TOLERANCE_MS);
        let nearest = agreeing.map(|(first_ms, last_ms)| self.own_ms.clamp(first_ms, last_ms));
        nearest.min_by_key(|epoch_ms| epoch_ms.abs_diff(self.own_ms))
    }

    /// `known` is the last choice. `log_ms` returns the times of the replicas' newest entries, once they are open.
    pub(super) fn choose(&self, known: Option<Time>, log_ms: impl FnOnce() -> Option<Vec<i64>>) -> Choice {
        if let Some(epoch_ms) = self.majority() {
            return Choice::Time(Time { epoch_ms, is_confirmed: true });
        }
        let count = self.epochs_ms.len();
        let (lower_ms, upper_ms) = (self.epochs_ms[(count - 1) / 2], self.epochs_ms[count / 2]);
        let of_peer = self.peer_confirmed_ms.map(|epoch_ms| Time { epoch_ms, is_confirmed: true });
        if let Some(known) = known.filter(|known| known.is_confirmed).or(of_peer).or(known) {
            // The median may be one of a wrong minority, unless all members have answered.
            let epoch_ms = match count {
                _ if 2 * count <= self.member_count => known.epoch_ms,
                _ if count == self.member_count => known.epoch_ms.clamp(lower_ms, upper_ms),
                _ => known.epoch_ms.clamp(self.epochs_ms[0], self.epochs_ms[count - 1]),
            };
            return Choice::Time(Time { epoch_ms, ..known });
        }
        if count == 1 {
            return if self.has_answer { Choice::SystemClock } else { Choice::Alone };
        }
        let guess = |epoch_ms| Choice::Time(Time { epoch_ms, is_confirmed: false });
        if lower_ms.abs_diff(upper_ms) <= TOLERANCE_MS {
            return guess(self.own_ms.clamp(lower_ms, upper_ms));
        }
        let Some(mut log_ms) = log_ms() else { return Choice::Undecided };
        log_ms.sort_unstable();
        // One shard may be in the future. Without any, the later time is safer: setting it back deletes nothing.
        let median_ms = log_ms.get(log_ms.len().saturating_sub(1) / 2).copied().unwrap_or(upper_ms);
        guess(std::cmp::min_by_key(lower_ms, upper_ms, |ms| ms.abs_diff(median_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000_000;
    const HOUR: i64 = 3_600_000;
    const YEAR: i64 = 365 * 24 * HOUR;

    const CONFIRMED: Time = Time { epoch_ms: NOW, is_confirmed: true };
    const GUESSED: Time = Time { epoch_ms: NOW, is_confirmed: false };
    const OLD_RELEASE: Reading = Reading { system_ms: None, confirmed_ms: None };

    /// The first clock is this node's.
    fn ballot(member_count: usize, clocks: &[i64]) -> Ballot {
        let mut ballot = Ballot::new(clocks[0], member_count);
        clocks[1..]
            .iter()
            .for_each(|clock| ballot.add(Reading { system_ms: Some(*clock), confirmed_ms: None }));
        ballot
    }

    /// The newest entries are a day old, except in one shard that is in the future.
    fn choose(ballot: &Ballot, known: Option<Time>) -> Choice {
        ballot.choose(known, || Some(vec![NOW + YEAR, NOW - 24 * HOUR]))
    }

    #[test]
    fn a_majority_outvotes_a_wrong_clock_and_confirms_a_jump() {
        for wrong in [NOW + YEAR, NOW - YEAR, 0] {
            assert_eq!(choose(&ballot(3, &[wrong, NOW, NOW]), None), Choice::Time(CONFIRMED));
            assert_eq!(choose(&ballot(3, &[NOW, wrong, NOW + 900]), None), Choice::Time(CONFIRMED));
            let jumped = Choice::Time(Time { epoch_ms: wrong, ..CONFIRMED });
            assert_eq!(choose(&ballot(3, &[wrong, wrong]), Some(CONFIRMED)), jumped);
            assert_eq!(choose(&ballot(1, &[wrong]), Some(CONFIRMED)), jumped);
        }
    }

    #[test]
    fn of_two_clocks_the_one_nearer_to_the_known_time_counts() {
        for clocks in [NOW + YEAR, NOW - YEAR, 0].into_iter().flat_map(|wrong| [[wrong, NOW], [NOW, wrong]]) {
            let mut two = ballot(3, &clocks);
            two.add(OLD_RELEASE);
            for known in [None, Some(GUESSED), Some(CONFIRMED)] {
                assert_eq!(choose(&two, known), Choice::Time(known.unwrap_or(GUESSED)));
            }
        }
        assert_eq!(ballot(2, &[0, NOW]).choose(None, || Some(Vec::new())), Choice::Time(GUESSED));
        assert_eq!(ballot(2, &[0, NOW]).choose(None, || None), Choice::Undecided);
    }

    #[test]
    fn a_running_peer_knows_better_than_an_idle_log() {
        let mut two = ballot(3, &[NOW - HOUR]);
        two.add(Reading { system_ms: Some(NOW), confirmed_ms: Some(NOW) });
        for known in [None, Some(Time { epoch_ms: NOW - HOUR, ..GUESSED })] {
            assert_eq!(choose(&two, known), Choice::Time(CONFIRMED));
        }
    }

    #[test]
    fn a_node_alone_or_in_a_minority_keeps_its_time() {
        let mut alone = ballot(3, &[NOW + YEAR]);
        assert_eq!(choose(&alone, None), Choice::Alone);
        alone.add(OLD_RELEASE);
        assert_eq!(choose(&alone, None), Choice::SystemClock);
        for clocks in [&[NOW + YEAR][..], &[NOW + YEAR, NOW + YEAR], &[NOW + YEAR, NOW + YEAR, NOW]] {
            assert_eq!(choose(&ballot(5, clocks), Some(CONFIRMED)), Choice::Time(CONFIRMED));
        }
        assert_eq!(choose(&ballot(5, &[NOW, NOW]), None), Choice::Time(GUESSED), "a shard's quorum");
    }

    #[test]
    fn clocks_that_all_differ_follow_their_median() {
        for known in [None, Some(Time { epoch_ms: NOW - 9_000, ..GUESSED })] {
            assert_eq!(choose(&ballot(3, &[NOW - 9_000, NOW + 7_000, NOW]), known), Choice::Time(GUESSED));
        }
    }
}
