//! Runs the simulator's program on fixed seeds and on scripted faults. Every run has all of its checks.
#![cfg(target_os = "linux")]

mod exactly_once;
mod growth;
mod kafka_transactions;
mod rules;
mod scenarios;
mod seeds;

use std::{ops::Range, process::Command};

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

    /// Returns a count from the last line, which leaves out the counters that the run has not reached.
    fn count(&self, name: &str) -> usize {
        assert!(skein_sim::is_counter(name), "there is no counter {name:?}");
        let summary = self.0.lines().last().filter(|line| line.contains("; hash "));
        let mut counts = summary.expect("the last line has the counts").split([',', ';']);
        counts.find_map(|count| count.strip_suffix(name)?.trim().parse().ok()).unwrap_or_default()
    }

    /// Returns the nodes that began to lead the shard during these seconds, in order.
    fn elected(&self, seconds: Range<u32>) -> Vec<u8> {
        let elections = self.0.lines().filter_map(|line| {
            let (time, node) = line.split_once(": serving as leader shard=1 ")?.0.split_once(" node ")?;
            let second = time.trim().split_once('.')?.0.parse().ok()?;
            node.parse().ok().filter(|_| seconds.contains(&second))
        });
        elections.collect()
    }
}
