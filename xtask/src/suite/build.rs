//! Builds the test programs and the programs that they start, and turns them into jobs.

use std::{
    env, fs,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context as _, Result, ensure};

use super::job::Job;

/// The packages and features for every build of the tests, so that nothing is compiled twice. The resulting node
/// supports planted bugs, but none is active unless `SKEIN_PLANTED_BUG` names one.
const SELECTION: [&str; 4] = ["--locked", "--workspace", "--features", "skein-node/planted-bugs"];

/// The test programs whose tests are jobs of their own: those of real clusters, and of simulated ones.
const CLUSTERS: [&str; 2] = ["cluster", "simulation"];

/// The environment variable that names a node program to test instead of this build's.
const NODE_VARIABLE: &str = "SKEIN_NODE_BIN";

/// The environment variable that names a wrapper which starts each test program, like a Cargo runner.
const RUNNER_VARIABLE: &str = "SKEIN_TEST_RUNNER";

/// The test programs of the workspace, up to date.
pub(crate) struct Build {
    root: PathBuf,
    programs: Vec<Program>,
}

#[derive(Debug, PartialEq, Eq)]
struct Program {
    target: String,
    package_dir: PathBuf,
    path: PathBuf,
}

/// Returns a command for the cargo executable that started this program.
pub(crate) fn cargo() -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // Cargo set these variables for this program. ring's build script watches them, so passing them on would rebuild
    // everything that depends on ring.
    let is_of_package = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_of_package)) {
        cargo.env_remove(name);
    }
    cargo
}

/// Replaces this process with a cargo that compiles the tests. Returns only if cargo fails to start.
pub(crate) fn compile(root: &Path) -> std::io::Error {
    cargo().args(["test", "--no-run"]).args(SELECTION).current_dir(root).exec()
}

/// Builds the simulator, and replaces this process with it. It is the tests' build, or a faster one if the first
/// argument is `--optimised`.
pub(crate) fn simulate(root: &Path, arguments: &[&str]) -> Result<ExitCode> {
    let mut cargo = cargo();
    cargo.current_dir(root);
    let failure = if let ["--optimised", arguments @ ..] = arguments {
        let run = "run --locked --profile sim -p skein-sim --features skein-node/planted-bugs --";
        cargo.args(run.split(' ')).args(arguments).exec()
    } else {
        // With examples, dependencies get the features that they have for tests.
        let built = cargo.args(["build", "--bin", "sim", "--examples"]).args(SELECTION).status()?;
        ensure!(built.success(), "the simulator does not build");
        Command::new(profile_dir()?.join("sim")).args(arguments).exec()
    };
    Err(failure).context("cannot run the simulator")
}

/// Builds the chaos program and the tests' node, and replaces this process with the chaos program.
pub(crate) fn chaos(root: &Path, arguments: &[&str]) -> Result<ExitCode> {
    let mut chaos = Command::new(build_programs(root, &["chaos"])?.join("chaos"));
    Err(chaos.args(arguments).env(NODE_VARIABLE, tested_node()?).exec())
        .context("cannot run the chaos program")
}

/// Builds [`planted_node`], `skein` and `others` as for the tests. Returns the directory of all but the node.
pub(crate) fn build_programs(root: &Path, others: &[&str]) -> Result<PathBuf> {
    let mut build = cargo();
    // With examples, dependencies get the features that they have for tests.
    build.args(["build", "--examples"]).args(SELECTION);
    build.args(["skein-node", "skein"].iter().chain(others).flat_map(|program| ["--bin", program]));
    ensure!(build.current_dir(root).status()?.success(), "the programs do not build");
    set_node_aside().context("cannot set the node aside")?;
    profile_dir()
}

/// Returns the path of the node program that supports planted bugs.
pub(crate) fn planted_node() -> Result<PathBuf> {
    Ok(profile_dir()?.with_file_name("planted").join("skein-node"))
}

impl Build {
    /// Builds every test program.
    pub(crate) fn all(root: &Path) -> Result<Self> {
        Self::of(root, &[])
    }

    /// Builds the cluster tests alone.
    pub(crate) fn cluster_tests(root: &Path) -> Result<Self> {
        Self::of(root, CLUSTERS.map(|target| ["--test", target]).as_flattened())
    }

