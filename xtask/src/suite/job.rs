//! Runs one test program as a process, within a time limit, and reads its result.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};

/// The text that a test prints between its name and the reason when it cannot run on this machine.
const SKIPPED: &str = " is skipped: ";

/// The prefix of the line in which a cluster test reports how many checks it judged and excused.
const COVERAGE: &str = "judged/excused:";

/// The most characters shown of a panic's message. In cluster tests, the message continues with the logs of all nodes.
const PANIC_CHARS_MAX: usize = 500;

/// The unit of the process times in `/proc`, which is the same on every Linux.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// One cluster test, or all tests of another program.
pub(crate) struct Job {
    pub(crate) name: String,
    pub(crate) command: Command,
    /// The bug that is planted in the nodes. With one, the test has to fail.
    pub(crate) planted: Option<Planted>,
}

/// A planted bug, and the check that has to notice it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Planted {
    pub(crate) bug: &'static str,
    /// A part of the failure's message that only this check prints.
    pub(crate) check: &'static str,
}

/// A running job.
pub(super) struct Running {
    name: String,
    planted: Option<Planted>,
    child: Child,
    log: PathBuf,
    begun: Instant,
}

/// A job that has ended.
#[derive(Debug)]
pub(super) struct Finished {
    pub(super) name: String,
    pub(super) planted: Option<Planted>,
    pub(super) outcome: Outcome,
    pub(super) elapsed: Duration,
    /// The processor time of the job and of all processes that it has waited for.
    pub(super) cpu_time: Duration,
    pub(super) output: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Passed,
    Skipped,
    Failed,
    TimedOut,
    /// The test failed with a planted bug, at the check that has to notice it.
    Caught,
    /// The test failed with a planted bug, but not at that check.
    OtherFailure,
    /// The test passed with a planted bug.
    Missed,
}

impl Job {
    pub(crate) const fn new(name: String, command: Command) -> Self {
        Self { name, command, planted: None }
    }

    pub(super) fn start(mut self, log: &Path) -> Result<Running> {
        let file = File::create(log).with_context(|| format!("cannot create {}", log.display()))?;
        let command = self.command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let child = command.spawn().with_context(|| format!("cannot start {}", self.name))?;
        Ok(Running {
            name: self.name,
            planted: self.planted,
            child,
            log: log.to_owned(),
            begun: Instant::now(),
        })
    }
}

impl Running {
    /// Returns the result if the job has ended. A job that has run for `limit` is killed, with all its descendants.
    pub(super) fn poll(&mut self, limit: Duration) -> Result<Option<Finished>> {
        let cpu_time_before = cpu_time_of_children();
        let has_succeeded = match self.child.try_wait()? {
            Some(status) => Some(status.success()),
            None if self.begun.elapsed() < limit => return Ok(None),
            None => {
                self.kill()?;
                None
            }
        };
        let output = String::from_utf8_lossy(&fs::read(&self.log)?).into_owned();
        Ok(Some(Finished {
            name: self.name.clone(),
            planted: self.planted,
            outcome: outcome(has_succeeded, self.planted, &output),
            elapsed: self.begun.elapsed(),
            cpu_time: cpu_time_of_children().saturating_sub(cpu_time_before),
            output,
        }))
    }

    /// Kills the job and its descendants, which are found by their parent ids. The job has no process group to kill: it
    /// shares this program's, so that Ctrl-C reaches it.
    fn kill(&mut self) -> Result<()> {
        let family = with_descendants(self.child.id());
        let mut kill = Command::new("sh");
        kill.args(["-c", "kill -KILL \"$@\"", "sh"]).args(family.iter().map(u32::to_string));
        // The exit status is ignored: `kill` fails if one of the processes has ended in the meantime.
        kill.stderr(Stdio::null()).status().context("cannot kill a test")?;
        self.child.wait()?;
        Ok(())
    }
}

impl Finished {
    pub(super) const fn is_failure(&self) -> bool {
        matches!(self.outcome, Outcome::Failed | Outcome::TimedOut | Outcome::Missed | Outcome::OtherFailure)
    }

    /// Returns a line for each test that was skipped, with the reason.
    pub(super) fn skips(&self) -> impl Iterator<Item = &str> {
        self.output.lines().filter(|line| line.contains(SKIPPED) && self.outcome != Outcome::Failed)
    }

    pub(super) fn coverage(&self) -> Option<&str> {
        self.output.lines().rfind(|line| line.starts_with(COVERAGE))
    }

    /// Returns the first three lines from the first panic, or from the first error that a test returned, as one line.
    pub(super) fn reason(&self) -> String {
        let lines = failure(&self.output).take(3);
        lines.map(str::trim).collect::<Vec<_>>().join(" ").chars().take(PANIC_CHARS_MAX).collect()
    }
}

