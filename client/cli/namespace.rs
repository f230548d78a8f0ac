//! `skein namespace`: create, list, update and delete namespaces.

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use skein_client::{Client, Namespace, QueueType, Quota};

use crate::{
    output::{Output, table},
    quota::{self, QuotaArgs},
};

const CREATE_EXAMPLES: &str = "\
Examples:
  skein namespace create shop --max-queues 100 --max-stored-bytes 10GB
  skein --namespace shop queue create orders";

#[derive(Debug, Subcommand)]
pub(crate) enum NamespaceCommand {
    /// Create a namespace; one that exists is left unchanged.
    #[command(after_help = CREATE_EXAMPLES)]
    Create {
        /// Name of the namespace: up to 255 bytes, without control characters.
        name: String,
        #[command(flatten)]
        args: NamespaceArgs,
    },
    /// List the namespaces that you may use, with their settings.
    List,
    /// Change the given settings of a namespace.
    #[command(
        after_help = "Example:\n  skein namespace update shop --max-publish-rate 5000 --max-queues none"
    )]
    Update {
        /// The namespace.
        name: String,
        #[command(flatten)]
        args: NamespaceArgs,
    },
    /// Delete a namespace that has no queues or topics, and all permissions in it.
    Delete {
        /// The namespace.
        name: String,
    },
}

/// The settings of a namespace that were given as options.
#[derive(Debug, Args)]
pub(crate) struct NamespaceArgs {
    /// The type of the queues that are declared without x-queue-type: classic or quorum [default: classic]
    #[arg(long, value_name = "TYPE", value_parser = queue_type)]
    pub(crate) default_queue_type: Option<QueueType>,
    #[command(flatten)]
    pub(crate) quota: QuotaArgs,
}

pub(crate) async fn run(client: &Client, command: NamespaceCommand, output: &Output) -> anyhow::Result<()> {
    match command {
        NamespaceCommand::Create { name, args } => {
            let created = create(client, &name, &args).await?;
            output.result(&json!({ "namespace": name, "created": created }), || match created {
                true => format!("created namespace {name}"),
                false => format!("namespace {name} exists already"),
            })?;
        }
        NamespaceCommand::List => {
            let namespaces = client.list_namespaces().await?;
            output.list(&namespaces, value, || {
                let mut rows =
                    vec![["NAMESPACE", "QUEUES", "QUOTA", "DEFAULT QUEUE TYPE"].map(str::to_owned).to_vec()];
                rows.extend(namespaces.iter().map(
                    |Namespace { name, queue_count, quota, default_queue_type, .. }| {
                        let queue_type = default_queue_type.name().to_owned();
                        vec![name.clone(), queue_count.to_string(), quota::text(quota), queue_type]
                    },
                ));
                table(&rows)
            })?;
        }
        NamespaceCommand::Update { name, args } => {
            let updated = update(client, &name, &args).await?;
            output.result(&value(&updated), || format!("updated namespace {name}"))?;
        }
        NamespaceCommand::Delete { name } => {
            client.delete_namespace(&name).await?;
            let value = json!({ "namespace": name, "deleted": true });
            output.result(&value, || format!("deleted namespace {name}"))?;
        }
    }
    Ok(())
}

/// Returns whether the namespace is new.
async fn create(client: &Client, name: &str, args: &NamespaceArgs) -> anyhow::Result<bool> {
    let (namespace, created) = client.create_namespace(name, args.quota.apply_to(Quota::default())).await?;
    ensure!(
        args.quota.apply_to(namespace.quota) == namespace.quota,
        "namespace {name} exists already with another quota ({}); change it with skein namespace update",
        quota::text(&namespace.quota)
    );
    if let Some(desired) = args.default_queue_type.filter(|desired| *desired != namespace.default_queue_type)
    {
        ensure!(
            created,
            "namespace {name} exists already with the default queue type {}; change it with skein namespace update",
            namespace.default_queue_type.name()
        );
        let set = client.set_default_queue_type(name, desired).await;
        set.with_context(|| format!("namespace {name} was created, but without its default queue type"))?;
    }
    Ok(created)
}

async fn update(client: &Client, name: &str, args: &NamespaceArgs) -> anyhow::Result<Namespace> {
    let mut updated = None;
    if let Some(queue_type) = args.default_queue_type {
        updated = Some(client.set_default_queue_type(name, queue_type).await?);
    }
    if !args.quota.is_empty() {
        let known = client.list_namespaces().await?.into_iter().find(|namespace| namespace.name == name);
        let before = known.map(|namespace| namespace.quota).unwrap_or_default();
        updated = Some(client.update_namespace(name, args.quota.apply_to(before)).await?);
    }
    updated.context(
        "name a limit to change, or a default queue type; `skein namespace update --help` lists them",
    )
}

fn queue_type(text: &str) -> Result<QueueType, &'static str> {
    let known = [QueueType::Classic, QueueType::Quorum].into_iter().find(|known| known.name() == text);
    known.ok_or("use classic or quorum")
}

fn value(namespace: &Namespace) -> Value {
    let Namespace { name, queue_count, quota, default_queue_type, .. } = namespace;
    json!({
        "namespace": name, "queue_count": queue_count, "quota": quota::value(quota),
        "default_queue_type": default_queue_type.name(),
    })
}
