//! `skein backup`: writes a backup of a running cluster, or verifies one.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Write as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use indicatif::{HumanBytes, ProgressBar};
use serde_json::{Value, json};
use skein_client::{
    BackupError, BackupFile, BackupProgress, BackupSummary, BackupWriter, Client, ExpiredMessages, ShardId,
};
use skein_proto::names::DEFAULT_NAMESPACE;

use crate::{
    interrupt::interrupted,
    output::{Output, age, styled_bar, unix_ms},
};

/// How long a shard may lack a leader before it counts as unavailable.
const ELECTION_WAIT: Duration = Duration::from_secs(3);

const EXAMPLES: &str = "\
Examples:
  skein backup monday.skein
  skein backup --verify monday.skein
  skein backup - | zstd > monday.skein.zst

A backup has the messages, acks and definitions of all namespaces, and the verifiers of passwords and
tokens: keep it as safe as the cluster's disks. `skein restore` loads it into a new cluster.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BackupArgs {
    /// The file to write, which replaces an older backup once it is complete; - for standard output.
    file: PathBuf,
    /// Write nothing: check that the file is a complete and undamaged backup. Needs no cluster.
    #[arg(long)]
    pub(crate) verify: bool,
    /// Leave out the shards that have no leader, instead of failing. Their queues are restored empty.
    #[arg(long, conflicts_with = "verify")]
    skip_unavailable: bool,
}

pub(crate) async fn run(client: &Client, args: &BackupArgs, output: &Output) -> anyhow::Result<()> {
    let is_stdout = args.file == Path::new("-");
    ensure!(
        !is_stdout || !io::stdout().is_terminal(),
        "a backup is not for a terminal; name a file, or use a pipe"
    );
    let writer =
        if is_stdout { Ok(BackupWriter::to_stream(io::stdout())) } else { BackupWriter::create(&args.file) };
    let writer = writer.with_context(|| format!("cannot write {}", args.file.display()))?;
    let skipped = if args.skip_unavailable { unavailable_shards(client).await? } else { Vec::new() };
    let bar = bytes_bar("reading", None);
    let show = |BackupProgress { read_bytes, done_count, shard_count, restart_count, .. }: BackupProgress| {
        let again = if restart_count > 0 { "; started over" } else { "" };
        bar.set_message(format!("{done_count} of {shard_count} shards{again}"));
        bar.set_position(read_bytes);
    };
    let taken = tokio::select! {
        taken = Box::pin(client.backup_without(&skipped, writer, show)) => taken.map_err(explain),
        () = interrupted() => Err(anyhow!("interrupted")),
    };
    bar.finish_and_clear();
    let summary = taken.context("no backup was written")?;
    let text = format!("backed up {} into {}", contents(&summary), HumanBytes(summary.file_bytes));
    match (is_stdout, output.is_json()) {
        (true, true) => writeln!(io::stderr(), "{}", value(&summary))?,
        (true, false) => output.note(&text),
        (false, _) => output.result(&value(&summary), || text)?,
    }
    note_losses(&summary, output);
    Ok(())
}

/// Returns the shards that have no leader, after waiting for the elections that may be under way.
async fn unavailable_shards(client: &Client) -> anyhow::Result<Vec<ShardId>> {
    let began_at = Instant::now();
    loop {
        let topology = client.topology().await?;
        let is_up = |leader| topology.node(leader).is_some_and(|node| node.reachable);
        let unavailable = topology.shards.iter().filter(|shard| !shard.leader.is_some_and(is_up));
        let unavailable: Vec<_> = unavailable.map(|shard| shard.id).collect();
        if unavailable.is_empty() || began_at.elapsed() >= ELECTION_WAIT {
            ensure!(
                !unavailable.contains(&ShardId::CATALOG),
                "the catalog has no leader; stop the nodes, and use skein-node backup on their data directories"
            );
            return Ok(unavailable);
        }
        tokio::time::sleep(ELECTION_WAIT / 10).await;
    }
}

