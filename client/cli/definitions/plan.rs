//! Compares a file with a cluster, and orders the steps between them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use serde_json::{Value, json};
use skein_client::Role;

use super::{
    check,
    json::short,
    live::LiveState,
    model::{Definition, Definitions, Key, Kind, Scope, default_type},
};
use crate::{policy, text::visible};

/// How many steps are in flight at a time. They share the catalog's fsyncs.
pub(super) const AT_ONCE: usize = 16;

/// How many faults of a file one error names.
const FAULTS_SHOWN_MAX: usize = 5;

#[derive(Debug, Default)]
pub(super) struct Plan<'a> {
    pub(super) steps: Vec<Step<'a>>,
    pub(super) unchanged_count: usize,
    /// How many definitions stay although the file lacks them.
    pub(super) extra_count: usize,
}

/// Creates, updates or deletes one definition.
#[derive(Debug)]
pub(super) struct Step<'a> {
    pub(super) key: &'a Key,
    pub(super) before: Option<&'a Definition>,
    pub(super) after: Option<&'a Definition>,
    /// Orders the steps of one kind; those of equal rank do not depend on each other.
    pub(super) rank: usize,
    /// The number of messages in a queue that is to be deleted.
    message_count: Option<u64>,
}

/// `live` must have only the namespaces that the file is about, and users only if it is about those.
pub(super) fn plan<'a>(
    desired: &'a Definitions,
    live: &'a LiveState,
    prune: bool,
) -> anyhow::Result<Plan<'a>> {
    let mut afterwards = desired.clone();
    if !prune {
        for (key, definition) in live.definitions.iter().filter(|(key, _)| !desired.contains_key(*key)) {
            afterwards.insert(key.clone(), definition.clone());
        }
    }
    let (mut plan, mut faults) = (Plan::default(), Vec::new());
    let new_ranks = ranks(&afterwards);
    for (key, after) in desired {
        let before = live.definitions.get(key);
        let mut checked = check::references(key, after, &afterwards);
        let rank = new_ranks.get(key).copied();
        if rank.is_none() && key.kind == Kind::Queue {
            checked =
                checked.and(Err("its dead-letter-queue or colocated-with leads in a circle".to_owned()));
        }
        if before.is_some_and(|before| check::is_met(before, after, default_type(desired, &key.scope))) {
            plan.unchanged_count += 1;
        } else {
            // Filtered groups come last: such a group acks the messages that it skips, and a queue deletes those that
            // all its groups have acked.
            let rank = rank.unwrap_or(usize::from(matches!(after, Definition::Group(Some(_)))));
            let step = Step { key, before, after: Some(after), rank, message_count: None };
            checked = checked.and_then(|()| check_step(&step, desired, live));
            plan.steps.push(step);
        }
        faults.extend(checked.err().map(|why| fault(key, &why)));
    }
    faults.extend(check::jwt_subjects(desired, live).into_iter().map(|(key, why)| fault(key, &why)));
    faults.extend(check::group_counts(desired, &live.definitions).iter().map(|(key, why)| fault(key, why)));
    plan.steps.sort_by_key(Step::order);
    let mut deletions = deletions(desired, live);
    if prune {
        let refused =
            |step: &Step<'_>| check_step(step, desired, live).err().map(|why| fault(step.key, &why));
        faults.extend(deletions.iter().filter_map(refused));
        plan.steps.append(&mut deletions);
    }
    plan.extra_count = deletions.len();
    if faults.is_empty() {
        return Ok(plan);
    }
    bail!("{}", summary(faults))
}

/// Joins the first of a file's faults into one sentence.
pub(super) fn summary(mut faults: Vec<String>) -> String {
    let more = faults.len().saturating_sub(FAULTS_SHOWN_MAX);
    faults.truncate(FAULTS_SHOWN_MAX);
    faults.extend((more > 0).then(|| format!("and {more} more")));
    faults.join(". Also, ")
}

pub(super) fn fault(key: &Key, why: &str) -> String {
    format!("{}: {}", short(&key.to_string()), short(why))
}

impl<'a> Step<'a> {
    /// Steps with the same order may run concurrently.
    pub(super) fn order(&self) -> (&'a Scope, Kind, usize) {
        (&self.key.scope, self.key.kind, self.rank)
    }

    /// Whether it updates or deletes a group.
    pub(super) fn changes_group(&self) -> bool {
        self.key.kind == Kind::Group && self.before.is_some()
    }

    pub(super) fn adds_user(&self) -> bool {
        self.key.kind == Kind::User && self.before.is_none()
    }

    /// Whether it changes or deletes a definition, or adds one that may delete messages.
    pub(super) fn may_destroy(&self, live: &LiveState) -> bool {
        let Key { scope, parent, .. } = self.key;
        match (self.before, self.after) {
            (None, Some(Definition::Group(Some(_)))) => {
                live.message_counts.get(&scope.key(Kind::Queue, parent)).is_some_and(|count| *count > 0)
            }
            (None, Some(Definition::Policy(new))) => {
                let beside = || live.definitions.iter().filter(|(key, _)| key.scope == *scope);
                let existing = beside().filter_map(|(_, definition)| match definition {
                    Definition::Policy(policy) => Some(policy),
                    _ => None,
                });
                beside().any(|(key, _)| key.kind == Kind::Queue)
                    && policy::may_delete(&new.apply_to, &new.definition, existing)
            }
            (before, _) => before.is_some(),
        }
    }

