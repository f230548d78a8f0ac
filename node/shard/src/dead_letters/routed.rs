//! Decides what becomes of dead letters after their route was followed, and when it is followed again. Pure.
//!
//! Without `hold_unroutable` nothing waits: what no queue takes is dropped. With it, such a letter stays, but must not
//! block those behind it for ever. So it goes to the end of the group's dead letters.

use std::time::Duration;

use skein_proto::ids::Sequence;
use tokio::time::Instant;

use crate::internal_client::RouteOutcome;

/// How long a letter that only full queues want keeps its place, so that brief backpressure keeps the order.
const REFUSED_WAIT: Duration = Duration::from_secs(2);

/// How long a full queue that takes nothing may hold up the other queues of a route. Then it misses the letters that
/// another queue has taken: these cannot go to the end, where they would be stored twice.
const PARTLY_STORED_WAIT: Duration = Duration::from_secs(30);

/// The first and the longest pause between rounds that move nothing.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A queue that has refused nothing for this long is no longer taken to be full.
const FULL_FORGOTTEN_AFTER: Duration = Duration::from_secs(10);

/// The end of a round.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RoundOutcome {
    /// The last letter that leaves its place; `None` if all stay.
    pub(super) up_to: Option<Sequence>,
    pub(super) dropped: Vec<Sequence>,
    pub(super) postponed: Vec<Sequence>,
    /// Whether any letter leaves the queue.
    pub(super) is_progress: bool,
    /// Whether a letter stays in its place to wait for a topic or for room.
    pub(super) is_blocked: bool,
    pub(super) met_full_queue: bool,
}

/// Remembers for how long a group's route has been stuck.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StallTimer {
    /// When a full queue was first met, and when last.
    full: Option<(Instant, Instant)>,
    pause: Duration,
}

impl StallTimer {
    /// Judges a round. A letter without a fate is one that the group's filter does not want. `is_last` tells that no
    /// letter waits behind these.
    pub(super) fn judge(
        &self,
        letters: &[(Sequence, Option<RouteOutcome>)],
        holds: bool,
        is_last: bool,
        now: Instant,
    ) -> RoundOutcome {
        let full_for = self.full_since(now).map_or(Duration::ZERO, |since| now - since);
        let met_full_queue = letters
            .iter()
            .any(|(_, result)| matches!(result, Some(RouteOutcome::Refused | RouteOutcome::PartlyStored)));
        let mut verdict = RoundOutcome { met_full_queue, ..RoundOutcome::default() };
        for &(sequence, result) in letters {
            verdict.is_blocked = match result {
                Some(RouteOutcome::NoTopic) => holds,
                Some(RouteOutcome::Refused) => holds && full_for < REFUSED_WAIT,
                Some(RouteOutcome::PartlyStored) => holds && full_for < PARTLY_STORED_WAIT,
                _ => false,
            };
            match result {
                _ if verdict.is_blocked => break,
                Some(RouteOutcome::Refused | RouteOutcome::Unroutable) if holds => {
                    verdict.postponed.push(sequence);
                }
                Some(
                    RouteOutcome::Refused
                    | RouteOutcome::Unroutable
                    | RouteOutcome::NoTopic
                    | RouteOutcome::Cycle,
                ) => {
                    verdict.dropped.push(sequence);
                    verdict.is_progress = true;
                }
                Some(RouteOutcome::Stored | RouteOutcome::PartlyStored) | None => verdict.is_progress = true,
            }
            verdict.up_to = Some(sequence);
        }
        if !verdict.is_progress && is_last && !verdict.is_blocked {
            // They are at the end already.
            (verdict.up_to, verdict.postponed) = (None, Vec::new());
        }
        verdict
    }

    /// Notes how a round has ended, and returns the pause before the next.
    pub(super) fn after(&mut self, verdict: &RoundOutcome, now: Instant) -> Duration {
        if verdict.met_full_queue {
            // A queue that takes some of the letters is slow, not stuck.
            let since = self.full_since(now).filter(|_| !(verdict.is_progress && verdict.is_blocked));
            self.full = Some((since.unwrap_or(now), now));
        }
        self.pause =
            if verdict.is_progress { Duration::ZERO } else { (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX) };
        self.pause
    }

    fn full_since(&self, now: Instant) -> Option<Instant> {
        self.full.filter(|(_, last)| now - *last < FULL_FORGOTTEN_AFTER).map(|(since, _)| since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered(results: &[RouteOutcome]) -> Vec<(Sequence, Option<RouteOutcome>)> {
        (1..).map(Sequence::new).zip(results.iter().copied().map(Some)).collect()
    }

    fn summary(verdict: &RoundOutcome) -> (Option<u64>, Vec<u64>, Vec<u64>) {
        let numbers = |sequences: &[Sequence]| sequences.iter().map(|sequence| sequence.get()).collect();
        (verdict.up_to.map(Sequence::get), numbers(&verdict.dropped), numbers(&verdict.postponed))
    }

    #[test]
    fn without_holding_nothing_waits() {
        let results = [
            RouteOutcome::NoTopic,
            RouteOutcome::Stored,
            RouteOutcome::Refused,
            RouteOutcome::PartlyStored,
            RouteOutcome::Unroutable,
            RouteOutcome::Cycle,
        ];
        let verdict = StallTimer::default().judge(&numbered(&results), false, true, Instant::now());
        assert_eq!(summary(&verdict), (Some(6), vec![1, 3, 5, 6], vec![]));
    }

    #[test]
    fn a_held_letter_makes_way_only_if_that_helps() {
        let judge = |results: &[RouteOutcome], is_last| {
            summary(&StallTimer::default().judge(&numbered(results), true, is_last, Instant::now()))
        };
        assert_eq!(
            judge(&[RouteOutcome::Unroutable, RouteOutcome::Stored, RouteOutcome::Cycle], true),
            (Some(3), vec![3], vec![1])
        );
        assert_eq!(judge(&[RouteOutcome::Unroutable], false), (Some(1), vec![], vec![1]));
        assert_eq!(judge(&[RouteOutcome::Unroutable], true), (None, vec![], vec![]));
        assert_eq!(judge(&[RouteOutcome::NoTopic], false), (None, vec![], vec![]));
    }

    #[test]
    fn a_full_queue_holds_up_the_others_only_while_it_takes_some() {
        let seconds_until_passed = |results: &[RouteOutcome]| {
            let (mut stall_timer, start) = (StallTimer::default(), Instant::now());
            (0..100).find(|second| {
                let now = start + Duration::from_secs(*second);
                let verdict = stall_timer.judge(&numbered(results), true, false, now);
                stall_timer.after(&verdict, now);
                verdict.up_to == Some(Sequence::new(results.len() as u64))
            })
        };
        assert_eq!(
            seconds_until_passed(&[RouteOutcome::Refused, RouteOutcome::Stored]),
            Some(REFUSED_WAIT.as_secs())
        );
        assert_eq!(seconds_until_passed(&[RouteOutcome::PartlyStored]), Some(PARTLY_STORED_WAIT.as_secs()));
        assert_eq!(seconds_until_passed(&[RouteOutcome::Stored, RouteOutcome::PartlyStored]), None);
    }
}