/// Classifies a job's result. `has_succeeded` is `None` for a job that was killed.
fn outcome(has_succeeded: Option<bool>, planted: Option<Planted>, output: &str) -> Outcome {
    match (has_succeeded, planted) {
        (None, _) => Outcome::TimedOut,
        (Some(true), _) if output.contains(SKIPPED) && output.contains("running 1 test\n") => {
            Outcome::Skipped
        }
        (Some(true), None) => Outcome::Passed,
        (Some(true), Some(_)) => Outcome::Missed,
        (Some(false), None) => Outcome::Failed,
        (Some(false), Some(Planted { check, .. })) if failure(output).any(|line| line.contains(check)) => {
            Outcome::Caught
        }
        (Some(false), Some(_)) => Outcome::OtherFailure,
    }
}

/// Returns the output from the first panic on, or from the error that the test returned.
fn failure(output: &str) -> impl Iterator<Item = &str> {
    output.lines().skip_while(|line| !line.contains("panicked at") && !line.starts_with("Error: "))
}

/// Returns the numeric fields of a process's `stat` file that follow its name and state; see proc_pid_stat(5).
fn stat(process: &str) -> Vec<u32> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    let fields = stat.rsplit_once(')').unwrap_or_default().1.split_whitespace().skip(1);
    fields.map(|field| field.parse().unwrap_or_default()).collect()
}

/// Returns the processor time of the children that were waited for.
fn cpu_time_of_children() -> Duration {
    CLOCK_TICK * stat("self").iter().skip(12).take(2).sum()
}

fn with_descendants(process: u32) -> Vec<u32> {
    let names = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.file_name());
    let ids = names.filter_map(|name| name.to_str()?.parse::<u32>().ok());
    let parents: Vec<_> = ids.filter_map(|id| Some((id, *stat(&id.to_string()).first()?))).collect();
    let mut family = vec![process];
    let mut next = 0;
    while let Some(&member) = family.get(next) {
        family.extend(parents.iter().filter(|(_, parent)| *parent == member).map(|(id, _)| *id));
        next += 1;
    }
    family
}

#[cfg(test)]
mod tests {
    use std::{env, process, thread};

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(30);

    const PLANTED: Planted = Planted { bug: "bug", check: "NothingLost" };

    fn start(name: &str, script: &str, planted: Option<Planted>) -> Running {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        let log = env::temp_dir().join(format!("skein-job-{}-{name}", process::id()));
        Job { name: name.to_owned(), command, planted }.start(&log).unwrap()
    }

    fn until<T>(mut look: impl FnMut() -> Option<T>) -> T {
        let begun = Instant::now();
        loop {
            if let Some(found) = look() {
                return found;
            }
            assert!(begun.elapsed() < PATIENCE);
            thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn a_planted_bug_is_caught_only_by_the_check_that_it_names() {
        let skips = "echo 'running 1 test'; echo 'a is skipped: no root' >&2";
        for (script, plain, planted) in [
            ("true", Outcome::Passed, Outcome::Missed),
            ("echo 'Error: violated'; echo '  NothingLost: 7'; false", Outcome::Failed, Outcome::Caught),
            (
                "echo 'NothingLost 7/0'; echo 'Error: no leader'; false",
                Outcome::Failed,
                Outcome::OtherFailure,
            ),
            ("false", Outcome::Failed, Outcome::OtherFailure),
            (skips, Outcome::Skipped, Outcome::Skipped),
        ] {
            for (bug, expected) in [(None, plain), (Some(PLANTED), planted)] {
                let mut running = start("outcome", script, bug);
                let finished = until(|| running.poll(PATIENCE).unwrap());
                fs::remove_file(running.log).unwrap();
                assert_eq!(finished.outcome, expected, "{script}");
                assert_eq!(finished.skips().count(), usize::from(script == skips));
            }
        }
    }

    #[test]
    fn a_job_that_is_over_its_limit_ends_with_all_that_it_started() {
        let mut running = start("limit", "sh -c 'sleep 600 & echo $!; wait' & wait", Some(PLANTED));
        let sleeper: u32 =
            until(|| fs::read_to_string(&running.log).unwrap().strip_suffix('\n')?.parse().ok());
        assert!(running.poll(PATIENCE).unwrap().is_none());
        assert_eq!(running.poll(Duration::ZERO).unwrap().unwrap().outcome, Outcome::TimedOut);
        fs::remove_file(running.log).unwrap();
        // A process that has ended has no command line, whether it was waited for or not.
        until(|| fs::read(format!("/proc/{sleeper}/cmdline")).unwrap_or_default().is_empty().then_some(()));
    }
}
