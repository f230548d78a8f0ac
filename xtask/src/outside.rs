//! Runs `cluster-tests/amqp` and `cluster-tests/kafka`, which check those listeners with outside clients, the benchmark
//! of `cluster-tests/bench`, and the tests of `client/python` and `cluster-tests/libraries`, in a Python environment
//! of their own. `cluster-tests/manual` generates the manual's reference pages there.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context as _, Result, ensure};

use crate::{
    ci::NO_SKIP_VARIABLE,
    console,
    suite::{self, Job},
    upgrade::{self, Profile, exit_code, succeed, target_dir},
};

const DIR: &str = "cluster-tests";

const CLIENT_DIR: &str = "client/python";

/// The scenarios for all client libraries, and the checks of the Go, Java and TypeScript code.
const LIBRARIES_DIR: &str = "cluster-tests/libraries";

/// The name of a tool that a check needs, and a command that succeeds if it is installed.
pub(crate) type Prerequisite<'a> = (&'a str, &'a [&'a str]);

/// The folder with the code that the checks of both protocols share.
const HARNESS: &str = "harness";

/// The folders of [`DIR`] that have Python code.
const PYTHON_DIRS: [&str; 7] = [HARNESS, "amqp", "bench", "company", "kafka", "manual", "released"];

/// The programs that the benchmark runs.
pub(crate) const BENCH_PROGRAMS: [&str; 3] = ["skein-node", "skein", "amqp-load"];

/// A shell command that succeeds if librdkafka can be built.
const NATIVE_PROBE: &str =
    "make -v && g++ -E -include zlib.h -include zstd.h -include openssl/ssl.h - </dev/null";

/// The jobs of `cargo xtask test`, and their arguments.
const JOBS: [(&str, &str); 33] = [
    ("python/bench", "python pages"),
    ("python/client", "python client"),
    ("amqp/aiormq", "amqp suites --part aiormq"),
    ("amqp/aio-pika", "amqp suites --part aio-pika"),
    ("amqp/kombu", "amqp suites --part kombu"),
    ("amqp/amqp1", "amqp amqp1"),
    ("amqp/celery", "amqp celery"),
    ("amqp/frozen", "amqp frozen"),
    ("amqp/management", "amqp management"),
    ("amqp/metrics", "amqp metrics"),
    ("amqp/routing", "amqp routing"),
    ("amqp/spring", "amqp spring"),
    ("amqp/streams", "amqp streams"),
    ("amqp/transactions", "amqp transactions"),
    ("company/renewals", "company renewals"),
    ("kafka/applications", "kafka applications"),
    ("kafka/changes", "kafka changes"),
    ("kafka/check", "kafka check"),
    ("kafka/compression", "kafka compression"),
    ("kafka/exactly-once", "kafka exactly-once"),
    ("kafka/frozen", "kafka frozen"),
    ("kafka/librdkafka", "kafka librdkafka --part"),
    ("kafka/mirror", "kafka mirror"),
    ("kafka/shares", "kafka shares"),
    ("kafka/standby", "kafka standby"),
    ("kafka/tokens", "kafka tokens"),
    ("kafka/tools", "kafka tools"),
    ("libraries/go", "libraries go"),
    ("libraries/java", "libraries java"),
    ("libraries/python", "libraries python"),
    ("libraries/rust", "libraries rust"),
    ("libraries/typescript", "libraries typescript"),
    ("manual/reference", "manual pages"),
];

/// Builds the programs, and runs a check of a protocol.
pub(crate) fn run(root: &Path, protocol: &str, arguments: &[&str]) -> Result<ExitCode> {
    ensure!(
        arguments.first() != Some(&"bench"),
        "use `cargo xtask bench`; its --help lists the systems and the loads"
    );
    let programs = suite::build_programs(root, &[])?;
    exit_code(&mut runner(root, protocol, &suite::planted_node()?, &programs, arguments)?)
}

/// Runs the comparison with the latest release and the peers. It builds the programs that the arguments do not name.
pub(crate) fn bench(root: &Path, arguments: &[&str]) -> Result<ExitCode> {
    let value = |option: &str| {
        let separate = arguments.windows(2).find(|pair| pair[0] == option).map(|pair| pair[1]);
        separate.or_else(|| arguments.iter().find_map(|word| word.strip_prefix(option)?.strip_prefix('=')))
    };
    let mut command = bench_command(root)?;
    let only_prints =
        value("--render").is_some() || arguments.contains(&"--help") || arguments.contains(&"-h");
    if !only_prints && value("--programs").is_none() {
        // Build the old release first: its build takes its programs out of the directory in which this tree's are
        // built.
        let wants_old = value("--systems").is_none_or(|systems| systems.split(',').any(|name| name == "old"));
        let is_comparison = !arguments.contains(&"--cores") && !arguments.contains(&"--archive");
        if wants_old && is_comparison && value("--old").is_none() {
            command.arg("--old").arg(upgrade::latest_release(root, Profile::Release)?);
        }
        command.arg("--programs").arg(upgrade::build(root, Profile::Release, &BENCH_PROGRAMS)?);
    }
    exit_code(command.args(arguments))
}

