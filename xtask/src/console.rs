//! Lints the web console, and tests it in Chromium, with the tools of `node/listeners/http/console/package.json`.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::Result;

use crate::{
    outside::{self, Prerequisite},
    suite::Job,
    upgrade::{exit_code, succeed, target_dir},
};

const DIR: &str = "node/listeners/http/console";

pub(crate) const NODE: Prerequisite<'_> = (
    "Node.js 20.19 with npm",
    &[
        "sh",
        "-c",
        "npm -v && node -e 'const [a, b] = process.versions.node.split(`.`); process.exit(+(a * 1e3 + +b < 20019))'",
    ],
);
pub(crate) const CHROMIUM: Prerequisite<'_> =
    ("Chromium", &["sh", "-c", r#""${SKEIN_CHROMIUM:-chromium}" --version"#]);

/// Returns the job for `cargo xtask test`, which runs [`test()`].
pub(crate) fn job() -> Result<Job> {
    let mut command = Command::new(env::current_exe()?);
    command.arg("console-job");
    Ok(Job::new("console/chromium".to_owned(), command))
}

/// Tests the console of the node that was built for the tests. Skipped if a prerequisite is missing.
pub(crate) fn test(root: &Path) -> Result<ExitCode> {
    if outside::lacks("console", &[NODE, CHROMIUM])? {
        return Ok(ExitCode::SUCCESS);
    }
    exit_code(Command::new("npm").arg("test").envs(outside::programs()?).current_dir(install(root)?))
}

/// Runs tsc and eslint.
pub(crate) fn lint(root: &Path) -> Result<ExitCode> {
    if outside::lacks("console-lint", &[NODE])? {
        return Ok(ExitCode::SUCCESS);
    }
    exit_code(Command::new("npm").args(["run", "--silent", "lint"]).current_dir(install(root)?))
}

/// Installs the tools, only once for concurrent callers, and returns the package's directory.
pub(crate) fn install(root: &Path) -> Result<PathBuf> {
    let lock = File::create(target_dir()?.join("console.lock"))?;
    lock.lock()?;
    let dir = root.join(DIR);
    let (wanted, installed) = (dir.join("package-lock.json"), dir.join("node_modules/installed-lock.json"));
    if fs::read(&installed).ok() != Some(fs::read(&wanted)?) {
        let arguments = ["ci", "--loglevel=error", "--ignore-scripts", "--no-audit", "--no-fund"];
        succeed(Command::new("npm").args(arguments).current_dir(&dir))?;
        fs::copy(wanted, installed)?;
    }
    Ok(dir)
}