    /// Returns a job for each cluster test, for each other test program, and for the doctests.
    pub(crate) fn jobs(&self) -> Result<Vec<Job>> {
        let mut jobs = self.cluster_jobs()?;
        for program in self.programs.iter().filter(|program| !program.has_cluster_tests()) {
            let package = program.package_dir.file_name().unwrap_or_default().display();
            jobs.push(Job::new(format!("{package}/{}", program.target), program.command()?));
        }
        let mut doctests = cargo();
        doctests.args(["test", "--doc"]).args(SELECTION).current_dir(&self.root);
        jobs.push(Job::new("doctests".to_owned(), doctests));
        Ok(jobs)
    }

    /// Returns a job for each cluster test, with a name such as `failover::the_leader_dies`.
    pub(crate) fn cluster_jobs(&self) -> Result<Vec<Job>> {
        let mut jobs = Vec::new();
        for program in self.programs.iter().filter(|program| program.has_cluster_tests()) {
            let listed = program.command()?.arg("--list").output().context("cannot list the tests")?;
            ensure!(
                listed.status.success(),
                "cannot list the tests: {}",
                String::from_utf8_lossy(&listed.stderr)
            );
            for test in
                String::from_utf8(listed.stdout)?.lines().filter_map(|line| line.strip_suffix(": test"))
            {
                let mut command = program.command()?;
                command.args(["--exact", test, "--show-output"]);
                jobs.push(Job::new(test.to_owned(), command));
            }
        }
        Ok(jobs)
    }

    fn of(root: &Path, targets: &[&str]) -> Result<Self> {
        let mut build = cargo();
        build.args(["test", "--no-run", "--message-format=json-render-diagnostics"]).args(SELECTION);
        let built = build.args(targets).current_dir(root).stderr(Stdio::inherit()).output()?;
        ensure!(built.status.success(), "the tests do not build");
        let programs = String::from_utf8(built.stdout)?.lines().filter_map(Program::parse).collect();

        build_programs(root, &[])?;
        Ok(Self { root: root.to_owned(), programs })
    }
}

impl Program {
    /// Parses one of cargo's JSON messages. Returns `None` unless it names a test program.
    fn parse(message: &str) -> Option<Self> {
        let field = |name: &str| Some(message.split_once(&format!("\"{name}\":\""))?.1.split_once('"')?.0);
        let path = PathBuf::from(field("executable")?);
        let package_dir = Path::new(field("manifest_path")?).parent()?.to_owned();
        let target = field("name")?.to_owned();
        path.parent()?.ends_with("deps").then_some(Self { target, package_dir, path })
    }

    fn has_cluster_tests(&self) -> bool {
        CLUSTERS.contains(&self.target.as_str())
    }

    fn command(&self) -> Result<Command> {
        let mut command = match env::var_os(RUNNER_VARIABLE) {
            Some(runner) => {
                let mut command = Command::new(runner);
                command.arg(&self.path);
                command
            }
            None => Command::new(&self.path),
        };
        // Without `CARGO`, tests use the existing programs instead of building them.
        command.current_dir(&self.package_dir).env(NODE_VARIABLE, tested_node()?).env_remove("CARGO");
        Ok(command)
    }
}

/// Returns the node that the environment names, or else the one that was built.
fn tested_node() -> Result<PathBuf> {
    env::var_os(NODE_VARIABLE).map_or_else(planted_node, |node| Ok(std::path::absolute(node)?))
}

/// Moves the node that supports planted bugs away from the path of an ordinary build.
fn set_node_aside() -> Result<()> {
    let (built, aside) = (profile_dir()?.join("skein-node"), planted_node()?);
    fs::create_dir_all(aside.parent().context("a program lies in a directory")?)?;
    fs::rename(&built, aside)?;
    // Renaming does nothing if both names are links to one file.
    if built.exists() {
        fs::remove_file(built)?;
    }
    Ok(())
}

fn profile_dir() -> Result<PathBuf> {
    let program = env::current_exe().context("where is this program?")?;
    Ok(program.parent().context("a program lies in a directory")?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_test_programs_are_taken_from_cargos_messages() {
        let message = |executable: &str| {
            let package =
                r#""manifest_path":"/s/node/Cargo.toml","target":{"kind":["lib"],"name":"skein_node"}"#;
            Program::parse(&format!(r#"{{{package},"executable":{executable},"fresh":true}}"#))
        };
        let (target, package_dir, path) = ("skein_node".into(), "/s/node".into(), "/t/deps/node-1f".into());
        assert_eq!(message(r#""/t/deps/node-1f""#), Some(Program { target, package_dir, path }));
        assert_eq!(message(r#""/t/skein-node""#), None);
        assert_eq!(message("null"), None);
    }
}
