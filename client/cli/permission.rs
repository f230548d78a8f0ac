//! `skein permission`: set, list and clear what users may do in a namespace.

use clap::{ArgGroup, Subcommand};
use serde_json::{Value, json};
use skein_client::{Client, Permission};

use crate::{
    output::{Output, table},
    text::shell_word,
};

const SET_EXAMPLES: &str = "\
Examples:
  skein permission set billing --publish 'invoices.*' --consume orders
  skein permission set ann --namespace shop --configure '*' --publish '*' --consume '*'
  skein permission set worker --regex --configure '^celery' --publish '.*' --consume '^(celery|tasks)'

In a pattern, * stands for any text. Each option may be repeated. What is not given is taken away.";

#[derive(Debug, Subcommand)]
pub(crate) enum PermissionCommand {
    /// Replace a user's permissions in one namespace.
    #[command(after_help = SET_EXAMPLES, group = ArgGroup::new("patterns").required(true).multiple(true))]
    Set {
        /// The user.
        user: String,
        /// Queues and topics that the user may create, change, purge and delete.
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        configure: Vec<String>,
        /// Queues and topics that the user may publish to.
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        publish: Vec<String>,
        /// Queues that the user may consume from and browse, and topics that it may bind them to.
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        consume: Vec<String>,
        /// The patterns are regular expressions, which may match any part of a name, as in RabbitMQ.
        #[arg(long)]
        regex: bool,
    },
    /// List permissions in all namespaces, or in the one given with --namespace.
    List {
        /// Only those of this user.
        user: Option<String>,
    },
    /// Remove a user's permissions in one namespace.
    #[command(after_help = "Example:\n  skein permission clear billing --namespace shop")]
    Clear {
        /// The user.
        user: String,
    },
}

/// The namespace that a command is about.
pub(crate) struct Scope<'a> {
    pub(crate) namespace: &'a str,
    /// Whether a flag names it, and not just a variable or the context.
    pub(crate) is_flag: bool,
}

pub(crate) async fn run(
    client: &Client,
    command: PermissionCommand,
    Scope { namespace, is_flag }: Scope<'_>,
    output: &Output,
) -> anyhow::Result<()> {
    match command {
        PermissionCommand::Set { user, configure, publish, consume, regex } => {
            let permission = Permission::new(namespace)
                .configure(configure)
                .publish(publish)
                .consume(consume)
                .regex(regex);
            client.set_permission(&user, permission.clone()).await?;
            output.result(&value(&user, &permission), || permission_table(&[(&user, &permission)]))?;
        }
        PermissionCommand::List { user } => {
            let users = match user {
                Some(user) => vec![client.get_user(&user).await?],
                None => client.list_users().await?,
            };
            let all =
                users.iter().flat_map(|user| user.permissions.iter().map(|of| (user.name.as_str(), of)));
            let listed: Vec<_> = all.filter(|(_, of)| !is_flag || of.namespace == namespace).collect();
            output.list(
                &listed,
                |(user, permission)| value(user, permission),
                || permission_table(&listed),
            )?;
        }
        PermissionCommand::Clear { user } => {
            client.set_permission(&user, Permission::new(namespace)).await?;
            let value = json!({ "user": user, "namespace": namespace, "cleared": true });
            output.result(&value, || format!("{user} has no permissions in namespace {namespace}"))?;
        }
    }
    Ok(())
}

pub(crate) fn value(
    user: &str,
    Permission { namespace, configure, publish, consume, regex, .. }: &Permission,
) -> Value {
    let mut value = json!({
        "user": user, "namespace": namespace, "configure": configure, "publish": publish, "consume": consume
    });
    if *regex {
        value["regex"] = json!(true);
    }
    value
}

/// Formats one row for each user and namespace. Patterns are quoted, since they may contain spaces.
pub(crate) fn permission_table(permissions: &[(&str, &Permission)]) -> String {
    let patterns = |patterns: &[String], regex: bool| {
        let words = patterns.iter().map(|pattern| shell_word(pattern)).collect::<Vec<_>>().join(" ");
        match patterns {
            [] => "(none)".to_owned(),
            _ if regex => format!("(regex) {words}"),
            _ => words,
        }
    };
    let mut rows = vec![["USER", "NAMESPACE", "CONFIGURE", "PUBLISH", "CONSUME"].map(str::to_owned).to_vec()];
    rows.extend(permissions.iter().map(
        |(user, Permission { namespace, configure, publish, consume, regex, .. })| {
            vec![
                (*user).to_owned(),
                namespace.clone(),
                patterns(configure, *regex),
                patterns(publish, *regex),
                patterns(consume, *regex),
            ]
        },
    ));
    table(&rows)
}
