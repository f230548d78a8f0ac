//! The limits of virtual hosts and users, which are quotas.

use serde_json::{Map, Value, json};
use skein_proto::{
    names,
    schema::node::{ListNamespacesRequest, Quota, UpdateNamespaceRequest, UpdateUserRequest},
};

use super::{Answer, Outcome, fields::Fields, reads::Caller, refusal::Refusal, users, vhosts};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Holder {
    Vhost,
    User,
}

impl Holder {
    pub(super) fn describe(self, quota: Quota) -> Map<String, Value> {
        let queues = if self == Self::Vhost { quota.queues } else { 0 };
        let limits = [("max-connections", quota.connections), ("max-queues", queues)].into_iter();
        limits.filter(|(_, value)| *value > 0).map(|(name, value)| (name.to_owned(), value.into())).collect()
    }

    /// Returns a quota with these limits changed. A negative value lifts its limit.
    pub(super) fn with_limits(self, mut quota: Quota, limits: Fields<'_>) -> Result<Quota, Refusal> {
        let names = match limits.0 {
            Value::Object(limits) => limits.keys(),
            Value::Null => return Ok(quota),
            Value::Array(none) if none.is_empty() => return Ok(quota),
            _ => return Err(Refusal::invalid("the limits must be an object")),
        };
        for limit in names {
            // A quota of 0 would allow everything.
            let value = limits.integer::<i64>(limit)?.filter(|value| *value != 0);
            let value = value.ok_or_else(|| Refusal::invalid("give a value other than 0"))?;
            let value = u64::try_from(value).unwrap_or(0);
            match (self, limit.as_str()) {
                (_, "max-connections") => quota.connections = value,
                (Self::Vhost, "max-queues") => quota.queues = value,
                _ if value == 0 => {}
                _ => return Err(Refusal::unsupported(limit)),
            }
        }
        Ok(quota)
    }
}

pub(super) async fn list(
    caller: &Caller<'_>,
    holder: Holder,
    name: Option<&str>,
) -> Result<Vec<Value>, Refusal> {
    let key = if holder == Holder::User { "user" } else { "vhost" };
    let all =
        quotas(caller, holder, name).await?.into_iter().map(|(name, quota)| (name, holder.describe(quota)));
    Ok(all
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| json!({ key: name, "value": value }))
        .collect())
}

pub(super) async fn set(
    caller: &Caller<'_>,
    holder: Holder,
    name: &str,
    limit: &str,
    value: Option<i64>,
) -> Outcome {
    set_all(caller, holder, name, Fields(&json!({ limit: value }))).await
}

pub(super) async fn set_all(caller: &Caller<'_>, holder: Holder, name: &str, limits: Fields<'_>) -> Outcome {
    let (name, old) = quotas(caller, holder, Some(name)).await?.pop().ok_or_else(Refusal::not_found)?;
    let quota = Some(holder.with_limits(old, limits)?);
    if holder == Holder::User {
        caller
            .service
            .native()
            .update_user(&caller.context, UpdateUserRequest { name, role: None, quota })
            .await?;
    } else {
        let request = UpdateNamespaceRequest { name: vhosts::namespace(&name)?, quota };
        caller.service.native().update_namespace(&caller.context, request).await?;
    }
    Ok(Answer::Done)
}

async fn quotas(
    caller: &Caller<'_>,
    holder: Holder,
    name: Option<&str>,
) -> Result<Vec<(String, Quota)>, Refusal> {
    if holder == Holder::User {
        let users = users::find(caller, name).await?.into_iter();
        return Ok(users.map(|user| (user.name, user.quota.unwrap_or_default())).collect());
    }
    let all =
        caller.service.native().list_namespaces(&caller.context, ListNamespacesRequest {}).await?.namespaces;
    let all = all.iter().map(|each| (names::vhost(&each.name).to_owned(), each.quota.unwrap_or_default()));
    Ok(all.filter(|(vhost, _)| name.is_none_or(|name| name == vhost)).collect())
}
