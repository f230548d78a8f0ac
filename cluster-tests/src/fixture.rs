//! Data directories that earlier versions wrote, each with that version's answers to a list of queries. The current
//! node must give the same answers.
//!
//! A fixture is a folder in `fixtures/` with an archive and a transcript. The node's clock is set to the time of the
//! writing, so schedules, times to live and deduplication windows never run out.

mod amqp;
mod amqp1;
mod kafka;
mod labels;
mod script;

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skein_client::Message;
use skein_proto::{features::FeatureLevel, names};
use tokio::{process::Command, time};

use self::script::{Script, Step};
use crate::{
    cluster::{Cluster, HOLD_LEVEL, Setup, membership::Invitation},
    process::Programs,
    wait,
};

const ARCHIVE: &str = "data.tar.gz";
const TRANSCRIPT: &str = "transcript.json";

/// The node's time when the writing of every fixture begins: 2026-01-01T00:00:00Z.
const WRITTEN_AT_MS: i64 = 1_767_225_600_000;

/// By the node's clock, writing a fixture ends within this many seconds.
const HELD_AFTER_S: i64 = 600;

/// A node saves checkpoints every 30 s, and does not report when it does.
const CHECKPOINT_WAIT: Duration = Duration::from_secs(34);

/// Limit for one command.
const COMMAND_LIMIT: Duration = Duration::from_secs(30);

/// Limit for adding or removing a node's replicas.
const MOVE_LIMIT: Duration = Duration::from_secs(90);

/// Longer strings are recorded by their length and checksum.
const STRING_BYTES_MAX: usize = 200;

const NODE: u64 = 1;

/// One start of the node, and the queries that it answered.
#[derive(Debug, Serialize, Deserialize)]
struct Opening {
    /// The node's clock, in seconds after [`WRITTEN_AT_MS`].
    after_s: i64,
    questions: Vec<Question>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Question {
    command: String,
    /// Keys whose values differ from run to run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ignored: Vec<String>,
    answer: Vec<Value>,
}

/// Returns the directory with all fixtures.
pub fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures")
}

/// Opens a fixture with these programs, and compares all their answers with its transcript.
///
/// # Errors
/// When the node does not start, or an answer differs. Keys that were added since do not count as differences.
pub async fn compare(fixture: &Path, programs: &Programs) -> Result<()> {
    let transcript: Vec<Opening> = serde_json::from_slice(&fs::read(fixture.join(TRANSCRIPT))?)?;
    ensure!(!transcript.is_empty(), "the transcript is empty");
    let mut node = LoneNode::on_archive(&fixture.join(ARCHIVE), programs).await?;
    for opening in &transcript {
        for (question, answer) in opening.questions.iter().zip(node.ask(opening).await?) {
            if let Some(difference) = difference(&json!(question.answer), &json!(answer)) {
                bail!("`{}` after {} s: answer{difference}", question.command, opening.after_s);
            }
        }
    }
    node.dump().await.map(drop)
}

/// Starts this build's node on a fixture's data directory, and holds it at the fixture's feature level.
///
/// # Errors
/// When the node does not start.
pub async fn open_held(fixture: &Path) -> Result<Cluster> {
    let programs = Programs::of_this_build()?;
    let mut node = LoneNode::on_archive(&fixture.join(ARCHIVE), &programs).await?;
    node.cluster.set_variables(NODE, &[HOLD_LEVEL])?;
    node.start(HELD_AFTER_S).await?;
    Ok(node.cluster)
}

