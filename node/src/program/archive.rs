//! `skein-node archive`: lists, verifies and extracts an archive, and promotes a standby. It calls no node.

mod standby;

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::UNIX_EPOCH,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use skein_client::{BackupSummary, BackupWriter};
use skein_node_config::ArchiveConfig;
use skein_node_env::{Env, clock::millis, disk::RealDisk, random::Random};
use skein_node_peer::cluster_ids;
use skein_node_raft::{Remedy, archive::Rebuilder};
use skein_node_service_archive::{History, QueueRemoval, Store, Target};
use skein_node_storage::{
    checkpoint::Checkpoints,
    log::{Log, LogOptions},
};
use skein_proto::{
    names::{self, DEFAULT_NAMESPACE},
    schema::broker::BackupHead,
};

use super::{
    backup::{counted, time},
    stopped::ScratchDir,
};

/// What `skein-node archive` takes.
#[derive(clap::Args)]
pub struct ArchiveOptions {
    /// A node's configuration, or a file with only its `[archive]`.
    #[arg(long, global = true, value_name = "FILE", default_value = "/etc/skein/node.toml")]
    config: PathBuf,
    /// Print JSON, one object.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Show the times that can be restored, the purges and deletions among them, and the standbys.
    List {
        /// The most lines of each kind.
        #[arg(long, default_value_t = 20)]
        count: usize,
    },
    /// Check every object, and rebuild the newest state in TMPDIR. Ends with an error when something is damaged.
    Verify,
    /// Write the cluster's state at a time into a backup file, for `skein restore`. Needs room for it in TMPDIR too.
    Extract(Extract),
    /// Make a standby the cluster, and stop the primary for good. Without --force, nothing is lost.
    Promote(standby::Promote),
}

#[derive(clap::Args)]
struct Extract {
    /// The file to write.
    file: PathBuf,
    /// The newest state up to this time in UTC, such as 2026-03-01T14:05:00Z. Without it, the newest of all.
    #[arg(long, value_name = "TIME", value_parser = time_ms)]
    at: Option<u64>,
    /// The state of this queue just before it was last purged or deleted, or the last time up to --at.
    #[arg(long, value_name = "QUEUE")]
    before_removal: Option<String>,
    /// The namespace of that queue.
    #[arg(long, default_value = DEFAULT_NAMESPACE, requires = "before_removal")]
    namespace: String,
    /// Also accept a time at which some shards were behind or missing. Transactions may then be incomplete.
    #[arg(long, conflicts_with = "before_removal")]
    partial: bool,
}

/// What a command has found, for people and for scripts.
struct Report {
    lines: Vec<String>,
    json: Value,
    faults: Vec<String>,
}

/// Runs a command on an archive.
///
/// # Errors
/// When it cannot be read or is damaged, or lacks what is asked for.
pub fn archive(options: &ArchiveOptions) -> Result<()> {
    let config = ArchiveConfig::load(&options.config)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let report = runtime.block_on(async {
        let store = Store::open(&Env::real(), &config).await?;
        let history = History::open(store.clone());
        match &options.command {
            Command::List { count } => {
                standby::add_to_list(list(&history.await?, *count).await?, &store, &config).await
            }
            Command::Verify => verify(&history.await?).await,
            Command::Extract(options) => extract(&history.await?, options).await,
            Command::Promote(options) => options.run(&config).await,
        }
    });
    // A folder that hangs is not waited for.
    runtime.shutdown_background();
    let Report { lines, mut json, faults } = report?;
    json["faults"] = faults.clone().into();
    let text = if options.json { json.to_string() } else { [faults.clone(), lines].concat().join("\n") };
    writeln!(io::stdout(), "{text}")?;
    ensure!(faults.is_empty(), "the archive has faults");
    Ok(())
}

async fn list(history: &History, count: usize) -> Result<Report> {
    let (periods, removals) = (history.periods(count).await?, history.removals(None, u64::MAX, count).await?);
    let cluster_id = cluster_ids::for_clients(&history.newest.cluster_id);
    let mut lines = vec![format!("archive of the cluster {cluster_id}")];
    lines.extend(
        periods.iter().map(|it| format!("restorable from {} to {}", time(*it.start()), time(*it.end()))),
    );
    lines.extend(periods.is_empty().then(|| "nothing can be restored yet".to_owned()));
    let action = |removal: &QueueRemoval| if removal.is_deletion { "deleted" } else { "purged" };
    let mut listed = Vec::new();
    for removal @ QueueRemoval { queue, time_ms, message_count, .. } in &removals {
        let ((namespace, name), action) = (names::split(queue), action(removal));
        let within =
            names::namespace(queue).map(|namespace| format!(" in {namespace:?}")).unwrap_or_default();
        lines.push(format!(
            "{}  {action} {name:?}{within} with {}",
            time(*time_ms),
            counted(*message_count, "message")
        ));
        listed.push(json!({
            "time_ms": time_ms, "action": action, "namespace": namespace, "queue": name, "message_count": message_count,
        }));
    }
    let periods: Value =
        periods.iter().map(|it| json!({ "from_ms": it.start(), "to_ms": it.end() })).collect();
    let json = json!({ "cluster_id": cluster_id, "periods": periods, "removals": listed });
    let fault = history.check_newest().await.err().map(|error| format!("{error:#}"));
    Ok(Report { lines, json, faults: fault.into_iter().collect() })
}

