//! `skein restore`: loads a backup into an empty cluster, or one of its queues into any cluster.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use serde_json::json;
use skein_client::{BackupError, BackupFile, Client, Restored};

use crate::{
    backup::{self, bytes_bar},
    interrupt::interrupted,
    output::Output,
};

const EXAMPLES: &str = "\
Examples:
  skein restore monday.skein
  skein restore monday.skein --queue orders                  a queue that was deleted
  skein restore monday.skein --queue orders --as orders.old  a copy, beside the queue
  skein restore --abort                                      discard a restore that was interrupted

Without --queue, the cluster must have no queues, topics or policies. It may have any number of nodes and
shards. Clients see nothing before all is there. If the command is interrupted, run it again: it continues
where it stopped.";

const GO_ON: &str = "run the same command again to continue, or `skein restore --abort`";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RestoreArgs {
    /// A file from `skein backup` or `skein-node backup`. It is verified before anything is changed.
    #[arg(required_unless_present = "abort", conflicts_with = "abort")]
    file: Option<PathBuf>,
    /// Restore only this queue, into a cluster that may be in use.
    #[arg(long, conflicts_with = "abort")]
    pub(crate) queue: Option<String>,
    /// Give the restored queue this name.
    #[arg(long = "as", value_name = "NAME", requires = "queue", conflicts_with = "abort")]
    new_name: Option<String>,
    /// Discard an unfinished restore.
    #[arg(long)]
    abort: bool,
}

pub(crate) async fn run(client: &Client, args: RestoreArgs, output: &Output) -> anyhow::Result<()> {
    let Some(path) = args.file.filter(|_| !args.abort) else { return abort(client, output).await };
    ensure!(
        path != Path::new("-"),
        "a backup is read twice, so it cannot come from a pipe; save it to a file first"
    );
    let bar = bytes_bar("verifying", backup::file_bytes(&path));
    let file = BackupFile::open(&path, |bytes| bar.set_position(bytes));
    bar.finish_and_clear();
    let file = file.with_context(|| format!("cannot use {}", path.display()))?;
    if let Some(queue) = &args.queue {
        return restore_queue(client, &file, queue, args.new_name.as_ref().unwrap_or(queue), output).await;
    }
    backup::note_expired(file.summary(), output);
    let bar = bytes_bar("restoring", Some(file.piece_bytes()));
    let restored = unless_interrupted(Box::pin(client.restore(&file, |bytes| bar.set_position(bytes)))).await;
    bar.finish_and_clear();
    let (restored, summary) = (restored?, file.summary());
    let mut value = backup::value(summary);
    value["was_finished"] = restored.was_finished.into();
    value["was_resumed"] = restored.was_resumed.into();
    value["notes"] = restored.notes.clone().into();
    output.result(&value, || match (restored.was_finished, summary.expired_count()) {
        (true, _) => "this backup has been restored here before; nothing was changed".to_owned(),
        (false, 0) => format!("restored {}", backup::contents(summary)),
        (false, expired) => format!("restored {}, of which {expired} had expired", backup::contents(summary)),
    })?;
    backup::note_losses(summary, output);
    restored.notes.iter().for_each(|note| output.note(note));
    Ok(())
}

async fn restore_queue(
    client: &Client,
    file: &BackupFile,
    queue: &str,
    name: &str,
    output: &Output,
) -> anyhow::Result<()> {
    let mut summary = file.summary().clone();
    summary.expired.retain(|expired| expired.namespace == client.namespace() && expired.queue == queue);
    backup::note_expired(&summary, output);
    if summary.expired_count() > 0 {
        output.confirm("They go to the queue's dead-letter queue or exchange, if it has one. Restore it?")?;
    }
    let bar = bytes_bar("restoring", Some(file.piece_bytes()));
    let restore = Box::pin(client.restore_queue(file, queue, name, |bytes| bar.set_position(bytes)));
    let restored = unless_interrupted(restore).await;
    bar.finish_and_clear();
    let restored = restored?;
    let value = json!({
        "backup_id": summary.id,
        "queue": queue,
        "restored_as": name,
        "expired_count": summary.expired_count(),
        "was_resumed": restored.was_resumed,
        "notes": restored.notes,
    });
    let renamed = if name == queue { String::new() } else { format!(" as {name:?}") };
    output.result(&value, || format!("restored the queue {queue:?}{renamed}"))?;
    restored.notes.iter().for_each(|note| output.note(note));
    Ok(())
}

async fn unless_interrupted(
    restore: impl Future<Output = Result<Restored, BackupError>>,
) -> anyhow::Result<Restored> {
    tokio::select! {
        restored = restore => restored.map_err(explain),
        () = interrupted() => Err(anyhow!("interrupted; {GO_ON}")),
    }
}

async fn abort(client: &Client, output: &Output) -> anyhow::Result<()> {
    output.confirm("Discard what an unfinished restore has loaded?")?;
    let aborted = client.abort_restore().await?;
    let text = if aborted { "the unfinished restore is discarded" } else { "no restore is unfinished" };
    Ok(output.result(&json!({ "aborted": aborted }), || text.to_owned())?)
}

fn explain(error: BackupError) -> anyhow::Error {
    let may_pass = matches!(&error, BackupError::Cluster(error) if error.is_retryable());
    let error = backup::explain(error);
    if may_pass { error.context(format!("the restore is unfinished ({GO_ON})")) } else { error }
}
