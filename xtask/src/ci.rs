//! Runs everything that must pass before a merge, in order, with timings. `.ci/run` checks the tools and runs this.

use std::{
    env,
    io::{self, BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{ChildStdout, Command, ExitCode, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

struct Step {
    name: &'static str,
    /// The arguments for cargo, or for the node in the step [`DEMO`].
    arguments: &'static [&'static str],
    variables: &'static [(&'static str, &'static str)],
}

/// The seed from which cluster tests draw messages, faults and their times. It is fixed, so that a merge is judged by
/// its changes and not by the draw. To search for bugs, use `chaos`, or `cargo test`, which draws a new seed each time.
const SEED: (&str, &str) = ("SKEIN_SEED", "1");

/// Likewise for property tests.
const PROPTEST_SEED: (&str, &str) = ("PROPTEST_RNG_SEED", "1");

/// The step that runs the node which the tests have built. `cargo run` would compile it again, with other features.
const DEMO: &str = "demo";

/// Cheap steps come first. Clippy and doc share what they compile, and so do tidy and test. Warnings are refused by
/// flags of the last program in the chain rather than by RUSTFLAGS, which would compile every dependency again.
const STEPS: [Step; 10] = [
    Step { name: "format", arguments: &["fmt", "--all", "--check"], variables: &[] },
    Step { name: "tidy", arguments: &["xtask", "tidy"], variables: &[] },
    Step { name: "floors", arguments: &["xtask", "floors"], variables: &[] },
    Step {
        name: "clippy",
        arguments: &["clippy", "--locked", "--workspace", "--all-targets", "--", "-D", "warnings"],
        variables: &[],
    },
    Step {
        // The client library without the dependencies that only the command line needs.
        name: "library",
        arguments: &[
            "clippy",
            "--locked",
            "-p",
            "skein-client",
            "--lib",
            "--no-default-features",
            "--",
            "-D",
            "warnings",
        ],
        variables: &[],
    },
    Step {
        // With the whole workspace and its examples, dependencies have the features of the step clippy.
        name: "planted",
        arguments: &[
            "clippy",
            "--locked",
            "--workspace",
            "--lib",
            "--bins",
            "--examples",
            "--features",
            "skein-node/planted-bugs",
            "--",
            "-D",
            "warnings",
        ],
        variables: &[],
    },
    Step {
        name: "doc",
        arguments: &["doc", "--locked", "--workspace", "--no-deps", "--document-private-items"],
        variables: &[("RUSTDOCFLAGS", "-D warnings")],
    },
    Step { name: "test", arguments: &["test", "--locked", "--workspace"], variables: &[SEED, PROPTEST_SEED] },
    Step {
        // The build that cluster tests make, so there is nothing to do, unless they were given another node.
        name: "node",
        arguments: &["build", "--locked", "--workspace", "--bin", "skein-node", "--examples"],
        variables: &[],
    },
    Step {
        name: DEMO,
        arguments: &[
            "demo",
            "--seconds",
            "20",
            // Noticing a dead leader by timers, or by anything as slow, would take a second.
            "--pause-max",
            "700ms",
            "--json",
        ],
        variables: &[],
    },
];

/// Checks licences, sources and bans according to `deny.toml`, if cargo-deny is installed. Advisories are left out,
/// because they need a database from the network.
const DENY: Step =
    Step { name: "deny", arguments: &["deny", "check", "licenses", "sources", "bans"], variables: &[] };

/// The most characters shown of a panic's message: those of cluster tests go on with the logs of all nodes.
const PANIC_CHARS_MAX: usize = 500;

/// Runs the steps until one fails, then prints how long each took.
pub(crate) fn run(root: &Path) -> Result<ExitCode> {
    let deny = cargo_deny_is_installed().then_some(&DENY);
    let mut timings = Vec::new();
    let mut failed = None;
    let mut panics = Vec::new();
    for step in deny.into_iter().chain(&STEPS) {
        println!("==> {}: {}", step.name, step.command());
        let start = Instant::now();
        let mut program = Command::new(step.program())
            .args(step.arguments)
            .envs(step.variables.iter().copied())
            .current_dir(root)
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot run the step {}", step.name))?;
        panics = program.stdout.take().map(pass_on).transpose()?.unwrap_or_default();
        let status = program.wait().context("cannot wait for the step")?;
        timings.push((step.name, start.elapsed()));
        if !status.success() {
            failed = Some(step);
            break;
        }
    }

    println!("==> timings");
    for (name, elapsed) in &timings {
        println!("{name:>10} {:>8.1} s", elapsed.as_secs_f64());
    }
    let total: Duration = timings.iter().map(|(_, elapsed)| *elapsed).sum();
    println!("{:>10} {:>8.1} s", "all", total.as_secs_f64());
    if deny.is_none() {
        println!("cargo-deny is not installed: licences were not checked, floors were");
    }
    Ok(match failed {
        None => ExitCode::SUCCESS,
        Some(step) => {
            for panic in panics {
                println!("==> {panic}");
            }
            println!("==> {} failed; to repeat it: {}", step.name, step.command());
            ExitCode::FAILURE
        }
    })
}

/// Prints what a program prints, and returns where and why its threads panicked. Among the logs of a failed test, that
/// is hard to find.
fn pass_on(output: ChildStdout) -> Result<Vec<String>> {
    let mut panics: Vec<String> = Vec::new();
    let mut is_message = false;
    for line in BufReader::new(output).split(b'\n') {
        let line = line.context("cannot read what the step prints")?;
        let mut stdout = io::stdout().lock();
        stdout.write_all(&line).and_then(|()| stdout.write_all(b"\n")).context("cannot print")?;
        let line = String::from_utf8_lossy(&line);
        if let Some(panic) = panics.last_mut().filter(|_| is_message) {
            panic.push(' ');
            panic.extend(line.chars().take(PANIC_CHARS_MAX));
        }
        is_message = line.starts_with("thread '") && line.contains("panicked at");
        if is_message {
            panics.push(line.into_owned());
        }
    }
    Ok(panics)
}

impl Step {
    fn program(&self) -> PathBuf {
        match self.name {
            // This program lies in the same directory, wherever that is.
            DEMO => env::current_exe().unwrap_or_default().with_file_name("skein-node"),
            _ => "cargo".into(),
        }
    }

    /// As somebody would type it.
    fn command(&self) -> String {
        let variables = self.variables.iter().map(|(name, value)| format!("{name}='{value}' "));
        format!("{}{} {}", variables.collect::<String>(), self.program().display(), self.arguments.join(" "))
    }
}

fn cargo_deny_is_installed() -> bool {
    Command::new("cargo-deny").arg("--version").output().is_ok_and(|output| output.status.success())
}