/// Writes a fixture with these programs, by running `fixtures/script.txt`.
///
/// # Errors
/// When a command fails, or the directory lacks a sealed segment, a checkpoint or a tail of the log.
pub async fn write(fixture: &Path, programs: &Programs) -> Result<()> {
    let script = fs::read_to_string(directory().join("script.txt"))?;
    let mut node = LoneNode::prepare(programs).await?;
    node.start(0).await?;
    let level = node.cluster.topology(NODE).await?.feature_level;
    let Script { steps, mut openings } = Script::parse(&script, level)?;
    for step in steps {
        match step {
            Step::Run(command) => drop(node.run(&command).await?),
            Step::Away(command) => node.miss(&command).await.with_context(|| node.cluster.log_tails())?,
            Step::Ahead(command) => node.run_ahead(&command).await?,
            Step::Recover => node.recover().await.with_context(|| node.cluster.log_tails())?,
            Step::Checkpoint => time::sleep(CHECKPOINT_WAIT).await,
        }
    }
    node.cluster.kill(NODE)?;
    check_coverage(&node.dump().await?)?;
    fs::create_dir_all(fixture)?;
    let archive = fixture.join(ARCHIVE);
    tar("-czf", &archive, &node.cluster.data_dir(NODE)?, &["--numeric-owner", "."]).await?;
    drop(node);

    let mut node = LoneNode::on_archive(&archive, programs).await?;
    for opening in &mut openings {
        let answers = node.ask(opening).await?;
        for (question, answer) in opening.questions.iter_mut().zip(answers) {
            ensure!(!answer.is_empty(), "`{}` prints nothing", question.command);
            question.answer = answer;
        }
    }
    drop(node);
    fs::write(fixture.join(TRANSCRIPT), transcript_text(&openings))?;
    compare(fixture, programs).await.context("the answers differ from run to run")
}

/// A cluster of one node, with the command line that goes with it.
struct LoneNode<'a> {
    cluster: Cluster,
    programs: &'a Programs,
    clock_ahead_ms: i64,
}

impl<'a> LoneNode<'a> {
    async fn prepare(programs: &'a Programs) -> Result<Self> {
        let settings = "[log]\nsegment_bytes = 16777216\n".to_owned();
        let mut setup = Setup { node_count: 1, shards: 2, settings, machines: true, ..Setup::default() };
        // An environment variable, because older versions would refuse the setting in the configuration file.
        setup.variables.push(("SKEIN_ZONE", "north"));
        let mut cluster = Cluster::prepare(&setup).await?;
        cluster.set_program(NODE, Some(&programs.node))?;
        Ok(Self { cluster, programs, clock_ahead_ms: 0 })
    }

    async fn on_archive(archive: &Path, programs: &'a Programs) -> Result<Self> {
        let node = Self::prepare(programs).await?;
        let dir = node.cluster.data_dir(NODE)?;
        fs::create_dir_all(&dir)?;
        tar("-xzf", archive, &dir, &["--no-same-owner"]).await?;
        Ok(node)
    }

    async fn start(&mut self, after_s: i64) -> Result<()> {
        let now_ms = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?;
        self.clock_ahead_ms = WRITTEN_AT_MS + after_s * 1_000 - now_ms;
        self.cluster.machine(NODE)?.set_clock(self.clock_ahead_ms)?;
        self.cluster.heal().await.with_context(|| self.cluster.log_tails())
    }

    /// Runs a command while the clock is a year ahead, and waits until a shard's time is set back.
    async fn run_ahead(&self, command: &str) -> Result<()> {
        const YEAR_MS: i64 = 365 * 24 * 3_600_000;
        self.cluster.machine(NODE)?.set_clock(self.clock_ahead_ms + YEAR_MS)?;
        self.run(command).await?;
        self.cluster.machine(NODE)?.set_clock(self.clock_ahead_ms)?;
        wait::until("the correction", MOVE_LIMIT, async || {
            ensure!(self.cluster.log_text(NODE)?.contains("is set back"), "it is not logged");
            Ok(())
        })
        .await
    }

