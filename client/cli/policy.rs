//! `skein policy`: set, list and delete the policies of a namespace.

use anyhow::ensure;
use clap::Subcommand;
use serde_json::{Value, json};
use skein_client::{Arguments, Client, Policy};

use crate::{
    arguments,
    output::{Output, table},
};

const SET_EXAMPLES: &str = r#"Examples:
  skein policy set dead-letters '^orders\.' '{"dead-letter-exchange":"dead"}' --apply-to queues
  skein policy set short '' '{"max-length":1000,"overflow":"reject-publish"}' --priority 5

Policies apply to declared queues and topics, not to those made with `create`."#;

/// The possible targets of a policy.
const APPLY_TO: [&str; 6] = ["all", "queues", "classic_queues", "quorum_queues", "streams", "exchanges"];

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Create or replace a policy, and apply it.
    #[command(after_help = SET_EXAMPLES)]
    Set {
        /// The policy.
        name: String,
        /// A regular expression, which may match any part of a name.
        pattern: String,
        /// RabbitMQ's policy keys, as a JSON object.
        #[arg(value_parser = definition)]
        definition: Arguments,
        /// What the policy applies to.
        #[arg(long, value_name = "KIND", default_value = "all", value_parser = APPLY_TO)]
        apply_to: String,
        /// Of several policies that match, the one with the highest priority applies.
        #[arg(long, default_value_t = 0)]
        priority: i32,
    },
    /// List policies.
    List,
    /// Delete a policy, and revert its settings.
    Delete {
        /// The policy.
        name: String,
    },
}

/// Whether setting a policy may delete messages: it limits queues, or may displace a policy that protects them.
pub(crate) fn may_delete<'a>(
    apply_to: &str,
    definition: &Arguments,
    existing: impl IntoIterator<Item = &'a Policy>,
) -> bool {
    const LIMITING: [&str; 6] =
        ["message-ttl", "expires", "max-length", "max-length-bytes", "overflow", "delivery-limit"];
    const PROTECTING: [&str; 3] = ["overflow", "dead-letter-exchange", "dead-letter-strategy"];
    let has_any =
        |definition: &Arguments, keys: &[&str]| keys.iter().any(|key| definition.contains_key(*key));
    (apply_to != "exchanges" && has_any(definition, &LIMITING))
        || existing.into_iter().any(|policy| has_any(&policy.definition, &PROTECTING))
}

pub(crate) async fn run(client: &Client, command: PolicyCommand, output: &Output) -> anyhow::Result<()> {
    match command {
        PolicyCommand::Set { name, pattern, definition, apply_to, priority } => {
            let mut policy = Policy::new(name, pattern);
            (policy.definition, policy.apply_to, policy.priority) = (definition, apply_to, priority);
            client.set_policy(policy.clone()).await?;
            output.result(&value(&policy), || format!("set policy {}", policy.name))?;
        }
        PolicyCommand::List => {
            let policies = client.list_policies().await?;
            output.list(&policies, value, || policy_table(&policies))?;
        }
        PolicyCommand::Delete { name } => {
            ensure!(
                client.delete_policy(&name).await?,
                "there is no policy {name:?}; see `skein policy list`"
            );
            output
                .result(&json!({ "policy": name, "deleted": true }), || format!("deleted policy {name}"))?;
        }
    }
    Ok(())
}

fn definition(text: &str) -> Result<Arguments, String> {
    match serde_json::from_str(text) {
        Ok(object) => Ok(arguments::from_json(&object)),
        Err(error) => Err(format!(r#"{error}; write a JSON object, such as '{{"message-ttl":60000}}'"#)),
    }
}

fn value(Policy { name, pattern, apply_to, priority, definition, .. }: &Policy) -> Value {
    let definition = arguments::to_json(definition);
    json!({ "policy": name, "pattern": pattern, "apply_to": apply_to, "priority": priority, "definition": definition })
}

fn policy_table(policies: &[Policy]) -> String {
    let mut rows =
        vec![["POLICY", "PATTERN", "APPLIES TO", "PRIORITY", "DEFINITION"].map(str::to_owned).to_vec()];
    rows.extend(policies.iter().map(|Policy { name, pattern, apply_to, priority, definition, .. }| {
        let definition = arguments::to_json(definition).to_string();
        vec![name.clone(), pattern.clone(), apply_to.clone(), priority.to_string(), definition]
    }));
    table(&rows)
}
