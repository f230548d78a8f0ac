//! The command line: runs each seed in a child process, summarises the results, and shrinks the first failure.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the program's output")]

use std::{
    collections::BTreeMap,
    env, fs,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    num::NonZeroUsize,
    panic, process, thread,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args as _, Parser};
use futures::{StreamExt as _, stream};

use crate::{
    coverage, lifetime, scale, standby, system,
    trace::{self, Report},
    world,
};

/// How long, in real time, the simulation may run without a tick. This ends a spinning task or a deadlock.
const TICK_LIMIT: Duration = Duration::from_secs(150);

const STACK_BYTES: usize = 64 << 20;

/// Simulates the lifetimes of clusters under faults. The same build and seed give the same run.
#[derive(Clone, Parser)]
#[command(bin_name = "cargo xtask sim")]
struct Options {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many seeds to run.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// How many to run at a time [default: one for each core]
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
    #[command(flatten)]
    overrides: world::Overrides,
    /// Inject only the faults with these numbers.
    #[arg(long, num_args = 0.., value_name = "N")]
    faults: Option<Vec<usize>>,
    /// Print the timeline, with more log lines if a filter such as openraft=debug follows.
    #[arg(long, num_args = 0..=1, default_missing_value = "", value_name = "FILTER")]
    timeline: Option<String>,
    /// List all seeds that fail, instead of shrinking the first.
    #[arg(long)]
    keep_going: bool,
    /// Count the work per node in clusters of these sizes, and fail if it grows with them.
    #[arg(long, value_delimiter = ',', value_name = "NODES", conflicts_with_all = ["Overrides", "seeds", "faults"])]
    scale: Vec<u8>,
    #[arg(long, hide = true)]
    child: bool,
}

/// Runs the program.
///
/// # Errors
/// When a seed fails.
pub fn main() -> Result<()> {
    let options = Options::parse();
    if options.child {
        thread::Builder::new().stack_size(STACK_BYTES).spawn(move || simulate(&options))?;
        loop {
            thread::sleep(TICK_LIMIT);
            ensure!(system::has_ticked(), "the simulation stands still");
        }
    }
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run_all(&options))
}

fn simulate(options: &Options) {
    system::take_over(options.seed);
    panic::set_hook(Box::new(|panic| {
        trace::fail(panic.to_string());
        report_and_exit();
    }));
    let (world, all) = world::draw(options.seed, &options.overrides);
    trace::note(format!("{world:?}"));
    let faults: Vec<_> =
        options.fault_numbers().into_iter().filter_map(|number| all.get(number).cloned()).collect();
    let captured = trace::capture_logs(options.timeline.as_deref().unwrap_or_default());
    let outcome = captured.and_then(|()| match &world.plan {
        Some(plan) => standby::run(&world, plan, &faults),
        None => lifetime::run(&world, &faults),
    });
    if let Err(error) = outcome {
        trace::fail(format!("{error:#}"));
    }
    // Only two threads are expected: this one, and the main thread, which enforces the time limit.
    if fs::read_dir("/proc/self/task").is_ok_and(|threads| threads.count() > 2) {
        trace::fail("a thread was started outside the simulation".to_owned());
    }
    report_and_exit();
}

fn report_and_exit() {
    println!("{}", serde_json::json!(trace::finish()));
    process::exit(0);
}

async fn run_all(options: &Options) -> Result<()> {
    if !options.scale.is_empty() {
        return compare_sizes(options).await;
    }
    // A scripted fault of a node that never exists would pass without testing anything.
    let (world, faults) = world::draw(options.seed, &options.overrides);
    let last = world.last_node(&faults);
    for node in faults.iter().flat_map(|fault| &fault.nodes).filter(|node| !world.has_standby_node(**node)) {
        ensure!((1..=last).contains(node), "there is no node {node}; the nodes are 1 to {last}");
    }
    let seeds =
        options.seed..options.seed.checked_add(options.seeds).context("the last seed is too large")?;
    let jobs = options.jobs.map_or_else(thread::available_parallelism, Ok)?.get();
    let run = async |seed| (seed, Options { seed, ..options.clone() }.run().await);
    let mut reports = stream::iter(seeds).map(run).buffer_unordered(jobs);
    let (mut hashes, mut counts, mut failed) = (BTreeMap::new(), BTreeMap::<_, usize>::new(), Vec::new());
    while let Some((seed, report)) = reports.next().await {
        let report = report?;
        hashes.insert(seed, report.hash);
        eprintln!(
            "[{}/{}] seed {seed}: {}",
            hashes.len(),
            options.seeds,
            report.failure.as_deref().unwrap_or("ok")
        );
        if options.timeline.is_some() {
            println!("{}", report.timeline.join("\n"));
        } else if report.failure.is_some() && !options.keep_going {
            drop(reports);
            return shrink(Options { seed, ..options.clone() }, report).await;
        }
        failed.extend(report.failure.map(|_| seed));
        report.counts.into_iter().for_each(|(name, count)| *counts.entry(name).or_default() += count);
    }
    let mut hasher = DefaultHasher::new();
    hashes.values().for_each(|hash| hash.hash(&mut hasher));
    let listed: Vec<_> = counts.iter().map(|(name, count)| format!("{count} {name}")).collect();
    println!(
        "{} seeds, {} failed; {}; hash {:016x}",
        options.seeds,
        failed.len(),
        listed.join(", "),
        hasher.finish()
    );
    ensure!(failed.is_empty(), "these seeds failed: {failed:?}");
    if options.seeds >= coverage::LARGE_RUN && override_arguments().next().is_none() {
        coverage::check(&counts)?;
    } else if options.seeds >= coverage::LARGE_RUN && override_arguments().eq(["--standby"]) {
        coverage::check_standby(&counts)?;
    }
    Ok(())
}

