//! `skein namespace`: create, list, update and delete namespaces.

use anyhow::ensure;
use clap::Subcommand;
use serde_json::{Value, json};
use skein_client::{Client, Namespace, Quota};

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
        quota: QuotaArgs,
    },
    /// List the namespaces that you may use, with their quotas.
    List,
    /// Change the given limits of a namespace.
    #[command(
        after_help = "Example:\n  skein namespace update shop --max-publish-rate 5000 --max-queues none"
    )]
    Update {
        /// The namespace.
        name: String,
        #[command(flatten)]
        quota: QuotaArgs,
    },
    /// Delete a namespace that has no queues or topics, and all permissions in it.
    Delete {
        /// The namespace.
        name: String,
    },
}

pub(crate) async fn run(client: &Client, command: NamespaceCommand, output: &Output) -> anyhow::Result<()> {
    match command {
        NamespaceCommand::Create { name, quota } => {
            let (namespace, created) =
                client.create_namespace(&name, quota.apply_to(Quota::default())).await?;
            ensure!(
                quota.apply_to(namespace.quota) == namespace.quota,
                "namespace {name} exists already with another quota ({}); change it with skein namespace update",
                quota::text(&namespace.quota)
            );
            output.result(&json!({ "namespace": name, "created": created }), || match created {
                true => format!("created namespace {name}"),
                false => format!("namespace {name} exists already"),
            })?;
        }
        NamespaceCommand::List => {
            let namespaces = client.list_namespaces().await?;
            output.list(&namespaces, value, || {
                let mut rows = vec![["NAMESPACE", "QUEUES", "QUOTA"].map(str::to_owned).to_vec()];
                rows.extend(namespaces.iter().map(|Namespace { name, queue_count, quota, .. }| {
                    vec![name.clone(), queue_count.to_string(), quota::text(quota)]
                }));
                table(&rows)
            })?;
        }
        NamespaceCommand::Update { name, quota } => {
            ensure!(!quota.is_empty(), "name a limit to change; `skein namespace update --help` lists them");
            let known = client.list_namespaces().await?.into_iter().find(|namespace| namespace.name == name);
            let before = known.map(|namespace| namespace.quota).unwrap_or_default();
            let updated = client.update_namespace(&name, quota.apply_to(before)).await?;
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

fn value(namespace: &Namespace) -> Value {
    let Namespace { name, queue_count, quota, .. } = namespace;
    json!({ "namespace": name, "queue_count": queue_count, "quota": quota::value(quota) })
}
