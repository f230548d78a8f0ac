//! Turns a step of a plan into its calls. The same calls are first checked, and then made.

use skein_client::{Change, NewUser, Permission, QueueType, Reason, Setting};
use skein_proto::names::DEFAULT_NAMESPACE;

use super::{
    model::{Definition, Key, Kind},
    plan::Step,
};
use crate::queue::{self, Cleared};

pub(super) fn of(step: &Step<'_>) -> Vec<Change> {
    match (step.before, step.after) {
        (before, Some(after)) => put(step.key, before, after),
        (before, None) => before.and_then(|before| deletion(step.key, before)).into_iter().collect(),
    }
}

/// Returns the namespace in which the calls are made. One that is being created cannot be logged in to.
pub(super) fn namespace<'a>(step: &Step<'a>) -> &'a str {
    step.key.scope.namespace().filter(|_| step.key.kind != Kind::Namespace).unwrap_or(DEFAULT_NAMESPACE)
}

pub(super) const fn is_not_found(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::QueueNotFound
            | Reason::TopicNotFound
            | Reason::GroupNotFound
            | Reason::UserNotFound
            | Reason::NamespaceNotFound
    )
}

/// Whether a refusal is harmless, because the object to delete is already gone: queues expire, and an auto-delete topic
/// is deleted with its last binding.
pub(super) const fn is_harmless(step: &Step<'_>, reason: Reason) -> bool {
    step.after.is_none() && is_not_found(reason)
}

fn put(key: &Key, before: Option<&Definition>, after: &Definition) -> Vec<Change> {
    let (parent, name, is_new) = (key.parent.clone(), key.name.clone(), before.is_none());
    let (first, second) = match after.clone() {
        Definition::Namespace(quota, queue_type) => {
            let had = match before {
                Some(Definition::Namespace(_, had)) => *had,
                _ => QueueType::default(),
            };
            let retype = (queue_type != had).then(|| Change::SetDefaultQueueType(name.clone(), queue_type));
            let put = if is_new { Change::CreateNamespace } else { Change::UpdateNamespace };
            (put(name, quota), retype)
        }
        Definition::Policy(policy) => (Change::SetPolicy(policy), None),
        Definition::Queue(args) => match before {
            None => {
                let (settings, options) = args.into_parts();
                (Change::CreateQueue(name, Box::new(settings), Box::new(options)), None)
            }
            Some(before) => {
                (Change::UpdateQueue(name, Box::new(args.settings.into_update(&to_clear(before)))), None)
            }
        },
        Definition::DeclaredQueue(declaration) => (Change::DeclareQueue(name, declaration), None),
        Definition::Group(filter) if is_new => {
            // A declaration or a consumer may have created the group meanwhile, without the filter.
            let refilter =
                filter.is_some().then(|| Change::SetFilter(parent.clone(), name.clone(), filter.clone()));
            (Change::CreateGroup(parent, name, filter), refilter)
        }
        Definition::Group(filter) => (Change::SetFilter(parent, name, filter), None),
        Definition::Topic { alternate, declaration: None } if is_new => {
            (Change::CreateTopic(name, alternate), None)
        }
        Definition::Topic { alternate, declaration: Some(declaration) } if is_new => {
            let update = alternate.is_some().then(|| Change::UpdateTopic(name.clone(), alternate));
            (Change::DeclareTopic(name, declaration), update)
        }
        Definition::Topic { alternate, .. } => (Change::UpdateTopic(name, alternate), None),
        Definition::Binding { queue, filter } => (Change::Bind(parent, queue, filter), None),
        Definition::DeclaredBinding(binding) => (Change::DeclareBinding(binding), None),
        Definition::User(role, quota) if is_new => {
            (Change::CreateUser(NewUser::new(name).role(role).quota(quota)), None)
        }
        Definition::User(role, quota) => (Change::UpdateUser(name, Some(role), Some(quota)), None),
        Definition::JwtSubjects(subjects) => (Change::SetJwtSubjects(name, Vec::from_iter(subjects)), None),
        Definition::Permission(permission) => (Change::SetPermission(parent, permission), None),
    };
    [first].into_iter().chain(second).collect()
}

/// Returns the settings that go back to their defaults unless the file gives them. Newer ones are named only if the
/// queue has them, since naming them needs their feature level.
fn to_clear(before: &Definition) -> Vec<Cleared> {
    let basic = Setting::ALL.map(Cleared::Setting);
    let had: Vec<_> = before.fields().keys().filter_map(|name| queue::setting(name).ok()).collect();
    basic.into_iter().chain(had).filter(|cleared| *cleared != Cleared::Setting(Setting::Partitions)).collect()
}

/// A namespace is never deleted: only those that the file names are read.
fn deletion(key: &Key, before: &Definition) -> Option<Change> {
    let (parent, name) = (key.parent.clone(), key.name.clone());
    Some(match before.clone() {
        Definition::Namespace(..) => return None,
        Definition::Policy(_) => Change::DeletePolicy(name),
        Definition::Queue(_) | Definition::DeclaredQueue(_) => Change::DeleteQueue(name),
        Definition::Group(_) => Change::DeleteGroup(parent, name),
        Definition::Topic { .. } => Change::DeleteTopic(name),
        Definition::Binding { queue, filter } => Change::Unbind(parent, queue, filter),
        Definition::DeclaredBinding(binding) => Change::RemoveBinding(binding),
        Definition::User(..) => Change::DeleteUser(name),
        Definition::JwtSubjects(_) => Change::SetJwtSubjects(name, Vec::new()),
        Definition::Permission(_) => Change::SetPermission(parent, Permission::new(name)),
    })
}