async fn compare_sizes(options: &Options) -> Result<()> {
    let mut sizes = scale::Sizes::default();
    for nodes in &options.scale {
        let arguments = format!("--seed {} {}", options.seed, scale::arguments(*nodes));
        eprintln!("cargo xtask sim {arguments}");
        let report = run_child(arguments.split(' ').map(str::to_owned)).await?;
        report.failure.map_or(Ok(()), |failure| bail!(failure))?;
        sizes.insert(*nodes, report.work);
    }
    println!("{}", scale::table(&sizes));
    scale::check(&sizes)
}

async fn run_child(arguments: impl Iterator<Item = String>) -> Result<Report> {
    let mut child = tokio::process::Command::new(env::current_exe()?);
    // Backtraces would become part of error messages, and so of the hash.
    let output =
        child.arg("--child").args(arguments).env("RUST_BACKTRACE", "0").kill_on_drop(true).output().await?;
    Ok(serde_json::from_slice(&output.stdout).unwrap_or_else(|_| Report {
        failure: Some(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr))),
        ..Report::default()
    }))
}

/// Leaves out each fault without which the seed still fails in the same way, and returns that failure.
async fn shrink(mut options: Options, mut report: Report) -> Result<()> {
    for number in options.fault_numbers().into_iter().rev() {
        eprintln!("trying without fault {number}");
        let faults = options.fault_numbers().into_iter().filter(|other| *other != number).collect();
        let fewer = Options { faults: Some(faults), ..options.clone() };
        let outcome = fewer.run().await?;
        if kind_of_failure(&outcome) == kind_of_failure(&report) {
            (options, report) = (fewer, outcome);
        }
    }
    println!("{}\n\nThe faults that remain:", report.timeline.join("\n"));
    for (number, fault) in world::draw(options.seed, &options.overrides).1.iter().enumerate() {
        if options.fault_numbers().contains(&number) {
            println!("{number:4}  {fault}");
        }
    }
    let (failure, arguments) = (report.failure.unwrap_or_default(), options.arguments().join(" "));
    bail!("{failure}\n\nto repeat it: cargo xtask sim {arguments} --timeline")
}

/// Returns the first words of a failure, without numbers. These words identify the check that failed.
fn kind_of_failure(report: &Report) -> Vec<&str> {
    let words = report.failure.iter().flat_map(|text| text.split(|c: char| !c.is_alphabetic()));
    words.filter(|word| !word.is_empty()).take(3).collect()
}

/// Returns this program's arguments that belong to [`world::Overrides`].
fn override_arguments() -> impl Iterator<Item = String> {
    let (flags, mut belongs) = (world::Overrides::augment_args(clap::Command::default()), false);
    env::args().filter(move |word| {
        if let Some(flag) = word.strip_prefix("--") {
            belongs = flags.get_arguments().any(|known| known.get_long() == flag.split('=').next());
        }
        belongs
    })
}

impl Options {
    fn fault_numbers(&self) -> Vec<usize> {
        self.faults.clone().unwrap_or_else(|| (0..world::draw(self.seed, &self.overrides).1.len()).collect())
    }

    fn arguments(&self) -> Vec<String> {
        let faults = self.fault_numbers().into_iter().map(|number| number.to_string());
        let own = [format!("--seed={}", self.seed), "--faults".to_owned()];
        override_arguments().chain(own).chain(faults).collect()
    }

    async fn run(&self) -> Result<Report> {
        let timeline = self.timeline.iter().map(|filter| format!("--timeline={filter}"));
        run_child(self.arguments().into_iter().chain(timeline)).await
    }
}
