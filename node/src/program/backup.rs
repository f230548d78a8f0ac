//! `skein-node backup`: writes a backup from the data directories of stopped nodes, and says what it may lack.

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _, Write as _},
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use skein_client::{BackupSummary, BackupWriter};
use skein_node_env::{clock::Clock, random::Random};
use skein_node_raft::{FrozenError, Remedy, ReplayedShard, Section};
use skein_proto::{
    ids::{NodeId, ShardId},
    names,
    schema::broker::{BackupHead, ShardSummary},
};

use super::stopped::{self, StoppedDir};

/// The last time that RFC 3339 can say, in milliseconds since the Unix epoch.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

const CAVEATS: &str = "\
What may differ from the cluster:
- Whatever other nodes confirmed after a shard's last entry here is lost: messages, acks and definitions.
- Entries that were not known to be committed are included, so messages may appear that were never confirmed.
- Shards end at different moments, so a dead letter on its way between two of them may be in both, or in neither.
- Open transactions are left out. A committed one may be incomplete if one of its shards ends well before the others.";

/// What `skein-node backup` takes.
#[derive(clap::Args)]
pub struct BackupOptions {
    /// The data_dir of each node that is left; none may run. Each shard is taken from its newest replica.
    #[arg(value_name = "DATA_DIR", required = true, num_args = 1..)]
    dirs: Vec<PathBuf>,
    /// The file to write, for `skein restore`; - for standard output.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Print JSON, one object.
    #[arg(long)]
    json: bool,
}

/// The result of backing up one shard.
enum Outcome {
    Written { end: ShardSummary, node: NodeId, uncommitted_count: u64, cut_short: Option<String> },
    Missing { why: String, queues: Vec<String> },
}

/// Writes everything that the stopped nodes have into a backup.
///
/// # Errors
/// When a directory is in use or unreadable, none has a catalog, or the file cannot be written.
pub fn backup(options: &BackupOptions) -> anyhow::Result<()> {
    let is_stdout = options.file == Path::new("-");
    ensure!(
        !is_stdout || !io::stdout().is_terminal(),
        "a backup is not for a terminal; name a file, or use a pipe"
    );
    ensure!(!options.file.is_dir(), "{} is a directory; name the file to write last", options.file.display());
    let dirs = options.dirs.iter().map(|dir| StoppedDir::open(dir)).collect::<Result<Vec<_>, _>>()?;
    let is_of_first = |dir: &StoppedDir| dir.identity.cluster_id == dirs[0].identity.cluster_id;
    ensure!(dirs.iter().all(is_of_first), "the directories belong to different clusters");
    let writer = if is_stdout {
        Ok(BackupWriter::to_stream(io::stdout()))
    } else {
        BackupWriter::create(&options.file)
    };
    let writer = writer.with_context(|| format!("cannot write {}", options.file.display()))?;
    let (summary, outcomes) = write(&dirs, writer).context("no backup was written")?;
    let report =
        if options.json { as_json(&summary, &outcomes).to_string() } else { as_text(&summary, &outcomes) };
    let printed =
        if is_stdout { writeln!(io::stderr(), "{report}") } else { writeln!(io::stdout(), "{report}") };
    printed.context("the backup is written, but its report cannot be printed")
}

/// Returns the outcome of each shard, in the order of their ids.
fn write(dirs: &[StoppedDir], mut writer: BackupWriter) -> anyhow::Result<(BackupSummary, Vec<Outcome>)> {
    let (catalog_dir, catalog) = newest(dirs, ShardId::CATALOG, |index| dirs[index].catalog())?;
    let catalog_dir = &dirs[catalog_dir];
    let (queues, identity) = (stopped::queues(&catalog.state)?, &catalog_dir.identity);
    // Added shards hold nothing but queues.
    let shard_count = queues.iter().map(|(_, queue)| queue.shard.get()).fold(identity.shards, u32::max);
    let (shards, mut decisions) = ((1..=shard_count).map(ShardId::new), BTreeMap::new());
    // All shards come first, since any of them may know of a commit that is still staged in another.
    let replay = |shard| {
        let mut known = vec![BTreeMap::new(); dirs.len()];
        let (index, replayed) = newest(dirs, shard, |index| {
            dirs[index].node.replay_noting(shard, &mut known[index])?.context("there is no replica of it")
        })?;
        // An older replica may have a commit that a later leader has replaced. For the same reason an abort wins.
        for (id, decision) in known.swap_remove(index) {
            if !decision.is_commit || !decisions.contains_key(&id) {
                decisions.insert(id, decision);
            }
        }
        anyhow::Ok((&dirs[index], replayed))
    };
    let replayed: Vec<_> = shards.clone().map(replay).collect();
    let time_ms = Clock::real().wall_ms();
    writer.begin(BackupHead {
        backup_id: format!("{time_ms}-{:016x}", Random::real().u64()),
        cluster_id: identity.cluster_id.clone(),
        time_ms,
        shard_count,
        stopped_node_id: identity.node().get(),
    })?;
    let mut outcomes = vec![write_shard(&mut writer, catalog_dir, catalog)?];
    for (shard, replayed) in shards.zip(replayed) {
        outcomes.push(match replayed {
            Ok((dir, replayed)) => {
                dir.node.complete_commits(shard, &decisions)?;
                write_shard(&mut writer, dir, replayed)?
            }
            Err(error) => {
                let queues = queues.iter().filter(|(_, queue)| queue.shard == shard);
                Outcome::Missing {
                    why: format!("{error:#}"),
                    queues: queues.map(|(_, queue)| queue.name.clone()).collect(),
                }
            }
        });
    }
    Ok((writer.finish()?, outcomes))
}