    async fn add_two_nodes(&mut self) -> Result<()> {
        for _ in 0..2 {
            let Invitation { node_id, token } = self.cluster.invite(None).await?;
            self.cluster
                .prepare_to_join(node_id, "[log]\nsegment_bytes = 16777216\nlag_bytes_max = 16777216\n")?;
            self.cluster.set_program(node_id, Some(&self.programs.node))?;
            self.cluster.machine(node_id)?.set_clock(self.clock_ahead_ms)?;
            self.cluster.start_with_token(node_id, &token)?;
        }
        self.cluster.wait_settled(MOVE_LIMIT).await
    }

    /// Loses two added nodes, and recovers every shard without them.
    async fn recover(&mut self) -> Result<()> {
        self.add_two_nodes().await?;
        let lost: Vec<_> = self.cluster.running().into_iter().filter(|node_id| *node_id != NODE).collect();
        lost.iter().try_for_each(|node_id| self.cluster.kill(*node_id))?;
        let recover = format!("skein cluster recover {} {} && skein cluster wait", lost[0], lost[1]);
        wait::until("the recovery", MOVE_LIMIT, async || self.run(&recover).await).await?;
        // They exit once they have reached the node.
        for node_id in lost {
            self.cluster.restart(node_id)?;
            self.cluster.wait_removed(node_id, MOVE_LIMIT).await?;
        }
        Ok(())
    }

    /// Runs a command on two added nodes while the node is down, so that it needs a snapshot. Then removes them.
    async fn miss(&mut self, command: &str) -> Result<()> {
        self.add_two_nodes().await?;
        self.cluster.terminate(NODE).await?;
        let added = self.cluster.running();
        self.run(command).await?;
        // Wait for a checkpoint, and for the purge after it.
        time::sleep(2 * CHECKPOINT_WAIT).await;
        self.cluster.heal().await?;
        for node_id in added {
            self.cluster.remove(node_id).await?;
            self.cluster.wait_removed(node_id, MOVE_LIMIT).await?;
        }
        ensure!(
            self.cluster.log_text(NODE)?.contains("the snapshot was incremental"),
            "the node missed too little"
        );
        Ok(())
    }

    /// Starts the node, asks all questions at once, and stops it.
    async fn ask(&mut self, opening: &Opening) -> Result<Vec<Vec<Value>>> {
        self.start(opening.after_s).await?;
        let added = self.wait_for_delay_queues(opening).await.with_context(|| self.cluster.log_tails())?;
        let answers = future::try_join_all(opening.questions.iter().map(async |question| {
            let printed = self.run(&question.command).await?;
            let mut values = printed.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
            values.iter_mut().for_each(|value| abridge(value, &question.ignored));
            subtract_queues(&mut values, &added);
            if question.command.contains(" consume ") {
                // The order of deliveries is the dispatcher's choice, and not stored.
                values.sort_by_cached_key(|value| (value["offset"].as_u64(), value["key"].to_string()));
            }
            anyhow::Ok(values)
        }));
        let answers = answers.await.with_context(|| self.cluster.log_tails())?;
        self.cluster.terminate(NODE).await?;
        Ok(answers)
    }

    /// Waits for the queues that the upgrade creates for older delayed exchanges, and returns their names.
    async fn wait_for_delay_queues(&self, opening: &Opening) -> Result<BTreeSet<String>> {
        let nodes = self.cluster.topology(NODE).await?.nodes;
        if nodes.iter().all(|node| node.feature_level < FeatureLevel::DELAY_QUEUES.get()) {
            return Ok(BTreeSet::new());
        }
        let recorded = || opening.questions.iter().flat_map(|question| &question.answer);
        let added: BTreeSet<_> = recorded()
            .filter(|value| value["declaration"]["delayed"] == true)
            .filter_map(|topic| topic["topic"].as_str().map(names::delay_queue))
            .filter(|name| !recorded().any(|value| value["queue"] == *name))
            .collect();
        for name in &added {
            let show = format!("skein queue show '{name}'");
            wait::until("the delay queue", COMMAND_LIMIT, async || self.run(&show).await).await?;
        }
        Ok(added)
    }

