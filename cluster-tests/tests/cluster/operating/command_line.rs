//! Tests the command line's ranges of messages, its timeouts, and its lists in a pipe and on a terminal.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    process::command_line_binary,
    wait,
};

use super::administering::Skein;

const WAIT: Duration = Duration::from_secs(20);

async fn start() -> Result<(Cluster, Skein)> {
    let cluster = Cluster::start_with(&Setup { node_count: 1, shards: 2, ..Setup::patient() }).await?;
    let skein = Skein { program: command_line_binary()?, servers: cluster.addresses().join(",") };
    Ok((cluster, skein))
}

#[tokio::test]
async fn browse_reads_the_last_messages_and_ranges_over_partitions() -> Result<()> {
    let (_cluster, skein) = Box::pin(start()).await?;
    skein.succeed("queue create log --partitions 3", "").await?;
    ensure!(skein.succeed("browse log --last 3", "").await?.is_empty());
    skein.succeed("publish log/1 a -H rare=yes", "").await?;
    for (partition, lines) in [(0, "b\nc\n"), (1, "d\ne\nf\n"), (0, "g\n")] {
        skein.succeed(&format!("publish log/{partition}"), lines).await?;
    }
    let mut times = Vec::new();
    for line in skein.succeed("browse log --json", "").await?.lines() {
        times.push(line.parse::<Value>()?["published_at_ms"].to_string());
    }
    let between = format!("log --from @{} --until @{}", times[1], times[6]);
    let last_before = format!("log --last 2 --until @{}", times[3]);
    for (options, expected) in [
        ("log --last 3", "efg"),
        ("log --last 100", "abcdefg"),
        ("log --last 3 --count 1", "e"),
        ("log --last 1 --filter header.rare=yes", "a"),
        ("log --last 1 --follow --count 1", "g"),
        ("log --last 1 --parked", ""),
        ("log --from 1h --until 2200-01-01T00:00:00Z", "abcdefg"),
        ("log --until 1h", ""),
        ("log/1 --from 1 --until 3", "de"),
        ("log/1 --from 3 --until 1", ""),
        (between.as_str(), "bcdef"),
        (last_before.as_str(), "bc"),
    ] {
        let said = skein.succeed(&format!("browse {options}"), "").await?;
        ensure!(said.replace('\n', "") == expected, "{options}: {said}");
    }
    for line in ["browse log --until 1", "browse log/1 --until 1795694400"] {
        let (has_succeeded, said) = skein.run(line, "").await?;
        ensure!(!has_succeeded && said.contains("INVALID_POSITION"), "{line}: {said}");
    }
    Ok(())
}

#[tokio::test]
async fn a_blocked_key_a_pause_and_a_timeout_end_the_wait_for_messages() -> Result<()> {
    let (cluster, skein) = Box::pin(start()).await?;
    skein.succeed("queue create pay --order-by-key --redelivery-delay 1h", "").await?;
    skein.succeed("publish pay -k ann", "a\nb\n").await?;
    skein.succeed("consume pay --count 1 --settle nack", "").await?;
    for line in ["consume pay", "consume pay --count 1"] {
        let said = skein.succeed(line, "").await?;
        ensure!(said.starts_with("skein: nothing more") && said.contains("same key"), "{line}: {said}");
    }
    skein.succeed("queue create held --lease 1h", "").await?;
    skein.succeed("publish held a", "").await?;
    ensure!(cluster.admin_client().await?.receive("held", "default", 1, WAIT).await?.len() == 1);

    // On a busy machine, a call may time out first.
    wait::until("the timeout", WAIT, async || {
        let (has_succeeded, said) = skein.run("consume held --timeout 1s", "").await?;
        ensure!(!has_succeeded && said.contains("no message has arrived for 1s"), "{said}");
        Ok(())
    })
    .await?;
    skein.succeed("group create pay audit --from first", "").await?;
    skein.succeed("group pause pay audit", "").await?;
    for line in ["consume pay -g audit", "consume pay -g audit --count 1"] {
        let said = skein.succeed(line, "").await?;
        ensure!(said.starts_with("skein: nothing more") && said.contains("paused"), "{line}: {said}");
    }
    Ok(())
}

#[tokio::test]
async fn queues_are_sorted_and_a_pipe_gets_the_released_output() -> Result<()> {
    let (_cluster, skein) = Box::pin(start()).await?;
    for line in ["queue create a", "queue create b", "queue create c --partitions 2", "group create b mail"] {
        skein.succeed(line, "").await?;
    }
    skein.succeed("publish b", "\x01z\n").await?;
    skein.succeed("publish c", "1\n2\n").await?;
    for (options, expected) in [("--sort unacked", "cba"), ("--sort stuck", "bac"), ("--unacked", "bc")] {
        let said = skein.succeed(&format!("queue list {options}"), "").await?;
        let names: String = said.lines().skip(1).filter_map(|row| row.split(' ').next()).collect();
        ensure!(names == expected, "{options}: {said}");
    }
    for (line, piped, on_terminal) in [
        ("queue list", "MESSAGES", "STORED"),
        ("group list --stuck", "BACKLOG", "UNACKED"),
        ("top --count 1 --interval 100ms", "HELD", "LEASED"),
        ("browse b", "\x01z\n", "|.z|"),
    ] {
        let (said, (_, shown)) = (skein.succeed(line, "").await?, skein.on_terminal(line, "").await?);
        ensure!(said.contains(piped) && shown.contains(on_terminal), "{line}: {said}\n{shown}");
    }
    Ok(())
}
