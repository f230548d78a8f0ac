//! Runs the tests in parallel, each within a time limit, and ends with a summary of the failed and skipped ones.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{self, ExitCode},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};

pub(crate) use self::{
    build::{Build, build_programs, cargo, chaos, compile, planted_node, simulate},
    job::{Job, Planted},
};
use self::{
    job::{Finished, Outcome, Running},
    schedule::{Need, Schedule},
};
use crate::{console, outside, planted};

mod build;
mod job;
mod schedule;

/// The time limit of a job. Cluster tests have shorter limits of their own, at which they report more.
const LIMIT_S: u64 = 600;

/// The environment variable that overrides [`LIMIT_S`], for the long forms of tests.
pub(crate) const LIMIT_VARIABLE: &str = "SKEIN_TEST_LIMIT_S";

const POLL_EVERY: Duration = Duration::from_millis(20);

/// The jobs of `--quick`: the unit tests, and a few seconds of cluster tests through each layer of the node.
const QUICK: [&str; 17] = [
    "proto/",
    "kafka/skein_kafka",
    "coordinator/",
    "node/",
    "/skein_node_",
    "client/",
    "xtask/",
    "cluster-tests/skein_cluster_tests",
    "cluster-tests/checker",
    "bad_input::publishing_refuses_what_cannot_be_stored",
    "delivery::every_group_gets_everything_in_order",
    "delivery::a_message_that_fails_too_often_goes_to_the_dead_letter_queue",
    "failover::the_leader_dies",
    "forwarding::streams_work_through_any_node",
    "forwarding::unary_calls_work_through_any_node",
    "queue_partitions::single_calls_need_not_know_of_partitions",
    "topics::a_topic_routes_messages_that_match_its_bindings",
];

/// Runs `cargo xtask test`: the jobs whose names contain one of the filters, or all and a few planted bugs.
pub(crate) fn run(root: &Path, arguments: &[&str]) -> Result<ExitCode> {
    let (options, mut filters): (Vec<&str>, Vec<&str>) =
        arguments.iter().partition(|word| word.starts_with('-'));
    let unknown = options.iter().find(|option| !["--quick", "--record"].contains(option));
    ensure!(unknown.is_none(), "there is no option {}", unknown.unwrap_or(&""));
    if options.contains(&"--quick") {
        filters.extend(QUICK);
    }
    let mut schedule = Schedule::read(root)?;
    let build = Build::all(root)?;
    let mut jobs = build.jobs()?;
    jobs.extend(outside::jobs()?);
    jobs.push(console::job()?);
    let names: Vec<_> = jobs.iter().map(|job| job.name.as_str()).collect();
    let stale = schedule.stale(&names);
    ensure!(stale.is_empty(), "xtask/schedule.txt lists tests that do not exist: {}", stale.join(", "));
    for filter in &filters {
        ensure!(names.iter().any(|name| name.contains(filter)), "no job's name contains {filter:?}");
    }
    if filters.is_empty() {
        jobs.extend(planted::sample(root, &build)?);
    } else {
        jobs.retain(|job| filters.iter().any(|filter| job.name.contains(filter)));
    }
    let finished = run_side_by_side(jobs, &schedule)?;
    if options.contains(&"--record") {
        for job in finished.iter().filter(|job| job.outcome == Outcome::Passed) {
            schedule.record(&job.name, job.elapsed.as_secs_f64().ceil() as u32, load(job));
        }
        schedule.write(root)?;
    }
    Ok(summarize(&finished))
}

/// Runs these jobs, and prints their results.
pub(crate) fn run_jobs(root: &Path, jobs: Vec<Job>) -> Result<ExitCode> {
    Ok(summarize(&run_side_by_side(jobs, &Schedule::read(root)?)?))
}

