//! Packages the product's crates, and installs them as a user would, away from the checkout.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{self, Command, ExitCode},
};

use anyhow::{Context as _, Result, ensure};

use crate::{
    suite,
    upgrade::{succeed, target_dir},
};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The crates that are published.
const CRATES: [&str; 31] = [
    "skein-proto",
    "skein-amqp",
    "skein-amqp1",
    "skein-kafka",
    "skein-coordinator",
    "skein-client",
    "skein-node-macros",
    "skein-node-planted",
    "skein-node-env",
    "skein-node-core",
    "skein-node-storage",
    "skein-node-raft",
    "skein-node-tls",
    "skein-node-peer",
    "skein-node-shard",
    "skein-node-config",
    "skein-node-auth",
    "skein-node-service-base",
    "skein-node-service-admin",
    "skein-node-service-writer",
    "skein-node-service-reader",
    "skein-node-service-amqp",
    "skein-node-service-kafka",
    "skein-node-service-archive",
    "skein-node-service-native",
    "skein-node-service",
    "skein-node-grpc",
    "skein-node-amqp",
    "skein-node-kafka",
    "skein-node-http",
    "skein-node",
];

/// The crates that have a program, each with the program's name.
const PROGRAMS: [(&str, &str); 2] = [("skein-node", "skein-node"), ("skein-client", "skein")];

/// Packages the crates and checks their contents, without compiling.
pub(crate) fn package(root: &Path) -> Result<ExitCode> {
    unpack(root, &target_dir()?.join("package/unpacked"))?;
    Ok(ExitCode::SUCCESS)
}

/// Installs the programs from the last commit, and from the packages with the portable system calls. Runs the demo
/// with each.
pub(crate) fn install(root: &Path) -> Result<ExitCode> {
    // Inside the checkout, Cargo would use the checkout's settings and workspace.
    let outside = env::temp_dir().join(format!("skein-install-{}", process::id()));
    fs::create_dir(&outside)?;
    let installed = from_git(root, &outside).and_then(|()| from_packages(root, &outside));
    fs::remove_dir_all(&outside)?;
    installed.map(|()| ExitCode::SUCCESS)
}

fn from_git(root: &Path, outside: &Path) -> Result<()> {
    let (prefix, url) = (outside.join("git"), format!("file://{}", root.display()));
    let mut install = cargo(outside, outside);
    install.args(["install", "--locked", "--git", &url, "--root"]).arg(&prefix);
    succeed(install.args(PROGRAMS.map(|(name, _)| name)))?;
    try_programs(&prefix)
}

fn from_packages(root: &Path, outside: &Path) -> Result<()> {
    let (prefix, sources) = (outside.join("packages"), outside.join("sources"));
    let dirs = unpack(root, &sources)?;
    // These patches stand in for a registry that has the crates.
    let patches = CRATES.iter().zip(&dirs).map(|(name, dir)| format!("{name}.path = {dir:?}\n"));
    fs::create_dir(sources.join(".cargo"))?;
    fs::write(
        sources.join(".cargo/config.toml"),
        format!("[patch.crates-io]\n{}", patches.collect::<String>()),
    )?;
    for (name, _) in PROGRAMS {
        let dir = sources.join(format!("{name}-{VERSION}"));
        // Points the package's lock file at the patches, and keeps all other versions.
        succeed(cargo(outside, &dir).args(["update", "--quiet", "--workspace"]))?;
        let features: &[&str] = if name == "skein-node" { &["--features", "portable"] } else { &[] };
        succeed(
            cargo(outside, &dir)
                .args(["install", "--locked", "--path", "."])
                .args(features)
                .arg("--root")
                .arg(&prefix),
        )?;
    }
    try_programs(&prefix)
}

fn try_programs(prefix: &Path) -> Result<()> {
    for (_, program) in PROGRAMS {
        succeed(Command::new(prefix.join("bin").join(program)).arg("--version"))?;
    }
    let mut demo = Command::new(prefix.join("bin/skein-node"));
    succeed(demo.args(["demo", "--seconds", "12", "--json"]).current_dir(prefix))
}

/// Packages and unpacks the crates, and returns the directory of each of [`CRATES`].
fn unpack(root: &Path, into: &Path) -> Result<Vec<PathBuf>> {
    let mut package = suite::cargo();
    package.args([
        "package",
        "--quiet",
        "--locked",
        "--no-verify",
        "--allow-dirty",
        "--no-metadata",
        "--target-dir",
    ]);
    // A separate directory, because `target_dir` is locked during any build.
    let packaged = target_dir()?.join("package");
    succeed(package.arg(&packaged).args(CRATES.iter().flat_map(|name| ["-p", name])).current_dir(root))?;
    if into.exists() {
        fs::remove_dir_all(into)?;
    }
    fs::create_dir_all(into)?;
    let unpack_one = |name: &&str| {
        let (stem, dir) = (format!("{name}-{VERSION}"), into.join(format!("{name}-{VERSION}")));
        succeed(
            Command::new("tar")
                .arg("-xzf")
                .arg(packaged.join(format!("package/{stem}.crate")))
                .current_dir(into),
        )?;
        for file in ["LICENSE", "README.md"] {
            let text =
                fs::read(dir.join(file)).with_context(|| format!("the package {name} has no {file}"))?;
            ensure!(text == fs::read(root.join(file))?, "the package {name} has another {file}");
        }
        Ok(dir)
    };
    let dirs = CRATES.iter().map(unpack_one).collect::<Result<_>>()?;
    let console = into.join(format!("skein-node-http-{VERSION}/console"));
    ensure!(console.join("src/index.html").is_file(), "the package skein-node-http lacks the console");
    ensure!(fs::read_dir(console)?.count() == 1, "the package skein-node-http has the console's tools");
    Ok(dirs)
}

/// Returns a `cargo` command for an install. Both installs share most dependencies, so they get the same settings: a
/// package has no profile. Nothing is cached for the next run, since Cargo would not notice that the sources have
/// changed.
fn cargo(outside: &Path, dir: &Path) -> Command {
    let mut cargo = suite::cargo();
    cargo.env("CARGO_TARGET_DIR", outside.join("target")).env("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "1");
    cargo.env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "s").current_dir(dir);
    cargo
}
