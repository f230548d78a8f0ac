//! Follows `docs/operate/disks.md`, and the runbook on wrong clocks and wrong volumes, with their commands.

use std::{
    fs::{self, File},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    faults::disk,
    mount::DiskKind,
    scenario, wait,
};
use skein_proto::{
    REASON_TRAILER,
    broker::{Message, MessageBatch, Reason, SendRequest, broker_client::BrokerClient},
};

use crate::command_line::says;

const LIMIT: Duration = Duration::from_secs(300);

/// `docs/operate/disks.md` promises space "within two minutes".
const FREE_LIMIT: Duration = Duration::from_secs(120);

const MIB: u64 = 1 << 20;
const SEGMENT_BYTES: u64 = 16 * MIB;
const YEAR_MS: i64 = 365 * 24 * 3_600_000;

/// Returns a cluster with one shard. The watermark is 64 MiB.
fn with_disks(disk_mib: u64) -> Setup {
    let settings = format!("[log]\nsegment_bytes = {SEGMENT_BYTES}\n");
    Setup { shards: 1, settings, disk: DiskKind::Tmpfs { bytes: disk_mib * MIB }, ..Setup::default() }
}

/// Publishes a mebibyte through the first running node. Returns false if the disks are too full.
async fn publish(cluster: &Cluster, queue: &str) -> Result<bool> {
    let message = Message { body: vec![7; 1 << 18].into(), ..Message::default() };
    let batch = Some(MessageBatch { messages: vec![message; 4] });
    let request = SendRequest { queue: queue.to_owned(), batch, ..SendRequest::default() };
    wait::until("an answer to a publish", FREE_LIMIT, async || {
        let mut client = BrokerClient::new(cluster.admin_channel(cluster.running()[0])?);
        let Err(status) = client.send(request.clone()).await else { return Ok(true) };
        let reason = status.metadata().get(REASON_TRAILER);
        ensure!(reason.is_some_and(|reason| reason == Reason::DiskFull.as_str_name()), "{status}");
        Ok(false)
    })
    .await
}

