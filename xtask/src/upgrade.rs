//! Builds releases beside this tree, for a rolling upgrade, a fixture, or the benchmark.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context, Result, ensure};

use crate::suite;

/// The commits of the releases, the oldest first.
pub(crate) const RELEASES: [&str; 3] = [
    "13f3d92259a48ff2765a55f13d9cc68cfca55804",
    "fd72d0242198f829a1bfe1e070e13a0a8da1d50b",
    "88e3fe2f0cee5d3a74b1ee09385265f29f59d568",
];

/// The fixture that the first release writes.
const FIRST_FIXTURE: &str = "format-1";

const PROGRAMS: [&str; 2] = ["skein-node", "skein"];

/// The profile with which programs are built.
#[derive(Clone, Copy)]
pub(crate) enum Profile {
    Dev,
    Release,
}

/// Runs a rolling upgrade of a cluster under load to this tree: from each release, or only from the programs in `old`.
pub(crate) fn roll(root: &Path, old: Option<&str>) -> Result<ExitCode> {
    let olds = match old {
        Some(old) => vec![PathBuf::from(old)],
        None => RELEASES.iter().map(|commit| release(root, commit, Profile::Dev)).collect::<Result<_>>()?,
    };
    let new = build(root, Profile::Dev, &["upgrade", PROGRAMS[0], PROGRAMS[1]])?;
    for old in olds {
        succeed(Command::new(new.join("upgrade")).arg("roll").args([&old, &new]))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Writes a fixture. Unless `programs` names other programs, the first release writes the first fixture, and this tree
/// writes any other.
pub(crate) fn fixture(root: &Path, name: &str, programs: Option<&str>) -> Result<ExitCode> {
    let programs = match programs {
        Some(programs) => PathBuf::from(programs),
        None if name == FIRST_FIXTURE => release(root, RELEASES[0], Profile::Dev)?,
        None => build(root, Profile::Dev, &PROGRAMS)?,
    };
    let built = build(root, Profile::Dev, &["upgrade"])?;
    exit_code(Command::new(built.join("upgrade")).args(["fixture", name]).arg(programs))
}

pub(crate) fn latest_release(root: &Path, profile: Profile) -> Result<PathBuf> {
    release(root, RELEASES[RELEASES.len() - 1], profile)
}

/// Returns the directory with a release's programs, which are built if they are not there yet.
fn release(root: &Path, commit: &str, profile: Profile) -> Result<PathBuf> {
    let purpose = match profile {
        Profile::Dev => "upgrade",
        Profile::Release => "bench",
    };
    let dir = target_dir()?.join(purpose).join(commit);
    if PROGRAMS.iter().all(|program| dir.join(program).is_file()) {
        return Ok(dir);
    }
    let (archive, source) = (dir.join("source.tar"), dir.join("source"));
    fs::create_dir_all(&source)?;
    succeed(Command::new("git").args(["archive", commit, "--output"]).arg(&archive).current_dir(root))
        .context("a release is not in this clone; fetch its history (git fetch --unshallow), or use --old")?;
    succeed(Command::new("tar").arg("-xf").arg(&archive).current_dir(&source))?;
    let manifest = source.join("Cargo.toml");
    let text = fs::read_to_string(&manifest)?;
    // The target directory is shared, so that dependencies are compiled once. The release gets a distinct version, or
    // cargo would mistake its crates for those of this tree.
    let version =
        text.lines().find(|line| line.starts_with("version = ")).context("a release has no version")?;
    let apart = format!("\n{}+{}\"", version.trim_end_matches('"'), &commit[..7]);
    fs::write(&manifest, text.replacen(&format!("\n{version}"), &apart, 1))?;
    let built = build(&source, profile, &PROGRAMS)?;
    for program in PROGRAMS {
        // Moved instead of copied, so that the program is not mistaken for this tree's build.
        fs::rename(built.join(program), dir.join(program))?;
    }
    Ok(dir)
}

/// Builds programs of a workspace, and returns their directory.
pub(crate) fn build(workspace: &Path, profile: Profile, programs: &[&str]) -> Result<PathBuf> {
    let (name, dir) = match profile {
        Profile::Dev => ("dev", "debug"),
        Profile::Release => ("release", "release"),
    };
    let target = target_dir()?;
    let mut cargo = suite::cargo();
    // With an example, dependencies get the features that they have for tests, and are not compiled again.
    cargo
        .args(["build", "--workspace", "--example", "publish", "--profile", name, "--target-dir"])
        .arg(&target);
    succeed(cargo.args(programs.iter().flat_map(|program| ["--bin", program])).current_dir(workspace))?;
    Ok(target.join(dir))
}

pub(crate) fn target_dir() -> Result<PathBuf> {
    let program = env::current_exe().context("where is this program?")?;
    Ok(program
        .ancestors()
        .nth(2)
        .context("xtask lies in a profile's folder of the target directory")?
        .to_owned())
}

pub(crate) fn succeed(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(status.success(), "{command:?} ended with {status}");
    Ok(())
}

pub(crate) fn exit_code(command: &mut Command) -> Result<ExitCode> {
    let status = command.status().with_context(|| format!("cannot run {command:?}"))?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