async fn verify(history: &History) -> Result<Report> {
    let verified = skein_node_service_archive::verify(history).await?;
    let rebuild = async {
        let target = target_at(history, u64::MAX, true).await?;
        write(history, &target, BackupWriter::to_stream(io::sink())).await
    };
    let mut report = rebuild.await.unwrap_or_else(|error| {
        let faults = vec![format!("the newest state cannot be rebuilt: {error:#}")];
        Report { lines: Vec::new(), json: json!({}), faults }
    });
    report.lines.insert(0, format!("checked {} objects", verified.object_count));
    if verified.old_key_count > 0 {
        report
            .lines
            .push(format!("{} cold objects need an older key; keep it in the file", verified.old_key_count));
    }
    report.json["old_key_object_count"] = verified.old_key_count.into();
    report.json["object_count"] = verified.object_count.into();
    report
        .faults
        .splice(..0, verified.faults.iter().map(skein_node_service_archive::Unreadable::with_advice));
    Ok(report)
}

async fn extract(history: &History, options: &Extract) -> Result<Report> {
    let Extract { file, at, before_removal, namespace, partial } = options;
    ensure!(file != Path::new("-") && !file.is_dir(), "name a file to write");
    let until_ms = at.unwrap_or(u64::MAX);
    if until_ms > history.newest.time_ms {
        let advice = || format!("no file was written; try --at {}", time(history.newest.time_ms));
        history.check_newest().await.with_context(advice)?;
    }
    let target = match before_removal {
        None => target_at(history, until_ms, !partial).await?,
        Some(queue) => {
            let found = history.removals(Some(&names::qualify(namespace, queue)), until_ms, 1).await?.pop();
            let none =
                || format!("the archive has no purge or deletion of messages in {queue:?}; try --at alone");
            Target::before(history, &found.with_context(none)?).await?
        }
    };
    let writer = BackupWriter::create(file).with_context(|| format!("cannot write {}", file.display()))?;
    let mut report = write(history, &target, writer).await.context("no file was written")?;
    let selection = before_removal
        .as_ref()
        .map(|queue| format!(" --namespace {namespace:?} --queue {queue:?}"))
        .unwrap_or_default();
    report.lines.push(format!("wrote {0}; load it with `skein restore {0}{selection}`", file.display()));
    Ok(report)
}

async fn target_at(history: &History, time_ms: u64, must_be_whole: bool) -> Result<Target> {
    let cut = history.cut_at(time_ms, must_be_whole).await?;
    Ok(Target::at(&cut.context("the archive has no state up to that time; see `skein-node archive list`")?))
}

async fn write(history: &History, target: &Target, writer: BackupWriter) -> Result<Report> {
    let scratch = ScratchDir::create()?;
    let options = LogOptions { direct_io: false, ..LogOptions::default() };
    let log = Log::open(Arc::new(RealDisk), &scratch.path().join("log"), options, drop)?;
    let mut rebuilder = Rebuilder::new(log, Checkpoints::open(&scratch.path().join("checkpoint"))?);
    let (summary, faults) = extract_backup(history, target, &mut rebuilder, writer).await?;
    let (queue_count, message_count, time_ms) =
        (summary.queue_count(), summary.message_count(), target.time_ms);
    let lines = vec![format!(
        "rebuilt {} with {} as of {}",
        counted(queue_count, "queue"),
        counted(message_count, "message"),
        time(time_ms)
    )];
    let json = json!({ "time_ms": time_ms, "queue_count": queue_count, "message_count": message_count });
    Ok(Report { lines, json, faults })
}

/// Writes a backup of a target, and returns what is wrong with it.
async fn extract_backup(
    history: &History,
    target: &Target,
    rebuilder: &mut Rebuilder,
    mut writer: BackupWriter,
) -> Result<(BackupSummary, Vec<String>)> {
    let restored = target.rebuild(history, rebuilder).await?;
    let Target { time_ms, shard_count, .. } = *target;
    let differing = restored.digests.iter().filter(|(_, is_equal)| !**is_equal);
    let mut faults: Vec<_> =
        differing.map(|(shard, _)| format!("shard {shard} differs from its replicas")).collect();
    let missing =
        (1..=shard_count).filter(|shard| restored.sections.iter().all(|(id, _)| id.get() != *shard));
    faults.extend(
        missing.map(|shard| format!("shard {shard} has a gap at that time, so its queues are empty")),
    );
    writer.begin(BackupHead {
        backup_id: format!("{time_ms}-{:016x}", Random::real().u64()),
        cluster_id: history.newest.cluster_id.clone(),
        time_ms,
        shard_count,
        stopped_node_id: 0,
    })?;
    for (shard, mut section) in restored.sections {
        // All objects were intact, so a message that is not there had no intact replica in the cluster.
        while let Some(piece) = restored.cold.next_piece(&mut section, &|_| Remedy::Replace).await? {
            writer.add_piece(shard, &piece)?;
        }
        writer.end_shard(shard, &section.summary())?;
    }
    let summary = writer.finish()?;
    let damaged_count = Some(summary.damaged_count()).filter(|count| *count > 0);
    faults.extend(damaged_count.map(|count| format!("{count} messages are damaged, and come back empty")));
    Ok((summary, faults))
}

fn time_ms(text: &str) -> Result<u64, &'static str> {
    let time = humantime::parse_rfc3339(text).ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    time.map(millis).ok_or("write a time in UTC, such as 2026-03-01T14:05:00Z")
}
