//! Builds the node with profile-guided optimisation: instrumented, then trained by the benchmark, and then again.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context as _, Result, ensure};

use crate::{
    outside::{self, BENCH_PROGRAMS},
    suite,
    upgrade::{self, Profile, succeed, target_dir},
};

/// Code that these loads do not reach is optimised for size, so they cover all protocols, and failovers.
const TRAINING: [&str; 2] = [
    "--install --systems skein,skein-amqp,skein-kafka --loads \
     idle,many,fan-in,paced-many,single,small,large,topic,small-amqp1,single-amqp1,produce-64,cold-64,kill",
    "--systems solo-2 --loads many,single,large",
];
const BRIEFLY: &str = "--rounds 1 --seconds 2 --tool-seconds 2 --jvm-warm-up 0 --cold-mib 128 --kills 1";

/// Builds the programs, and prints their directory.
pub(crate) fn write(root: &Path, programs: Option<&str>) -> Result<ExitCode> {
    println!("{}", build_programs(root, programs)?.display());
    Ok(ExitCode::SUCCESS)
}

/// Writes `pgo/programs` in the target directory. All but the node come from a release build, or from `programs`.
pub(crate) fn build_programs(root: &Path, programs: Option<&str>) -> Result<PathBuf> {
    let host = check_tools()?;
    let dir = target_dir()?.join("pgo");
    let (counts, profile, out) = (dir.join("counts"), dir.join("node.profdata"), dir.join("programs"));
    for stale in [&counts, &out].into_iter().filter(|dir| dir.exists()) {
        fs::remove_dir_all(stale)?;
    }
    let programs = match programs {
        Some(given) => PathBuf::from(given),
        None => upgrade::build(root, Profile::Release, &BENCH_PROGRAMS)?,
    };

    // The benchmark kills its nodes, so they keep their counts in mapped files (`%c`). Those cannot hold values.
    let flags = ["-Cprofile-generate", "-Cllvm-args=-runtime-counter-relocation", "-Cllvm-args=-disable-vp"];
    let instrumented = build(root, &dir, &host, &flags)?;
    for (index, loads) in TRAINING.iter().enumerate() {
        let mut bench = outside::bench_command(root)?;
        bench.arg("--programs").arg(&programs).arg("--node").arg(&instrumented);
        bench.arg("--results").arg(dir.join("training.json")).args(loads.split(' ')).args(BRIEFLY.split(' '));
        // Each run has its own namespace, so process ids repeat.
        succeed(bench.env("LLVM_PROFILE_FILE", counts.join(format!("{index}-%p%c.profraw"))))?;
    }
    succeed(Command::new("llvm-profdata").args(["merge", "--output"]).arg(&profile).arg(&counts))?;
    fs::remove_dir_all(&counts)?;

    // The linker then puts the hot functions together: fewer pages are resident, and fewer miss the caches.
    let flags = [
        &format!("-Cprofile-use={}", profile.display()),
        "-Cllvm-args=-disable-vp",
        "-Clink-arg=-Wl,-z,keep-text-section-prefix",
    ];
    let optimised = build(root, &dir, &host, &flags)?;
    fs::create_dir(&out)?;
    for name in BENCH_PROGRAMS {
        fs::copy(if name == "skein-node" { optimised.clone() } else { programs.join(name) }, out.join(name))?;
    }
    Ok(out)
}

/// Checks before the long builds that the tools are there. Returns the host's target.
fn check_tools() -> Result<String> {
    let version = |program: &str, option: &str| {
        let output = Command::new(program).arg(option).output().map(|output| output.stdout);
        String::from_utf8_lossy(&output.unwrap_or_default()).into_owned()
    };
    let rustc = version("rustc", "-vV");
    let field = |name: &str| {
        rustc.lines().find_map(|line| line.strip_prefix(name)).context("rustc does not tell its version")
    };
    let major = field("LLVM version: ")?.split('.').next().unwrap_or_default();
    ensure!(
        version("llvm-profdata", "--version").contains(&format!("LLVM version {major}.")),
        "put llvm-profdata of LLVM {major} on the path; rustup and conda-forge have it as llvm-tools"
    );
    ensure!(!version("mvn", "--version").is_empty(), "install Maven: the training needs Kafka's client");
    Ok(field("host: ")?.to_owned())
}

/// With a target, the flags do not reach build scripts and macros.
fn build(root: &Path, dir: &Path, host: &str, flags: &[&str]) -> Result<PathBuf> {
    let mut cargo = suite::cargo();
    cargo.args(["build", "--locked", "--release", "--package", "skein-node", "--bin", "skein-node"]);
    cargo.args(["--config", "profile.release.lto='thin'", "--target", host, "--target-dir"]).arg(dir);
    succeed(cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f")).current_dir(root))?;
    Ok(dir.join(host).join("release/skein-node"))
}
