//! Tests every kind of damage to every file of a data directory.
//!
//! The third replica is current or behind, and the leader up or down. The cluster ends up correct, or unavailable until
//! the leader returns; it is never wrong.

use std::{
    env,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rand::{SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};
use skein_client::{Client, Position, QueueSettings};
use skein_cluster_tests::{
    by_hand::{send, stored_bodies},
    checkpoints,
    cluster::{Cluster, READY_LIMIT, Setup},
    faults::files::{Harm, copy_files, files_in},
    scenario::{self, Scenario},
    wait,
};

use crate::storage::lost_writes::send_once;

/// How many of the cases each test draws: a number, or `all`.
const CASES_VARIABLE: &str = "SKEIN_SWEEP_CASES";
const CASES_DEFAULT: usize = 4;

/// Timeout for a whole test, with all cases.
const LIMIT: Duration = Duration::from_secs(1_800);

/// Two nodes that may elect a leader have usually done so within this time.
const ELECTS_WITHIN: Duration = Duration::from_millis(2_500);

/// This many messages of this size seal a segment.
const FILLERS: usize = 17;
const FILLER_BYTES: usize = 1_000_000;

const QUEUE: &str = "orders";
const LATER: &str = "what comes later";

const LEADER: u64 = 1;
const VICTIM: u64 = 2;
const THIRD: u64 = 3;

/// The data directories of a cluster that was killed, and the messages that it had confirmed.
struct Start {
    dirs: tempfile::TempDir,
    confirmed: Vec<String>,
    is_third_behind: bool,
}

struct Case<'a> {
    start: &'a Start,
    file: PathBuf,
    harm: Harm,
}

impl Start {
    /// Publishes one last message, kills all nodes, and copies their directories.
    async fn take(cluster: &mut Cluster, confirmed: &mut Vec<String>, is_third_behind: bool) -> Result<Self> {
        let client = Client::connect(cluster.addresses()).await?;
        if is_third_behind {
            cluster.terminate(THIRD).await?;
        }
        cluster.make_leader(QUEUE, LEADER).await?;
        let last = format!("message {}", confirmed.len());
        send(&client, QUEUE, &[&last]).await?;
        confirmed.push(last);
        // With the third node down, the confirm proves that the victim has the message. Otherwise either follower may
        // lack it.
        if !is_third_behind {
            cluster.wait_replicated().await?;
        }
        let mut running = cluster.running();
        running.sort_by_key(|node_id| *node_id != VICTIM);
        running.iter().try_for_each(|node_id| cluster.process(*node_id)?.pause())?;
        running.iter().try_for_each(|node_id| cluster.kill(*node_id))?;
        let start = Self { dirs: tempfile::tempdir()?, confirmed: confirmed.clone(), is_third_behind };
        for node_id in cluster.node_ids() {
            copy_files(&cluster.data_dir(node_id)?, &start.dir(node_id))?;
        }
        Ok(start)
    }

    fn dir(&self, node_id: u64) -> PathBuf {
        self.dirs.path().join(node_id.to_string())
    }
}

/// Returns directories with a sealed segment, checkpoints that the log depends on, and entries after them.
async fn prepare(cluster: &mut Cluster) -> Result<[Start; 2]> {
    let client = Client::connect(cluster.addresses()).await?;
    client.create_queue(QUEUE, QueueSettings::default()).await?;
    client.create_group(QUEUE, "mail", Position::First).await?;
    let mut confirmed: Vec<_> =
        (0..FILLERS).map(|number| format!("{number:x}").repeat(FILLER_BYTES)).collect();
    for body in &mut confirmed {
        body.truncate(FILLER_BYTES);
        send(&client, QUEUE, &[body]).await?;
    }
    for shard_id in [0, 1] {
        checkpoints::purge(cluster, shard_id).await?;
    }
    let behind = Start::take(cluster, &mut confirmed, true).await?;
    cluster.heal().await?;
    Ok([behind, Start::take(cluster, &mut confirmed, false).await?])
}

