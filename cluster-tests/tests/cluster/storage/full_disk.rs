//! Tests disks that fill up.
//!
//! Publishes are refused in time, everything else keeps working, and freed space is used. If another program takes the
//! free space, a node falls behind until it has room.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    faults::{
        disk::{self, FILL_DISK},
        kill::kill_follower,
    },
    mount::DiskKind,
    scenario::{self, Scenario},
    wait,
    workload::Plan,
};
use skein_proto::{
    REASON_TRAILER,
    broker::{PublishOpen, PublishRequest, Reason, broker_client::BrokerClient, publish_request},
};

/// Timeout for a whole test: starting, filling, draining, comparing the replicas.
const LIMIT: Duration = Duration::from_secs(400);

/// The disk is full within this time.
const FILL_LIMIT: Duration = Duration::from_secs(90);

/// Within this time, groups have acked all published messages.
const ACK_LIMIT: Duration = Duration::from_secs(60);

/// Publishing has resumed within this time after space was freed: a node whose disk is low frees log space every 2 s,
/// and entries that raft purges in one round are freed in the next.
const RESUME_LIMIT: Duration = Duration::from_secs(120);

/// A node whose disk is full has noticed within this time.
const NOTICE_LIMIT: Duration = Duration::from_secs(60);

/// Enough confirms that publishes, deliveries and acks are in flight when a fault begins.
const WARM_UP_CONFIRMS: usize = 300;

/// For this long, no message may be confirmed while no space is freed.
const SILENCE: Duration = Duration::from_secs(3);

/// Twelve segments: the four that the disk watermark leaves free, and eight to fill.
const DISK_BYTES: u64 = 192 << 20;
const SEGMENT_BYTES: u64 = 16 << 20;

/// The queue whose leader or follower gets a full disk.
const QUEUE: &str = "orders";

fn setup() -> Setup {
    let settings = format!("[log]\nsegment_bytes = {SEGMENT_BYTES}\n");
    Setup { settings, disk: DiskKind::Tmpfs { bytes: DISK_BYTES }, ..Setup::default() }
}

/// Returns a load of large messages, which two groups ack at once and a third one much later. Publishers have a long
/// timeout.
fn plan() -> Plan {
    Plan {
        late_groups: vec!["late".to_owned()],
        keeps: false,
        large_percent: 100,
        delivery_timeout: LIMIT,
        ..Plan::default()
    }
}

/// Opens a publish stream to a queue's leader, without sending a message. Returns the reason if it is refused.
async fn refusal(cluster: &Cluster, queue: &str) -> Result<Option<String>> {
    let leader = cluster.leader_of(queue).await?;
    let open = PublishOpen { queue: queue.to_owned(), ..PublishOpen::default() };
    let request = PublishRequest { request: Some(publish_request::Request::Open(open)) };
    let requests = tokio_stream::once(request);
    let mut client = BrokerClient::new(cluster.channel(leader)?);
    let answer = match client.publish(requests).await {
        Ok(answers) => answers.into_inner().message().await,
        Err(status) => Err(status),
    };
    let Err(status) = answer else { return Ok(None) };
    let reason = status.metadata().get(REASON_TRAILER).and_then(|reason| reason.to_str().ok());
    Ok(Some(reason.with_context(|| format!("no reason is given: {status}"))?.to_owned()))
}

/// Waits until publishes to a queue are refused for lack of disk space.
async fn wait_refused(scenario: &Scenario, queue: &str, limit: Duration) -> Result<()> {
    wait::until(&format!("publishes to {queue} to be refused"), limit, async || {
        let reason = refusal(&scenario.cluster, queue).await?;
        ensure!(reason.as_deref() == Some(Reason::DiskFull.as_str_name()), "{reason:?}");
        Ok(())
    })
    .await
}

/// Returns how often each node's disk has become low or has ceased to be. It is low if that number is odd.
fn low_disks(cluster: &Cluster) -> Result<Vec<usize>> {
    let changes = |log: String| {
        log.matches("is nearly full: publishes").count() + log.matches("has room again").count()
    };
    cluster.running().into_iter().map(|node_id| cluster.log_text(node_id).map(changes)).collect()
}

