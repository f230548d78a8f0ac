//! Starts a node process, stops it in various ways, and never leaks it.

use std::{
    env,
    fs::{self, OpenOptions},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::OnceLock,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::{machine::Machine, network::Host, wait};

/// The environment variable that names a node program to test instead of the one that belongs to this build.
const BINARY_VARIABLE: &str = "SKEIN_NODE_BIN";

/// The node's log filter, unless `RUST_LOG` is set.
const DEFAULT_LOG_FILTER: &str = "info";

/// How many lines at the end of a log are worth printing.
const LOG_TAIL_LINES: usize = 60;

/// The unit of a process's CPU times, on every Linux.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The environment that a node runs in.
#[derive(Debug, Clone, Copy)]
pub struct Surroundings<'a> {
    /// Its own host, if it has one.
    pub host: Option<&'a Host>,
    /// Its machine, if that can be changed.
    pub machine: Option<&'a Machine>,
    /// Environment variables.
    pub variables: &'a [(&'static str, &'static str)],
    /// The node program to run instead of [`node_binary`].
    pub program: Option<&'a Path>,
}

/// The node and the command line of one version.
#[derive(Debug, Clone)]
pub struct Programs {
    /// `skein-node`.
    pub node: PathBuf,
    /// `skein`.
    pub command_line: PathBuf,
}

impl Programs {
    /// Returns the programs of this build, brought up to date.
    ///
    /// # Errors
    /// When they do not build.
    pub fn of_this_build() -> Result<Self> {
        Ok(Self { node: node_binary()?.to_owned(), command_line: command_line_binary()? })
    }

    /// Returns the programs in a directory.
    ///
    /// # Errors
    /// When one is not there.
    pub fn in_dir(dir: &Path) -> Result<Self> {
        let find = |name| {
            let path = std::path::absolute(dir.join(name))?;
            ensure!(path.is_file(), "{} is not there", path.display());
            Ok(path)
        };
        Ok(Self { node: find("skein-node")?, command_line: find("skein")? })
    }
}

/// A running process. Dropping it kills it and waits for its end.
#[derive(Debug)]
pub struct Process {
    child: Child,
}

impl Process {
    /// Starts a node with this configuration, and with a token if it should join a cluster. Appends the node's log
    /// output to a file.
    ///
    /// # Errors
    /// When there is no node binary, or it cannot be started.
    pub fn start_node(
        config: &Path,
        log: &Path,
        around: Surroundings<'_>,
        token: Option<&str>,
    ) -> Result<Self> {
        let Surroundings { host, machine, variables, program } = around;
        let binary = match program {
            Some(program) => program,
            None => node_binary()?,
        };
        let mut command = host.map_or_else(|| Command::new(binary), |host| host.command(binary));
        command.arg("run").arg("--config").arg(config);
        if let Some(token) = token {
            command.arg("--join-token").arg(token);
        }
        if let Some(machine) = machine {
            machine.run(&mut command);
        }
        if env::var_os("RUST_LOG").is_none() {
            command.env("RUST_LOG", DEFAULT_LOG_FILTER);
        }
        command.envs(variables.iter().copied());
        Self::start(command, log)
    }

    /// Starts a program, and appends its output to a file.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start(mut command: Command, log: &Path) -> Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(log).context("cannot open the log")?;
        let child = command
            .stdin(Stdio::null())
            .stdout(file.try_clone().context("cannot share the log")?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("cannot start {}", command.get_program().display()))?;
        Ok(Self { child })
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the CPU time that the process has used.
    ///
    /// # Errors
    /// When the operating system does not report it.
    pub fn cpu_time(&self) -> Result<Duration> {
        let stat =
            fs::read_to_string(format!("/proc/{}/stat", self.id())).context("cannot read a node's times")?;
        // According to proc_pid_stat(5), eleven fields come between the name and both times.
        let (_, behind_name) =
            stat.rsplit_once(')').context("a node's times look different than expected")?;
        let ticks: Vec<u32> =
            behind_name.split_whitespace().skip(11).take(2).map(str::parse).collect::<Result<_, _>>()?;
        Ok(CLOCK_TICK * ticks.iter().sum())
    }

