//! Slows the nodes' failure detector down, so that leaders stay where a test puts them on a busy machine.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::{Mutex, PoisonError},
};

use anyhow::{Context as _, Result};

const SECTION: &str = "[raft]\n";
const KEY: &str = "failure_timeout_ms";

/// As long as the shortest election timeout.
const FAILURE_TIMEOUT_MS: u64 = 1_000;

/// Adds `raft.failure_timeout_ms` to a node's settings, unless they have timers of their own.
pub(super) fn configure(settings: &str) -> String {
    let has_timers = settings.contains(KEY) || settings.contains("election_min_ms");
    if has_timers { settings.to_owned() } else { with_timeout(settings, FAILURE_TIMEOUT_MS) }
}

/// Adds this `raft.failure_timeout_ms` to a node's settings.
pub(super) fn with_timeout(settings: &str, timeout_ms: u64) -> String {
    let section = format!("{SECTION}{KEY} = {timeout_ms}\n");
    if settings.contains(SECTION) {
        settings.replacen(SECTION, &section, 1)
    } else {
        format!("{settings}\n{section}")
    }
}

/// Removes the setting from a configuration if the program is a release that would refuse it.
pub(super) fn fit(config: &Path, program: &Path) -> Result<()> {
    static KNOWS_KEY: Mutex<BTreeMap<PathBuf, bool>> = Mutex::new(BTreeMap::new());
    let mut known = KNOWS_KEY.lock().unwrap_or_else(PoisonError::into_inner);
    if !known.contains_key(program) {
        // No option lists a program's settings, but the binary contains their names.
        let found = Command::new("grep").args(["-qaF", KEY]).arg(program).status();
        known.insert(program.to_owned(), found.context("cannot run grep")?.success());
    }
    if !known[program] {
        let text = fs::read_to_string(config).context("cannot read a configuration")?;
        let others: String = text.split_inclusive('\n').filter(|line| !line.starts_with(KEY)).collect();
        fs::write(config, others).context("cannot configure")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Setup;

    #[test]
    fn only_settings_without_timers_get_the_timeout() {
        assert_eq!(configure(""), "\n[raft]\nfailure_timeout_ms = 1000\n");
        assert_eq!(configure("[raft]\ngrace_ms = 1\n"), "[raft]\nfailure_timeout_ms = 1000\ngrace_ms = 1\n");
        assert_eq!(configure(&Setup::patient().settings), Setup::patient().settings);
    }
}
