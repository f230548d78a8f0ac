//! Injects faults of every kind into real clusters under load, and checks the clients' history.
//!
//! It runs for as long as requested. Alternatively, it measures how long publishers wait when each fault happens alone.
//!
//! `cargo run --release -p skein-cluster-tests --bin chaos -- --seed 1 --minutes 10`

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::{Result, anyhow, ensure};
use clap::{Args, Parser, Subcommand, ValueEnum as _};
use skein_cluster_tests::{
    chaos::{self, Fault, FaultPlan, Order, Report, gaps},
    faults::gray::GrayFault,
};

/// The lifetime of each cluster: its history must fit into memory to be checked.
const PIECE: Duration = Duration::from_secs(300);

/// How many times each fault happens with `--report`, if no number is given.
const EVENTS: &str = "30";

/// Injects faults of every kind into real clusters under load, and checks the clients' history.
#[derive(Parser)]
#[command(args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    mode: Option<Mode>,
    /// The seed from which faults and messages are drawn. Default: a random one.
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// How many nodes each cluster has; with more than three they share the shards.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=7))]
    nodes: u64,
    /// For how many minutes to inject faults, in clusters that run for 5 minutes each.
    #[arg(long, value_name = "M", default_value_t = 5, conflicts_with = "report")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    minutes: u32,
    /// Injects each fault alone, in turn, until each has happened this many times: the table then shows the effect of
    /// each single fault.
    #[arg(long, value_name = "TIMES", num_args = 0..=1, default_missing_value = EVENTS)]
    report: Option<usize>,
    /// Only these faults, each of which must happen: a run that is too short for one of them fails. Default: all faults
    /// except those that lose packets, which need root; faults that did not happen are listed at the end. With
    /// --report, the default is the faults in which one node shuts down, dies or is unreachable.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Runs the nodes in containers, as deploy/ sets them up, and kills the leader's container as many times as
    /// --report specifies.
    #[arg(long, requires = "report", conflicts_with_all = ["faults", "nodes", "load"])]
    containers: bool,
    /// How many messages of 1 KiB a second to publish and consume in addition to those that are checked.
    #[arg(long, value_name = "N", default_value_t = 0)]
    load: u64,
    /// Runs the cluster with TLS and authentication, and the load as a user with permissions and no role.
    #[arg(long, conflicts_with = "containers")]
    secure: bool,
}

#[derive(Subcommand)]
enum Mode {
    /// Injects gray failures under load, checks that all clients are served during each, and checks their history.
    Gray {
        #[command(flatten)]
        rounds: Rounds,
        /// How many nodes each cluster has.
        #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=7))]
        nodes: u64,
    },
    /// Measures how long the clients of each protocol wait during each gray failure, on a fresh cluster each time.
    Gaps(Gaps),
}

#[derive(Args)]
struct Rounds {
    /// Only these faults. Default: all. Packet and disk faults need root.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', hide_default_value = true)]
    #[arg(default_values_t = GrayFault::value_variants().to_vec())]
    faults: Vec<GrayFault>,
    /// How often each fault happens.
    #[arg(long, value_name = "N", default_value_t = 1)]
    rounds: u64,
    /// The seed of the first round.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
}

#[derive(Args)]
struct Gaps {
    #[command(flatten)]
    rounds: Rounds,
    /// How long each fault lasts.
    #[arg(long, value_name = "S", default_value_t = 8, value_parser = clap::value_parser!(u64).range(3..=60))]
    seconds: u64,
    /// Another node program, which is measured alternately with this build's.
    #[arg(long, value_name = "NODE")]
    old: Option<PathBuf>,
    /// Keeps the nodes' logs and the clients' errors below this directory.
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
}

