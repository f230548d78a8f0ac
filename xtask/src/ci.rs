//! Runs the steps of `check`, `ci` or `soak` in order, with timings. `.ci/run` installs the tools and runs one of them.

use std::{
    env,
    fs::{self, File},
    io::Write as _,
    path::Path,
    process::{Command, ExitCode},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, ensure};

use crate::{
    suite::{self, LIMIT_VARIABLE},
    upgrade::target_dir,
};

/// If this environment variable is set, any step or test that would be skipped fails instead.
pub(crate) const NO_SKIP_VARIABLE: &str = "SKEIN_NO_SKIP";

/// The file in the target directory with a line for each step of each run: Unix time, command, step and seconds.
const TIMINGS_FILE: &str = "timings.tsv";

const TIMINGS_HEADING: &str = "==> timings";

/// Clippy's arguments. Warnings are denied by a flag after `--`, since RUSTFLAGS would compile every dependency again.
const CLIPPY: &str = "clippy --locked --workspace --all-targets -- -D warnings";

/// Grows a simulated cluster from 3 to 32 nodes, takes one of its zones away for a while, and shrinks it again.
const GROWTH: &str = "--keep-going --zones 3 --shards-per-node 2 --work kafka,amqp,transactions --script \
    resize=32::2000..22000 power-loss:3,6,9,12,15,18,21,24,27,30:22000..28000 resize=3::31000..70000";

struct Step {
    name: &'static str,
    command: Command,
}

#[derive(Clone, Copy, PartialEq)]
enum OnFailure {
    Stop,
    Continue,
}

/// Checks an ordinary change: lints, the quick tests, and the tests that the filters name.
pub(crate) fn check(root: &Path, filters: &[&str]) -> Result<ExitCode> {
    let steps = vec![
        cargo("format", "fmt --all --check"),
        xtask("tidy", "tidy")?,
        lint("clippy", CLIPPY)?,
        xtask("test", &format!("test --quick {}", filters.join(" ")))?,
    ];
    run(root, steps, OnFailure::Stop)
}

/// Runs everything that must pass before a merge. Cheap steps come first, and the lints run in parallel with all steps.
pub(crate) fn ci(root: &Path) -> Result<ExitCode> {
    let mut steps = vec![cargo("format", "fmt --all --check"), xtask("tidy", "tidy")?];
    let has_deny = Command::new("cargo-deny").arg("--version").output().is_ok_and(|ran| ran.status.success());
    ensure!(
        has_deny || env::var_os(NO_SKIP_VARIABLE).is_none(),
        "{NO_SKIP_VARIABLE} is set, but cargo-deny is missing"
    );
    // Advisories are left out, because they need a database from the network.
    steps.extend(has_deny.then(|| cargo("deny", "deny --log-level error check licenses sources bans")));
    let demo = |name, options: &str| {
        anyhow::Ok(Step::new(name, Command::new(suite::planted_node()?), &format!("demo --json {options}")))
    };
    steps.extend([
        xtask("site", "site --check")?,
        xtask("compile", "compile")?,
        xtask("test", "test")?,
        // The pause limit fails if a dead leader is detected by timers, or anything as slow, which would take a second.
        demo("demo", "--seconds 13 --kill-every 4s --pause-max 700ms")?,
        // These fail unless messages are confirmed while the fault lasts.
        demo("freeze", "--fault freeze --seconds 2 --every 1s --rate 1000")?,
        demo("cut-off", "--fault cut-off --seconds 2 --every 1s --rate 1000")?,
    ]);
    // At the lowest priority, the lints use only the processor time that the build and the tests leave idle.
    let log = target_dir()?.join("lints.log");
    let (mut lints, file) = (Command::new("nice"), File::create(&log)?);
    lints.args(["-n", "19"]).arg(env::current_exe()?).arg("lints").stdout(file.try_clone()?).stderr(file);
    let mut lints = lints.spawn().context("cannot start the lints")?;
    let code = run(root, steps, OnFailure::Stop);
    let are_clean = lints.wait()?.success();
    // If the lints pass, only their timings are shown, so that any failure stays near the end of the output.
    let log = fs::read_to_string(&log)?;
    print!("{}", &log[log.rfind(TIMINGS_HEADING).filter(|_| are_clean).unwrap_or_default()..]);
    if !has_deny {
        println!("the step deny is skipped: cargo-deny is not installed");
    }
    code.map(|code| if are_clean { code } else { ExitCode::FAILURE })
}