pub(crate) fn bench_command(root: &Path) -> Result<Command> {
    let mut command = python(root, &PYTHON_DIRS)?;
    command.arg(root.join(DIR).join("bench/bench_main.py")).arg("--tools").arg(tools_dir()?);
    Ok(command)
}

/// Builds the programs, and rewrites the generated pages of `docs/reference`.
pub(crate) fn write_reference(root: &Path) -> Result<ExitCode> {
    suite::build_programs(root, &[])?;
    exit_code(&mut reference(root, "write")?)
}

/// Returns the jobs that run with the other tests. Each runs [`job`].
pub(crate) fn jobs() -> Result<Vec<Job>> {
    let job = |(name, arguments): (&str, &str)| {
        let mut command = Command::new(env::current_exe()?);
        command.arg("outside-job").args(arguments.split(' '));
        Ok(Job::new(name.to_owned(), command))
    };
    JOBS.into_iter().map(job).collect()
}

/// Runs a check with the programs that were built for the tests. Skipped if a prerequisite is missing.
pub(crate) fn job(root: &Path, protocol: &str, arguments: &[&str]) -> Result<ExitCode> {
    if is_skipped(arguments.first().copied().unwrap_or_default())? {
        return Ok(ExitCode::SUCCESS);
    }
    let mut command = match (protocol, arguments) {
        ("python", ["pages"]) => pytest(root, "cluster-tests/bench", &[]),
        ("python", _) => pytest(root, CLIENT_DIR, &[]),
        ("libraries", [language]) => pytest(root, LIBRARIES_DIR, &["-k", &format!("[{language}")]),
        ("manual", _) => reference(root, "check"),
        ("company", _) => company(root),
        _ => runner(root, protocol, &suite::planted_node()?, &target_dir()?.join("debug"), arguments),
    }?;
    exit_code(&mut command)
}