    pub(super) fn action(&self) -> &'static str {
        match (self.before, self.after) {
            (None, _) => "create",
            (_, None) => "delete",
            _ => "update",
        }
    }

    pub(super) fn value(&self) -> Value {
        let Key { scope, kind, parent, name } = self.key;
        json!({
            "action": self.action(),
            "kind": kind.name(),
            "namespace": scope.namespace(),
            "of": (!parent.is_empty()).then_some(parent),
            "name": (*kind != Kind::Binding).then_some(name),
            "before": self.before.map(Definition::fields),
            "after": self.after.map(Definition::fields),
            "message_count": self.message_count,
        })
    }

    /// Formats the step as lines of a diff.
    pub(super) fn text(&self) -> String {
        let key = self.key;
        let mut lines = vec![match (self.before, self.after, self.message_count) {
            (None, ..) => format!("+ {key}"),
            (_, None, Some(1)) => format!("- {key}, with 1 message"),
            (_, None, Some(count @ 2..)) => format!("- {key}, with {count} messages"),
            (_, None, _) => format!("- {key}"),
            _ => format!("~ {key}"),
        }];
        if let Some(after) = self.after.filter(|_| key.kind != Kind::Binding) {
            let (old, new) = (self.before.map(Definition::fields).unwrap_or_default(), after.fields());
            let shown =
                |value: Option<&Value>| value.map_or_else(|| "(default)".to_owned(), Value::to_string);
            for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                let (old, new) = (old.get(name), new.get(name));
                let was = self.before.map(|_| format!("{} -> ", shown(old))).unwrap_or_default();
                lines.extend((old != new).then(|| format!("    {name}: {was}{}", shown(new))));
            }
        }
        lines.iter().map(|line| visible(line)).collect::<Vec<_>>().join("\n")
    }
}

fn check_step(step: &Step<'_>, desired: &Definitions, live: &LiveState) -> Result<(), String> {
    let key = step.key;
    if key.scope == Scope::Users && !live.has_users {
        return Err("only an administrator may change users".to_owned());
    }
    let is_admin = |user: Option<&Definition>| matches!(user, Some(Definition::User(Role::Admin, _)));
    if is_admin(step.before) && !is_admin(step.after) && live.caller.as_ref() == Some(&key.name) {
        return Err("you are this user, and would lose your role halfway; log in as another one".to_owned());
    }
    let is_own_login = live.is_caller_by_jwt && live.caller.as_ref() == Some(&key.name);
    if key.kind == Kind::JwtSubjects && is_own_login && check::takes_a_subject(key, step.before, step.after) {
        return Err("you are this user, and could lose your login halfway; use skein user jwt".to_owned());
    }
    let Some(after) = step.after else { return Ok(()) };
    if key.kind == Kind::Permission && !live.namespaces.contains(&key.name) {
        let namespace = Scope::Namespace(key.name.clone()).key(Kind::Namespace, &key.name);
        desired.get(&namespace).ok_or("neither the cluster nor the file has this namespace")?;
    }
    check::alone(key, after)?;
    step.before.map_or(Ok(()), |before| check::change(before, after))
}

/// Returns the steps that delete the definitions that the file lacks, each before those that it depends on.
fn deletions<'a>(desired: &Definitions, live: &'a LiveState) -> Vec<Step<'a>> {
    let goes_with_parent = |key: &Key| match key.kind {
        Kind::Group => !desired.contains_key(&key.scope.key(Kind::Queue, &key.parent)),
        Kind::Permission => !desired.contains_key(&key.scope.key(Kind::User, &key.parent)),
        _ => false,
    };
    // Deleting JWT subjects leaves a user with none, so there is nothing to do if the user has none or is deleted.
    let has_nothing_to_delete = |key: &Key, definition: &Definition| {
        matches!(definition, Definition::JwtSubjects(subjects) if subjects.is_empty()
            || !desired.contains_key(&key.scope.key(Kind::User, &key.name)))
    };
    let ranks = ranks(&live.definitions);
    let step = |(key, before): (&'a Key, &'a Definition)| Step {
        key,
        before: Some(before),
        after: None,
        rank: ranks.get(key).copied().unwrap_or_default(),
        message_count: live.message_counts.get(key).copied(),
    };
    let extra =
        live.definitions.iter().filter(|(key, _)| !desired.contains_key(*key) && !goes_with_parent(key));
    let extra = extra.filter(|(key, definition)| !has_nothing_to_delete(key, definition));
    let mut steps: Vec<_> = extra.map(step).collect();
    steps.sort_by(|step, other| other.order().cmp(&step.order()));
    steps
}

/// Ranks each queue above those that it needs, by Kahn's algorithm. Queues that lead into a cycle get no rank.
fn ranks(all: &Definitions) -> BTreeMap<&Key, usize> {
    let (mut waits_for, mut needed_by) = (BTreeMap::new(), BTreeMap::<&Key, Vec<&Key>>::new());
    for (key, queue) in all.iter().filter(|(key, _)| key.kind == Kind::Queue) {
        let needed: Vec<_> =
            queue.queues().into_iter().filter_map(|name| key.scope.queue(all, name)).collect();
        waits_for.insert(key, needed.len());
        needed.into_iter().for_each(|(needed, _)| needed_by.entry(needed).or_default().push(key));
    }
    let mut level: Vec<&Key> =
        waits_for.iter().filter(|(_, count)| **count == 0).map(|(key, _)| *key).collect();
    let (mut ranks, mut rank) = (BTreeMap::new(), 0);
    while !level.is_empty() {
        for key in std::mem::take(&mut level) {
            ranks.insert(key, rank);
            for next in needed_by.remove(key).unwrap_or_default() {
                let count = waits_for.entry(next).or_insert(1);
                *count -= 1;
                level.extend((*count == 0).then_some(next));
            }
        }
        rank += 1;
    }
    ranks
}
