//! Reads the definitions of a running cluster.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use skein_client::{Client, ClientBuilder, Error, Queue, QueueType, REDRIVE_GROUP, Reason};
use skein_proto::{features::FeatureLevel, names::RESERVED_PREFIX, partitions};

use super::model::{Definition, Definitions, Key, Kind, QUEUE_TYPE, Scope, default_type, given_type};
use crate::{import::IMPLICIT_EXCHANGES, output::Output, queue::written};

/// The name prefix of requesters' reply queues.
const REPLY_PREFIX: &str = "reply.";

/// How many users are asked for their JWT subjects at a time.
const USERS_AT_ONCE: usize = 16;

#[derive(Debug, Default)]
pub(super) struct LiveState {
    pub(super) definitions: Definitions,
    /// Whether the users were read.
    pub(super) has_users: bool,
    /// Whether the feature level allows JWT subjects.
    pub(super) has_jwt_subjects: bool,
    /// All namespaces, also those that were not read.
    pub(super) namespaces: BTreeSet<String>,
    pub(super) message_counts: BTreeMap<Key, u64>,
    /// How many dead letters of each queue wait to be moved. Queues without any are left out.
    pub(super) waiting_counts: BTreeMap<Key, u64>,
    /// The user who is logged in.
    pub(super) caller: Option<String>,
    /// Whether that user has logged in with a JWT.
    pub(super) is_caller_by_jwt: bool,
}

impl LiveState {
    pub(super) async fn load(
        builder: &ClientBuilder,
        is_selected: &dyn Fn(&Scope) -> bool,
        output: &Output,
    ) -> anyhow::Result<Self> {
        let client = crate::connect::connect(builder, output).await?;
        let level = client.topology().await?.feature_level;
        ensure!(
            level >= FeatureLevel::AMQP.get(),
            "definitions need feature level 4, and the cluster is at {level}; upgrade every node"
        );
        let identity = client.who_am_i().await?;
        let (caller, is_caller_by_jwt) =
            (identity.user.map(|user| user.name), identity.method.as_deref() == Some("jwt"));
        let mut live = Self { caller, is_caller_by_jwt, ..Self::default() };
        for namespace in client.list_namespaces().await? {
            let (name, scope) = (&namespace.name, Scope::Namespace(namespace.name.clone()));
            live.namespaces.insert(name.clone());
            if is_selected(&scope) {
                let definition = Definition::Namespace(namespace.quota, namespace.default_queue_type);
                live.definitions.insert(scope.key(Kind::Namespace, name), definition);
                let client = builder.clone().namespace(name).connect().await?;
                let read = Box::pin(live.add_contents(&client, &scope, output)).await;
                read.with_context(|| format!("cannot read namespace {name:?}"))?;
            }
        }
        if is_selected(&Scope::Users) {
            live.add_users(&client, output).await?;
            live.has_jwt_subjects = level >= FeatureLevel::LOGIN_RECORDS.get();
            if live.has_jwt_subjects {
                live.add_jwt_subjects(&client).await?;
            }
        }
        Ok(live)
    }

    async fn add_contents(&mut self, client: &Client, scope: &Scope, output: &Output) -> anyhow::Result<()> {
        for policy in if_allowed(client.list_policies().await, "policies", output)?.unwrap_or_default() {
            self.definitions.insert(scope.key(Kind::Policy, &policy.name), Definition::Policy(policy));
        }
        for queue in client.list_queues().await?.iter().filter(|queue| !is_temporary(queue)) {
            self.add_queue(client, scope, queue, output).await?;
        }
        for topic in client.list_topics().await? {
            for binding in topic.bindings {
                let binding = Definition::Binding { queue: binding.queue, filter: binding.filter };
                self.add_binding(scope, &topic.name, binding);
            }
            if !IMPLICIT_EXCHANGES.contains(&topic.name.as_str()) {
                let definition =
                    Definition::Topic { alternate: topic.alternate_queue, declaration: topic.declaration };
                self.definitions.insert(scope.key(Kind::Topic, &topic.name), definition);
            }
        }
        for binding in client.list_bindings(None).await? {
            let topic = binding.source.clone();
            self.add_binding(scope, &topic, Definition::DeclaredBinding(binding));
        }
        Ok(())
    }