/// Publishes until this much is confirmed. A leader whose disk is low refuses until it has handed over.
async fn store(cluster: &Cluster, queue: &str, mib: u64) -> Result<()> {
    for _ in 0..mib {
        wait::until("a confirm", FREE_LIMIT, async || {
            ensure!(publish(cluster, queue).await?, "the disks are full");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Makes a node's disk smaller by a file, and returns its path.
fn take_space(cluster: &Cluster, node_id: u64, mib: u64) -> Result<PathBuf> {
    let path = cluster.data_dir(node_id)?.join("ballast");
    rustix::fs::fallocate(File::create(&path)?, rustix::fs::FallocateFlags::empty(), 0, mib * MIB)?;
    Ok(path)
}

/// Waits until a node has room, and then makes it part of the only quorum.
async fn check_caught_up(cluster: &mut Cluster, node_id: u64) -> Result<()> {
    wait::until("room on the disk", FREE_LIMIT, async || {
        ensure!(cluster.metric(node_id, "skein_disk_low").await? == 0, "it is low");
        Ok(())
    })
    .await?;
    says(cluster, "cluster wait --healthy", true, &[]).await?;
    cluster.kill(1)?;
    store(cluster, "backlog", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_less_room_stays_up_and_catches_up_after_a_purge() {
    scenario::run_with(&with_disks(256), LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        take_space(cluster, 3, 128)?;
        says(cluster, "queue create backlog", true, &[]).await?;
        store(cluster, "backlog", 135).await?;
        ensure!(cluster.metric(3, "skein_disk_full").await.context("node 3 has stopped")? == 1);
        says(cluster, "cluster plan", true, &["RECLAIMABLE", "the disk of node 3 is full"]).await?;
        says(cluster, "queue purge backlog", true, &[]).await?;
        check_caught_up(cluster, 3).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_starts_on_a_filled_disk_and_frees_what_was_purged_meanwhile() {
    scenario::run_with(&with_disks(256), LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        says(cluster, "queue create backlog", true, &[]).await?;
        store(cluster, "backlog", 80).await?;
        cluster.wait_replicated().await?;
        cluster.kill(3)?;
        let _stays = disk::fill(cluster, &scenario.recorder, 3)?;
        says(cluster, "queue purge backlog", true, &[]).await?;
        cluster.restart(3)?;
        wait::until("the start", FREE_LIMIT, async || {
            ensure!(cluster.log_text(3)?.contains("is nearly full: publishes"), "it is not logged");
            Ok(())
        })
        .await?;
        check_caught_up(cluster, 3).await
    })
    .await;
}

/// Every segment has three fifths of messages that stay.
#[tokio::test(flavor = "multi_thread")]
async fn a_purge_frees_its_space_on_low_disks_although_most_data_stays() {
    scenario::run_with(&Setup { node_count: 1, ..with_disks(320) }, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        says(cluster, "queue create kept", true, &[]).await?;
        says(cluster, "queue create purged", true, &[]).await?;
        let mut purged_bytes = 0;
        for queue in ["kept", "purged", "kept", "purged", "kept"].into_iter().cycle() {
            if !publish(cluster, queue).await? {
                break;
            }
            purged_bytes += MIB * u64::from(queue == "purged");
        }
        let free_bytes = async || cluster.metric(1, "skein_disk_free_bytes").await;
        let before_bytes = free_bytes().await?;
        says(cluster, "queue purge purged", true, &[]).await?;
        wait::until("four fifths of the space", FREE_LIMIT, async || {
            // The segment that is being written counts as used, however little it has.
            let gained_bytes = (free_bytes().await? + SEGMENT_BYTES).saturating_sub(before_bytes);
            ensure!(5 * gained_bytes >= 4 * purged_bytes, "{gained_bytes} of {purged_bytes} bytes");
            Ok(())
        })
        .await?;
        store(cluster, "kept", 1).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_move_takes_a_node_below_its_watermark() {
    scenario::run_with(&Setup { node_count: 5, ..with_disks(256) }, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        says(cluster, "queue create backlog", true, &[]).await?;
        let replicas = cluster.replicas_of("backlog").await?;
        let spares: Vec<_> = (1..=5).filter(|node| !replicas.contains(node)).collect();
        let (from, to) = (replicas[0], spares[0]);
        let ballast = take_space(cluster, to, 120)?;
        take_space(cluster, spares[1], 120)?;
        store(cluster, "backlog", 60).await?;

        let waits = "waits for disk space on node";
        let is_named = says(cluster, &format!("cluster remove {from} --timeout 3s"), false, &[waits]).await;
        for spare in spares {
            ensure!(!cluster.log_text(spare)?.contains("is nearly full"), "the move has filled the disk");
        }
        is_named?;
        let obstacle =
            format!("the move of node {from}'s replicas waits in shard 1: no suitable node has the disk");
        says(cluster, "cluster plan", true, &[&obstacle]).await?;
        store(cluster, "backlog", 1).await?;
        says(cluster, &format!("cluster remove {from} --undo"), true, &[]).await?;
        says(cluster, "cluster wait", true, &[]).await?;

        let by_hand = format!("cluster move 1 --from {from} --to {to}");
        says(cluster, &by_hand, false, &["disk space"]).await?;
        fs::remove_file(ballast)?;
        says(cluster, &by_hand, true, &[&format!("node {to} has the replica of shard 1")]).await?;
        ensure!(!cluster.replicas_of("backlog").await?.contains(&from));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_is_a_year_ahead_is_named_and_deletes_nothing() {
    scenario::run_with(&Setup { shards: 1, machines: true, ..Setup::default() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let cluster = &mut scenario.cluster;
        says(cluster, "queue create log --retention limits --max-age 7d", true, &[]).await?;
        says(cluster, "publish log before", true, &[]).await?;
        let node = cluster.leader_of("log").await?;
        cluster.machine(node)?.set_clock(YEAR_MS)?;
        for restarts in [false, true] {
            if restarts {
                cluster.kill(node)?;
                cluster.restart(node)?;
            }
            says(cluster, "publish log after", true, &[]).await?;
            ensure!(client.get_queue("log").await?.first_offset.get() == 0, "a message has expired early");
            says(cluster, "cluster status --check", false, &["its clock differs from the other nodes'"])
                .await?;
            wait::until("every signal", FREE_LIMIT, async || {
                let metrics = cluster.metrics(node).await?;
                ensure!(metrics.contains("skein_node_symptom{symptom=\"wrong_clock\"} 1"), "no symptom");
                ensure!(metrics.contains("\nskein_clock_offset_seconds 3153"), "no offset");
                ensure!(cluster.log_text(node)?.contains("the system clock differs"), "it is not logged");
                ensure!(cluster.leader_of("log").await? != node, "it leads");
                Ok(())
            })
            .await?;
        }
        says(cluster, "events", true, &["its clock differs"]).await?;
        cluster.machine(node)?.set_clock(0)?;
        says(cluster, "cluster wait --healthy", true, &[]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_on_the_volume_of_another_cluster_stops_and_says_why() -> Result<()> {
    let setup = Setup { shards: 1, variables: Vec::new(), ..Setup::default() };
    let (mut other, shelf) = (Cluster::start_with(&setup).await?, tempfile::tempdir()?);
    let (foreign, own) = (shelf.path().join("foreign"), shelf.path().join("own"));
    other.terminate(3).await?;
    fs::rename(other.data_dir(3)?, &foreign)?;
    drop(other);

    let mut cluster = Cluster::start_with(&setup).await?;
    says(&cluster, "queue create orders", true, &[]).await?;
    cluster.terminate(3).await?;
    let dir = cluster.data_dir(3)?;
    fs::rename(&dir, &own)?;
    fs::rename(&foreign, &dir)?;
    cluster.restart(3)?;
    let (status, said) = (cluster.wait_ended(3, FREE_LIMIT).await?, cluster.log_text(3)?);
    if status.success() || !said.contains("If this node has another cluster's volume, give it its own again")
    {
        bail!("node 3 ended with {status}: {said}");
    }
    says(&cluster, "publish orders goose", true, &[]).await?;

    fs::rename(&dir, &foreign)?;
    fs::rename(&own, &dir)?;
    cluster.heal().await?;
    says(&cluster, "cluster wait --healthy", true, &[]).await
}
