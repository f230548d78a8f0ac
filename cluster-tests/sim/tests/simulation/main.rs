//! Runs the simulator's program on fixed seeds and on scripted faults. Every run has all of its checks.
#![cfg(target_os = "linux")]

mod archive;
mod bad_days;
mod catch_up;
mod costs;
mod exactly_once;
mod growth;
mod idle;
mod kafka_transactions;
mod log_space;
mod lost_quorums;
mod maintenance;
mod rules;
mod scenarios;
mod seeds;
mod standby;

use std::{ops::Range, process::Command};

use skein_sim::{Observation, ObservedLog, ObservedPlacement};

/// The output of a run that has passed.
struct Run(String);

fn simulator(arguments: &str) -> Command {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_sim"));
    simulator.arg("--jobs=1").args(arguments.split_whitespace());
    simulator
}

impl Run {
    fn of(arguments: &str) -> Self {
        let ran = simulator(arguments).output().expect("the simulator starts");
        let [output, errors] =
            [ran.stdout, ran.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        assert!(ran.status.success(), "{errors}to repeat it: cargo xtask sim {arguments}");
        Self(output)
    }

    /// Runs these faults on three nodes with one shard, which node 2 leads at first. More flags may follow.
    fn script(faults: &str) -> Self {
        Self::of(&format!("--timeline --script {faults}"))
    }

    /// Runs a script once for each of three points within an operation, with a power loss of a node at that point.
    /// `find` returns when the operation runs. Until the fault, each run equals one in which the fault comes later.
    fn interrupt(
        script: &str,
        node: u8,
        find: impl Fn(&Self) -> Range<u32>,
    ) -> impl Iterator<Item = (u32, Self)> {
        let run = move |ms: u32| Self::script(&format!("power-loss:{node}:{ms}..{} {script}", ms + 1_000));
        let Range { start, end } = find(&run(28_000));
        [1, 3, 5]
            .into_iter()
            .map(move |sixths| start + (end - start) * sixths / 6)
            .map(move |ms| (ms, run(ms)))
    }

    /// Returns a count from the last line, which leaves out the counters that the run has not reached.
    fn count(&self, name: &str) -> usize {
        assert!(skein_sim::is_counter(name), "there is no counter {name:?}");
        let summary = self.0.lines().last().filter(|line| line.contains("; hash "));
        let mut counts = summary.expect("the last line has the counts").split([',', ';']);
        counts.find_map(|count| count.strip_suffix(name)?.trim().parse().ok()).unwrap_or_default()
    }

    /// Returns the lines of the timeline, each with its time in milliseconds.
    fn lines(&self) -> impl Iterator<Item = (u32, &str)> {
        self.0.lines().filter_map(|line| {
            let (time, text) = line.trim_start().split_once(' ')?;
            Some((time.replace('.', "").parse().ok().filter(|_| time.contains('.'))?, text))
        })
    }

    /// Returns the times, in milliseconds, at which a node logged a line that begins with this text.
    fn logged(&self, node: u8, text: &str) -> Vec<u32> {
        let start = format!("node {node}: {text}");
        self.lines().filter(|(_, line)| line.starts_with(&start)).map(|(ms, _)| ms).collect()
    }

    /// Returns the nodes that began to lead the shard during these seconds, in order.
    fn elected(&self, seconds: Range<u32>) -> Vec<u8> {
        let lines = self.lines().filter(|(ms, _)| seconds.contains(&(ms / 1000)));
        lines
            .filter_map(|(_, line)| {
                line.split_once(": serving as leader shard=1 ")?.0.strip_prefix("node ")?.parse().ok()
            })
            .collect()
    }

    /// Returns the placement at the beginning of these seconds, and each one that followed it during them.
    fn placements(&self, seconds: Range<u32>) -> Vec<ObservedPlacement> {
        let mut placements = Vec::new();
        for (ms, line) in self.lines().take_while(|(ms, _)| *ms < 1000 * seconds.end) {
            if let Some(Observation::Placement(placement)) = Observation::parse(line) {
                if ms <= 1000 * seconds.start {
                    placements.clear();
                }
                placements.push(placement);
            }
        }
        assert!(!placements.is_empty(), "no placement was observed: {}", self.0);
        placements
    }

    fn placement_at(&self, second: u32) -> ObservedPlacement {
        self.placements(second..second + 1).remove(0)
    }

    /// Returns the size of a node's log at a second at which a fault ends.
    fn log_at(&self, second: u32, node: u8) -> ObservedLog {
        let mut lines = self.lines().filter(|(ms, _)| *ms == 1000 * second);
        let found = lines.find_map(|(_, line)| match Observation::parse(line)? {
            Observation::Log(log) => (log.node == node).then_some(log),
            _ => None,
        });
        found.expect("no fault ends at that time")
    }
}
