//! Times how long a peer has not been steadily reachable. Every node does, so that any can take over the planner.

use std::time::Duration;

use skein_node_peer::forward::AbsenceReport;

/// A longer gap between two observations is a pause of this node, during which it has witnessed nothing.
const STEP_MAX: Duration = Duration::from_secs(1);

/// A peer is steady after a quarter of `cluster.dead_node_after_s`, within these bounds.
const STEADY_AFTER_MIN: Duration = Duration::from_secs(2);
const STEADY_AFTER_MAX: Duration = Duration::from_secs(60);

/// A peer that returns more often without becoming steady is in a crash loop.
const RETURNS_MAX: u32 = 2;

/// A peer in a crash loop gets no work until it has been up for this long.
const SHORT_STAY: Duration = Duration::from_secs(10);

/// A peer's state at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Contact {
    /// This node is cut off, or has no direct link to the peer.
    #[default]
    Unknown,
    Up,
    /// It is silent, or its disk is stalled.
    Stalled,
    /// Its process has ended.
    Gone,
}

/// One peer's timer, by the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Absence {
    steady_after: Duration,
    contact: Contact,
    noted_at: Duration,
    /// The length of its current stay. A brief stall does not end one.
    up_for: Option<Duration>,
    stalled_for: Duration,
    steady_at: Option<Duration>,
    /// These two count from when it was last steady.
    witnessed: Duration,
    return_count: u32,
}

impl Absence {
    pub(super) fn new(dead_after: Option<Duration>) -> Self {
        let steady_after =
            (dead_after.unwrap_or(Duration::MAX) / 4).clamp(STEADY_AFTER_MIN, STEADY_AFTER_MAX);
        Self { steady_after, ..Self::default() }
    }

    pub(super) fn note(&mut self, now: Duration, contact: Contact) {
        self.advance(now);
        self.contact = contact;
        if contact == Contact::Gone || self.stalled_for >= self.steady_after / 4 {
            self.up_for = None;
        }
        if contact == Contact::Up {
            self.return_count = self.return_count.saturating_add(self.up_for.is_none().into());
            (self.up_for, self.stalled_for) = (self.up_for.or(Some(Duration::ZERO)), Duration::ZERO);
        }
    }

    pub(super) fn report(&self) -> AbsenceReport {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let since_steady = self.steady_at.map(|at| ms(self.noted_at.saturating_sub(at)));
        AbsenceReport {
            at_least_ms: ms(self.witnessed),
            at_most_ms: if self.is_present() { Some(0) } else { since_steady },
            steady: self.is_steady(),
        }
    }

    pub(super) fn is_flapping(&self) -> bool {
        self.return_count > RETURNS_MAX && self.up_for < Some(SHORT_STAY)
    }

    /// Adds the time since the last observation to the state that was seen then.
    fn advance(&mut self, now: Duration) {
        let step = now.saturating_sub(std::mem::replace(&mut self.noted_at, now)).min(STEP_MAX);
        match self.contact {
            Contact::Unknown => return,
            Contact::Up => self.up_for = self.up_for.map(|stay| stay + step),
            Contact::Stalled => self.stalled_for += step,
            Contact::Gone => {}
        }
        if self.is_steady() {
            (self.steady_at, self.witnessed, self.return_count) = (Some(now), Duration::ZERO, 0);
        } else if !self.is_present() {
            self.witnessed += step;
        }
    }

    fn is_steady(&self) -> bool {
        self.contact == Contact::Up && self.up_for >= Some(self.steady_after)
    }

    fn is_present(&self) -> bool {
        self.contact == Contact::Up && self.return_count <= RETURNS_MAX
    }
}

/// Returns the longest absence that any node has witnessed, unless another has seen the peer since. So an observer's
/// restart does not reset the time, and its broken link does not start it.
pub(super) fn agreed<'a>(reports: impl Iterator<Item = &'a AbsenceReport> + Clone) -> u64 {
    let witnessed_ms = reports.clone().map(|report| report.at_least_ms).max().unwrap_or_default();
    reports.filter_map(|report| report.at_most_ms).fold(witnessed_ms, u64::min)
}

#[cfg(test)]
mod tests {
    use super::{Contact::*, *};

    /// Returns the timer of an observer that has seen each state for so many seconds.
    fn after(phases: &[(Contact, u64)]) -> Absence {
        let mut absence = Absence::new(Some(Duration::from_secs(600)));
        for (contact, seconds) in phases {
            let start = absence.noted_at;
            (0..=*seconds).for_each(|second| absence.note(start + Duration::from_secs(second), *contact));
        }
        absence
    }

    fn absent_s(observers: &[&[(Contact, u64)]]) -> u64 {
        let reports: Vec<_> = observers.iter().map(|phases| after(phases).report()).collect();
        agreed(reports.iter()) / 1_000
    }

    #[test]
    fn an_observers_restart_or_isolation_neither_resets_nor_advances_the_time() {
        let (witness, restarted) = (&[(Up, 100), (Gone, 600)], &[(Gone, 5)]);
        let isolated = &[(Up, 100), (Unknown, 900), (Stalled, 2)];
        assert_eq!(absent_s(&[witness, restarted, isolated]), 600);
        assert_eq!(absent_s(&[restarted, isolated]), 5);
        assert_eq!(absent_s(&[&[(Up, 50), (Gone, 7)]]), 7);
    }

    #[test]
    fn an_observers_pause_does_not_count() {
        let mut absence = after(&[(Up, 100), (Stalled, 1)]);
        absence.note(Duration::from_secs(5_000), Stalled);
        assert_eq!(absence.report().at_least_ms, 2_000);
    }

    #[test]
    fn a_broken_link_does_not_count_even_when_the_peer_restarts() {
        assert_eq!(absent_s(&[&[(Stalled, 900)], &[(Up, 900)]]), 0);
        assert_eq!(absent_s(&[&[(Stalled, 900)], &[(Up, 897), (Gone, 3)]]), 3);
    }

    #[test]
    fn a_crash_loop_and_long_stalls_count_but_brief_stalls_do_not() {
        assert_eq!(absent_s(&[&[(Gone, 0), (Up, 30)].repeat(22)]), 600);
        assert_eq!(absent_s(&[&[(Up, 0), (Stalled, 60)].repeat(10)]), 600);
        assert_eq!(absent_s(&[&[(Up, 30), (Stalled, 3)].repeat(30)]), 3);
        assert!(after(&[(Gone, 1), (Up, 5)].repeat(3)).is_flapping());
    }

    #[test]
    fn a_return_suspends_the_time_and_only_a_steady_one_resets_it() {
        assert_eq!(absent_s(&[&[(Gone, 900), (Up, 1)], &[(Gone, 901)]]), 0);
        assert_eq!(absent_s(&[&[(Gone, 900), (Up, 59), (Gone, 1)]]), 901);
        assert_eq!(absent_s(&[&[(Gone, 900), (Up, 60), (Gone, 1)]]), 1);
        assert_eq!([59, 60].map(|stay| after(&[(Gone, 900), (Up, stay)]).report().steady), [false, true]);
    }
}
