//! The events of a run, and how long its publishers waited for confirms.

use std::{collections::BTreeMap, fmt, time::Duration};

use super::{AFTERMATH, Fault};
use crate::{
    checks::Verdict,
    history::{Moment, Outcome},
    recorder::Recorder,
};

/// One fault, and any second one that overlapped it, from before its injection until the cluster was healthy again; or
/// a period without faults.
#[derive(Debug, Clone, Copy)]
pub struct Event {
    /// The fault, if there was one.
    pub fault: Option<Fault>,
    /// The second fault that happened with it, if any.
    pub second: Option<Fault>,
    /// The index of the queue whose leader was targeted. Publishers to other queues may be affected differently.
    pub queue: Option<usize>,
    /// When it began.
    pub begun: Moment,
    /// When its cause was removed: nodes were started or resumed, and links restored.
    pub lifted: Moment,
    /// When the cluster was healthy again.
    pub ended: Moment,
}

impl Event {
    /// Returns a period without faults.
    pub(super) const fn calm(begun: Moment, ended: Moment) -> Self {
        Self { fault: None, second: None, queue: None, begun, lifted: ended, ended }
    }
}

/// The longest waits between two confirms that one event caused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Waits {
    /// The longest wait that began during the fault.
    pub fault: Duration,
    /// The longest wait that began afterwards, while nodes came back and caught up.
    pub recovery: Duration,
}

/// The combined results of runs.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// The faults, and the measured periods without any.
    pub events: Vec<Event>,
    /// Messages handed to producers.
    pub published: usize,
    /// Messages that were confirmed.
    pub confirmed: usize,
    /// Messages whose outcome is unknown.
    pub unknown: usize,
    /// Violations of guarantees.
    pub violations: usize,
    /// Runs that were aborted: it is unknown whether their missing messages would still have arrived.
    pub unjudged: usize,
    /// For each fault that happened alone, the waits in the queue whose leader was targeted. The key `None` stands for
    /// periods without faults, with the waits in the first queue.
    pub waits: BTreeMap<Option<Fault>, Vec<Waits>>,
}

impl Report {
    /// Adds the counts of a run, which was either judged or aborted.
    pub(super) fn take_counts(&mut self, recorder: &Recorder, is_judged: bool) {
        self.unjudged += usize::from(!is_judged);
        recorder.with(|history| {
            self.published += history.publishes.len();
            self.confirmed += history.confirmed_count();
            let unknown = history.publishes.iter().filter(|call| matches!(call.outcome, Outcome::Unknown(_)));
            self.unknown += unknown.count();
        });
        if is_judged && let (Verdict::Violated(violations), _) = recorder.verdict() {
            self.violations += violations.len();
        }
    }

    /// Adds how long publishers waited, given when each probe's messages were confirmed up to `now`.
    pub(super) fn take_waits(&mut self, confirmed: &[Vec<Moment>], now: Moment) {
        let next_begun = self.events.iter().skip(1).map(|next| next.begun).chain([now]);
        let alone = self.events.iter().zip(next_begun).filter(|(event, _)| event.second.is_none());
        for (event, next_begun) in alone {
            let aftermath = if event.fault.is_some() { AFTERMATH } else { Duration::ZERO };
            // A wait during the next event is not caused by this one.
            let until = next_begun.min(event.ended + aftermath);
            let waits = longest_waits(&confirmed[event.queue.unwrap_or_default()], event, until);
            self.waits.entry(event.fault).or_default().push(waits);
        }
    }

    /// Returns how many faults happened.
    pub fn fault_count(&self) -> usize {
        self.events.iter().filter(|event| event.fault.is_some()).count()
    }

    /// Returns which of these faults did not happen, neither alone nor with another one.
    pub fn never_happened(&self, faults: &[Fault]) -> Vec<Fault> {
        let has_happened =
            |fault| self.events.iter().any(|event| event.fault == Some(fault) || event.second == Some(fault));
        faults.iter().copied().filter(|fault| !has_happened(*fault)).collect()
    }

    /// Returns how often a fault happened alone.
    pub fn times(&self, fault: Fault) -> usize {
        self.waits.get(&Some(fault)).map_or(0, Vec::len)
    }

