//! Tests power failures: data that a node has synced must be there when the power is back.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use skein_client::{Message, QueueSettings, Settlement};
use skein_cluster_tests::{
    cluster::Setup,
    disk_use::segments_gone,
    faults::{
        power::{self, POWER_LOSS, POWER_LOSS_ALL},
        schedule::{kill_points, points},
    },
    mount::DiskKind,
    scenario, wait,
    workload::Plan,
};

/// Timeout for a whole test: starting, draining, comparing the replicas.
const LIMIT: Duration = Duration::from_secs(150);

/// Limit for each cut, with the restart after it.
const CUT_LIMIT: Duration = Duration::from_secs(40);

/// Publishing resumes within this time after a restart.
const RESUME_LIMIT: Duration = Duration::from_secs(20);

/// Each cut comes after 1 to this many more confirmed messages.
const CONFIRMS_MAX: f64 = 1_500.0;

/// Space for everything that is published until the end, far from the disk watermark.
const DISK_BYTES: u64 = 768 << 20;

/// How often the power is cut right after the log was purged.
const CUTS: u32 = 2;

/// How many messages are nacked before each cut: so many that the record of their group is larger than what sled keeps
/// in its log.
const DELAYED: usize = 10_000;

/// The log is purged within this time, while it is written to.
const PURGE_LIMIT: Duration = Duration::from_secs(60);
const FILLER_BYTES: usize = 1_000_000;

/// The queue whose leader or follower the faults target.
const QUEUE: &str = "orders";

fn setup(direct_io: bool) -> Setup {
    let settings = format!("[log]\nsegment_bytes = 16777216\ndirect_io = {direct_io}\n");
    Setup { settings, disk: DiskKind::Ext4 { bytes: DISK_BYTES }, ..Setup::default() }
}

/// Returns a load with messages so large that new segments are started during the test: that is when a file system has
/// the most unsynced state.
fn plan() -> Plan {
    Plan { large_percent: 30, ..Plan::default() }
}

fn confirms(point: f64) -> usize {
    1 + (point * CONFIRMS_MAX) as usize
}

async fn one_node_loses_its_power(setup: &Setup) {
    if let Some(why) = power::unavailable() {
        return scenario::skip(&why);
    }
    let limit = LIMIT + CUT_LIMIT * kill_points();
    scenario::run_with(setup, limit, async |scenario| {
        scenario.require(POWER_LOSS);
        let work = scenario.start(&plan()).await?;
        for (number, point) in points(scenario.seed, kill_points()).into_iter().enumerate() {
            scenario.wait_confirmed(confirms(point), RESUME_LIMIT).await?;
            let leader = scenario.cluster.leader_of(QUEUE).await?;
            let is_victim = |node_id: &u64| (*node_id == leader) == number.is_multiple_of(2);
            let victims: Vec<_> = scenario.cluster.running().into_iter().filter(is_victim).take(1).collect();
            power::cut(&mut scenario.cluster, &scenario.recorder, &victims)?;
            // The other nodes keep working without it.
            scenario.wait_confirmed(confirms(point / 4.0), RESUME_LIMIT).await?;
            scenario.cluster.heal().await?;
            scenario.suspect = victims.first().copied();
        }
        scenario.finish(work).await
    })
    .await;
}