pub(crate) fn verify(args: &BackupArgs, output: &Output) -> anyhow::Result<()> {
    let bar = bytes_bar("verifying", file_bytes(&args.file));
    let show = |bytes| bar.set_position(bytes);
    let verified = match args.file == Path::new("-") {
        true if io::stdin().is_terminal() => bail!("a backup cannot be typed; name a file, or use a pipe"),
        true => BackupFile::verify(io::stdin(), show),
        false => File::open(&args.file).map_err(Into::into).and_then(|file| BackupFile::verify(file, show)),
    };
    bar.finish_and_clear();
    let summary = verified.with_context(|| format!("cannot use {}", args.file.display()))?;
    output.result(&value(&summary), || {
        let (cluster, age) = (&summary.cluster_id, age(summary.taken_at));
        format!("the backup is intact: {}, taken of cluster {cluster} {age} ago", contents(&summary))
    })?;
    note_losses(&summary, output);
    note_expired(&summary, output);
    Ok(())
}

/// Converts a backup error. A cluster error keeps its type, for hints. Others become plain text, so that a broken pipe
/// counts as a failure.
pub(crate) fn explain(error: BackupError) -> anyhow::Error {
    match error {
        BackupError::Cluster(error) => error.into(),
        other => anyhow!("{other}"),
    }
}

pub(crate) fn contents(summary: &BackupSummary) -> String {
    format!(
        "{} with {}",
        counted(summary.queue_count(), "queue"),
        counted(summary.message_count(), "message")
    )
}

pub(crate) fn note_losses(summary: &BackupSummary, output: &Output) {
    let missing: Vec<_> = summary.missing_shards().iter().map(ToString::to_string).collect();
    if !missing.is_empty() {
        output.note(&format!(
            "the backup lacks shards {}; their queues come back empty, and their transactions may be incomplete",
            missing.join(", ")
        ));
    }
    if summary.damaged_count() > 0 {
        let count = summary.damaged_count();
        output.note(&format!(
            "{count} messages were damaged before the backup; they come back without their content"
        ));
    }
}

/// Names each queue whose messages would expire as soon as they are restored.
pub(crate) fn note_expired(summary: &BackupSummary, output: &Output) {
    if summary.expired.is_empty() || output.is_json() {
        return;
    }
    let line = |ExpiredMessages { namespace, queue, count, .. }: &ExpiredMessages| match namespace.as_str() {
        DEFAULT_NAMESPACE => format!("\n  {count} of {queue:?}"),
        _ => format!("\n  {count} of {queue:?} in {namespace:?}"),
    };
    output.note(&format!(
        "{} will expire at once in a restore, for max-age, a time to live or the end of parking:{}",
        counted(summary.expired_count(), "message"),
        summary.expired.iter().map(line).collect::<String>()
    ));
}

pub(crate) fn value(summary: &BackupSummary) -> Value {
    let shards = summary.shards.iter().map(|shard| {
        json!({
            "shard_id": shard.id.get(),
            "index": shard.index,
            "last_entry_at_ms": shard.last_entry_at.map(unix_ms),
            "queue_count": shard.queue_count,
            "message_count": shard.message_count,
        })
    });
    let expired = summary.expired.iter().map(|ExpiredMessages { namespace, queue, count, .. }| {
        json!({ "namespace": namespace, "queue": queue, "expired_count": count })
    });
    json!({
        "backup_id": summary.id,
        "cluster_id": summary.cluster_id,
        "taken_at_ms": unix_ms(summary.taken_at),
        "stopped_node_id": summary.stopped_node.map(|node| node.get()),
        "queue_count": summary.queue_count(),
        "message_count": summary.message_count(),
        "message_bytes": summary.message_bytes(),
        "damaged_count": summary.damaged_count(),
        "expired_count": summary.expired_count(),
        "expired": expired.collect::<Value>(),
        "file_bytes": summary.file_bytes,
        "shards": shards.collect::<Value>(),
        "missing_shard_ids": summary.missing_shards().iter().map(|shard| shard.get()).collect::<Value>(),
    })
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(crate) fn file_bytes(path: &Path) -> Option<u64> {
    path.metadata().ok().filter(|found| found.is_file()).map(|found| found.len())
}

/// Creates a progress bar over bytes, on stderr if that is a terminal. Without a length it only counts.
pub(crate) fn bytes_bar(doing: &'static str, length: Option<u64>) -> ProgressBar {
    let template = match length {
        Some(_) => "{prefix} {bar:20} {bytes}/{total_bytes}, {bytes_per_sec}, {eta} left",
        None => "{spinner} {prefix} {bytes}, {bytes_per_sec} {wide_msg}",
    };
    styled_bar(template, length).with_prefix(doing)
}
