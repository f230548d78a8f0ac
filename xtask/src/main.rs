//! The command line of `cargo xtask`.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command line program talks to its terminal"
)]

use std::{env, path::Path, process::ExitCode};

use anyhow::{Context, Result};

mod ci;
mod console;
mod dist;
mod install;
mod markdown;
mod outside;
mod pgo;
mod planted;
mod released_api;
mod repository;
mod site;
mod suite;
mod tidy;
mod upgrade;

const USAGE: &str = "\
usage: cargo xtask <command>

  check    an ordinary change: format, tidy, clippy, the quick tests, and those whose names contain a given word
  test     every test, or those whose names contain a given word; --quick for those of check,
           --record to write what they took into xtask/schedule.txt
  compile  builds the tests without running them
  ci       everything that must pass before a merge, in order, with timings
  sim      simulates clusters under faults: [--optimised] --seed N [--seeds K]; see sim --help
  chaos    injects faults into a cluster of the nodes that the tests use; see chaos --help
  soak     the long forms of the tests, all planted bugs and chaos, with a fresh seed: [--seed N] [STEP...]
  lints    clippy; ruff and mypy for Python; eslint and tsc for the console; helm and shellcheck; package
  amqp     outside clients' tests, and the comparison with RabbitMQ; see amqp --help
  kafka    the same for Kafka's protocol; see kafka --help
  bench    Skein beside its latest release and its peers; writes docs/learn/performance.md; see bench --help
  tidy     the rules of this repository that neither rustfmt nor clippy checks
  site     builds the manual into target/site; --check also checks its links, and tries it in a browser
  reference
           rewrites the generated pages in docs/reference
  package  packages the published crates, and checks what is in them
  install  installs the programs from those packages and from the last commit, and runs the demo with each
  pgo      builds the node with profile-guided optimisation, into target/pgo/programs; with --programs DIR,
           the other programs come from there
  dist     writes a release into target/dist: the programs, the image, the chart, the wheel, the manual, checksums;
           with --programs DIR, takes skein-node and skein from there instead of building them
  kubernetes
           does the same, then runs the chart under load on a Kubernetes cluster of its own; needs root
  planted  plants every bug, or those that are named, and sees whether a test notices
  upgrade  rolls a loaded cluster from each release to this tree, back, and up again, and grows it;
           with --old DIR, only from the skein-node and skein in that directory
  record-api NAME
           lists the Rust items and the schema of a release, which later builds are checked against
  fixture  writes the data directory that is named, such as format-2, into cluster-tests/fixtures: format-1 with the
           first release, any other with this tree, or with the skein-node and skein of --programs DIR";

fn main() -> ExitCode {
    match run() {
        Ok(code) => code,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<ExitCode> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .context("xtask lies directly below the root of the repository")?;
    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["tidy"] => report(&tidy::check(&repository::read(root)?)),
        ["check", ref filters @ ..] => ci::check(root, filters),
        ["test", ref arguments @ ..] => suite::run(root, arguments),
        ["compile"] => Err(suite::compile(root)).context("cannot run cargo"),
        ["sim", ref arguments @ ..] => suite::simulate(root, arguments),
        ["ci"] => ci::ci(root),
        ["lints"] => ci::lints(root),
        [protocol @ ("amqp" | "kafka"), ref arguments @ ..] => outside::run(root, protocol, arguments),
        ["bench", ref arguments @ ..] => outside::bench(root, arguments),
        ["outside-job", protocol, ref arguments @ ..] => outside::job(root, protocol, arguments),
        ["reference"] => outside::write_reference(root),
        ["python-lint"] => outside::lint(root),
        ["console-job"] => console::test(root),
        ["console-lint"] => console::lint(root),
        ["site"] => site::write(root),
        ["site", "--check"] => site::check(root),
        ["package"] => install::package(root),
        ["install"] => install::install(root),
        ["pgo"] => pgo::write(root, None),
        ["pgo", "--programs", programs] => pgo::write(root, Some(programs)),
        ["dist"] => dist::write(root, None),
        ["dist", "--programs", programs] => dist::write(root, Some(programs)),
        ["kubernetes"] => dist::kubernetes(root, None),
        ["kubernetes", "--programs", programs] => dist::kubernetes(root, Some(programs)),
        ["deploy-lint"] => dist::lint(root),
        ["soak", "--seed", seed, ref steps @ ..] => ci::soak(root, Some(seed), steps),
        ["soak", ref steps @ ..] => ci::soak(root, None, steps),
        ["chaos", ref arguments @ ..] => suite::chaos(root, arguments),
        ["planted", ref bugs @ ..] => planted::run(root, bugs),
        ["upgrade"] => upgrade::roll(root, None),
        ["upgrade", "--old", old] => upgrade::roll(root, Some(old)),
        ["record-api", release] => released_api::record(root, release),
        ["fixture", name] => upgrade::fixture(root, name, None),
        ["fixture", name, "--programs", programs] => upgrade::fixture(root, name, Some(programs)),
        _ => {
            eprintln!("{USAGE}");
            Ok(ExitCode::FAILURE)
        }
    }
}

fn report(findings: &[tidy::Finding]) -> Result<ExitCode> {
    for finding in findings {
        println!("{finding}");
    }
    Ok(if findings.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