    async fn run(&self, command: &str) -> Result<String> {
        if let Some(command) = command.strip_prefix("@amqp ") {
            let ran = time::timeout(COMMAND_LIMIT, amqp::run(&self.cluster, NODE, command)).await;
            return ran.context("it does not end")?.with_context(|| format!("`@amqp {command}`"));
        }
        if let Some(command) = command.strip_prefix("@amqp1 ") {
            let ran = Box::pin(amqp1::run(self.cluster.amqp_address(NODE)?, command));
            let ran = time::timeout(COMMAND_LIMIT, ran).await;
            return ran.context("it does not end")?.with_context(|| format!("`@amqp1 {command}`"));
        }
        if let Some(command) = command.strip_prefix("@kafka ") {
            let ran = time::timeout(COMMAND_LIMIT, Box::pin(kafka::run(&self.cluster, command))).await;
            return ran.context("it does not end")?.with_context(|| format!("`@kafka {command}`"));
        }
        if let Some(queues) = command.strip_prefix("@move ") {
            let ran = time::timeout(COMMAND_LIMIT, Box::pin(self.move_message(queues))).await;
            return ran.context("it does not end")?.map(|()| String::new());
        }
        if let Some(queue) = command.strip_prefix("@fail ") {
            let ran = time::timeout(COMMAND_LIMIT, Box::pin(self.fail_message(queue))).await;
            return ran.context("it does not end")?.map(|()| String::new());
        }
        if let Some(command) = command.strip_prefix("@labels ") {
            let ran = time::timeout(COMMAND_LIMIT, labels::run(self.cluster.channel(NODE)?, command)).await;
            return ran.context("it does not end")?.with_context(|| format!("`@labels {command}`"));
        }
        let folder = self.programs.command_line.parent().context("the command line lies nowhere")?;
        let path = env::var_os("PATH").unwrap_or_default();
        let path = env::join_paths([folder.to_owned()].into_iter().chain(env::split_paths(&path)))?;
        let mut shell = Command::new("sh");
        shell
            .args(["-c", command])
            .env("PATH", path)
            .env("SKEIN_SERVERS", self.cluster.addresses().join(","));
        output(&mut shell).await.with_context(|| format!("`{command}`"))
    }

    /// Acks a message of one queue and publishes to another, in a native transaction.
    async fn move_message(&self, queues: &str) -> Result<()> {
        let (from, to) = queues.split_once(' ').context("expected two queues")?;
        let client = self.cluster.client_builder().servers(self.cluster.addresses()).connect().await?;
        let mut consumer = client.consumer(from, "movers").credit_messages(1).build().await?;
        let delivery = consumer.next().await.context("the consumer has ended")??;
        client.transaction().ack(&delivery).publish(to, Message::new("moved")).commit().await?;
        consumer.close().await;
        Ok(())
    }

    /// Nacks a message with an error text.
    async fn fail_message(&self, queue: &str) -> Result<()> {
        let client = self.cluster.client_builder().servers(self.cluster.addresses()).connect().await?;
        let mut consumer = client.consumer(queue, "default").build().await?;
        consumer.next().await.context("the consumer has ended")??.nack_with("no card").await?;
        consumer.close().await;
        Ok(())
    }

    /// Returns the output of `dump` for the stopped node. Fails if anything is damaged.
    async fn dump(&self) -> Result<Value> {
        let mut dump = Command::new(&self.programs.node);
        dump.args(["dump", "--json"]).arg(self.cluster.data_dir(NODE)?);
        Ok(serde_json::from_str(&output(&mut dump).await.context("dump")?)?)
    }
}

async fn tar(mode: &str, archive: &Path, dir: &Path, more: &[&str]) -> Result<()> {
    let mut tar = Command::new("tar");
    output(tar.arg(mode).arg(archive).arg("-C").arg(dir).args(more)).await.context("tar").map(drop)
}