/// Runs the linters.
pub(crate) fn lints(root: &Path) -> Result<ExitCode> {
    let steps = vec![
        // These come first, so that their tools are installed when the tests need them.
        xtask("python", "python-lint")?,
        xtask("console", "console-lint")?,
        xtask("deploy", "deploy-lint")?,
        lint("clippy", CLIPPY)?,
        // Checks the client library without the command line's dependencies. Selecting the package instead of its
        // example would give its dependencies other features, and check them all again.
        lint(
            "library",
            "clippy --locked --workspace --no-default-features --example publish -- -D warnings",
        )?,
        lint("doc", "doc --locked --workspace --no-deps --document-private-items")?
            .with("RUSTDOCFLAGS", "-D warnings"),
        xtask("package", "package")?,
    ];
    run(root, steps, OnFailure::Stop)
}

/// Searches for bugs: runs the long forms of the tests with a fresh or given seed, and the steps too slow for `ci`.
///
/// It takes hours, so `names` can select steps, and a failure does not stop the remaining ones.
pub(crate) fn soak(root: &Path, seed: Option<&str>, names: &[&str]) -> Result<ExitCode> {
    let seed = match seed {
        Some(seed) => seed.parse().context("the seed must be a number")?,
        None => SystemTime::UNIX_EPOCH.elapsed()?.as_secs(),
    };
    let steps = select(soak_steps(seed)?, names)?;
    println!("==> to repeat this run: cargo xtask soak --seed {seed} {}", names.join(" "));
    run(root, steps, OnFailure::Continue)
}

/// Keeps the named steps, or all if there are no names.
fn select(mut steps: Vec<Step>, names: &[&str]) -> Result<Vec<Step>> {
    let known: Vec<_> = steps.iter().map(|step| step.name).collect();
    for name in names {
        ensure!(
            known.contains(name),
            "there is no step {name}; use soak [--seed N] [STEP...] with: {}",
            known.join(" ")
        );
    }
    steps.retain(|step| names.is_empty() || names.contains(&step.name));
    Ok(steps)
}

fn soak_steps(seed: u64) -> Result<Vec<Step>> {
    let seed = seed.to_string();
    let chaos = |name, options: &str| xtask(name, &format!("chaos {options} --seed {seed}"));
    Ok(vec![
        cargo("library", "clippy --locked -p skein-client --lib --no-default-features -- -D warnings"),
        xtask("test", "test")?
            .with("SKEIN_SEED", &seed)
            .with("PROPTEST_RNG_SEED", &seed)
            .with("SKEIN_SWEEP_CASES", "all")
            .with("SKEIN_KILL_POINTS", "10")
            .with(LIMIT_VARIABLE, "3600"),
        lint(
            "lints",
            "clippy --locked --workspace --all-targets --features skein-node/planted-bugs -- -D warnings",
        )?,
        xtask("planted", "planted")?,
        chaos("chaos-3", "--minutes 15 --nodes 3")?,
        chaos("chaos-5", "--minutes 15 --nodes 5 --secure")?,
        chaos("chaos-gray", "gray --rounds 3")?,
        xtask("sim", &format!("sim --optimised --keep-going --seed {seed} --seeds 3000"))?,
        xtask("sim-standby", &format!("sim --optimised --keep-going --standby --seed {seed} --seeds 1000"))?,
        xtask("sim-growth", &format!("sim --optimised --seed {seed} {GROWTH}"))?,
        xtask("sim-scale", "sim --optimised --scale 4,8,16,32")?,
        xtask("upgrade", "upgrade")?,
        cargo("demo", "demo --json --pause-max 700ms"),
        xtask("install", "install")?,
        xtask("kubernetes", "kubernetes")?,
        xtask("suites", "amqp suites")?,
        xtask("management", "amqp management --rabbitmq")?,
        xtask("rabbit-hole", "amqp rabbit-hole")?,
        xtask("rabbitmq", &format!("amqp differential --seed {seed}"))?,
        xtask("rabbitmq-operators", &format!("amqp operators --seed {seed}"))?,
        xtask("rabbitmq-metrics", "amqp metrics --rabbitmq")?,
        xtask("rabbitmq-amqp1", "amqp amqp1 --rabbitmq")?,
        xtask("rabbitmq-check", "amqp check")?,
        xtask("shovel", "amqp move")?,
        xtask("oslo", "amqp oslo")?,
        xtask("librdkafka", "kafka librdkafka")?,
        xtask("kafka-tools", "kafka tools --kafka")?,
        xtask("flink", "kafka flink")?,
        xtask("followers", "kafka followers")?,
        xtask("kafka-move", "kafka move")?,
        xtask("kafka-operators", &format!("kafka operators --seed {seed}"))?,
        xtask("rolling", "kafka rolling")?,
        xtask("widest", "kafka widest")?,
        xtask("workers", "kafka workers")?,
    ])
}