#[tokio::test]
async fn full_disks_refuse_publishes_until_there_is_room() {
    scenario::run_with(&setup(), LIMIT, async |scenario| {
        let mut work = scenario.start(&plan()).await?;
        for queue in &plan().queues {
            wait_refused(scenario, queue, FILL_LIMIT).await?;
        }

        // A node whose disk is low hands over while a quorum has room, and compaction may give some room back.
        let confirmed = wait::until("the disks to stay low", FILL_LIMIT, async || {
            let before = low_disks(&scenario.cluster)?;
            ensure!(before.iter().filter(|changes| *changes % 2 == 1).count() >= 2, "a quorum has room");
            // Publishes in flight may still be confirmed. Consuming and acking continue until there is nothing left.
            work.0.drain(ACK_LIMIT).await?;
            let since = scenario.recorder.now();
            wait::until("publishers to try in vain", ACK_LIMIT, async || {
                let silent = scenario.recorder.now().saturating_sub(since);
                ensure!(silent >= SILENCE, "only for {silent:?}");
                ensure!(scenario.publishes_open() > 0, "nobody tries");
                Ok(())
            })
            .await?;
            let confirmed = scenario.confirmed_since(since);
            ensure!(low_disks(&scenario.cluster)? == before, "a disk has changed meanwhile");
            Ok(confirmed)
        })
        .await?;
        ensure!(confirmed == 0, "{confirmed} messages were confirmed on full disks");
        ensure!(scenario.cluster.running().len() == 3, "a node has ended");

        work.0.start_late_groups().await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        // The messages that publishers have waiting may fill the disks once more.
        work.0.stop_publishing(RESUME_LIMIT).await?;
        scenario.finish(work).await
    })
    .await;
}

/// The log that would be retained for the absent node is larger than the disks.
#[tokio::test]
async fn full_disks_drain_although_a_node_is_away() {
    scenario::run_with(&setup(), LIMIT, async |scenario| {
        let mut work = scenario.start(&plan()).await?;
        let away = kill_follower(&mut scenario.cluster, &scenario.recorder, QUEUE).await?;
        for queue in &plan().queues {
            wait_refused(scenario, queue, FILL_LIMIT).await?;
        }
        wait::until("a node to say that it is not ready", NOTICE_LIMIT, async || {
            for node_id in scenario.cluster.running() {
                let (status, why) = scenario.cluster.get(node_id, "/readyz").await?;
                if status == 503 && why.contains("the disk is nearly full") {
                    let (status, why) = scenario.cluster.get(node_id, "/readyz?exclude=disk").await?;
                    ensure!(status == 200, "a load balancer would keep consumers out: {why}");
                    return Ok(());
                }
            }
            bail!("none does")
        })
        .await?;
        work.0.drain(ACK_LIMIT).await?;
        work.0.start_late_groups().await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        work.0.stop_publishing(RESUME_LIMIT).await?;
        work.0.drain(ACK_LIMIT).await?;
        scenario.suspect = Some(away);
        scenario.finish(work).await
    })
    .await;
}

/// Fills one node's disk, as another program might, and checks that nothing is lost.
async fn somebody_fills_the_disk(of_leader: bool) {
    scenario::run_with(&setup(), LIMIT, async |scenario| {
        scenario.require(FILL_DISK);
        let plan = Plan { queues: vec![QUEUE.to_owned()], producers: 4, ..plan() };
        let mut work = scenario.start(&plan).await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, FILL_LIMIT).await?;
        let leader = scenario.cluster.leader_of(QUEUE).await?;
        let is_victim = |node_id: &u64| (*node_id == leader) == of_leader;
        let Some(victim) = scenario.cluster.running().into_iter().find(is_victim) else {
            bail!("there is no other node than {leader}");
        };
        let filler = disk::fill(&scenario.cluster, &scenario.recorder, victim)?;
        if of_leader {
            wait_taken_elsewhere(&scenario.cluster, victim).await?;
        }
        wait::until("the victim to refuse messages", NOTICE_LIMIT, async || {
            // A checkpoint fails if it is saved before the log has given up a spare file.
            if scenario.cluster.wait_ended(victim, Duration::ZERO).await.is_ok() {
                scenario.cluster.restart(victim)?;
            }
            ensure!(scenario.cluster.log_text(victim)?.contains("the disk has no room for this replica"));
            Ok(())
        })
        .await?;
        filler.make_room(&scenario.recorder)?;
        work.0.start_late_groups().await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        work.0.stop_publishing(RESUME_LIMIT).await?;
        scenario.finish(work).await
    })
    .await;
}

/// Waits until another node leads the queue in place of the node whose disk is full, and accepts publishes: the other
/// nodes have free space.
async fn wait_taken_elsewhere(cluster: &Cluster, victim: u64) -> Result<()> {
    wait::until(&format!("publishes to {QUEUE} to be taken elsewhere"), NOTICE_LIMIT, async || {
        let leader = cluster.leader_of(QUEUE).await?;
        ensure!(leader != victim, "node {victim} leads");
        let reason = refusal(cluster, QUEUE).await?;
        ensure!(reason.is_none(), "node {leader} refuses: {reason:?}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_follower_whose_disk_somebody_fills_loses_nothing() {
    somebody_fills_the_disk(false).await;
}

#[tokio::test]
async fn a_leader_whose_disk_somebody_fills_loses_nothing() {
    somebody_fills_the_disk(true).await;
}
