//! Puts load on a cluster through a command line, and so through the client library that it was built with. Checks that
//! no call fails, and that every message is stored once and delivered.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    process::Stdio,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use skein_cluster_tests::wait;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::Command,
    sync::watch,
    task::JoinSet,
    time,
};

/// The queue that retains all its messages, so that replicas can be compared.
pub(crate) const KEPT: &str = "orders";

const SETUP: [&str; 15] = [
    "queue create orders --retention limits --max-messages 100000000",
    "group create orders default",
    "queue create clicks --partitions 3",
    "group create clicks default",
    "topic create events",
    "topic bind events clicks",
    "queue create audit",
    "group create audit default",
    "topic bind events audit",
    "queue create jobs.dead",
    "group create jobs.dead default",
    "queue create jobs --dead-letter-queue jobs.dead",
    "group create jobs default",
    "queue create later",
    "group create later default",
];

/// Each publisher, with the consumers that must get all its messages.
const FLOWS: [(&str, &[&str]); 4] = [
    ("publish orders", &["consume orders"]),
    ("publish events", &["consume clicks", "consume audit"]),
    ("publish jobs", &["consume jobs --settle reject", "consume jobs.dead"]),
    ("publish later --delay 2s", &["consume later"]),
];

/// Calls that are repeated, with a new queue for `{}` each time. The queue's message runs out of attempts, which each
/// feature level handles differently.
const ROUND: [&str; 8] = [
    "queue create {} --max-deliveries 1",
    "publish {} goose",
    "consume {} --count 1 --follow --settle nack",
    "queue update {} --lease 10s",
    "queue show {}",
    "queue list",
    "cluster status",
    "queue delete {}",
];

/// A lease token ends with its leader's term, so a `Settle` fails if the leader has moved since the `Receive`.
const LEASE_ENDED: &str = "it was leased by a leader that is gone";

/// Just after a change of leader, releases before feature level 10 may not find a new group in a `Settle`.
const GROUP_MISSED: &str = "GROUP_NOT_FOUND";

/// Each publisher gets this many lines at a time, this often: 250 messages a second.
const LINES: u64 = 5;
const LINES_EVERY: Duration = Duration::from_millis(20);

/// The pause between two calls of a round.
const CALL_PAUSE: Duration = Duration::from_millis(50);

/// Timeout for one call, and for consumers to receive all published messages.
const LIMIT: Duration = Duration::from_secs(90);

/// A `skein` program, and the node addresses that it connects to.
#[derive(Clone)]
pub(crate) struct CommandLine {
    pub(crate) program: PathBuf,
    pub(crate) servers: Vec<String>,
}

/// A partition and an offset.
type Position = (Option<u64>, Option<u64>);

/// The deliveries that a consumer has printed: the positions of each body, which is a number.
#[derive(Default)]
struct Deliveries {
    positions: BTreeMap<u64, BTreeSet<Position>>,
    count: usize,
}

/// Publishers, consumers and single calls that run until [`Load::finish`].
pub(crate) struct Load {
    stop: watch::Sender<bool>,
    /// Each task returns its command, and how many messages it published or calls it made.
    senders: JoinSet<Result<(&'static str, u64)>>,
    /// These end only if they fail.
    consumers: JoinSet<Result<()>>,
    delivered: BTreeMap<&'static str, Arc<Mutex<Deliveries>>>,
}

impl CommandLine {
    /// Runs a command, and returns the JSON values that it prints.
    pub(crate) async fn run(&self, arguments: &str) -> Result<Vec<Value>> {
        let output = time::timeout(LIMIT, self.command(arguments).stdin(Stdio::null()).output()).await;
        let output = output.with_context(|| format!("skein {arguments} does not end"))??;
        ensure!(
            output.status.success(),
            "skein {arguments}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(serde_json::Deserializer::from_slice(&output.stdout).into_iter().collect::<Result<_, _>>()?)
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.arg("--json").args(arguments.split(' ')).env("SKEIN_SERVERS", self.servers.join(","));
        command.kill_on_drop(true).stdout(Stdio::piped());
        command
    }
}

impl Load {
    /// `has_early_nodes` says whether a node may be of a release before feature level 10.
    pub(crate) async fn start(skein: &CommandLine, has_early_nodes: watch::Receiver<bool>) -> Result<Self> {
        for command in SETUP {
            skein.run(command).await?;
        }
        let stop = watch::Sender::new(false);
        let (mut senders, mut consumers, mut delivered) = (JoinSet::new(), JoinSet::new(), BTreeMap::new());
        for (publisher, its_consumers) in FLOWS {
            senders.spawn(publish(skein.clone(), publisher, stop.subscribe()));
            for consumer in its_consumers {
                let seen: &Arc<_> = delivered.entry(*consumer).or_default();
                consumers.spawn(consume(skein.clone(), consumer, Arc::clone(seen)));
            }
        }
        senders.spawn(call(skein.clone(), has_early_nodes, stop.subscribe()));
        Ok(Self { stop, senders, consumers, delivered })
    }