    /// Adds another run.
    pub fn add(&mut self, other: Self) {
        self.events.extend(other.events);
        self.published += other.published;
        self.confirmed += other.confirmed;
        self.unknown += other.unknown;
        self.violations += other.violations;
        self.unjudged += other.unjudged;
        for (fault, waits) in other.waits {
            self.waits.entry(fault).or_default().extend(waits);
        }
    }
}

/// Returns the longest waits from an event's beginning up to `until`. A wait that began earlier counts in full, and one
/// that ends later, or never, counts up to `until`. The confirms must be in ascending order.
fn longest_waits(confirms: &[Moment], event: &Event, until: Moment) -> Waits {
    let first = confirms.partition_point(|moment| *moment < event.begun).saturating_sub(1);
    let moments = confirms[first..].iter().copied().take_while(|moment| *moment < until);
    let moments: Vec<_> = moments.chain([until]).collect();
    let mut waits = Waits::default();
    for pair in moments.windows(2) {
        let longest = if pair[0] < event.lifted { &mut waits.fault } else { &mut waits.recovery };
        *longest = (pair[1] - pair[0]).max(*longest);
    }
    waits
}

/// Returns the median, the 99th percentile and the longest of at least one wait, as columns of milliseconds.
fn columns(waits: impl Iterator<Item = Duration>) -> String {
    let mut waits: Vec<_> = waits.collect();
    waits.sort_unstable();
    let at = |percent: usize| waits[(waits.len() * percent).div_ceil(100) - 1].as_millis();
    format!("{:>10}{:>8}{:>9}", at(50), at(99), at(100))
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let heads = format!("{:>10}{:>8}{:>9}", "median", "p99", "longest");
        writeln!(f, "{:<25}{:>27}{:>27}", "gap between confirms, ms", "during the fault", "during recovery")?;
        writeln!(f, "{:<18} {:>6}{heads}{heads}", "fault", "times")?;
        for (fault, waits) in &self.waits {
            let (name, times) = (fault.map_or("calm", Fault::name), waits.len());
            let during = columns(waits.iter().map(|waits| waits.fault));
            let after = fault.map(|_| columns(waits.iter().map(|waits| waits.recovery)));
            writeln!(f, "{name:<18} {times:>6}{during}{}", after.unwrap_or_default())?;
        }
        let together = self.events.iter().filter(|event| event.second.is_some()).count();
        writeln!(f, "and {together} times two of them together")?;
        write!(
            f,
            "{} published, {} confirmed, {} of unknown outcome; {} promises broken",
            self.published, self.confirmed, self.unknown, self.violations
        )?;
        match self.unjudged {
            0 => Ok(()),
            count => write!(f, " as far as runs were judged; {count} broke off"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_that_was_never_drawn_is_named() {
        let (begun, ended) = (Moment::ZERO, Moment::ZERO);
        let event = |fault, second| Event { fault, second, ..Event::calm(begun, ended) };
        let events = vec![event(None, None), event(Some(Fault::KillLeader), Some(Fault::SlowDisk))];
        let report = Report { events, ..Report::default() };
        let chosen = [Fault::SlowDisk, Fault::KillAll, Fault::KillLeader];
        assert_eq!(report.never_happened(&chosen), [Fault::KillAll]);
        assert_eq!(Report::default().never_happened(&chosen), chosen);
    }

    #[test]
    fn waits_are_those_that_touch_the_fault() {
        let ms = Duration::from_millis;
        let confirms: Vec<_> = [0, 500, 510, 520, 900, 910, 10_000, 12_000].map(ms).into();
        let waits_ms = |begun, lifted, until| {
            let waits = longest_waits(&confirms, &Event::calm(ms(begun), ms(lifted)), ms(until));
            (waits.fault.as_millis(), waits.recovery.as_millis())
        };
        assert_eq!(waits_ms(515, 600, 915), (380, 10));
        assert_eq!(waits_ms(100, 515, 915), (500, 380), "a wait that began before counts");
        assert_eq!(waits_ms(515, 600, 3_910), (380, 3_000), "and one that ends later");
        assert_eq!(waits_ms(13_000, 14_000, 15_000), (3_000, 0), "or never");
    }
}