/// Runs the steps, then prints how long each took.
fn run(root: &Path, steps: Vec<Step>, on_failure: OnFailure) -> Result<ExitCode> {
    let mut timings = Vec::new();
    let mut failed = Vec::new();
    for mut step in steps {
        println!("==> {}: {}", step.name, step.typed());
        let start = Instant::now();
        let status = step.command.current_dir(root).status();
        let status = status.with_context(|| format!("cannot run the step {}", step.name))?;
        timings.push((step.name, start.elapsed()));
        if !status.success() {
            failed.push(step);
            if on_failure == OnFailure::Stop {
                break;
            }
        }
    }
    report_timings(&timings)?;
    for step in &failed {
        println!("==> {} failed; to repeat it: {}", step.name, step.typed());
    }
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints how long each step took, and appends that to [`TIMINGS_FILE`].
fn report_timings(timings: &[(&str, Duration)]) -> Result<()> {
    let total: Duration = timings.iter().map(|(_, elapsed)| *elapsed).sum();
    let (ended, command) =
        (SystemTime::UNIX_EPOCH.elapsed()?.as_secs(), env::args().nth(1).unwrap_or_default());
    let mut file = File::options().create(true).append(true).open(target_dir()?.join(TIMINGS_FILE))?;
    println!("{TIMINGS_HEADING}");
    for (name, elapsed) in timings.iter().chain(&[("all", total)]) {
        println!("{name:>12} {:>8.1} s", elapsed.as_secs_f64());
        writeln!(file, "{ended}\t{command}\t{name}\t{:.1}", elapsed.as_secs_f64())?;
    }
    Ok(())
}

fn cargo(name: &'static str, arguments: &str) -> Step {
    Step::new(name, suite::cargo(), arguments)
}

/// Returns a lint step. Cargo locks its target directory, so the lints use their own to run in parallel with the build.
fn lint(name: &'static str, arguments: &str) -> Result<Step> {
    Ok(cargo(name, arguments).with("CARGO_TARGET_DIR", &target_dir()?.join("lint").to_string_lossy()))
}

fn xtask(name: &'static str, arguments: &str) -> Result<Step> {
    Ok(Step::new(name, Command::new(env::current_exe().context("where is this program?")?), arguments))
}

impl Step {
    fn new(name: &'static str, mut command: Command, arguments: &str) -> Self {
        command.args(arguments.split_whitespace());
        Self { name, command }
    }

    fn with(mut self, variable: &str, value: &str) -> Self {
        self.command.env(variable, value);
        self
    }

    /// Returns the command as a user would type it in a shell.
    fn typed(&self) -> String {
        let variables = self.command.get_envs();
        let variables =
            variables.filter_map(|(name, value)| Some(format!("{}='{}'", name.display(), value?.display())));
        let program = match Path::new(self.command.get_program()) {
            program if program.ends_with("cargo") => "cargo".to_owned(),
            program if program.ends_with("xtask") => "cargo xtask".to_owned(),
            program => program.display().to_string(),
        };
        let arguments = self.command.get_args().map(|argument| argument.display().to_string());
        variables.chain([program]).chain(arguments).collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_select_steps_of_the_soak_in_its_order() {
        let selected = |names: &[&str]| {
            select(soak_steps(1)?, names).map(|steps| steps.iter().map(|step| step.name).collect::<Vec<_>>())
        };
        assert_eq!(selected(&["upgrade", "sim"]).unwrap(), ["sim", "upgrade"]);
        assert_eq!(selected(&[]).unwrap().len(), soak_steps(1).unwrap().len());
        assert!(selected(&["sim", "smi"]).unwrap_err().to_string().contains("no step smi"));
    }
}
