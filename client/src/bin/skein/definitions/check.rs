//! Finds what nodes would refuse of a definition, before anything is changed.

use skein_client::{Permission, limits};
use skein_proto::{
    arguments::{UNSUPPORTED_QUEUE_ARGUMENTS, is_supported_policy_key},
    names::RESERVED_PREFIX,
};

use super::model::{Definition, Definitions, Key, Kind};
use crate::{
    import::predict::{self, Contents, IMPLICIT_EXCHANGES},
    queue,
};

/// Checks a definition that is to be created or updated.
pub(super) fn alone(key: &Key, definition: &Definition) -> Result<(), String> {
    let is_declared =
        matches!(definition, Definition::DeclaredQueue(_) | Definition::Topic { declaration: Some(_), .. });
    if is_declared && key.name.starts_with(RESERVED_PREFIX) {
        return Err(format!("names that begin with {RESERVED_PREFIX} cannot be declared"));
    }
    match definition {
        Definition::Queue(args) => queue::limits::check(args),
        Definition::DeclaredQueue(declaration) => {
            let given = |name: &&&str| declaration.arguments.contains_key(**name);
            match UNSUPPORTED_QUEUE_ARGUMENTS.iter().find(given) {
                Some(name) => Err(format!("the argument {name} is not supported")),
                None => Contents::default().declare_queue(&key.name, declaration).map(drop),
            }
        }
        Definition::Topic { .. } if IMPLICIT_EXCHANGES.contains(&key.name.as_str()) => {
            Err("every namespace has this topic; leave it out".to_owned())
        }
        Definition::Topic { declaration: Some(declaration), .. } => {
            Contents::default().declare_topic(&key.name, declaration).map(drop)
        }
        Definition::Policy(policy) => {
            match policy.definition.keys().find(|key| !is_supported_policy_key(key)) {
                Some(key) => Err(format!("the key {key:?} is not supported")),
                None => predict::check_policy(policy),
            }
        }
        Definition::DeclaredBinding(binding) if binding.key.len() > limits::NAME_BYTES_MAX => {
            Err(format!("its key is longer than {} bytes", limits::NAME_BYTES_MAX))
        }
        Definition::Permission(permission) => patterns(permission),
        _ => Ok(()),
    }
}

/// Checks that what a definition names is among `all`, which the cluster has afterwards.
pub(super) fn references(key: &Key, definition: &Definition, all: &Definitions) -> Result<(), String> {
    if let Some(queue) = definition.queues().into_iter().find(|queue| key.scope.queue(all, queue).is_none()) {
        return Err(format!("it needs the queue {queue:?}, which the file lacks"));
    }
    let other = match definition {
        Definition::DeclaredBinding(binding) if binding.to_topic => Some(&binding.destination),
        _ => None,
    };
    let is_missing = |topic: &&String| {
        !IMPLICIT_EXCHANGES.contains(&topic.as_str()) && !all.contains_key(&key.scope.key(Kind::Topic, topic))
    };
    let own = (key.kind == Kind::Binding).then_some(&key.parent);
    if let Some(topic) = own.into_iter().chain(other).find(is_missing) {
        return Err(format!("it needs the topic {topic:?}, which the file lacks"));
    }
    let is_created_topic = matches!(definition, Definition::Topic { declaration: None, .. });
    if is_created_topic && matches!(key.scope.queue(all, &key.name), Some((_, Definition::Queue(_)))) {
        return Err("a queue has the same name".to_owned());
    }
    Ok(())
}

/// Refuses a change that cannot be made in place. Deleting and creating anew would lose messages or bindings.
pub(super) fn change(before: &Definition, after: &Definition) -> Result<(), String> {
    let (old, new) = (before.fields(), after.fields());
    let fixed = ["declared", "partitioner"].into_iter().find(|key| old.get(*key) != new.get(*key));
    let partitions = |fields: &serde_json::Map<_, _>| fields.get("partitions")?.as_u64();
    let (had, wants) = (partitions(&old), partitions(&new));
    match fixed {
        Some(key) => {
            Err(format!("{key:?} cannot be changed; delete it first, or give the new one another name"))
        }
        None if wants < had => Err("it cannot have fewer partitions".to_owned()),
        None if had.is_none() && wants.is_some() => {
            Err("it was created without partitions, and cannot get any".to_owned())
        }
        None => Ok(()),
    }
}

fn patterns(permission: &Permission) -> Result<(), String> {
    let lists = [&permission.configure, &permission.publish, &permission.consume];
    if lists.iter().all(|list| list.is_empty()) {
        return Err("it allows nothing; leave it out, and --prune removes it".to_owned());
    }
    if lists.iter().any(|list| list.len() > limits::PERMISSION_PATTERNS_MAX) {
        return Err(format!("it has more than {} patterns of one kind", limits::PERMISSION_PATTERNS_MAX));
    }
    if permission.regex { predict::check_permission(permission) } else { Ok(()) }
}
