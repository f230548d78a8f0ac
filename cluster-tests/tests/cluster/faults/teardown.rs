//! Tests the process that shares a node's memory: it has none of the node's files open, and ends when the node does.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    scenario, wait,
};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(60);

/// The process has begun, or ended, within this time.
const PROCESS_LIMIT: Duration = Duration::from_secs(10);

/// Returns the `status` file of a process in `/proc`; empty if the process is gone.
fn status(process: &Path) -> String {
    fs::read_to_string(process.join("status")).unwrap_or_default()
}

/// Returns the directory in `/proc` of the process that shares the node's memory.
async fn companion(cluster: &Cluster) -> Result<PathBuf> {
    let marks = ["Name:\tskein-teardown\n".to_owned(), format!("PPid:\t{}\n", cluster.process(1)?.id())];
    wait::until("the second process", PROCESS_LIMIT, async || {
        let mut processes = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
        processes
            .find(|process| marks.iter().all(|mark| status(process).contains(mark)))
            .context("there is none")
    })
    .await
}

/// Returns the files, sockets and pipes that a process has open.
fn open_files(process: &Path) -> Result<Vec<PathBuf>> {
    Ok(fs::read_dir(process.join("fd"))?.flatten().flat_map(|file| fs::read_link(file.path())).collect())
}

#[tokio::test]
async fn the_second_process_holds_no_file_of_the_node_and_ends_with_it() {
    scenario::run_with(&Setup { node_count: 1, ..Setup::default() }, LIMIT, async |scenario| {
        let process = companion(&scenario.cluster).await?;
        // This test may have inherited open files, which the node inherits too.
        let passed_on = open_files(Path::new("/proc/self"))?;
        let mut held = open_files(&process)?;
        held.retain(|file| !passed_on.contains(file) && !file.to_string_lossy().starts_with("pipe:"));
        ensure!(held.is_empty(), "it holds {held:?}");
        scenario.cluster.kill(1)?;
        wait::until("its end", PROCESS_LIMIT, async || {
            ensure!(!status(&process).contains("VmRSS"), "it still has memory");
            Ok(())
        })
        .await?;

        scenario.cluster.heal().await?;
        let process = companion(&scenario.cluster).await?;
        scenario.cluster.terminate(1).await?;
        ensure!(!process.exists(), "a node that stopped in good order left it behind");
        Ok(())
    })
    .await;
}
