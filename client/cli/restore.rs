//! `skein restore`: loads a backup into an empty cluster.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use serde_json::json;
use skein_client::{BackupError, BackupFile, Client};

use crate::{
    backup::{self, bytes_bar},
    interrupt::interrupted,
    output::Output,
};

const EXAMPLES: &str = "\
Examples:
  skein restore monday.skein
  skein restore --abort         discard a restore that was interrupted

The cluster must have no queues, topics or policies. It may have any number of nodes and shards. Clients see
nothing before all is there. If the command is interrupted, run it again: it continues where it stopped.";

const GO_ON: &str = "run the same command again to continue, or `skein restore --abort`";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RestoreArgs {
    /// A file from `skein backup` or `skein-node backup`. It is verified before anything is changed.
    #[arg(required_unless_present = "abort", conflicts_with = "abort")]
    file: Option<PathBuf>,
    /// Discard an unfinished restore, which leaves the cluster empty.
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
    backup::note_expired(file.summary(), output);
    let bar = bytes_bar("restoring", Some(file.piece_bytes()));
    let restored = tokio::select! {
        restored = Box::pin(client.restore(&file, |bytes| bar.set_position(bytes))) => restored.map_err(explain),
        () = interrupted() => Err(anyhow!("interrupted; {GO_ON}")),
    };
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
