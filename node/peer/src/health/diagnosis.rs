//! Finds this node's symptoms, and decides whether it is sick: much worse off than a quorum of the others.

use std::{collections::BTreeMap, time::Duration};

use skein_proto::schema::peer::{HealthReport, LinkContact, LinkReport, ReportedSymptom};

use super::history::{Peak, Streak, micros};

/// A node is an outlier if a measurement is this many times worse than that of a quorum of the others.
const OUTLIER_FACTOR: f64 = 4.0;

/// A symptom is reported for this long after its cause, so that one that comes and goes is reported steadily.
const HOLD: Duration = Duration::from_secs(2);

/// The age of a write, in heartbeat intervals, at which a disk is stalled: if the others' disks are fast, and in any
/// case.
const SLOW_WRITE_INTERVALS: u32 = 8;
const STOPPED_WRITE_INTERVALS: u32 = 40;

/// The share of time without a CPU at which a node is starved. It is averaged over so many intervals, and one pause
/// has at most the given weight: a single freeze, however long, is no starvation.
const STARVED_SHARE: f64 = 0.3;
const STARVED_WINDOW_INTERVALS: u32 = 60;
const PAUSE_WEIGHT_MAX: f64 = 0.2;

/// The share of delayed heartbeats, of both directions together, at which a link is lossy.
pub(super) const LOSSY_SHARE: f64 = 0.06;

/// The round trip, in intervals, at which a link is too slow. By default, Raft waits as long for a heartbeat's answer.
const SLOW_ROUND_TRIP_INTERVALS: u32 = 4;

/// How long a replica may be far behind before that is a symptom.
const LAGGING_AFTER: Duration = Duration::from_secs(5);

/// How far the system clock may be from the cluster's time, and how long it may be further: when all clocks jump, the
/// nodes need a moment to confirm that.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(5);
const WRONG_CLOCK_AFTER: Duration = Duration::from_secs(2);

/// The node's measurements at one tick.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sample {
    pub now: Duration,
    /// The CPU time that the process has used.
    pub cpu_time: Duration,
    /// Identifies the write that the log waits for.
    pub write: Option<u64>,
    pub is_lagging: bool,
    /// How far the system clock is from the cluster's time.
    pub clock_error: Duration,
}

/// This node's measurements of itself.
#[derive(Debug, Default)]
pub(super) struct Diagnosis {
    interval: Duration,
    previous: Sample,
    write_age: Duration,
    write_ages: Peak,
    starved_share: f64,
    lagging: Streak,
    wrong_clock: Streak,
    /// Until when each symptom is reported.
    symptoms: BTreeMap<ReportedSymptom, Duration>,
    sick_until: Duration,
}