    /// Returns the exit status, if the process has ended.
    ///
    /// # Errors
    /// When the operating system does not report it.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().context("cannot ask for the end of a process")
    }

    /// Ends it at once, as `kill -9` does, and waits until it is gone.
    ///
    /// # Errors
    /// When it cannot be killed.
    pub fn kill(mut self) -> Result<()> {
        self.child.kill().context("cannot kill a node")?;
        self.child.wait().context("cannot wait for a killed node")?;
        Ok(())
    }

    /// Shuts the process down gracefully (SIGTERM), and waits until it exits.
    ///
    /// # Errors
    /// When it still runs after `limit`; it is killed then.
    pub async fn terminate(mut self, limit: Duration) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        wait::until("a node that was asked to leave", limit, async || match self.ended()? {
            Some(status) => Ok(status),
            None => bail!("it is still there"),
        })
        .await
    }

    /// Stops it without ending it (SIGSTOP), until [`Process::resume`].
    ///
    /// # Errors
    /// When it has ended.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Continues it after [`Process::pause`].
    ///
    /// # Errors
    /// When it has ended.
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    pub(crate) fn pid(&self) -> Result<Pid> {
        i32::try_from(self.child.id()).ok().and_then(Pid::from_raw).context("not a process id")
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        kill_process(self.pid()?, signal).with_context(|| format!("cannot send {signal:?}"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // There is no caller to report a failure to, and the process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the last lines of a log.
pub fn log_tail(log: &Path) -> String {
    let text = fs::read(log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
}

/// Returns the node program of this build, brought up to date once, or the one that `SKEIN_NODE_BIN` names.
///
/// # Errors
/// When it does not build.
pub fn node_binary() -> Result<&'static Path> {
    static BINARY: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let find = || match env::var_os(BINARY_VARIABLE) {
        Some(path) => Ok(path.into()),
        None => build(Kind::Program, "skein-node"),
    };
    match BINARY.get_or_init(|| find().map_err(|error| format!("{error:#}"))) {
        Ok(path) => Ok(path),
        Err(error) => bail!("no node program to test: {error}; or name one in {BINARY_VARIABLE}"),
    }
}

/// Returns the command-line program of this build, brought up to date.
///
/// # Errors
/// When it does not build.
pub fn command_line_binary() -> Result<PathBuf> {
    build(Kind::Program, "skein").context("no command line to test")
}

/// Returns an example of the client library of this build, brought up to date.
///
/// # Errors
/// When it does not build.
pub fn example_binary(name: &str) -> Result<PathBuf> {
    build(Kind::Example, name).with_context(|| format!("no example {name} to test"))
}

/// The kinds of programs that a package can have.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Program,
    Example,
}

fn build(kind: Kind, name: &str) -> Result<PathBuf> {
    let (option, folder) = match kind {
        Kind::Program => ("--bin", ""),
        Kind::Example => ("--example", "examples"),
    };
    let program = env::current_exe().context("where is this program?")?;
    // target/<profile>/<program>, or target/<profile>/deps/<test>
    let dir = program.parent().context("a program lies in a directory")?;
    let is_test = dir.ends_with("deps");
    let profile = if is_test { dir.parent().unwrap_or(dir) } else { dir };
    // Cargo builds no binaries of other packages for a test, and an outdated binary must not be tested.
    if let Some(cargo) = env::var_os("CARGO") {
        let mut build = Command::new(cargo);
        // Cargo has set these for this test. ring's build script watches them, and its dependents would be rebuilt.
        let is_of_package =
            |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
        for (name, _) in env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_of_package)) {
            build.env_remove(name);
        }
        build.args(["build", "--quiet", "--workspace", option, name]);
        if is_test {
            // With examples, dependencies get the features that they have for tests, and nothing is compiled again.
            build.arg("--examples");
        }
        build.current_dir(env!("CARGO_MANIFEST_DIR"));
        if profile.ends_with("release") {
            build.arg("--release");
        }
        let output = build.output().context("cannot run cargo")?;
        ensure!(output.status.success(), "it does not build:\n{}", String::from_utf8_lossy(&output.stderr));
    }
    let binary = profile.join(folder).join(name);
    ensure!(binary.is_file(), "cargo build {option} {name} first ({} is not there)", binary.display());
    Ok(binary)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    fn sleeper(log: &Path, script: &str) -> Process {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Process::start(command, log).unwrap()
    }

    fn is_alive(id: u32) -> bool {
        rustix::process::test_kill_process(Pid::from_raw(i32::try_from(id).unwrap()).unwrap()).is_ok()
    }

    #[test]
    fn is_gone_when_dropped_even_while_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let process = sleeper(&dir.path().join("log"), "exec sleep 600");
        process.pause().unwrap();
        let id = process.id();
        assert!(is_alive(id));
        drop(process);
        assert!(!is_alive(id));
    }

    #[tokio::test]
    async fn tells_how_it_left_and_keeps_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let script = "trap 'echo leaving; exit 7' TERM; echo ready; while :; do sleep 0.01; done";
        let process = sleeper(&log, script);
        let ready = wait::until("the script", LIMIT, async || {
            ensure!(log_tail(&log).contains("ready"));
            Ok(())
        });
        ready.await.unwrap();
        assert_eq!(process.terminate(LIMIT).await.unwrap().code(), Some(7));
        assert_eq!(log_tail(&log), "ready\nleaving");
    }

    #[tokio::test]
    async fn one_that_does_not_leave_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let process = sleeper(&log, "trap '' TERM; echo ready; while :; do sleep 0.01; done");
        let ready = wait::until("the script", LIMIT, async || {
            ensure!(log_tail(&log).contains("ready"));
            Ok(())
        });
        ready.await.unwrap();
        let id = process.id();
        assert!(process.terminate(Duration::from_millis(100)).await.is_err());
        assert!(!is_alive(id));
    }
}
