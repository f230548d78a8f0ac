//! Runs `skein` as an operator would.

use std::time::Duration;

use anyhow::{Result, ensure};
use skein_cluster_tests::{cluster::Cluster, wait};

use crate::amqp::migration;

const WAIT: Duration = Duration::from_secs(60);

/// Repeats a command until it ends as expected, and prints all of these texts.
pub(crate) async fn says(cluster: &Cluster, line: &str, succeeds: bool, texts: &[&str]) -> Result<()> {
    let arguments: Vec<_> = line.split(' ').collect();
    wait::until(line, WAIT, async || {
        let (has_succeeded, said) = migration::skein(cluster, &arguments, "").await?;
        ensure!(has_succeeded == succeeds && texts.iter().all(|text| said.contains(text)), "{said}");
        Ok(())
    })
    .await
}