    /// Waits until every consumer has got some more messages. Fails if any part of the load has failed.
    pub(crate) async fn wait_progress(&mut self) -> Result<()> {
        const MORE: usize = 200;
        let counts = |load: &Self| -> Vec<_> {
            load.delivered.iter().map(|(name, seen)| (*name, lock(seen).positions.len())).collect()
        };
        let before = counts(self);
        wait::until("progress of the load", LIMIT, async || {
            if let Err(failure) = self.check_running() {
                return Ok(Err(failure));
            }
            for ((name, now), (_, before)) in counts(self).into_iter().zip(&before) {
                ensure!(now >= before + MORE, "skein {name} got only {}", now - before);
            }
            Ok(Ok(()))
        })
        .await?
    }

    /// Stops the load and checks the results. Returns how many messages [`KEPT`] has.
    pub(crate) async fn finish(mut self) -> Result<u64> {
        self.stop.send_replace(true);
        let mut made = BTreeMap::new();
        while let Some(ended) = time::timeout(LIMIT, self.senders.join_next()).await.context("no end")? {
            let (command, count) = ended??;
            println!("  {command}: {count}, none failed");
            made.insert(command, count);
        }
        for (publisher, consumers) in FLOWS {
            for consumer in consumers {
                let (published, seen) = (made[publisher], &self.delivered[consumer]);
                wait::until(&format!("skein {consumer}"), LIMIT, async || {
                    let seen = lock(seen);
                    let lost = (0..published).find(|number| !seen.positions.contains_key(number));
                    lost.map_or(Ok(()), |number| bail!("message {number} is not delivered"))
                })
                .await?;
                let Deliveries { positions, count } = &*lock(seen);
                ensure!(
                    positions.len() as u64 == published,
                    "skein {consumer} got messages that were never sent"
                );
                let twice = positions.iter().find(|(_, positions)| positions.len() > 1);
                ensure!(twice.is_none(), "skein {consumer} got a message that is stored twice: {twice:?}");
                println!("  {consumer}: all {published}, and {} redeliveries", count - positions.len());
            }
        }
        self.check_running()?;
        Ok(made[FLOWS[0].0])
    }

    fn check_running(&mut self) -> Result<()> {
        if let Some(ended) = self.senders.try_join_next() {
            bail!("{} has ended early", ended??.0);
        }
        self.consumers.try_join_next().map_or(Ok(()), |ended| ended?)
    }
}

fn lock(seen: &Mutex<Deliveries>) -> std::sync::MutexGuard<'_, Deliveries> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Publishes the numbers from 0 on. The command succeeds only if every one is confirmed.
async fn publish(
    skein: CommandLine,
    command: &'static str,
    stop: watch::Receiver<bool>,
) -> Result<(&'static str, u64)> {
    let mut child = skein.command(command).stdin(Stdio::piped()).spawn()?;
    let mut input = child.stdin.take().context("no stdin")?;
    let mut sent = 0;
    while !*stop.borrow() {
        let lines: String = (sent..sent + LINES).map(|number| format!("{number}\n")).collect();
        input.write_all(lines.as_bytes()).await.with_context(|| format!("skein {command} has failed"))?;
        sent += LINES;
        time::sleep(LINES_EVERY).await;
    }
    drop(input);
    let output = child.wait_with_output().await?;
    ensure!(output.status.success(), "skein {command} has failed");
    let said: Value = serde_json::from_slice(&output.stdout)?;
    ensure!(said["published"] == sent, "skein {command} was given {sent} lines, and says {said}");
    Ok((command, sent))
}

async fn consume(skein: CommandLine, command: &'static str, seen: Arc<Mutex<Deliveries>>) -> Result<()> {
    let mut child = skein.command(command).arg("--follow").stdin(Stdio::null()).spawn()?;
    let mut lines = BufReader::new(child.stdout.take().context("no stdout")?).lines();
    while let Some(line) = lines.next_line().await? {
        let message: Value = serde_json::from_str(&line)?;
        let number = message["body"].as_str().context("no body")?.parse()?;
        let mut seen = lock(&seen);
        seen.positions
            .entry(number)
            .or_default()
            .insert((message["partition"].as_u64(), message["offset"].as_u64()));
        seen.count += 1;
    }
    bail!("skein {command} has ended: {}", child.wait().await?)
}

async fn call(
    skein: CommandLine,
    has_early_nodes: watch::Receiver<bool>,
    stop: watch::Receiver<bool>,
) -> Result<(&'static str, u64)> {
    let mut count = 0;
    while !*stop.borrow() {
        let queue = format!("short-{count}");
        for command in ROUND {
            let may_miss_group = command.contains("--settle") && *has_early_nodes.borrow();
            match skein.run(&command.replace("{}", &queue)).await {
                Err(error) if may_miss_group && error.to_string().contains(GROUP_MISSED) => {
                    println!("  a fault of the old release: {error}");
                }
                Err(error) if error.to_string().contains(LEASE_ENDED) => println!("  as documented: {error}"),
                done => drop(done?),
            }
            count += 1;
            time::sleep(CALL_PAUSE).await;
        }
    }
    Ok(("single calls", count))
}
