//! `skein definitions`: exports a cluster's definitions, and makes a cluster match such a file.

mod apply;
mod blocked_groups;
mod changes;
mod check;
mod json;
mod live;
mod model;
mod plan;
mod read;
#[cfg(test)]
mod tests;
mod write;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Subcommand;
use serde_json::json;
use skein_client::ClientBuilder;

use self::{live::LiveState, model::Scope, plan::Step};
use crate::{
    connect::ConnectArgs,
    import,
    output::{Output, visible_json},
};

/// The largest file: several times the size for 100,000 queues with groups and bindings.
const FILE_BYTES_MAX: u64 = 128 << 20;

const EXPORT_EXAMPLES: &str = "\
Examples:
  skein definitions export > cluster.json
  skein definitions export --namespace shop > shop.json     that namespace alone, without users

Messages, the positions of groups, passwords and tokens are left out; skein backup keeps those.";

const APPLY_EXAMPLES: &str = "\
Examples:
  skein definitions apply cluster.json --dry-run
  skein definitions apply cluster.json --prune

A setting that the file leaves out goes back to its default. Applying a file again changes nothing.";

#[derive(Debug, Subcommand)]
pub(crate) enum DefinitionsCommand {
    /// Print namespaces, queues, groups, topics, bindings, policies and users as one JSON file.
    #[command(after_help = EXPORT_EXAMPLES)]
    Export,
    /// Show how the cluster differs from a file of definitions, and make it match.
    #[command(after_help = APPLY_EXAMPLES)]
    Apply {
        /// A file as skein definitions export writes it; - for stdin.
        file: PathBuf,
        /// Show the differences, and change nothing.
        #[arg(long)]
        dry_run: bool,
        /// Also delete what the file lacks: in the namespaces that it names, and among users if it has "users".
        #[arg(long)]
        prune: bool,
    },
}

pub(crate) async fn run(
    command: DefinitionsCommand,
    builder: ClientBuilder,
    flags: &ConnectArgs,
    output: &Output,
) -> anyhow::Result<()> {
    // Only a flag restricts the command to one namespace: a variable or the context would omit definitions unnoticed.
    let only = flags.namespace_name.as_deref();
    match command {
        DefinitionsCommand::Export => export(&builder, only, output).await,
        DefinitionsCommand::Apply { file, dry_run, prune } => {
            apply_file(&builder, &file, only, ApplyOptions { dry_run, prune }, output).await
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct ApplyOptions {
    dry_run: bool,
    prune: bool,
}

async fn export(builder: &ClientBuilder, only: Option<&str>, output: &Output) -> anyhow::Result<()> {
    let is_selected = |scope: &Scope| only.is_none_or(|only| scope.namespace() == Some(only));
    let live = LiveState::load(builder, &is_selected, output).await?;
    if let Some(only) = only {
        ensure!(!live.definitions.is_empty(), "there is no namespace {only:?}; see `skein namespace list`");
    }
    let file = write::file(&live.definitions, live.has_users);
    let text = if output.is_json() { file.to_string() } else { format!("{file:#}") };
    Ok(output.line(&visible_json(&text))?)
}

async fn apply_file(
    builder: &ClientBuilder,
    path: &Path,
    only: Option<&str>,
    ApplyOptions { dry_run, prune }: ApplyOptions,
    output: &Output,
) -> anyhow::Result<()> {
    const UNCHANGED: &str = "nothing was changed";
    let (name, bytes) = import::read_bytes(path, FILE_BYTES_MAX)?;
    let file = read::file(bytes).with_context(|| format!("{UNCHANGED}: cannot use {name}"))?;
    ensure!(
        only.is_none() || file.scopes.iter().all(|scope| scope.namespace() == only),
        "{UNCHANGED}: {name} has users or other namespaces than the one given with --namespace"
    );
    let live = LiveState::load(builder, &|scope| file.scopes.contains(scope), output).await?;
    let plan = plan::plan(&file.definitions, &live, prune).context(UNCHANGED)?;
    Box::pin(apply::check(builder, &plan.steps, dry_run, output)).await.context(UNCHANGED)?;
    Box::pin(blocked_groups::check(builder, &plan.steps, &file.definitions, &live))
        .await
        .context(UNCHANGED)?;
    let shown = plan.steps.iter().try_for_each(|step| output.result(&step.value(), || step.text()));
    let count = |is_one: fn(&Step<'_>) -> bool| plan.steps.iter().filter(|step| is_one(step)).count();
    let (created, deleted) = (count(|step| step.before.is_none()), count(|step| step.after.is_none()));
    let updated = plan.steps.len() - created - deleted;
    if !dry_run {
        if plan.steps.iter().any(|step| step.may_destroy(&live)) {
            output.confirm("Apply these changes?")?;
        }
        // Apply the changes even if the output pipe is broken, since a broken pipe counts as success.
        apply::steps(builder, &plan.steps).await?;
    }
    let (unchanged, extra) = (plan.unchanged_count, plan.extra_count);
    let value = json!({
        "dry_run": dry_run,
        "created": created, "updated": updated, "deleted": deleted, "unchanged": unchanged, "not_in_file": extra,
    });
    shown.and(output.result(&value, || {
        let before = if dry_run { "dry run, nothing was changed: " } else { "" };
        let after = if extra > 0 { format!("; {extra} not in the file, for --prune") } else { String::new() };
        format!(
            "{before}{created} created, {updated} updated, {deleted} deleted, {unchanged} unchanged{after}"
        )
    }))?;
    if !dry_run && plan.steps.iter().any(Step::adds_user) {
        output.note("new users have no password; see skein user set-password, or skein user token create");
    }
    Ok(())
}
