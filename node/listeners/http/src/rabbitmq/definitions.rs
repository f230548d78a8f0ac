//! Exports definitions, and imports them with the writes of their own routes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use skein_proto::{
    names::{self, RESERVED_PREFIX},
    schema::node::ListBindingsRequest,
};

use super::{
    Answer, Outcome, bindings,
    fields::Fields,
    limits::{self, Holder},
    objects, permissions,
    reads::Caller,
    refusal::Refusal,
    topology,
    users::{self, GUEST},
    vhosts,
};

/// In the order of an import. The definitions of one virtual host lack the first three.
const SECTIONS: [&str; 8] =
    ["vhosts", "users", "permissions", "parameters", "policies", "exchanges", "queues", "bindings"];

/// The largest export: some hundred thousand definitions.
const EXPORT_BYTES_MAX: usize = 64 << 20;

/// The JSON of each section's items, which takes far less memory than their values would.
struct Export {
    is_of_vhost: bool,
    sections: BTreeMap<&'static str, String>,
}

pub(super) async fn export(caller: &Caller<'_>, only: Option<&str>) -> Result<String, Refusal> {
    let sections = sections(only).iter().map(|name| (*name, String::new())).collect();
    let (mut export, mut head) = (Export { is_of_vhost: only.is_some(), sections }, objects::versions());
    head["rabbit_version"] = head["rabbitmq_version"].clone();
    // Only administrators may list users. Others would get a part of the definitions, and take it for the whole.
    let users = users::list(caller, false).await?;
    if let Some(vhost) = only {
        head["original_vhost_name"] = json!(vhost);
        head["metadata"] = vhosts::get(caller, vhost).await?["metadata"].take();
    } else {
        head["global_parameters"] = json!([{ "name": "cluster_name", "value": caller.state.api.cluster_id }]);
        head["topic_permissions"] = json!([]);
        export.add("users", users)?;
        export.add("vhosts", vhosts::list(caller).await?)?;
        export.add("permissions", permissions::list(caller, None, None).await?)?;
    }
    for mut limits in limits::list(caller, Holder::Vhost, only).await? {
        (limits["component"], limits["name"]) = (json!("vhost-limits"), json!("limits"));
        export.add("parameters", [limits])?;
    }
    for context in &caller.contexts(only).await? {
        let (vhost, mut left_out) = (names::vhost(&context.namespace), BTreeSet::new());
        let policies = caller.policies_in(context).await?;
        export.add("policies", policies.iter().map(|policy| objects::policy(vhost, policy)))?;
        for (name, declaration) in caller.exchanges_in(context).await? {
            export.add(
                "exchanges",
                (!objects::is_implicit(&name)).then(|| objects::exchange(vhost, &name, &declaration)),
            )?;
        }
        let mut after = Some(String::new());
        while let Some(page) = caller.next_queues(context, &mut after).await? {
            for queue in page {
                match &queue.declaration {
                    Some(declared) if !declared.exclusive => {
                        export.add("queues", [objects::declared_queue(vhost, &queue)])?;
                    }
                    _ => drop(left_out.insert(queue.name)),
                }
            }
        }
        let mut next = Some(ListBindingsRequest::default());
        while let Some(page) = caller.next_bindings(context, &mut next).await? {
            let lasting = page.iter().filter(|each| each.to_topic || !left_out.contains(&each.destination));
            export.add("bindings", lasting.map(|binding| objects::binding(vhost, binding)))?;
        }
    }
    let mut text = head.to_string();
    text.pop();
    text.extend(export.sections.into_iter().map(|(name, items)| format!(",\"{name}\":[{items}]")));
    Ok(text + "}")
}

/// Stops at the first definition that fails, as RabbitMQ does.
pub(super) async fn import(caller: &Caller<'_>, only: Option<&str>, file: Fields<'_>) -> Outcome {
    let has_parameters = file.list("parameters")?.iter().any(|each| each["component"] != "vhost-limits");
    if has_parameters || !file.list("topic_permissions")?.is_empty() {
        return Err(Refusal::invalid(
            "nothing was imported: Skein has no topic permissions, operator policies, shovels or federation; remove \
             them, or use skein import rabbitmq, which skips them",
        ));
    }
    let skips_guest = file
        .list("users")?
        .iter()
        .any(|user| user["name"] == GUEST && users::is_default_guest(GUEST, Fields(user)));
    if only.is_none() {
        let named =
            file.list("users")?.iter().filter_map(|user| Some((user["name"].as_str()?, Fields(user))));
        users::refuse_redacted(caller, named.collect()).await?;
    }
    let mut steps = Vec::new();
    for &section in sections(only) {
        for (index, item) in file.list(section)?.iter().enumerate() {
            if !(skips_guest && item[if section == "users" { "name" } else { "user" }] == GUEST) {
                steps.push((section, index, item));
            }
        }
    }
    // The caller's own definition may end its login.
    let own = caller.context.principal.user().map(|name| &**name);
    steps.sort_by_key(|(section, _, item)| *section == "users" && item["name"].as_str() == own);
    for (section, index, item) in steps {
        let defined = Box::pin(define(caller, only, section, Fields(item))).await;
        defined.map_err(|refusal| refusal.within(&format!("{section}[{index}]")))?;
    }
    Ok(Answer::Done)
}

async fn define(caller: &Caller<'_>, only: Option<&str>, section: &str, item: Fields<'_>) -> Outcome {
    let (vhost, name) = (only.map_or_else(|| item.required("vhost"), Ok), item.required("name"));
    // The broker has named these, and their applications will declare others.
    let is_temporary = |queue: &str| queue.starts_with(RESERVED_PREFIX);
    match section {
        "vhosts" => vhosts::put(caller, name?, item).await,
        "users" => users::put(caller, name?, item).await,
        "permissions" => permissions::put(caller, vhost?, item.required("user")?, item).await,
        "parameters" => limits::set_all(caller, Holder::Vhost, vhost?, item.object("value")).await,
        "policies" => topology::put_policy(caller, vhost?, name?, item).await,
        "exchanges" | "queues" if name.as_ref().is_ok_and(|name| name.is_empty() || is_temporary(name)) => {
            Ok(Answer::Done)
        }
        "exchanges" => topology::put_exchange(caller, vhost?, name?, item).await,
        "queues" => topology::put_queue(caller, vhost?, name?, item).await,
        _ => {
            let (from, to) = (item.required("source")?, item.required("destination")?);
            match item.required("destination_type")? {
                "queue" if from.is_empty() || is_temporary(to) => Ok(Answer::Done),
                kind @ ("queue" | "exchange") => {
                    bindings::create(caller, vhost?, from, (&kind[..1], to), item).await
                }
                _ => Err(Refusal::invalid("destination_type must be queue or exchange")),
            }
        }
    }
}

fn sections(only: Option<&str>) -> &'static [&'static str] {
    if only.is_some() { &SECTIONS[3..] } else { &SECTIONS }
}

impl Export {
    fn add(&mut self, section: &'static str, items: impl IntoIterator<Item = Value>) -> Result<(), Refusal> {
        let text = self.sections.entry(section).or_default();
        for mut item in items {
            if let Some(fields) = item.as_object_mut() {
                fields.retain(|name, _| name != "cluster_state" && !(self.is_of_vhost && name == "vhost"));
            }
            text.extend([if text.is_empty() { "" } else { "," }, &item.to_string()]);
        }
        if self.sections.values().map(String::len).sum::<usize>() > EXPORT_BYTES_MAX {
            return Err(Refusal::invalid("the definitions are too large; export one virtual host at a time"));
        }
        Ok(())
    }
}
