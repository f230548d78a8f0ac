//! `skein acl`: list, add and remove the ACLs of a namespace.

use anyhow::ensure;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use skein_client::Client;
use skein_proto::broker::{Acl, AclOperation, AclResource};

use crate::output::{Output, titled};

const EXAMPLES: &str = "\
Examples:
  skein acl add deny billing write queue audit
  skein acl add allow billing read group billing- --prefix

A denial holds in every protocol. An ACL that allows counts only for Kafka clients; for others, see skein permission.";

const OPERATION: &str = "ACL_OPERATION_";
const RESOURCE: &str = "ACL_RESOURCE_";

#[derive(Debug, Subcommand)]
pub(crate) enum AclCommand {
    /// List the ACLs of the namespace.
    List,
    /// Add an ACL, unless it exists.
    #[command(after_help = EXAMPLES)]
    Add(AclArgs),
    /// Remove an ACL.
    Remove(AclArgs),
}

#[derive(Debug, Args)]
pub(crate) struct AclArgs {
    /// Whether it allows or denies.
    #[arg(value_parser = ["allow", "deny"])]
    effect: String,
    /// A user, a certificate's subject such as CN=billing,O=Shop, * for every client, or ANONYMOUS.
    #[arg(value_name = "USER")]
    principal: String,
    /// One of all, read, write, create, delete, alter, describe, describe-configs and alter-configs.
    #[arg(value_parser = |word: &str| parse(OPERATION, word, AclOperation::from_str_name))]
    operation: AclOperation,
    /// One of queue, group, transactional-id and cluster.
    #[arg(value_parser = |word: &str| parse(RESOURCE, word, AclResource::from_str_name))]
    resource: AclResource,
    /// The resource's name, or * for all. The cluster's is kafka-cluster.
    name: String,
    /// Apply it to all names that begin with NAME.
    #[arg(long)]
    prefix: bool,
    /// Apply it only to clients with this IP address.
    #[arg(long, default_value = "*")]
    host: String,
}

pub(crate) async fn run(client: &Client, command: AclCommand, output: &Output) -> anyhow::Result<()> {
    match command {
        AclCommand::List => {
            let acls = client.list_acls().await?;
            let titles = ["EFFECT", "USER", "OPERATION", "RESOURCE", "NAME", "MATCH", "HOST"];
            output.list(&acls, value, || titled(&titles, acls.iter().map(|acl| columns(acl).to_vec())))?;
        }
        AclCommand::Add(args) => {
            let acls = [args.into()];
            let text = if client.change_acls(&acls, &[]).await? { "added the ACL" } else { "the ACL exists" };
            output.result(&value(&acls[0]), || text.to_owned())?;
        }
        AclCommand::Remove(args) => {
            let acls = [args.into()];
            ensure!(client.change_acls(&[], &acls).await?, "there is no such ACL; see `skein acl list`");
            output.result(&value(&acls[0]), || "removed the ACL".to_owned())?;
        }
    }
    Ok(())
}

impl From<AclArgs> for Acl {
    fn from(args: AclArgs) -> Self {
        let AclArgs { effect, principal: user, operation, resource, name, prefix, host } = args;
        let (operation, resource) = (operation.into(), resource.into());
        Self { user, resource, name, prefix, operation, host, deny: effect == "deny" }
    }
}

fn value(acl: &Acl) -> Value {
    let [effect, user, operation, resource, name, _, host] = columns(acl);
    json!({
        "effect": effect,
        "user": user,
        "operation": operation,
        "resource": resource,
        "name": name,
        "prefix": acl.prefix,
        "host": host,
    })
}

fn columns(acl: &Acl) -> [String; 7] {
    let word = |kind, name: &str| name.trim_start_matches(kind).to_lowercase().replace('_', "-");
    [
        if acl.deny { "deny" } else { "allow" }.to_owned(),
        acl.user.clone(),
        word(OPERATION, acl.operation().as_str_name()),
        word(RESOURCE, acl.resource().as_str_name()),
        acl.name.clone(),
        if acl.prefix { "prefix" } else { "literal" }.to_owned(),
        acl.host.clone(),
    ]
}

fn parse<T>(kind: &str, word: &str, by_name: fn(&str) -> Option<T>) -> Result<T, &'static str> {
    by_name(&format!("{kind}{}", word.to_uppercase().replace('-', "_")))
        .ok_or("see --help for the possible values")
}
