//! Builds the first release beside this tree, for a rolling upgrade, its fixture, or the benchmark.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context, Result, ensure};

use crate::suite;

/// The commit of the first release.
const FIRST_RELEASE: &str = "13f3d92259a48ff2765a55f13d9cc68cfca55804";

/// Its version, and the one that it is built with here. Cargo would otherwise take its crates for those of this tree,
/// with which they share a target directory so that dependencies are compiled once.
const VERSION: &str = "version = \"0.1.0\"";
const VERSION_APART: &str = "version = \"0.1.0+13f3d92\"";

/// The fixture that the first release writes.
const FIRST_FIXTURE: &str = "format-1";

const PROGRAMS: [&str; 2] = ["skein-node", "skein"];

/// The profile with which programs are built.
#[derive(Clone, Copy)]
pub(crate) enum Profile {
    Dev,
    Release,
}

/// Rolls a loaded cluster from the first release to this tree. `old` may hold that release's programs.
pub(crate) fn roll(root: &Path, old: Option<&str>) -> Result<ExitCode> {
    let old = old.map_or_else(|| first_release(root, Profile::Dev), |old| Ok(PathBuf::from(old)))?;
    let new = build(root, Profile::Dev, &["upgrade", PROGRAMS[0], PROGRAMS[1]])?;
    exit_code(Command::new(new.join("upgrade")).arg("roll").args([&old, &new]))
}

/// Writes a fixture: the first one with the first release, any other with this tree, unless `programs` names others.
pub(crate) fn fixture(root: &Path, name: &str, programs: Option<&str>) -> Result<ExitCode> {
    let programs = match programs {
        Some(programs) => PathBuf::from(programs),
        None if name == FIRST_FIXTURE => first_release(root, Profile::Dev)?,
        None => build(root, Profile::Dev, &PROGRAMS)?,
    };
    let built = build(root, Profile::Dev, &["upgrade"])?;
    exit_code(Command::new(built.join("upgrade")).args(["fixture", name]).arg(programs))
}

/// Returns the directory with the first release's programs, which are built if they are not there yet.
pub(crate) fn first_release(root: &Path, profile: Profile) -> Result<PathBuf> {
    let purpose = match profile {
        Profile::Dev => "upgrade",
        Profile::Release => "bench",
    };
    let dir = target_dir()?.join(purpose).join(FIRST_RELEASE);
    if PROGRAMS.iter().all(|program| dir.join(program).is_file()) {
        return Ok(dir);
    }
    let (archive, source) = (dir.join("source.tar"), dir.join("source"));
    fs::create_dir_all(&source)?;
    succeed(Command::new("git").args(["archive", FIRST_RELEASE, "--output"]).arg(&archive).current_dir(root))
        .context(
            "the first release is not in this clone; fetch its history (git fetch --unshallow), or use --old",
        )?;
    succeed(Command::new("tar").arg("-xf").arg(&archive).current_dir(&source))?;
    let manifest = source.join("Cargo.toml");
    let text = fs::read_to_string(&manifest)?;
    ensure!(text.contains(VERSION), "the first release has another version than expected");
    fs::write(&manifest, text.replacen(VERSION, VERSION_APART, 1))?;
    let built = build(&source, profile, &PROGRAMS)?;
    for program in PROGRAMS {
        // Removed from there, so that nobody takes it for this tree's.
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