/// Returns the variables that name the programs which were built for the tests.
pub(crate) fn programs() -> Result<[(&'static str, PathBuf); 2]> {
    Ok([("SKEIN_NODE_BIN", suite::planted_node()?), ("SKEIN_BIN", target_dir()?.join("debug/skein"))])
}

/// Runs ruff and mypy.
pub(crate) fn lint(root: &Path) -> Result<ExitCode> {
    if is_skipped("lint")? {
        return Ok(ExitCode::SUCCESS);
    }
    let (python, cache) = (environment(root)?, tools_dir()?.join("cache"));
    // Writes the stubs, which mypy reads.
    succeed(Command::new(&python).arg("hatch_build.py").current_dir(root.join(CLIENT_DIR)))?;
    let folders = PYTHON_DIRS.map(|dir| format!("../{dir}"));
    let all = ["ruff format --check --config", "ruff check --config", "mypy --config-file"];
    let projects = [
        (root.join(DIR).join(HARNESS), &folders[..], &all[..]),
        (root.join(CLIENT_DIR), &[], &all[..]),
        // Tests have no annotations for mypy to check.
        (root.join(LIBRARIES_DIR), &[], &all[..2]),
    ];
    for (dir, paths, checks) in projects {
        for check in checks {
            let mut command = Command::new(&python);
            command.arg("-m").args(check.split(' ')).arg("pyproject.toml").arg("--cache-dir").arg(&cache);
            succeed(command.args(paths).current_dir(&dir))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether `command` is skipped because a prerequisite is missing. If so, prints which.
fn is_skipped(command: &str) -> Result<bool> {
    let python = ["python3", "-c", "import ensurepip, sys; sys.exit(sys.version_info < (3, 11))"];
    let network = ["unshare", "--map-root-user", "--net", "ip", "link", "set", "lo", "up"];
    let needs: [(&str, &[&str], bool); 10] = [
        ("Python 3.11 with venv", &python, true),
        (
            "a network namespace",
            &network,
            !["lint", "client", "pages", "go", "java", "python", "rust", "typescript"].contains(&command),
        ),
        ("micromamba", &["micromamba", "--version"], command == "differential"),
        (
            "Maven",
            &["mvn", "--version"],
            [
                "amqp1",
                "spring",
                "applications",
                "changes",
                "check",
                "compression",
                "exactly-once",
                "renewals",
                "shares",
                "mirror",
                "tokens",
                "tools",
                "librdkafka",
                "java",
            ]
            .contains(&command),
        ),
        // From this version on, Go fetches the toolchain that go.mod names.
        ("Go 1.21", &["sh", "-c", "go env GOTOOLCHAIN | grep -q ."], command == "go"),
        (console::NODE.0, console::NODE.1, ["renewals", "typescript"].contains(&command)),
        (console::CHROMIUM.0, console::CHROMIUM.1, command == "renewals"),
        (
            "HAProxy, OpenSSL and certutil",
            &["which", "haproxy", "openssl", "certutil"],
            command == "renewals",
        ),
        ("kcat", &["kcat", "-V"], command == "applications"),
        ("make and g++, with zlib, zstd and OpenSSL", &["sh", "-c", NATIVE_PROBE], command == "librdkafka"),
    ];
    let needs = needs.into_iter().filter(|(.., is_needed)| *is_needed).map(|(name, probe, _)| (name, probe));
    lacks(command, &needs.collect::<Vec<_>>())
}

/// Whether `command` is skipped because one of these prerequisites is missing. If so, prints which.
pub(crate) fn lacks(command: &str, prerequisites: &[Prerequisite<'_>]) -> Result<bool> {
    let works = |probe: &[&str]| {
        Command::new(probe[0]).args(&probe[1..]).output().is_ok_and(|ran| ran.status.success())
    };
    let Some((missing, _)) = prerequisites.iter().find(|(_, probe)| !works(probe)) else {
        return Ok(false);
    };
    ensure!(env::var_os(NO_SKIP_VARIABLE).is_none(), "{NO_SKIP_VARIABLE} is set, but {missing} is missing");
    println!("{command} is skipped: it needs {missing}");
    Ok(true)
}

fn pytest(root: &Path, dir: &str, arguments: &[&str]) -> Result<Command> {
    let mut command = Command::new(environment(root)?);
    command.args(["-m", "pytest", "-q", "-p", "no:cacheprovider"]).args(arguments);
    command.env("PYTHONDONTWRITEBYTECODE", "1").envs(programs()?).current_dir(root.join(dir));
    Ok(command)
}

/// Returns the test of `cluster-tests/company`, whose OpenID provider and browser driver are among the console's tools.
fn company(root: &Path) -> Result<Command> {
    console::install(root)?;
    let mut command = python(root, &[HARNESS])?;
    command.arg(root.join(DIR).join("company/company_main.py")).arg(tools_dir()?).envs(programs()?);
    Ok(command)
}

/// Returns the generator of `docs/reference`, which starts its cluster as the Python client's tests do.
fn reference(root: &Path, action: &str) -> Result<Command> {
    let mut command = python(root, &["../client/python/tests"])?;
    command.arg(root.join(DIR).join("manual/manual_main.py")).arg(action).envs(programs()?);
    Ok(command)
}

fn runner(root: &Path, protocol: &str, node: &Path, programs: &Path, arguments: &[&str]) -> Result<Command> {
    let mut command = python(root, &[HARNESS])?;
    command
        .arg(root.join(DIR).join(protocol).join(format!("{protocol}_main.py")))
        .arg("--node")
        .arg(node)
        .arg("--programs")
        .arg(programs);
    command.arg("--tools").arg(tools_dir()?).args(arguments);
    Ok(command)
}

/// Returns a Python that finds the modules of these folders.
fn python(root: &Path, dirs: &[&str]) -> Result<Command> {
    let mut command = Command::new(environment(root)?);
    let path = env::join_paths(dirs.iter().map(|dir| root.join(DIR).join(dir)))?;
    // Bytecode stays out of the tree, and Maven's runs are too short to repay the optimising compiler.
    let maven = format!("-XX:TieredStopAtLevel=1 {}", env::var("MAVEN_OPTS").unwrap_or_default());
    command
        .env("PYTHONPATH", path)
        .env("PYTHONPYCACHEPREFIX", tools_dir()?.join("bytecode"))
        .env("MAVEN_OPTS", maven);
    Ok(command)
}

/// Returns the Python of an environment that has the requirements. Jobs that start together install them once.
fn environment(root: &Path) -> Result<PathBuf> {
    let (dir, requirements) =
        (tools_dir()?.join("venv"), root.join(DIR).join(HARNESS).join("requirements.txt"));
    fs::create_dir_all(&dir)?;
    let lock = File::create(dir.join("lock"))?;
    lock.lock()?;
    let (python, installed) = (dir.join("bin/python"), dir.join("requirements.txt"));
    if fs::read(&installed).ok() != Some(fs::read(&requirements)?) {
        succeed(Command::new("python3").args(["-m", "venv"]).arg(&dir))
            .context("Python 3.11 or later is needed")?;
        succeed(
            Command::new(&python)
                .args(["-m", "pip", "install", "--quiet", "--no-compile", "-r"])
                .arg(&requirements),
        )?;
        fs::copy(requirements, installed)?;
    }
    Ok(python)
}

/// Returns the directory for downloaded tools.
fn tools_dir() -> Result<PathBuf> {
    Ok(target_dir()?.join("outside"))
}
