//! Finds the errors in a file that a node cannot detect from individual calls, before anything is changed.

use std::collections::{BTreeMap, BTreeSet};

use skein_client::{Argument, Permission, QueueDeclaration, QueueType, limits};

use super::{
    live::LiveState,
    model::{Definition, Definitions, Key, Kind, QUEUE_TYPE, given_type},
};
use crate::{import::IMPLICIT_EXCHANGES, queue};

/// Checks a definition that is to be created or updated.
pub(super) fn alone(key: &Key, definition: &Definition) -> Result<(), String> {
    match definition {
        // A node's error would use wire field names and milliseconds, not the file's names and units.
        Definition::Queue(args) => queue::limits::check(args),
        Definition::Topic { .. } if IMPLICIT_EXCHANGES.contains(&key.name.as_str()) => {
            Err("every namespace has this topic; leave it out".to_owned())
        }
        Definition::Permission(Permission { configure, publish, consume, .. })
            if configure.is_empty() && publish.is_empty() && consume.is_empty() =>
        {
            Err("it allows nothing; leave it out, and --prune removes it".to_owned())
        }
        _ => Ok(()),
    }
}

/// Finds the queues that would have too many groups. Those that are pruned count, since they are deleted last.
pub(super) fn group_counts(desired: &Definitions, live: &Definitions) -> Vec<(Key, String)> {
    let groups: BTreeSet<_> =
        desired.keys().chain(live.keys()).filter(|key| key.kind == Kind::Group).collect();
    let mut counts = BTreeMap::<Key, usize>::new();
    for group in groups {
        *counts.entry(group.scope.key(Kind::Queue, &group.parent)).or_default() += 1;
    }
    let max = limits::QUEUE_GROUPS_MAX;
    let excessive = counts.into_iter().filter(|(_, count)| *count > max);
    excessive
        .map(|(queue, count)| (queue, format!("it would have {count} groups; {max} is the most")))
        .collect()
}

/// Whether an existing definition satisfies the file's. A declaration without a type matches a queue of the namespace's
/// `default` type. It also matches a classic queue, which may predate the default, or be unable to have another type.
pub(super) fn is_met(has: &Definition, desired: &Definition, default: QueueType) -> bool {
    let (Definition::DeclaredQueue(has), Definition::DeclaredQueue(desired)) = (has, desired) else {
        return has.fields() == desired.fields();
    };
    let without_type = |declaration: &QueueDeclaration| {
        let mut rest = declaration.clone();
        rest.arguments.remove(QUEUE_TYPE);
        Definition::DeclaredQueue(rest).fields()
    };
    let [classic, default] = [QueueType::Classic, default].map(|known| Argument::from(known.name()));
    let has_type = given_type(has).unwrap_or(&classic);
    let is_of_type = match given_type(desired) {
        Some(desired) => desired == has_type,
        None => [&classic, &default].contains(&has_type),
    };
    is_of_type && without_type(has) == without_type(desired)
}

/// Checks that the queues and topics that a definition refers to are in `all`, the cluster's definitions after the
/// change.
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

/// Returns the JWT subjects of the file that cannot be set, each with the reason. One cannot move to another user in a
/// single run, since users are changed at the same time.
pub(super) fn jwt_subjects<'a>(desired: &'a Definitions, live: &LiveState) -> Vec<(&'a Key, String)> {
    let mut holders: BTreeMap<&String, &String> = BTreeMap::new();
    for (key, definition) in &live.definitions {
        let Definition::JwtSubjects(subjects) = definition else { continue };
        holders.extend(subjects.iter().map(|subject| (subject, &key.name)));
    }
    let mut faults = Vec::new();
    for (key, definition) in desired {
        let Definition::JwtSubjects(subjects) = definition else { continue };
        if live.has_users && !live.has_jwt_subjects {
            faults.push((key, "they need feature level 7".to_owned()));
        }
        for subject in subjects {
            let holder = *holders.entry(subject).or_insert(&key.name);
            if *holder != key.name {
                faults.push((key, format!("user {holder:?} has {subject:?}; take it away there first")));
            }
        }
    }
    faults
}

/// Whether a change of a user's JWT subjects removes one. Until they are set, the only subject is the user's name.
pub(super) fn takes_a_subject(key: &Key, before: Option<&Definition>, after: Option<&Definition>) -> bool {
    let Some(Definition::JwtSubjects(after)) = after else { return true };
    match before {
        Some(Definition::JwtSubjects(before)) => !before.is_subset(after),
        _ => !after.contains(&key.name),
    }
}