#[tokio::main(flavor = "multi_thread")]
async fn main() -> ExitCode {
    let mut arguments = Arguments::parse();
    if let Some(mode) = &arguments.mode {
        // Dropping the run ends its nodes and removes what it created.
        let ended = tokio::select! {
            ended = Box::pin(mode.run()) => ended,
            _ = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
        };
        let Err(error) = ended else { return ExitCode::SUCCESS };
        print(&format!("{error:#}"));
        return ExitCode::FAILURE;
    }
    if let Some(why) = arguments.refusal() {
        print(&why);
        return ExitCode::FAILURE;
    }
    let seed = *arguments.seed.get_or_insert_with(rand::random);
    if arguments.containers {
        return run_in_containers(arguments.report.unwrap_or_default(), seed).await;
    }
    let mut total = Report::default();
    let mut left = Duration::from_secs(60) * arguments.minutes;
    for seed in (0..).map(|piece| seed.wrapping_add(piece)) {
        let Some(plan) = arguments.plan(seed, left, &total) else { break };
        // Dropping the run ends its nodes and removes what it created.
        let passed = tokio::select! {
            passed = run(&plan, &mut total, &arguments) => passed,
            _ = tokio::signal::ctrl_c() => {
                print("interrupted");
                false
            }
        };
        if !passed {
            return ExitCode::FAILURE;
        }
        left = left.saturating_sub(plan.length);
    }
    print(&total.to_string());
    let missing = total.never_happened(&arguments.drawn_from());
    // A fault that was not named in `--faults` need not happen in every run.
    let is_unknown = !missing.is_empty() && !arguments.faults.is_empty();
    if !missing.is_empty() {
        let verdict = if is_unknown { "unknown, which is no pass: " } else { "" };
        let names = names(&missing);
        print(&format!("{verdict}the run was too short for {names}; give it more --minutes"));
    }
    print(&format!("to repeat it: {}", arguments.command(seed, arguments.minutes)));
    if is_unknown { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Kills leaders' containers, all in one run.
async fn run_in_containers(times: usize, seed: u64) -> ExitCode {
    // Dropping the run removes what it created.
    let ended = tokio::select! {
        ended = chaos::contained::run(times, seed) => ended,
        _ = tokio::signal::ctrl_c() => Err((Report::default(), "interrupted".to_owned())),
    };
    let (report, why) = match ended {
        Ok(report) => (report, None),
        Err((report, why)) => (report, Some(why)),
    };
    let command = "cargo run --release -p skein-cluster-tests --bin chaos -- --containers";
    print(&format!("{report}"));
    why.iter().for_each(|why| print(&format!("{why}\n")));
    print(&format!("to repeat it: {command} --report {times} --seed {seed}"));
    if why.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Runs one cluster, and adds its report to `total`. Returns false if the run failed.
async fn run(plan: &FaultPlan, total: &mut Report, arguments: &Arguments) -> bool {
    print(&format!("seed {}, up to {} s", plan.seed, plan.length.as_secs()));
    let ended = if arguments.secure { chaos::run_secure(plan).await } else { chaos::run(plan).await };
    match ended {
        Ok(report) => {
            print(&format!("{} faults, {} confirmed: passed", report.fault_count(), report.confirmed));
            total.add(report);
            true
        }
        Err((report, why)) => {
            total.add(report);
            let minutes = u32::try_from(plan.length.as_secs().div_ceil(60)).unwrap_or(u32::MAX);
            let command = arguments.command(plan.seed, minutes);
            print(&format!("{total}\n{why}\n\nto repeat it: {command}"));
            false
        }
    }
}

impl Mode {
    async fn run(&self) -> Result<()> {
        match self {
            Self::Gray { rounds, nodes } => rounds.judge(*nodes).await,
            Self::Gaps(gaps) => gaps.measure().await,
        }
    }
}

impl Rounds {
    async fn judge(&self, nodes: u64) -> Result<()> {
        let (linked, others): (Vec<GrayFault>, _) =
            self.faults.iter().partition(|fault| **fault == GrayFault::Latency);
        for seed in self.seeds() {
            for faults in [&others, &linked].into_iter().filter(|faults| !faults.is_empty()) {
                let names = faults.iter().map(GrayFault::to_string).collect::<Vec<_>>().join(",");
                let command = format!("chaos gray --seed {seed} --nodes {nodes} --faults {names}");
                print(&command);
                let ended = Box::pin(chaos::run_gray(faults, nodes, seed)).await;
                let report = ended.map_err(|(_, why)| anyhow!("{why}\n\nto repeat it: {command}"))?;
                print(&format!("{} faults, {} confirmed: passed", faults.len(), report.confirmed));
            }
        }
        Ok(())
    }

    fn seeds(&self) -> impl Iterator<Item = u64> {
        (0..self.rounds).map(|round| self.seed.wrapping_add(round))
    }
}

impl Gaps {
    async fn measure(&self) -> Result<()> {
        print(&gaps::heading());
        let (hold, mut failures) = (Duration::from_secs(self.seconds), 0);
        let old = self.old.as_deref().map(|old| ("old", Some(old)));
        for &fault in &self.rounds.faults {
            for seed in self.rounds.seeds() {
                for (name, program) in [("new", None)].into_iter().chain(old) {
                    let logs = self.logs.as_ref().map(|dir| dir.join(format!("{fault}-{seed}-{name}")));
                    let row = gaps::measure(fault, hold, seed, program, logs.as_deref()).await;
                    failures += usize::from(row.is_err());
                    let row = row.unwrap_or_else(|error| format!("{fault:12}  failed: {error:#}"));
                    print(&if old.is_some() { format!("{row}  {name}") } else { row });
                }
            }
        }
        ensure!(failures == 0, "{failures} measurements failed");
        Ok(())
    }
}

impl Arguments {
    /// Returns why no cluster can have all the chosen faults; `None` if one can.
    fn refusal(&self) -> Option<String> {
        let find = |is_such: fn(&Fault) -> bool| self.faults.iter().copied().find(is_such);
        if let Some(fault) = self.faults.iter().find(|fault| fault.nodes_min() > self.nodes) {
            return Some(format!("{fault} takes {} nodes or more; say --nodes 5", fault.nodes_min()));
        }
        let (lossy, linked) = (find(|fault| fault.needs_network())?, find(|fault| fault.needs_links())?);
        Some(format!("{lossy} and {linked} take clusters of different kinds; run one after the other"))
    }

    /// Returns the faults that may happen.
    fn drawn_from(&self) -> Vec<Fault> {
        match self.report {
            _ if !self.faults.is_empty() => self.faults.clone(),
            Some(_) => Fault::MEASURED.into(),
            None => Fault::among(self.nodes),
        }
    }

    /// Returns the fault plan of the next cluster, given the time left and the faults so far; `None` if the run is
    /// complete.
    fn plan(&self, seed: u64, left: Duration, total: &Report) -> Option<FaultPlan> {
        let (load_per_s, nodes) = (self.load, self.nodes);
        let Some(events) = self.report else {
            let length = left.min(PIECE);
            let faults = self.drawn_from();
            let (rounds_max, order) = (usize::MAX, Order::Drawn);
            let plan = FaultPlan { seed, nodes, length, rounds_max, faults, order, load_per_s };
            return (!left.is_zero()).then_some(plan);
        };
        let lacking = |fault: Fault| events.saturating_sub(total.times(fault));
        let faults: Vec<_> = self.drawn_from().into_iter().filter(|fault| lacking(*fault) > 0).collect();
        let rounds_max = faults.iter().map(|fault| lacking(*fault)).sum();
        let (length, order) = (PIECE, Order::InTurn);
        let plan = FaultPlan { seed, nodes, length, rounds_max, faults, order, load_per_s };
        (rounds_max > 0).then_some(plan)
    }

    fn command(&self, seed: u64, minutes: u32) -> String {
        let how = match self.report {
            Some(events) => format!("--report {events}"),
            None => format!("--minutes {minutes}"),
        };
        let nodes = if self.nodes == 3 { String::new() } else { format!(" --nodes {}", self.nodes) };
        let load = if self.load > 0 { format!(" --load {}", self.load) } else { String::new() };
        let faults = match self.faults.as_slice() {
            [] => String::new(),
            chosen => format!(" --faults {}", names(chosen)),
        };
        let secure = if self.secure { " --secure" } else { "" };
        let program = "cargo run --release -p skein-cluster-tests --bin chaos --";
        format!("{program} --seed {seed} {how}{nodes}{load}{faults}{secure}")
    }
}

fn names(faults: &[Fault]) -> String {
    faults.iter().map(|fault| fault.name()).collect::<Vec<_>>().join(",")
}

#[expect(clippy::print_stdout, reason = "what the program is for")]
fn print(line: &str) {
    println!("{line}");
}