/// Returns whether the victim has rejoined. If it has not, it must have logged why.
async fn wait_victim(cluster: &mut Cluster) -> Result<bool> {
    let ended = wait::until("the victim to be ready, or to refuse", READY_LIMIT, async || {
        if let Ok(status) = cluster.wait_ended(VICTIM, Duration::from_millis(1)).await {
            return Ok(Some(status));
        }
        ensure!(cluster.is_ready(VICTIM).await?, "it is neither");
        Ok(None)
    });
    let Some(status) = ended.await? else { return Ok(true) };
    let said = cluster.log_text(VICTIM)?;
    ensure!(status.code() == Some(1) && said.contains("skein-node: "), "it ended with {status}:\n{said}");
    Ok(false)
}

async fn run(cluster: &mut Cluster, case: &Case<'_>, is_leader_up: bool) -> Result<()> {
    for node_id in [VICTIM, THIRD].into_iter().chain(is_leader_up.then_some(LEADER)) {
        cluster.restart(node_id)?;
    }
    let later = async |cluster: &Cluster| send_once(cluster, THIRD, QUEUE, LATER).await;
    let mut offsets = Vec::new();
    if !is_leader_up {
        offsets.extend(wait::until("a confirm", ELECTS_WITHIN, async || later(cluster).await).await);
        cluster.restart(LEADER)?;
    }
    offsets.push(wait::until("a confirm", READY_LIMIT, async || later(cluster).await).await?);
    let confirmed = &case.start.confirmed;
    ensure!(
        offsets.iter().all(|offset| *offset == confirmed.len() as u64),
        "it was confirmed at {offsets:?}"
    );

    let is_back = wait_victim(cluster).await?;
    let may_refuse = !case.file.starts_with("checkpoint") && case.file != Path::new("log/witness");
    ensure!(is_back || may_refuse, "the victim does not rebuild what it could");
    let client = Client::connect([cluster.grpc_address(THIRD)?.to_string()]).await?;
    for node_id in cluster.running() {
        // A replica that finds a damaged entry hands leadership over while it is repaired.
        let what = format!("node {node_id} to show its messages");
        let stored = wait::until(&what, READY_LIMIT, async || {
            cluster.make_leader(QUEUE, node_id).await?;
            stored_bodies(&client, QUEUE).await
        });
        let stored = stored.await?;
        let is_right = stored.split_last().is_some_and(|(last, rest)| last == LATER && rest == confirmed);
        ensure!(is_right, "node {node_id} has {} messages, and not those confirmed", stored.len());
    }
    cluster.running().into_iter().try_for_each(|node_id| cluster.kill(node_id))
}

async fn sweep(scenario: &mut Scenario, is_leader_up: bool) -> Result<()> {
    let Scenario { cluster, recorder, seed, .. } = scenario;
    let starts = prepare(cluster).await?;
    let mut cases = Vec::new();
    for start in &starts {
        for file in files_in(&start.dir(VICTIM))? {
            cases.extend(Harm::ALL.map(|harm| Case { start, file: file.clone(), harm }));
        }
    }
    let mut random = SmallRng::seed_from_u64(*seed ^ u64::from(is_leader_up));
    cases.shuffle(&mut random);
    match env::var(CASES_VARIABLE).as_deref() {
        Ok("all") => {}
        Ok(count) => cases.truncate(count.parse().context(CASES_VARIABLE)?),
        Err(_) => cases.truncate(CASES_DEFAULT),
    }
    for case in cases {
        let Case { start, file, harm } = &case;
        for node_id in cluster.node_ids() {
            copy_files(&start.dir(node_id), &cluster.data_dir(node_id)?)?;
        }
        let at = harm.strike(&cluster.data_dir(VICTIM)?.join(file), &mut random)?;
        let third = if start.is_third_behind { "behind" } else { "current" };
        let what = format!("{harm:?} at byte {at} of {}, the third replica {third}", file.display());
        recorder.disturbed(what.clone());
        run(cluster, &case, is_leader_up).await.context(what)?;
    }
    Ok(())
}

fn setup() -> Setup {
    let settings = "[log]\nsegment_bytes = 16777216\nsnapshot_bytes_per_s = 0\n".to_owned();
    Setup { shards: 1, settings, ..Setup::default() }
}

#[tokio::test]
async fn no_damage_to_one_directory_changes_what_was_confirmed_while_the_leader_is_up() {
    scenario::run_with(&setup(), LIMIT, async |scenario| sweep(scenario, true).await).await;
}

#[tokio::test]
async fn no_damage_to_one_directory_changes_what_was_confirmed_while_the_leader_is_away() {
    scenario::run_with(&setup(), LIMIT, async |scenario| sweep(scenario, false).await).await;
}