async fn all_nodes_lose_their_power(setup: &Setup) {
    if let Some(why) = power::unavailable() {
        return scenario::skip(&why);
    }
    let limit = LIMIT + CUT_LIMIT * kill_points();
    scenario::run_with(setup, limit, async |scenario| {
        scenario.require(POWER_LOSS_ALL);
        let work = scenario.start(&plan()).await?;
        for point in points(scenario.seed, kill_points()) {
            scenario.wait_confirmed(confirms(point), RESUME_LIMIT).await?;
            let all = scenario.cluster.running();
            power::cut(&mut scenario.cluster, &scenario.recorder, &all)?;
            scenario.cluster.heal().await?;
        }
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn a_node_loses_its_power() {
    one_node_loses_its_power(&setup(true)).await;
}

#[tokio::test]
async fn all_nodes_lose_their_power_at_once() {
    all_nodes_lose_their_power(&setup(true)).await;
}

#[tokio::test]
async fn all_nodes_lose_their_power_at_once_with_a_page_cache_between() {
    all_nodes_lose_their_power(&setup(false)).await;
}

/// One record of the checkpoint is then a file of its own, and the log entries that it replaces are gone.
#[tokio::test]
async fn the_checkpoint_of_a_purged_log_survives_power_loss() {
    if let Some(why) = power::unavailable() {
        return scenario::skip(&why);
    }
    let setup = Setup { node_count: 1, shards: 1, ..setup(true) };
    scenario::run_with(&setup, LIMIT + CUT_LIMIT * CUTS, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        let mut delay = Duration::from_secs(3_600);
        for cut in 1..=u64::from(CUTS) {
            // Each message gets a delay of its own, which the group's record holds.
            client.send(QUEUE, vec![Message::new("later"); DELAYED]).await?;
            let received = client.receive(QUEUE, "mail", u32::try_from(DELAYED)?, RESUME_LIMIT).await?;
            let nacks = received.into_iter().fold(Settlement::new(), |nacks, message| {
                delay += Duration::from_millis(1);
                nacks.nack_after(message.lease_token, delay)
            });
            ensure!(client.settle(QUEUE, "mail", nacks).await?.is_empty(), "some were not given back");
            let gone = segments_gone(&scenario.cluster, 1)?;
            wait::until("the log to be purged", PURGE_LIMIT, async || {
                client.create_queue("filler", QueueSettings::default()).await?;
                client.send("filler", vec![Message::new(vec![7; FILLER_BYTES])]).await?;
                client.purge_queue("filler").await?;
                ensure!(segments_gone(&scenario.cluster, 1)? > gone, "nothing is gone");
                Ok(())
            })
            .await?;
            power::cut(&mut scenario.cluster, &scenario.recorder, &[1])?;
            scenario.cluster.heal().await?;
            let group = scenario.client().await?.get_group(QUEUE, "mail").await?;
            ensure!(
                (group.delayed_count, group.unacked_count) == (cut * DELAYED as u64, cut * DELAYED as u64),
                "{group:?}"
            );
        }
        Ok(())
    })
    .await;
}

/// After a failed sync, the kernel has pages that it considers written and that the disk lacks. A node that relied on
/// them would lose its checkpoints with the next power cut. Here the disk is changed behind the kernel's back instead.
#[tokio::test]
async fn a_node_starts_from_what_its_disk_has_and_not_from_the_page_cache() {
    const BLOCK_BYTES: usize = 1_024;
    let (cached, on_disk) = ([b'c'; BLOCK_BYTES], [b'd'; BLOCK_BYTES]);
    let disk = DiskKind::Ext4 { bytes: 160 << 20 };
    scenario::run_with(&Setup { node_count: 1, shards: 1, disk, ..setup(true) }, LIMIT, async |scenario| {
        scenario.cluster.kill(1)?;
        let dir = scenario.cluster.data_dir(1)?;
        let (witness, image) = (dir.join("checkpoint/witness"), dir.with_extension("ext4"));
        fs::write(&witness, cached)?;
        File::open(&witness)?.sync_all()?;
        let block = fs::read(&image)?.chunks(BLOCK_BYTES).position(|block| block == cached);
        let offset = block.context("what was synced is not in the image")? * BLOCK_BYTES;
        File::options().write(true).open(&image)?.write_all_at(&on_disk, offset as u64)?;
        ensure!(
            fs::read(&witness)? == cached,
            "the page cache does not hide the disk, so this shows nothing"
        );
        scenario.cluster.heal().await?;
        ensure!(fs::read(&witness)? == on_disk, "the store is still read from the page cache");
        Ok(())
    })
    .await;
}
