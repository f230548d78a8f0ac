//! `skein import`: imports the definitions of another broker.

mod contents;
mod file;
mod plan;
mod report;
mod target;

use std::path::PathBuf;

use anyhow::ensure;
use clap::Subcommand;
use skein_client::ClientBuilder;
use skein_proto::names::{DEFAULT_NAMESPACE, namespace_of_vhost};

pub(crate) use self::file::{decode, read_bytes};
use self::{
    plan::{Action, Plan},
    report::Report,
    target::Target,
};
use crate::{connect::ConnectArgs, output::Output};

/// The exchanges that every namespace has.
pub(crate) const IMPLICIT_EXCHANGES: [&str; 5] =
    ["amq.direct", "amq.fanout", "amq.topic", "amq.headers", "amq.match"];

const EXAMPLES: &str = "\
Examples:
  skein import rabbitmq definitions.json --dry-run
  rabbitmqctl export_definitions - | skein import rabbitmq -
  skein import rabbitmq one-vhost.json --namespace shop

Virtual hosts become namespaces; / is the namespace default. Messages are not moved. Importing again is safe: users and
permissions that exist are left as they are. The exit status is 1 if a definition failed, and 0 if some were only
skipped.";

#[derive(Debug, Subcommand)]
pub(crate) enum ImportCommand {
    /// Import virtual hosts, users, permissions, policies, exchanges, queues and bindings from RabbitMQ.
    #[command(after_help = EXAMPLES)]
    Rabbitmq {
        /// The exported definitions of a whole broker or of one virtual host; - for stdin.
        file: PathBuf,
        /// Change nothing, and show what would happen.
        #[arg(long)]
        dry_run: bool,
    },
}

/// A definition that an import would leave out.
pub(crate) struct Omission {
    /// Its kind, in RabbitMQ's terms.
    pub(crate) kind: &'static str,
    /// Its kind, name and virtual host.
    pub(crate) subject: String,
    pub(crate) reason: String,
    /// Whether the import would fail for it, and not only skip it.
    pub(crate) fails: bool,
}

/// Returns the definitions of a whole broker that no cluster could import.
pub(crate) fn omissions(definitions: Vec<u8>) -> anyhow::Result<Vec<Omission>> {
    let plan = Plan::new(file::parse(definitions)?, DEFAULT_NAMESPACE);
    let steps = plan.cluster.into_iter().chain(plan.namespaces.into_values().flatten());
    let omitted = steps.filter_map(|step| {
        let (Action::Skip(reason) | Action::Fail(reason)) = &step.action else { return None };
        let fails = matches!(step.action, Action::Fail(_));
        Some(Omission { kind: step.kind, subject: step.subject(), reason: reason.clone(), fails })
    });
    Ok(omitted.collect())
}

pub(crate) async fn run(
    ImportCommand::Rabbitmq { file, dry_run }: ImportCommand,
    builder: ClientBuilder,
    chosen: Option<String>,
    flags: &ConnectArgs,
    output: &Output,
) -> anyhow::Result<()> {
    let definitions = file::read(&file)?;
    let original = definitions.original_vhost_name.as_deref();
    let home = chosen.as_deref().or(original).map_or(DEFAULT_NAMESPACE, namespace_of_vhost).to_owned();
    let plan = Plan::new(definitions, &home);
    if let Some(other) = plan.namespaces.keys().find(|namespace| **namespace != home) {
        ensure!(
            flags.namespace_name.is_none(),
            "--namespace is for the export of one virtual host, and this file names its own, such as {other:?}"
        );
    }
    let mut report = Report::new(output, dry_run);
    let target = Target::connect(builder, dry_run).await?;
    let imported = Box::pin(target.import(&plan, &mut report)).await;
    report.finish(imported)
}