fn run_side_by_side(mut waiting: Vec<Job>, schedule: &Schedule) -> Result<Vec<Finished>> {
    let limit_s =
        env::var(LIMIT_VARIABLE).map_or(Ok(LIMIT_S), |limit| limit.parse()).context(LIMIT_VARIABLE)?;
    let cores =
        thread::available_parallelism().map_or(1, |cores| u32::try_from(cores.get()).unwrap_or(u32::MAX));
    let scratch = Scratch::create()?;
    let (begun, count) = (Instant::now(), waiting.len());
    waiting.sort_by_key(|job| schedule.need(&job.name).order());
    let mut running: Vec<(Running, Need)> = Vec::new();
    let mut finished = Vec::new();
    while finished.len() < count {
        let needs: Vec<_> = running.iter().map(|(_, need)| *need).collect();
        if let Some(next) = waiting.iter().position(|job| schedule.need(&job.name).fits(&needs, cores)) {
            let mut job = waiting.remove(next);
            if job.planted.is_some() {
                // A failing test leaves its cluster's directories behind. This failure is expected, so they go into the
                // scratch directory.
                job.command.env("TMPDIR", &scratch.0);
            }
            let need = schedule.need(&job.name);
            running.push((job.start(&scratch.0.join(format!("{}.log", waiting.len())))?, need));
            continue;
        }
        let jobs_before = finished.len();
        while finished.len() == jobs_before {
            thread::sleep(POLL_EVERY);
            for index in (0..running.len()).rev() {
                if let Some(job) = running[index].0.poll(Duration::from_secs(limit_s))? {
                    running.remove(index);
                    print!("[{:>3}/{count}] ", finished.len() + 1);
                    print_result(&job);
                    finished.push(job);
                }
            }
        }
    }
    let cpu_time: Duration = finished.iter().map(|job| job.cpu_time).sum();
    println!(
        "\n{count} jobs took {} s, and {} s of processor time",
        begun.elapsed().as_secs(),
        cpu_time.as_secs()
    );
    Ok(finished)
}

fn print_result(job: &Finished) {
    let outcome = match job.outcome {
        Outcome::Passed => "ok",
        Outcome::Skipped => "skipped",
        Outcome::Failed => "FAILED",
        Outcome::TimedOut => "TIMEOUT",
        Outcome::Caught => "caught",
        Outcome::Missed | Outcome::OtherFailure => "MISSED",
    };
    println!("{outcome:<7} {:>5.1} s {:>3} % {}", job.elapsed.as_secs_f64(), load(job), title(job));
    match job.outcome {
        Outcome::Passed => job.coverage().into_iter().for_each(|coverage| println!("{:32}{coverage}", "")),
        Outcome::Caught | Outcome::OtherFailure => println!("{:32}{}", "", job.reason()),
        Outcome::Failed | Outcome::TimedOut => println!("{}", job.output),
        Outcome::Skipped | Outcome::Missed => {}
    }
}

/// Repeats skips and failures, which are hard to find among the logs of failed tests.
fn summarize(finished: &[Finished]) -> ExitCode {
    let skips: Vec<_> = finished.iter().flat_map(Finished::skips).collect();
    let failures: Vec<_> = finished.iter().filter(|job| job.is_failure()).collect();
    skips.iter().for_each(|skip| println!("{skip}"));
    for job in &failures {
        let reason = match job.outcome {
            Outcome::TimedOut => "it was killed at its time limit".to_owned(),
            Outcome::Missed => "the test passed all the same".to_owned(),
            Outcome::OtherFailure => {
                let check = job.planted.map_or("", |planted| planted.check);
                format!("the test did not fail with {check:?}, but: {}", job.reason())
            }
            _ => job.reason(),
        };
        let command =
            job.planted.map_or_else(|| format!("test {}", job.name), |it| format!("planted {}", it.bug));
        println!("{} failed: {reason}\n  to repeat it: cargo xtask {command}", title(job));
    }
    println!("{} jobs failed, {} tests were skipped", failures.len(), skips.len());
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn title(job: &Finished) -> String {
    job.planted.map_or_else(|| job.name.clone(), |it| format!("planted bug {} in {}", it.bug, job.name))
}

/// Returns processor time over elapsed time, in percent of one core.
fn load(job: &Finished) -> u32 {
    (100.0 * job.cpu_time.div_duration_f64(job.elapsed)) as u32
}

/// A temporary directory, which is removed when this is dropped.
struct Scratch(PathBuf);

impl Scratch {
    fn create() -> Result<Self> {
        let dir = env::temp_dir().join(format!("skein-tests-{}", process::id()));
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        Ok(Self(dir))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Leftover files do not affect later runs.
        let _ = fs::remove_dir_all(&self.0);
    }
}
