//! Permissions, as one regular expression for each action.

use serde_json::{Value, json};
use skein_node_service::regex::Regex;
use skein_proto::{
    names,
    schema::node::{Permission, SetPermissionRequest},
};

use super::{Answer, Outcome, fields::Fields, reads::Caller, refusal::Refusal, users, vhosts};

pub(super) async fn list(
    caller: &Caller<'_>,
    vhost: Option<&str>,
    user: Option<&str>,
) -> Result<Vec<Value>, Refusal> {
    let (found, mut listed) = (users::find(caller, user).await?, Vec::new());
    if user.is_some() && found.is_empty() {
        return Err(Refusal::not_found());
    }
    for user in found {
        for Permission { namespace, configure, publish, consume, regex } in user.permissions {
            if vhost.is_none_or(|vhost| vhost == names::vhost(&namespace)) {
                let [configure, mut write, read] =
                    [configure, publish, consume].map(|all| expression(&all, regex));
                // An expression for the default exchange allows all queues, which only the pattern `*` does.
                let widens = |all: Regex| all.is_match("amq.default") && !all.is_match("*");
                if !regex && Regex::new(&write).map_or(true, widens) {
                    write = format!(r"^(?!amq\.default$)(?:{write})");
                }
                listed.push(json!({
                    "user": user.name, "vhost": names::vhost(&namespace),
                    "configure": configure, "write": write, "read": read,
                }));
                tokio::task::consume_budget().await;
            }
        }
    }
    Ok(listed)
}

pub(super) async fn put(caller: &Caller<'_>, vhost: &str, user: &str, body: Fields<'_>) -> Outcome {
    // An empty expression would match every name. In RabbitMQ, it matches none.
    let patterns = |action| {
        body.required(action).map(|text| Vec::from_iter((!text.is_empty()).then(|| text.to_owned())))
    };
    let permission = Permission {
        namespace: vhosts::namespace(vhost)?,
        configure: patterns("configure")?,
        publish: patterns("write")?,
        consume: patterns("read")?,
        regex: true,
    };
    match replace(caller, user, permission).await {
        Err(refusal) if refusal == Refusal::not_found() => Err(Refusal::invalid("vhost_or_user_not_found")),
        had_one => Ok(Answer::put(!had_one?)),
    }
}

pub(super) async fn delete(caller: &Caller<'_>, vhost: &str, user: &str) -> Outcome {
    let none = Permission { namespace: vhosts::namespace(vhost)?, ..Permission::default() };
    Answer::deleted(replace(caller, user, none).await?)
}

/// Returns whether the user had a permission in that namespace.
async fn replace(caller: &Caller<'_>, user: &str, new: Permission) -> Result<bool, Refusal> {
    let old = list(caller, Some(names::vhost(&new.namespace)), Some(user)).await?;
    let request = SetPermissionRequest { user: user.to_owned(), permission: Some(new) };
    caller.service.native().set_permission(&caller.context, request).await?;
    Ok(!old.is_empty())
}

/// Returns an expression that matches the same names as the patterns.
fn expression(patterns: &[String], are_regex: bool) -> String {
    let escaped = |character| match character {
        '*' => ".*".to_owned(),
        _ if r"\.+?()|[]{}^$".contains(character) => format!(r"\{character}"),
        _ => character.to_string(),
    };
    let alternatives = patterns.iter().map(|pattern| match (are_regex, patterns.len()) {
        (true, 1) => pattern.clone(),
        (true, _) => format!("(?:{pattern})"),
        (false, _) => format!("^{}$", pattern.chars().map(escaped).collect::<String>()),
    });
    alternatives.collect::<Vec<_>>().join("|")
}