async fn output(command: &mut Command) -> Result<String> {
    let ran = time::timeout(COMMAND_LIMIT, command.stdin(Stdio::null()).kill_on_drop(true).output());
    let output = ran.await.context("it does not end")??;
    ensure!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Checks that opening the directory reads a sealed segment, and each shard's checkpoint and the tail of its log.
fn check_coverage(dump: &Value) -> Result<()> {
    let all = |key: &str| dump[key].as_array().into_iter().flatten();
    ensure!(all("segments").any(|segment| segment["stage"] == "sealed"), "no segment is sealed: {dump}");
    let has_both = |shard: &Value| match (shard["saved_index"].as_u64(), shard["end_index"].as_u64()) {
        (Some(saved), Some(end)) => saved + 1 < end,
        _ => false,
    };
    ensure!(
        all("shards").count() > 0 && all("shards").all(has_both),
        "a shard lacks checkpoint or tail: {dump}"
    );
    Ok(())
}

/// Removes queues of the default namespace from an answer's lists and counts.
fn subtract_queues(answer: &mut Vec<Value>, queues: &BTreeSet<String>) {
    answer.retain(|value| !value["queue"].as_str().is_some_and(|name| queues.contains(name)));
    for namespace in answer.iter_mut().filter(|value| value["namespace"] == "default") {
        if let Some(count) = namespace["queue_count"].as_u64() {
            namespace["queue_count"] = json!(count.checked_sub(queues.len() as u64));
        }
    }
}

fn abridge(value: &mut Value, ignored: &[String]) {
    match value {
        Value::String(text) if text.len() > STRING_BYTES_MAX => {
            *text = format!("{} bytes, CRC32C {:08x}", text.len(), crc32c::crc32c(text.as_bytes()));
        }
        Value::Array(values) => values.iter_mut().for_each(|value| abridge(value, ignored)),
        Value::Object(fields) => {
            fields.retain(|key, _| !ignored.contains(key));
            fields.values_mut().for_each(|value| abridge(value, ignored));
        }
        _ => {}
    }
}

/// Returns the path to the first value in `found` that differs from `recorded`, and how it differs.
fn difference(recorded: &Value, found: &Value) -> Option<String> {
    match (recorded, found) {
        (Value::Object(recorded), Value::Object(found)) => recorded.iter().find_map(|(key, value)| {
            let Some(found) = found.get(key) else { return Some(format!(".{key} is missing")) };
            Some(format!(".{key}{}", difference(value, found)?))
        }),
        (Value::Array(recorded), Value::Array(found)) => {
            let mut pairs = recorded.iter().zip(found).enumerate();
            let first =
                pairs.find_map(|(at, (one, other))| Some(format!("[{at}]{}", difference(one, other)?)));
            let (had, has) = (recorded.len(), found.len());
            first.or_else(|| (had != has).then(|| format!(" has {has} values, and had {had}")))
        }
        _ => (recorded != found).then(|| format!(" is {found}, and was {recorded}")),
    }
}

/// Returns JSON with one line for each line that was printed.
fn transcript_text(openings: &[Opening]) -> String {
    let question = |Question { command, ignored, answer }: &Question| {
        let lines: Vec<_> = answer.iter().map(|value| format!("    {value}")).collect();
        let (command, ignored) = (json!(command), json!(ignored));
        format!(
            "  {{\"command\": {command}, \"ignored\": {ignored}, \"answer\": [\n{}\n  ]}}",
            lines.join(",\n")
        )
    };
    let opening = |Opening { after_s, questions }: &Opening| {
        let questions: Vec<_> = questions.iter().map(question).collect();
        format!("{{\"after_s\": {after_s}, \"questions\": [\n{}\n]}}", questions.join(",\n"))
    };
    format!("[{}]\n", openings.iter().map(opening).collect::<Vec<_>>().join(",\n"))
}