/// Returns the replica with the newest entry, and the index of its directory. Without any, returns the most telling
/// error.
fn newest(
    dirs: &[StoppedDir],
    shard: ShardId,
    mut replay: impl FnMut(usize) -> anyhow::Result<ReplayedShard>,
) -> anyhow::Result<(usize, ReplayedShard)> {
    let replayed = dirs.iter().enumerate().map(|(index, dir)| {
        let replayed = replay(index);
        if let Some(error) =
            replayed.as_ref().err().filter(|error| dirs.len() > 1 && error.is::<FrozenError>())
        {
            let node = dir.identity.node();
            _ = writeln!(
                io::stderr(),
                "shard {shard} of node {node} is unreadable, and may be the newest: {error:#}"
            );
        }
        Ok((index, replayed?))
    });
    let rank = |replayed: &anyhow::Result<(_, ReplayedShard)>| match replayed {
        Ok((_, replayed)) => (Some(replayed.state.last()), false),
        Err(error) => (None, error.is::<FrozenError>()),
    };
    replayed.max_by_key(rank).context("no directory was named")?
}

fn write_shard(
    writer: &mut BackupWriter,
    dir: &StoppedDir,
    replayed: ReplayedShard,
) -> anyhow::Result<Outcome> {
    let ReplayedShard { state, last_entry_at_ms, uncommitted_count, cut_short } = replayed;
    let (shard, mut section) = (state.shard(), Section::new(state));
    // There is nobody to repair an entry from.
    while let Some(piece) = section.next_piece(&|_| Remedy::Replace)? {
        writer.add_piece(shard, &piece)?;
    }
    let mut end = section.summary();
    end.time_ms = last_entry_at_ms.unwrap_or(end.time_ms);
    writer.end_shard(shard, &end)?;
    Ok(Outcome::Written { end, node: dir.identity.node(), uncommitted_count, cut_short })
}

fn as_text(summary: &BackupSummary, outcomes: &[Outcome]) -> String {
    let row = |[shard, queues, messages, uncommitted, last]: [&str; 5]| {
        format!("{shard:>5} {queues:>8} {messages:>12} {uncommitted:>19}  {last}")
    };
    let mut table = vec![row(["SHARD", "QUEUES", "MESSAGES", "UNCOMMITTED ENTRIES", "LAST ENTRY"])];
    let mut losses = Vec::new();
    for (shard, outcome) in outcomes.iter().enumerate() {
        match outcome {
            Outcome::Written { end, uncommitted_count, cut_short, .. } => {
                let numbers = [shard as u64, end.queues, end.messages, *uncommitted_count];
                let [id, queues, messages, uncommitted] = numbers.map(|number| number.to_string());
                table.push(row([&id, &queues, &messages, &uncommitted, &time(end.time_ms)]));
                let after = end.index;
                losses.extend(
                    cut_short.iter().map(|why| format!("- Shard {shard} ends at entry {after}: {why}.")),
                );
                if end.damaged_messages > 0 {
                    let count = end.damaged_messages;
                    losses.push(format!(
                        "- Shard {shard} has {count} damaged messages, which come back empty."
                    ));
                }
            }
            Outcome::Missing { why, queues } => {
                table.push(row([&shard.to_string(), &queues.len().to_string(), "lost", "-", "-"]));
                losses.push(format!(
                    "- Shard {shard} is lost, with its messages, groups and Kafka offsets: {why}."
                ));
                losses.extend(queues.iter().map(|name| match names::namespace(name) {
                    Some(namespace) => format!("    {:?} in namespace {namespace:?}", names::local(name)),
                    None => format!("    {name:?}"),
                }));
            }
        }
    }
    let queues = counted(summary.queue_count(), "queue");
    let messages = counted(summary.message_count(), "message");
    let end = format!("\nwrote {queues} and {messages}; load them with `skein restore`");
    [table, vec![String::new(), CAVEATS.to_owned()], losses, vec![end]].concat().join("\n")
}

fn as_json(summary: &BackupSummary, outcomes: &[Outcome]) -> Value {
    let (mut shards, mut missing) = (Vec::new(), Vec::new());
    for (shard, outcome) in outcomes.iter().enumerate() {
        match outcome {
            Outcome::Written { end, node, uncommitted_count, cut_short } => shards.push(json!({
                "shard_id": shard,
                "node_id": node.get(),
                "index": end.index,
                "last_entry_at_ms": (end.time_ms > 0).then_some(end.time_ms),
                "queue_count": end.queues,
                "message_count": end.messages,
                "damaged_count": end.damaged_messages,
                "uncommitted_entry_count": uncommitted_count,
                "cut_short": cut_short,
            })),
            Outcome::Missing { why, queues } => {
                let split = queues.iter().map(|name| names::split(name));
                let queues: Value =
                    split.map(|(namespace, name)| json!({ "namespace": namespace, "name": name })).collect();
                missing.push(json!({ "shard_id": shard, "why": why, "queues": queues }));
            }
        }
    }
    json!({
        "backup_id": summary.id,
        "cluster_id": summary.cluster_id,
        "queue_count": summary.queue_count(),
        "message_count": summary.message_count(),
        "file_bytes": summary.file_bytes,
        "shards": shards,
        "missing_shards": missing,
    })
}

pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(super) fn time(time_ms: u64) -> String {
    match time_ms {
        1..=TIME_MS_MAX => {
            humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms)).to_string()
        }
        _ => "?".to_owned(),
    }
}