impl Diagnosis {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, ..Self::default() }
    }

    /// Takes the sample of a tick that was late by `pause`.
    pub(super) fn measure(&mut self, sample: Sample, pause: Duration) {
        let previous = std::mem::replace(&mut self.previous, sample);
        let elapsed = self.interval + pause;
        // A pause stops the log's writer too, and is not the disk's fault.
        let is_waiting = sample.write.is_some() && sample.write == previous.write;
        self.write_age = if is_waiting { self.write_age + self.interval } else { Duration::ZERO };
        self.write_ages.decay(elapsed);
        let slow_write = self.interval * SLOW_WRITE_INTERVALS;
        self.write_ages.record(self.write_age.min(slow_write), slow_write);

        // A node that was late because it worked is busy. Its work would make the next leader just as busy.
        let starved = pause.saturating_sub(sample.cpu_time.saturating_sub(previous.cpu_time));
        let weight = elapsed.div_duration_f64(self.interval * STARVED_WINDOW_INTERVALS).min(PAUSE_WEIGHT_MAX);
        self.starved_share += (starved.div_duration_f64(elapsed) - self.starved_share) * weight;
    }

    pub(super) fn has_disk_stopped(&self) -> bool {
        self.write_age >= self.interval * STOPPED_WRITE_INTERVALS
    }

    /// Whether the node has, or is about to have, a symptom that can make it sick.
    pub(super) fn may_be_sick(&self) -> bool {
        self.write_age >= self.interval * SLOW_WRITE_INTERVALS / 2
            || self.symptoms.keys().any(|symptom| *symptom != ReportedSymptom::Lagging)
    }

    /// Compares this node with the others, and returns its report without links. `links` are those that work, with
    /// the delays of both directions.
    pub(super) fn diagnose(
        &mut self,
        links: &[LinkReport],
        others: &[&HealthReport],
        quorum: usize,
    ) -> HealthReport {
        use ReportedSymptom::{CpuStarved, DiskStalled, Lagging, PoorNetwork, WrongClock};

        let now = self.previous.now;
        self.symptoms.retain(|_, until| *until > now);
        let is_outlier = |own: f64, value: &dyn Fn(&HealthReport) -> f64| {
            nth_best(others.iter().map(|other| value(other)), quorum)
                .is_some_and(|usual| own > usual * OUTLIER_FACTOR)
        };
        let seconds = |micros| Duration::from_micros(micros).as_secs_f64();

        let is_slowest = self.write_age >= self.interval * SLOW_WRITE_INTERVALS
            && is_outlier(self.write_age.as_secs_f64(), &|other| {
                seconds(other.write_age_us.max(other.write_age_peak_us))
            });
        let disk = self.note(DiskStalled, is_slowest || self.has_disk_stopped(), is_slowest);

        let is_starved = self.starved_share >= self.threshold(CpuStarved, STARVED_SHARE);
        let cpu =
            self.note(CpuStarved, is_starved, is_outlier(self.starved_share, &|other| other.starved_share));

        let slow_round_trip = (self.interval * SLOW_ROUND_TRIP_INTERVALS).as_secs_f64();
        // How bad the worst link is that a node needs for a quorum, where 1 is too bad.
        let network = |links: &[LinkReport]| {
            let working = links.iter().filter(|link| link.contact() != LinkContact::Lost);
            let badness = |link: &LinkReport| {
                let is_slow = seconds(link.round_trip_us) >= slow_round_trip;
                (link.delayed_share / LOSSY_SHARE).max(f64::from(is_slow))
            };
            nth_best(working.map(badness), quorum - 1).unwrap_or_default()
        };
        let own = network(links);
        let is_poor = own >= self.threshold(PoorNetwork, 1.0);
        let packets =
            self.note(PoorNetwork, is_poor, is_poor && is_outlier(own, &|other| network(&other.links)));

        let is_lagging = self.lagging.reaches(now, self.previous.is_lagging, LAGGING_AFTER);
        self.note(Lagging, is_lagging, false);

        let is_off = self.previous.clock_error.as_secs_f64()
            > self.threshold(WrongClock, CLOCK_ERROR_MAX.as_secs_f64());
        let is_off = self.wrong_clock.reaches(now, is_off, WRONG_CLOCK_AFTER);
        let clock = self.note(WrongClock, is_off, true);

        // A node steps aside only for a quorum that has nothing as severe.
        if let Some(worst) = disk.or(cpu).or(packets).or(clock).map(severity)
            && others.iter().filter(|other| other.symptoms().all(|it| severity(it) < worst)).count() >= quorum
        {
            self.sick_until = now + HOLD;
        }
        HealthReport {
            write_age_us: micros(self.write_age),
            write_age_peak_us: micros(self.write_ages.get()),
            starved_share: self.starved_share,
            symptoms: self.symptoms.keys().map(|symptom| (*symptom).into()).collect(),
            sick: now < self.sick_until,
            ..HealthReport::default()
        }
    }

    /// A symptom ends at half of the threshold at which it begins.
    fn threshold(&self, symptom: ReportedSymptom, begins_at: f64) -> f64 {
        if self.symptoms.contains_key(&symptom) { begins_at / 2.0 } else { begins_at }
    }

    /// Records a symptom. Returns it if it makes this node an outlier.
    fn note(
        &mut self,
        symptom: ReportedSymptom,
        is_present: bool,
        is_outlier: bool,
    ) -> Option<ReportedSymptom> {
        self.symptoms.extend(is_present.then_some((symptom, self.previous.now + HOLD)));
        (is_present && is_outlier).then_some(symptom)
    }
}

const fn severity(symptom: ReportedSymptom) -> u8 {
    match symptom {
        ReportedSymptom::DiskStalled => 4,
        ReportedSymptom::CpuStarved => 3,
        ReportedSymptom::PoorNetwork => 2,
        ReportedSymptom::WrongClock => 1,
        ReportedSymptom::Lagging | ReportedSymptom::Isolated | ReportedSymptom::Unspecified => 0,
    }
}

/// Returns the worst of the `count` lowest values, if there are that many.
fn nth_best(values: impl Iterator<Item = f64>, count: usize) -> Option<f64> {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(count.checked_sub(1)?).copied()
}
