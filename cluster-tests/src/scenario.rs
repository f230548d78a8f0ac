//! Runs one test against one cluster: with a time limit, a verdict at the end, and a printed command to repeat it.

use std::{
    collections::BTreeMap,
    env, fs,
    io::{self, Write as _},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use skein_client::Client;
use tokio::time;

use crate::{
    checkpoints,
    checks::{Floor, Property},
    cluster::{Cluster, Setup},
    faults::kill::kill_leader,
    history::Outcome,
    observer::Observer,
    recorder::Recorder,
    replicas, wait,
    workload::{Plan, Workload},
};

/// The environment variable with the seed from which everything random in a test is drawn.
const SEED_VARIABLE: &str = "SKEIN_SEED";

/// The seed unless the environment sets another. It is fixed, so that results depend on the code and not on chance.
const SEED_DEFAULT: u64 = 1;

/// If this environment variable is set, a test fails instead of being skipped.
const NO_SKIP_VARIABLE: &str = "SKEIN_NO_SKIP";

/// The command that repeats one test. The test's name comes after it.
const REPEAT_COMMAND: &str = "cargo xtask test";

/// Publishers stop within this time once the cluster is healthy: every message in flight is confirmed or refused.
const STOP_LIMIT: Duration = Duration::from_secs(30);

/// Groups have acked everything within this time after publishing. Leases of a dead stream may have to run out.
const DRAIN_LIMIT: Duration = Duration::from_secs(45);

/// The pause between two verdicts during a run, each of which reads the whole history.
const JUDGE_EVERY: Duration = Duration::from_millis(500);

/// A cluster under test and its history.
#[derive(Debug)]
pub struct Scenario {
    /// All nodes, ready.
    pub cluster: Cluster,
    /// Records the history of the run.
    pub recorder: Recorder,
    /// The seed of everything random in the test.
    pub seed: u64,
    /// A node whose replica is in doubt. At the end it is made to lead every retaining queue, which is then browsed.
    pub suspect: Option<u64>,
    /// Whether at the end a retaining queue is browsed on every replica, and not only on two.
    pub asks_every_replica: bool,
}

/// Runs a test against a cluster of three nodes within `limit`, which does not include the wait for its turn.
///
/// # Panics
/// When the test fails or takes too long: with its reason, the ends of the nodes' logs, and how to repeat it. Also when
/// it is not called on the test's own thread.
pub async fn run(limit: Duration, test: impl AsyncFnOnce(&mut Scenario) -> Result<()>) {
    run_with(&Setup::default(), limit, test).await;
}

/// Runs a test like [`run`], against a cluster of this kind. The test is skipped on a machine that cannot have such a
/// cluster.
///
/// # Panics
/// Like [`run`].
pub async fn run_with(setup: &Setup, limit: Duration, test: impl AsyncFnOnce(&mut Scenario) -> Result<()>) {
    if let Some(why) = setup.unavailable() {
        return skip(&why);
    }
    let (name, seed) = (test_name(), seed());
    if let Err(why) = attempt(setup, seed, limit, test).await {
        panic!("{why}\nto repeat it: {SEED_VARIABLE}={seed} {REPEAT_COMMAND} {name}");
    }
}

/// Returns the full name of this test, such as `faults::failover::the_leader_dies`: the test harness runs each test on
/// a thread of its own, which it names after the test.
///
/// # Panics
/// On a thread that has no name, and on a program's first thread, which is named `main`.
fn test_name() -> String {
    let thread = thread::current();
    let name = thread.name().filter(|name| *name != "main");
    name.expect("this thread runs no test; call this from the test itself").to_owned()
}

/// Returns the seed from which everything random in a test is drawn: a fixed one, unless `SKEIN_SEED` sets another.
///
/// # Panics
/// When `SKEIN_SEED` is not a number.
pub fn seed() -> u64 {
    let Ok(seed) = env::var(SEED_VARIABLE) else { return SEED_DEFAULT };
    seed.parse().unwrap_or_else(|_| panic!("{SEED_VARIABLE} must be a number, not {seed:?}"))
}

/// Runs a test against a cluster of this kind.
///
/// # Errors
/// With the failure, the cluster's disturbances, the ends of the nodes' logs, and the directory that has all files.
pub async fn attempt(
    setup: &Setup,
    seed: u64,
    limit: Duration,
    test: impl AsyncFnOnce(&mut Scenario) -> Result<()>,
) -> Result<(), String> {
    let cluster = Cluster::start_seeded(setup, seed).await;
    let cluster = cluster.map_err(|error| format!("the cluster did not start: {error:#}"))?;
    let mut scenario =
        Scenario { cluster, recorder: Recorder::start(), seed, suspect: None, asks_every_replica: false };
    let ended = match time::timeout(limit, test(&mut scenario)).await {
        Ok(ended) => ended,
        Err(_) => Err(anyhow::anyhow!("it took longer than {limit:?}")),
    };
    if let Err(error) = ended {
        let logs = scenario.cluster.log_tails();
        let (disturbances, transcript) = scenario.recorder.with(|history| {
            let disturbances = history.disturbances.iter().map(|disturbance| format!("{disturbance}\n"));
            (disturbances.collect::<String>(), history.transcript())
        });
        let dir = scenario.cluster.keep();
        // The transcript helps to find the cause. The failure must be reported even if it cannot be written.
        let _ = fs::write(dir.join("history.txt"), transcript);
        return Err(format!(
            "failed: {error:#}\n\nwhat happened to the cluster:\n{disturbances}\n{logs}\
             everything is in {}",
            dir.display()
        ));
    }
    Ok(())
}

/// Reports that this test is skipped, and why. Bypasses output capture, which hides the output of passing tests.
///
/// # Panics
/// When `SKEIN_NO_SKIP` is set, and when it is not called on the test's own thread.
pub fn skip(why: &str) {
    assert!(env::var_os(NO_SKIP_VARIABLE).is_none(), "{NO_SKIP_VARIABLE} is set, but {why}");
    // `cargo xtask test` collects these lines. If one cannot be written, there is nobody to read it.
    let line = format!("\n{} is skipped: {}\n", test_name(), why.replace('\n', " "));
    let _ = io::stderr().write_all(line.as_bytes());
}

impl Scenario {
    /// Returns a client that knows all nodes, and may do everything.
    ///
    /// # Errors
    /// When no node answers.
    pub async fn client(&self) -> Result<Client> {
        self.cluster.admin_client().await
    }

    /// Starts a workload, and an observer of leadership. Both run until [`Scenario::finish`].
    ///
    /// # Errors
    /// When the cluster refuses.
    pub async fn start(&self, plan: &Plan) -> Result<(Workload, Observer)> {
        self.start_as(self.client().await?, plan).await
    }

    /// Like [`Scenario::start`], with a workload that uses this client.
    ///
    /// # Errors
    /// When the cluster refuses.
    pub async fn start_as(&self, client: Client, plan: &Plan) -> Result<(Workload, Observer)> {
        let channels = self.cluster.node_ids().into_iter().map(|node_id| self.cluster.admin_channel(node_id));
        let observer = Observer::start(channels.collect::<Result<_>>()?, &self.recorder);
        let workload = Workload::start(client, &self.recorder, plan, self.seed).await?;
        Ok((workload, observer))
    }

    /// Requires a fault: a run in which it does not happen does not pass.
    pub fn require(&self, fault: &'static str) {
        self.recorder.with(|history| history.faults_required.insert(fault));
    }

    /// Kills the leader of a queue, and starts it again at once.
    ///
    /// # Errors
    /// When there is no leader, or it cannot be started.
    pub async fn lose_leader(&mut self, queue: &str) -> Result<()> {
        let dead = kill_leader(&mut self.cluster, &self.recorder, queue).await?;
        self.cluster.restart(dead)
    }

    /// Waits until a node has ended because of its disk.
    ///
    /// # Errors
    /// When it still runs after `limit`, exits without an error code, or does not log which file it could not write.
    pub async fn wait_stopped_by_disk(&mut self, node_id: u64, limit: Duration) -> Result<()> {
        let dir = self.cluster.data_dir(node_id)?;
        let status = self.cluster.wait_ended(node_id, limit).await?;
        ensure!(status.code().is_some_and(|code| code != 0), "node {node_id} ended with {status}");
        let said = self.cluster.log_text(node_id)?;
        let names_file =
            said.lines().any(|line| line.contains("ERROR") && line.contains(&*dir.to_string_lossy()));
        ensure!(names_file, "node {node_id} does not say what could not be written");
        self.recorder.node_disturbed(node_id, format!("node {node_id} has ended: {status}"));
        Ok(())
    }

    /// Returns how many messages were confirmed so far.
    pub fn confirmed(&self) -> usize {
        self.recorder.with(|history| history.confirmed_count())
    }

    /// Waits until this many more messages are confirmed.
    ///
    /// # Errors
    /// When that takes longer than `limit`.
    pub async fn wait_confirmed(&self, more: usize, limit: Duration) -> Result<()> {
        let wanted = self.confirmed() + more;
        wait::until(&format!("{more} more messages confirmed"), limit, async || {
            let missing = wanted.saturating_sub(self.confirmed());
            ensure!(missing == 0, "{missing} are missing");
            Ok(())
        })
        .await
    }

    /// Waits until this many more messages of every publisher are confirmed: none of them is stuck.
    ///
    /// # Errors
    /// When that takes longer than `limit`.
    pub async fn wait_each_confirmed(&self, more: usize, limit: Duration) -> Result<()> {
        let before = self.confirmed_by_publisher();
        wait::until(&format!("{more} more messages confirmed of each publisher"), limit, async || {
            let now = self.confirmed_by_publisher();
            for (publisher, count) in &before {
                let added = now.get(publisher).map_or(0, |now| now - count);
                ensure!(added >= more, "publisher {publisher:?} has {added}");
            }
            Ok(())
        })
        .await
    }

    /// Returns how many messages were confirmed, by queue and publisher.
    fn confirmed_by_publisher(&self) -> BTreeMap<(String, u64), usize> {
        self.recorder.with(|history| {
            let mut confirmed = BTreeMap::new();
            for publish in history.publishes.iter().filter(|publish| publish.outcome.is_ok()) {
                let publisher = (publish.identity.queue.clone(), publish.identity.producer);
                *confirmed.entry(publisher).or_default() += 1;
            }
            confirmed
        })
    }

    /// Waits until this many messages are confirmed in these queues together.
    ///
    /// # Errors
    /// When that takes longer than `limit`.
    pub async fn wait_confirmed_in(&self, queues: &[String], wanted: usize, limit: Duration) -> Result<()> {
        wait::until(&format!("{wanted} messages confirmed in {queues:?}"), limit, async || {
            let confirmed = self.recorder.with(|history| {
                let publishes = history.publishes.iter().filter(|publish| publish.outcome.is_ok());
                publishes.filter(|publish| queues.contains(&publish.identity.queue)).count()
            });
            ensure!(confirmed >= wanted, "only {confirmed}");
            Ok(())
        })
        .await
    }

    /// Waits until `2 * more` further cases of a property are judged, and sets the run's floor to `more`: a later fault
    /// may still excuse the last of them.
    ///
    /// # Errors
    /// When that takes longer than `limit`.
    pub async fn wait_judged(&self, property: Property, more: usize, limit: Duration) -> Result<()> {
        let judged = || self.recorder.verdict().1.of(property).judged;
        let before = judged();
        self.recorder.require_judged(property, Floor::Cases(more));
        wait::until(&format!("{} more cases of {property:?} judged", 2 * more), limit, async || {
            time::sleep(JUDGE_EVERY).await;
            let added = judged().saturating_sub(before);
            ensure!(added >= 2 * more, "only {added}");
            Ok(())
        })
        .await
    }

    /// Returns how many publishes were invoked and have no outcome yet.
    pub fn publishes_open(&self) -> usize {
        self.recorder
            .with(|history| history.publishes.iter().filter(|publish| publish.returned.is_none()).count())
    }

    /// Heals the cluster, stops the workload, compares the replicas, and judges the history.
    ///
    /// # Errors
    /// When the run is anything but a pass.
    pub async fn finish(&mut self, (mut workload, observer): (Workload, Observer)) -> Result<()> {
        self.cluster.heal().await.context("healing")?;
        workload.stop_publishing(STOP_LIMIT).await.context("ending publishers")?;
        if let Err(error) = workload.drain(DRAIN_LIMIT).await {
            self.recorder.unfinished(format!("{error:#}"));
        }
        workload.stop_consuming(STOP_LIMIT).await.context("ending consumers")?;
        replicas::compare(&mut self.cluster, &self.recorder, self.suspect)
            .await
            .context("comparing replicas")?;
        if self.asks_every_replica {
            replicas::view_the_rest(&self.cluster, &self.recorder).await.context("asking every replica")?;
            checkpoints::compare(&self.cluster).await.context("comparing digests")?;
        }
        drop(observer);
        self.judge()
    }

    /// Judges the history.
    ///
    /// # Errors
    /// When the run is anything but a pass.
    pub fn judge(&self) -> Result<()> {
        self.recorder.judge()
    }

    /// Returns how many messages were confirmed after this moment.
    pub fn confirmed_since(&self, moment: Duration) -> usize {
        self.recorder.with(|history| {
            let confirmed =
                history.publishes.iter().filter(|publish| matches!(publish.outcome, Outcome::Ok(_)));
            confirmed.filter(|publish| publish.returned.is_some_and(|returned| returned > moment)).count()
        })
    }
}
