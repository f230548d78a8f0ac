//! Tells how much time passes in a shard's log, by its leaders' clocks. These may differ, and each may be wrong for a
//! while.

/// The most that an entry adds to the elapsed time. So a leader whose clock is far ahead makes producers seem idle for
/// a minute longer, but does not make the shard forget them. A shard without entries for longer than this forgets them
/// later.
const ELAPSED_PER_ENTRY_MAX_MS: u64 = 60_000;

/// The time of an entry. It follows from the leader's clock and from the entries before.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogTime {
    /// The highest leader time seen. Only a rewind lowers it, so that messages can be found by their publish times.
    pub highest_ms: u64,
    /// The leader time of the entry.
    pub leader_ms: u64,
    /// How much time has passed. The ids of messages age by it. Keeps rising when a clock that was ahead is set right.
    pub passed_ms: u64,
    /// The value of `passed_ms` when `highest_ms` was seen.
    pub passed_at_highest_ms: u64,
    /// Like `passed_ms`, with at most a minute for each entry. The idleness of producers is measured by it.
    pub elapsed_ms: u64,
}

impl LogTime {
    /// Returns the time of the next entry, whose leader's clock shows `leader_ms`.
    #[must_use]
    pub fn at(self, leader_ms: u64) -> Self {
        let mut next = Self { leader_ms, ..self };
        if leader_ms < self.highest_ms {
            // This clock is behind, or an earlier one was ahead: only its progress counts.
            next.passed_ms = self.passed_ms.saturating_add(leader_ms.saturating_sub(self.leader_ms));
        } else {
            // This interval includes any time that a lagging clock has counted since; do not count that twice.
            let since_highest_ms = leader_ms - self.highest_ms;
            let passed_ms = self.passed_at_highest_ms.saturating_add(since_highest_ms);
            next.passed_ms = self.passed_ms.max(passed_ms);
            next.highest_ms = leader_ms;
            next.passed_at_highest_ms = next.passed_ms;
        }
        let passed_ms = (next.passed_ms - self.passed_ms).min(ELAPSED_PER_ENTRY_MAX_MS);
        next.elapsed_ms = self.elapsed_ms.saturating_add(passed_ms);
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how much time has passed since the first of these leader times.
    fn passed_ms(leader_times_ms: &[u64]) -> u64 {
        let first = LogTime::default().at(leader_times_ms[0]);
        leader_times_ms.iter().fold(first, |time, &leader_ms| time.at(leader_ms)).passed_ms - first.passed_ms
    }

    #[test]
    fn a_wrong_clock_is_forgotten_once_it_is_right() {
        assert_eq!(passed_ms(&[500, 510, 530]), 30);
        // A clock that is ahead counts, and then the progress of the others does. Catching up with it adds nothing.
        assert_eq!(passed_ms(&[500, 900, 510, 530]), 400 + 20);
        assert_eq!(passed_ms(&[500, 900, 510, 899, 901]), 400 + 389);
        // A clock that is behind: what it counts is part of what the others count.
        assert_eq!(passed_ms(&[500, 100, 120]), 20);
        assert_eq!(passed_ms(&[500, 100, 120, 530]), 30);
    }
}
