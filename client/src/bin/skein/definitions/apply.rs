//! Takes the steps of a plan in a cluster.

use anyhow::Context as _;
use futures::{StreamExt as _, stream};
use skein_client::{Client, ClientBuilder, Error, NewUser, Permission, Position, Reason, Setting};
use skein_proto::names::DEFAULT_NAMESPACE;

use super::{
    model::{Definition, Key, Kind},
    plan::Step,
};
use crate::{
    output::progress_of,
    queue::{self, Cleared},
};

/// How many steps are on their way at a time. They share the catalog's fsyncs.
const AT_ONCE: usize = 16;

/// Stops at the first step that fails: later ones may depend on it.
pub(super) async fn steps(builder: &ClientBuilder, steps: &[Step<'_>]) -> anyhow::Result<()> {
    let progress = progress_of("changes", Some(steps.len() as u64));
    let taken = async {
        // One client at a time, since there may be a thousand namespaces.
        for within in steps.chunk_by(|step, next| namespace(step.key) == namespace(next.key)) {
            let client = builder.clone().namespace(namespace(within[0].key)).connect().await?;
            let is_like = |step: &Step<'_>, next: &Step<'_>| {
                (step.order(), step.after.is_some()) == (next.order(), next.after.is_some())
            };
            for together in within.chunk_by(is_like) {
                let mut taken =
                    stream::iter(together).map(|step| Box::pin(take(&client, step))).buffered(AT_ONCE);
                while let Some(taken) = taken.next().await {
                    taken?;
                    progress.inc(1);
                }
            }
        }
        anyhow::Ok(())
    };
    let taken = taken.await;
    progress.finish_and_clear();
    let (done, all) = (progress.position(), steps.len());
    taken.with_context(|| format!("stopped after {done} of {all} changes, and can be run again"))
}

/// Returns the namespace of the client for a definition. One that is being created cannot be logged in to.
fn namespace(key: &Key) -> &str {
    key.scope.namespace().filter(|_| key.kind != Kind::Namespace).unwrap_or(DEFAULT_NAMESPACE)
}

async fn take(client: &Client, step: &Step<'_>) -> anyhow::Result<()> {
    let taken = match (step.before, step.after) {
        (before, Some(after)) => Box::pin(put(client, step.key, before, after)).await,
        (Some(before), None) => Box::pin(delete(client, step.key, before)).await.map_err(Into::into),
        (None, None) => Ok(()),
    };
    taken.with_context(|| format!("cannot {} {}", step.action(), step.key))
}

async fn put(
    client: &Client,
    key: &Key,
    before: Option<&Definition>,
    after: &Definition,
) -> anyhow::Result<()> {
    let (parent, name, is_new) = (key.parent.as_str(), key.name.as_str(), before.is_none());
    match after.clone() {
        Definition::Namespace(quota) if is_new => client.create_namespace(name, quota).await.map(drop)?,
        Definition::Namespace(quota) => client.update_namespace(name, quota).await.map(drop)?,
        Definition::Policy(policy) => client.set_policy(policy).await?,
        Definition::Queue(args) => match before {
            None => queue::create(client, name, &args).await.map(drop)?,
            Some(before) => queue::update(client, name, &args.settings, &to_clear(before)).await.map(drop)?,
        },
        Definition::DeclaredQueue(declaration) => client.declare_queue(name, declaration).await.map(drop)?,
        Definition::Group(filter) => {
            let is_created = match filter.clone() {
                _ if !is_new => false,
                Some(filter) => client.create_filtered_group(parent, name, Position::First, filter).await?,
                None => client.create_group(parent, name, Position::First).await?,
            };
            // A declaration or a consumer may have created it since.
            if !is_created && (!is_new || filter.is_some()) {
                client.set_filter(parent, name, filter).await?;
            }
        }
        Definition::Topic { alternate, declaration: None } if is_new => {
            client.create_topic(name, alternate.as_deref()).await?;
        }
        Definition::Topic { alternate, declaration } => {
            if let Some(declaration) = declaration.filter(|_| is_new) {
                client.declare_topic(name, declaration).await?;
            }
            if !is_new || alternate.is_some() {
                client.update_topic(name, alternate.as_deref()).await?;
            }
        }
        Definition::Binding { queue, filter } => client.bind(parent, &queue, filter).await.map(drop)?,
        Definition::DeclaredBinding(binding) => client.declare_binding(binding).await.map(drop)?,
        Definition::User(role, quota) if is_new => {
            client.create_user(NewUser::new(name).role(role).quota(quota)).await?;
        }
        Definition::User(role, quota) => client.update_user(name, Some(role), Some(quota)).await.map(drop)?,
        Definition::Permission(permission) => client.set_permission(parent, permission).await?,
    }
    Ok(())
}

/// Returns the settings that go back to their defaults unless the file gives them. Newer ones are named only if the
/// queue has them, since naming them needs their feature level.
fn to_clear(before: &Definition) -> Vec<Cleared> {
    let basic = Setting::ALL.map(Cleared::Setting);
    let had: Vec<_> = before.fields().keys().filter_map(|name| queue::setting(name).ok()).collect();
    basic.into_iter().chain(had).filter(|cleared| *cleared != Cleared::Setting(Setting::Partitions)).collect()
}

async fn delete(client: &Client, key: &Key, before: &Definition) -> Result<(), Error> {
    let (parent, name) = (key.parent.as_str(), key.name.as_str());
    let deleted = match before.clone() {
        Definition::Namespace(_) => client.delete_namespace(name).await,
        Definition::Policy(_) => client.delete_policy(name).await.map(drop),
        Definition::Queue(_) | Definition::DeclaredQueue(_) => client.delete_queue(name).await,
        Definition::Group(_) => client.delete_group(parent, name).await,
        Definition::Topic { .. } => client.delete_topic(name).await,
        Definition::Binding { queue, filter } => client.unbind(parent, &queue, filter).await.map(drop),
        Definition::DeclaredBinding(binding) => client.remove_binding(binding).await.map(drop),
        Definition::User(..) => client.delete_user(name).await,
        Definition::Permission(_) => client.set_permission(parent, Permission::new(name)).await,
    };
    // Queues expire, and an auto-delete topic goes with its last binding.
    let gone = [Reason::QueueNotFound, Reason::TopicNotFound, Reason::GroupNotFound, Reason::UserNotFound];
    deleted.or_else(|error| if gone.contains(&error.reason()) { Ok(()) } else { Err(error) })
}