    /// Listings contain a queue's partitions instead of the queue. The first partition represents it.
    async fn add_queue(
        &mut self,
        client: &Client,
        scope: &Scope,
        queue: &Queue,
        output: &Output,
    ) -> anyhow::Result<()> {
        let partition = partitions::parse(&queue.name).filter(|_| queue.settings.partitions.is_some());
        let (name, partition) = partition.unwrap_or((&queue.name, 0));
        let key = scope.key(Kind::Queue, name);
        *self.message_counts.entry(key.clone()).or_default() += queue.message_count;
        for group in queue.groups.iter().filter(|group| group.dead_letters_waiting_count > 0) {
            *self.waiting_counts.entry(key.clone()).or_default() += group.dead_letters_waiting_count;
        }
        if partition > 0 {
            return Ok(());
        }
        ensure!(
            queue.has_counts,
            "no node with {key} answers, so its groups are not known; see `skein cluster status`"
        );
        let route_key = queue.dead_letter_route.as_ref().and_then(|route| route.key.as_deref());
        if queue.declaration.is_none() && route_key.is_some_and(|key| str::from_utf8(key).is_err()) {
            output.note(&format!(
                "the dead-letter key of {key} is not text, and a file cannot hold it exactly"
            ));
        }
        let has_other_default = default_type(&self.definitions, scope) != QueueType::Classic;
        let definition = match queue.declaration.clone() {
            // Make the type explicit: applied to another cluster, the queue would otherwise get the default type.
            Some(declaration) if has_other_default && given_type(&declaration).is_none() => {
                Definition::DeclaredQueue(declaration.argument(QUEUE_TYPE, QueueType::Classic.name()))
            }
            Some(declaration) => Definition::DeclaredQueue(declaration),
            None => Definition::Queue(Box::new(written::args_of(queue))),
        };
        self.definitions.insert(key, definition);
        for group in queue.groups.iter().filter(|group| group.name != REDRIVE_GROUP) {
            let filter = match group.is_filter_omitted {
                true => client.get_group(&queue.name, &group.name).await?.filter,
                false => group.filter.clone(),
            };
            self.definitions.insert(scope.key_in(Kind::Group, name, &group.name), Definition::Group(filter));
        }
        Ok(())
    }

    /// Leaves out the bindings of queues that are left out.
    fn add_binding(&mut self, scope: &Scope, topic: &str, binding: Definition) {
        if binding.queues().iter().all(|queue| scope.queue(&self.definitions, queue).is_some()) {
            self.definitions.insert(scope.binding_key(topic, &binding), binding);
        }
    }

    async fn add_users(&mut self, client: &Client, output: &Output) -> Result<(), Error> {
        let users = if_allowed(client.list_users().await, "users", output)?;
        self.has_users = users.is_some();
        for user in users.unwrap_or_default() {
            self.definitions
                .insert(Scope::Users.key(Kind::User, &user.name), Definition::User(user.role, user.quota));
            for permission in user.permissions {
                let key = Scope::Users.key_in(Kind::Permission, &user.name, &permission.namespace);
                self.definitions.insert(key, Definition::Permission(permission));
            }
        }
        Ok(())
    }

    async fn add_jwt_subjects(&mut self, client: &Client) -> Result<(), Error> {
        let users = self.definitions.keys().filter(|key| key.kind == Kind::User);
        let users: Vec<_> = users.map(|key| key.name.clone()).collect();
        let asked = stream::iter(&users).map(|user| client.jwt_subjects(user)).buffered(USERS_AT_ONCE);
        let answers: Vec<_> = asked.try_collect().await?;
        for (user, found) in users.iter().zip(answers).filter(|(_, found)| !found.is_default) {
            let subjects = Definition::JwtSubjects(found.subjects.into_iter().collect());
            self.definitions.insert(Scope::Users.key(Kind::JwtSubjects, user), subjects);
        }
        Ok(())
    }
}

/// Whether a queue belongs to one run of a client: it is exclusive, was named by a node, or is a requester's.
fn is_temporary(queue: &Queue) -> bool {
    let is_random = |id: &str| id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    match &queue.declaration {
        Some(declaration) => declaration.exclusive || queue.name.starts_with(RESERVED_PREFIX),
        None => {
            queue.settings.expires.is_some() && queue.name.strip_prefix(REPLY_PREFIX).is_some_and(is_random)
        }
    }
}

fn if_allowed<T>(listed: Result<T, Error>, what: &str, output: &Output) -> Result<Option<T>, Error> {
    match listed {
        Err(error) if error.reason() == Reason::AccessDenied => {
            output.note(&format!("{what} are left out: {error}"));
            Ok(None)
        }
        listed => listed.map(Some),
    }
}
