//! Decides which tests run in parallel, based on their resource needs in `xtask/schedule.txt`.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context as _, Result, bail};

const FILE: &str = "xtask/schedule.txt";

/// The load to schedule on one core, in percent. The rest is headroom for peaks, since the tests' loads are averages.
const LOAD_PER_CORE: u32 = 80;

/// The load of a heavy test: two cores can run two of them, without elections caused by CPU starvation.
const HEAVY: u32 = LOAD_PER_CORE;

/// The minimum load that a test counts as: starting a cluster needs more than the average of a test that mostly waits.
const LOAD_MIN: u32 = 20;

/// A test with less load than this is light, unless it is bursty.
const LIGHT: u32 = 60;

/// The most cores that are scheduled. Beyond this many, the disk is the bottleneck.
const CORES_MAX: u32 = 4;

/// How long a test is expected to take if the schedule does not list it.
const UNLISTED_SECONDS: u32 = 30;

/// The resources that a job needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Need {
    pub(super) seconds: u32,
    /// Processor time over elapsed time, in percent of one core.
    load: u32,
    class: Class,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Class {
    /// Runs beside any job, as long as the total load fits.
    Shared,
    /// Is heavy for a while and then waits, so that its average load understates its need.
    Bursty,
    /// Depends on timing, and runs beside light tests only.
    Timed,
    /// Takes a subnet of the machine, and runs beside no other test that does.
    Subnet,
    /// Has the machine to itself.
    Alone,
}

const CLASSES: [(&str, Class); 5] = [
    ("-", Class::Shared),
    ("bursty", Class::Bursty),
    ("timed", Class::Timed),
    ("subnet", Class::Subnet),
    ("alone", Class::Alone),
];

/// The needs of the jobs that are listed.
pub(super) struct Schedule {
    heading: String,
    needs: BTreeMap<String, Need>,
}

impl Schedule {
    pub(super) fn read(root: &Path) -> Result<Self> {
        Self::parse(&fs::read_to_string(root.join(FILE)).context(FILE)?)
    }

    pub(super) fn write(&self, root: &Path) -> Result<()> {
        fs::write(root.join(FILE), self.text()).context(FILE)
    }

    /// Returns a job's needs. An unlisted cluster test counts as heavy, and an unlisted program runs alone.
    pub(super) fn need(&self, job: &str) -> Need {
        let class = if job.contains("::") { Class::Shared } else { Class::Alone };
        self.needs.get(job).copied().unwrap_or(Need { seconds: UNLISTED_SECONDS, load: HEAVY, class })
    }

    /// Records a job's measured duration and load. Its class is unchanged.
    pub(super) fn record(&mut self, job: &str, seconds: u32, load: u32) {
        self.needs.insert(job.to_owned(), Need { seconds, load, ..self.need(job) });
    }

    /// Returns the listed jobs that are not in `jobs`. Without this check, a renamed test would silently lose its
    /// class.
    pub(super) fn stale(&self, jobs: &[&str]) -> Vec<&str> {
        self.needs.keys().map(String::as_str).filter(|listed| !jobs.contains(listed)).collect()
    }

    fn parse(text: &str) -> Result<Self> {
        let mut schedule = Self { heading: String::new(), needs: BTreeMap::new() };
        for (number, line) in (1..).zip(text.lines()) {
            if line.starts_with('#') {
                schedule.heading += &format!("{line}\n");
                continue;
            }
            let place = || format!("{FILE}:{number}: expected seconds, load, class and name");
            let [seconds, load, class, name] = line.split_whitespace().collect::<Vec<_>>()[..] else {
                bail!(place());
            };
            let (_, class) = CLASSES.into_iter().find(|(word, _)| *word == class).with_context(place)?;
            let (seconds, load) = (seconds.parse().with_context(place)?, load.parse().with_context(place)?);
            schedule.needs.insert(name.to_owned(), Need { seconds, load, class });
        }
        Ok(schedule)
    }

    fn text(&self) -> String {
        let lines = self.needs.iter().map(|(name, Need { seconds, load, class })| {
            let word = CLASSES.iter().find(|(_, known)| known == class).map_or("-", |(word, _)| word);
            format!("{seconds:>3} {load:>3} {word:<6} {name}\n")
        });
        self.heading.clone() + &lines.collect::<String>()
    }
}

impl Need {
    /// Returns a sort key: jobs that run alone come first, since they fail soonest, and then the longest jobs.
    pub(super) fn order(self) -> impl Ord {
        (self.class != Class::Alone, u32::MAX - self.seconds)
    }

    /// Whether this job may start beside those that run, on a machine with this many cores.
    pub(super) fn fits(self, running: &[Self], cores: u32) -> bool {
        let load: u32 = running.iter().chain([&self]).map(|need| need.weight()).sum();
        load <= cores.clamp(2, CORES_MAX) * LOAD_PER_CORE
            && running.iter().all(|other| self.tolerates(*other) && other.tolerates(self))
    }

    fn weight(self) -> u32 {
        self.load.clamp(if self.class == Class::Bursty { HEAVY / 2 } else { LOAD_MIN }, HEAVY)
    }

    fn tolerates(self, other: Self) -> bool {
        match self.class {
            Class::Shared | Class::Bursty => true,
            Class::Timed => other.load < LIGHT && other.class != Class::Bursty,
            Class::Subnet => other.class != Class::Subnet,
            Class::Alone => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# heading
 70  10 bursty a::bursty
 60 150 -      a::heavy
  9   5 -      a::light
  5  30 subnet a::subnet
  5  30 timed  a::timed
";

    #[test]
    fn jobs_run_side_by_side_as_far_as_their_needs_allow() {
        let schedule = Schedule::parse(TEXT).unwrap();
        let fits = |job, running: &[&str]| {
            let running: Vec<_> = running.iter().map(|job| schedule.need(job)).collect();
            schedule.need(job).fits(&running, 2)
        };
        assert!(fits("a::heavy", &["a::heavy"]) && !fits("a::light", &["a::heavy"; 2]));
        assert!(fits("a::light", &["a::light"; 7]) && !fits("a::light", &["a::light"; 8]));
        assert!(fits("a::timed", &["a::light", "a::timed"]));
        assert!(!fits("a::timed", &["a::heavy"]) && !fits("a::heavy", &["a::timed"]));
        assert!(fits("a::bursty", &["a::bursty"; 3]) && !fits("a::bursty", &["a::bursty"; 4]));
        assert!(!fits("a::timed", &["a::bursty"]));
        assert!(fits("a::subnet", &["a::heavy"]) && !fits("a::subnet", &["a::subnet"]));
        assert!(fits("b::new", &["a::heavy"]) && !fits("b::new", &["a::timed"]));
        assert!(fits("b/new", &[]) && !fits("b/new", &["a::light"]) && !fits("a::light", &["b/new"]));
        assert!(schedule.need("b/new").order() < schedule.need("a::heavy").order());
        assert!(schedule.need("a::heavy").order() < schedule.need("a::light").order());
    }

    #[test]
    fn recording_keeps_the_heading_and_the_classes() {
        let mut schedule = Schedule::parse(TEXT).unwrap();
        schedule.record("a::timed", 7, 44);
        assert_eq!(schedule.text(), TEXT.replace("  5  30 timed", "  7  44 timed"));
        assert_eq!(schedule.stale(&["a::bursty", "a::heavy", "a::light", "a::timed"]), ["a::subnet"]);
        assert!(Schedule::parse("1 2 soon a::b").is_err() && Schedule::parse("1 - a::b").is_err());
        Schedule::parse(include_str!("../../schedule.txt")).unwrap();
    }
}
