//! Executes the steps of an import in a cluster, or only predicts their outcomes.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use futures::{StreamExt as _, stream};
use skein_client::{
    Change, Client, ClientBuilder, Error, NewUser, Permission, Policy, QueueType, Quota, Reason, Role, User,
};
use skein_proto::{features::FeatureLevel, names::DEFAULT_NAMESPACE};

use super::{
    contents::Contents,
    plan::{Action, Password, Plan, Step},
    report::{Outcome, Report},
};

/// How many definitions of one kind are in flight at a time. They share the catalog's fsyncs.
const AT_ONCE: usize = 16;

/// The cluster that definitions are imported into.
pub(super) struct Target {
    client: Client,
    builder: ClientBuilder,
    is_dry_run: bool,
    feature_level: u32,
    /// The namespaces, with their default queue types, and the users that were there before.
    old_namespaces: BTreeMap<String, QueueType>,
    old_users: BTreeMap<String, User>,
    /// The namespaces and users that the import has created, or would create in a dry run.
    new_namespaces: BTreeSet<String>,
    new_users: BTreeSet<String>,
}

/// A step of a dry run.
struct DryRunStep<'a> {
    step: &'a Step,
    /// The call that it would make.
    change: Option<Change>,
    /// Its outcome, unless that call is refused.
    outcome: Outcome,
}

impl Target {
    pub(super) async fn connect(builder: ClientBuilder, is_dry_run: bool) -> anyhow::Result<Self> {
        let client = builder.clone().connect().await?;
        let level = client.topology().await?.feature_level;
        ensure!(
            level >= FeatureLevel::AMQP.get(),
            "an import needs feature level 4, and the cluster is at {level}; upgrade every node"
        );
        let namespaces = client.list_namespaces().await?.into_iter();
        let old_namespaces =
            namespaces.map(|namespace| (namespace.name, namespace.default_queue_type)).collect();
        let (old_users, new_namespaces, new_users) = Default::default();
        Ok(Self {
            client,
            builder,
            is_dry_run,
            feature_level: level,
            old_namespaces,
            old_users,
            new_namespaces,
            new_users,
        })
    }

    /// Continues after a refusal, and stops when the cluster does not answer.
    pub(super) async fn import(mut self, plan: &Plan, report: &mut Report<'_>) -> anyhow::Result<()> {
        let has_users =
            plan.cluster.iter().any(|step| matches!(step.action, Action::User(..) | Action::Permission(_)));
        if has_users {
            let users = self.client.list_users().await?;
            self.old_users = users.into_iter().map(|user| (user.name.clone(), user)).collect();
        }
        let mut predicted = Vec::new();
        for step in &plan.cluster {
            let outcome = judged(self.take_in_cluster(step).await)?;
            match self.is_dry_run {
                true => predicted.push(DryRunStep { step, change: change(step, Some(&outcome)), outcome }),
                false => report.add(step, &outcome),
            }
        }
        for (namespace, steps) in plan.namespaces.iter().filter(|(_, steps)| !steps.is_empty()) {
            match self.is_dry_run {
                true => predicted.extend(Box::pin(self.predict(namespace, steps)).await?),
                false => Box::pin(self.fill(namespace, steps, report)).await?,
            }
        }
        self.check(predicted, report).await?;
        if has_users && self.client.security().await.is_ok_and(|security| !security.authentication_required) {
            report.note(
                "clients without credentials may do everything, until you run skein cluster require-auth",
            );
        }
        Ok(())
    }

    async fn take_in_cluster(&mut self, step: &Step) -> Result<Outcome, Error> {
        let namespace = step.namespace.as_deref().unwrap_or_default();
        match &step.action {
            Action::Namespace if self.has_namespace(namespace) => Ok(Outcome::Unchanged(None)),
            Action::Namespace => {
                let is_new =
                    self.is_dry_run || self.client.create_namespace(namespace, Quota::default()).await?.1;
                self.new_namespaces.insert(namespace.to_owned());
                Ok(Outcome::of(is_new))
            }
            Action::User(role, password) => self.add_user(&step.name, *role, password.as_ref()).await,
            Action::ManagementTag => self.tag(&step.name).await,
            Action::Permission(permission) => self.permit(&step.name, permission).await,
            other => Ok(left_out(other)),
        }
    }

    fn has_namespace(&self, name: &str) -> bool {
        self.old_namespaces.contains_key(name) || self.new_namespaces.contains(name)
    }

    async fn add_user(
        &mut self,
        name: &str,
        role: Role,
        password: Option<&Password>,
    ) -> Result<Outcome, Error> {
        match self.old_users.get(name) {
            Some(user) if user.role != role => {
                let (has, desired) = (user.role.name(), role.name());
                let why =
                    format!("it exists with the role {has}, not {desired}, and keeps that and its password");
                return Ok(Outcome::Skipped(why));
            }
            Some(user) if !user.has_password && password.is_some() => {
                let why = "it exists without a password, and gets none; delete it to import it anew";
                return Ok(Outcome::Skipped(why.to_owned()));
            }
            Some(_) => return Ok(Outcome::Unchanged(Some("it exists, and keeps the password that it has"))),
            None if self.is_dry_run => {}
            None => self.create_user(name, role, password).await?,
        }
        self.new_users.insert(name.to_owned());
        Ok(Outcome::Created(None))
    }

    async fn create_user(&self, name: &str, role: Role, password: Option<&Password>) -> Result<(), Error> {
        let user = NewUser::new(name).role(role);
        match password {
            None => self.client.create_user(user).await.map(drop),
            Some(Password::Plain(password)) => {
                self.client.create_user(user.password(password.clone())).await.map(drop)
            }
            Some(Password::Hashed { salt, digest }) => {
                self.client.create_user(user).await?;
                let imported = self.client.import_password(name, salt, digest).await;
                if imported.is_err() {
                    // Delete the user, or the next import would leave it without its password. If this fails too, that
                    // import reports it.
                    let _ = self.client.delete_user(name).await;
                }
                imported
            }
        }
    }

    async fn tag(&self, name: &str) -> Result<Outcome, Error> {
        if !self.new_users.contains(name) {
            return Ok(Outcome::Unchanged(Some("its user is not new, and keeps the tags that it has")));
        }
        if self.feature_level < FeatureLevel::LABELS.get() {
            let why = "it needs feature level 10; set it with the management API after the upgrade";
            return Ok(Outcome::Skipped(why.to_owned()));
        }
        if !self.is_dry_run {
            self.client.set_user_tags(name, vec!["management".to_owned()]).await?;
        }
        Ok(Outcome::Created(None))
    }

    async fn permit(&self, name: &str, permission: &Permission) -> Result<Outcome, Error> {
        let old_user = self.old_users.get(name);
        if old_user.is_none() && !self.new_users.contains(name) {
            return Ok(Outcome::Failed("there is no such user".to_owned()));
        }
        if !self.has_namespace(&permission.namespace) {
            return Ok(no_namespace());
        }
        let mut granted = old_user.iter().flat_map(|user| &user.permissions);
        match granted.find(|granted| granted.namespace == permission.namespace) {
            Some(granted) if granted == permission => return Ok(Outcome::Unchanged(None)),
            Some(_) => {
                let why = "the user has another permission here, and keeps it; see skein permission list";
                return Ok(Outcome::Skipped(why.to_owned()));
            }
            None if self.is_dry_run => {}
            None => self.client.set_permission(name, permission.clone()).await?,
        }
        Ok(Outcome::Created(old_user.map(|_| "it gives more access to a user that existed before")))
    }

    /// Imports the contents of one namespace. Only one namespace has a client at a time, since there may be a thousand.
    async fn fill(&self, namespace: &str, steps: &[Step], report: &mut Report<'_>) -> anyhow::Result<()> {
        if !self.has_namespace(namespace) {
            steps.iter().for_each(|step| report.add(step, &left_out(&step.action)));
            return Ok(());
        }
        let client = self.builder.clone().namespace(namespace).connect().await?;
        let policies = policies_for(&client, steps).await?;
        for of_kind in steps.chunk_by(|step, next| step.kind == next.kind) {
            let declared = stream::iter(of_kind).map(|step| Box::pin(self.declare(&client, &policies, step)));
            let mut outcomes = std::pin::pin!(declared.buffered(AT_ONCE).zip(stream::iter(of_kind)));
            while let Some((outcome, step)) = outcomes.next().await {
                report.add(step, &judged(outcome)?);
            }
        }
        Ok(())
    }

    async fn declare(&self, client: &Client, policies: &[Policy], step: &Step) -> Result<Outcome, Error> {
        let known = self.known_outcome(step, policies);
        let is_new = match change(step, known.as_ref()) {
            Some(change) => client.make_change(change).await?,
            None => false,
        };
        Ok(known.unwrap_or(Outcome::of(is_new)))
    }

    async fn predict<'a>(&self, namespace: &str, steps: &'a [Step]) -> anyhow::Result<Vec<DryRunStep<'a>>> {
        let (mut policies, mut contents) = (Vec::new(), Contents::default());
        if self.old_namespaces.contains_key(namespace) {
            let client = self.builder.clone().namespace(namespace).connect().await?;
            (policies, contents) = (policies_for(&client, steps).await?, Contents::load(&client).await?);
        }
        let predict = |step: &'a Step| {
            let known = match self.has_namespace(namespace) {
                true => self.known_outcome(step, &policies),
                false => Some(left_out(&step.action)),
            };
            let change = change(step, known.as_ref());
            DryRunStep { step, change, outcome: known.unwrap_or(Outcome::of(!contents.has(step))) }
        };
        Ok(steps.iter().map(predict).collect())
    }

    /// Has a node check the calls of a dry run, and reports its steps.
    async fn check(&self, mut predicted: Vec<DryRunStep<'_>>, report: &mut Report<'_>) -> Result<(), Error> {
        let (mut owners, mut calls) = (Vec::new(), Vec::new());
        for (owner, DryRunStep { step, change, .. }) in predicted.iter_mut().enumerate() {
            let Some(change) = change.take() else { continue };
            owners.push(owner);
            calls.push((step.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE).to_owned(), change));
        }
        match self.client.check_changes(calls).await {
            Err(error) if error.reason() == Reason::NodeTooOld => {
                report.note(&format!("refusals are not foreseen: {error}"));
            }
            refused => {
                for (position, cause) in refused? {
                    predicted[owners[position]].outcome = Outcome::Failed(cause.to_string());
                }
            }
        }
        predicted.iter().for_each(|DryRunStep { step, outcome, .. }| report.add(step, outcome));
        Ok(())
    }

    /// Returns the outcome of a step in a namespace, or `None` if only declaring it can determine that.
    fn known_outcome(&self, step: &Step, policies: &[Policy]) -> Option<Outcome> {
        Some(match &step.action {
            Action::DefaultQueueType(_) if self.feature_level < FeatureLevel::DEFAULT_QUEUE_TYPES.get() => {
                Outcome::Skipped("it needs feature level 7; upgrade every node, and import again".to_owned())
            }
            Action::DefaultQueueType(desired) => {
                let had = step.namespace.as_ref().and_then(|name| self.old_namespaces.get(name));
                Outcome::of(had != Some(desired))
            }
            Action::Policy(policy) => outcome_of_policy(policy, policies),
            Action::Topic(_) | Action::Queue(_) | Action::Binding(_) => return None,
            other => left_out(other),
        })
    }
}

/// Returns the call that executes a step; `None` if its `known` outcome needs none. The plan has checked passwords.
fn change(step: &Step, known: Option<&Outcome>) -> Option<Change> {
    if !matches!(known, None | Some(Outcome::Created(_) | Outcome::Updated)) {
        return None;
    }
    let (name, namespace) = (step.name.clone(), step.namespace.clone().unwrap_or_default());
    Some(match &step.action {
        Action::Skip(_) | Action::Fail(_) | Action::ManagementTag => return None,
        Action::Namespace => Change::CreateNamespace(namespace, Quota::default()),
        Action::DefaultQueueType(queue_type) => Change::SetDefaultQueueType(namespace, *queue_type),
        Action::User(role, _) => Change::CreateUser(NewUser::new(name).role(*role)),
        Action::Permission(permission) => Change::SetPermission(name, permission.clone()),
        Action::Policy(policy) => Change::SetPolicy(policy.clone()),
        Action::Topic(topic) => Change::DeclareTopic(name, topic.clone()),
        Action::Queue(queue) => Change::DeclareQueue(name, queue.clone()),
        Action::Binding(binding) => Change::DeclareBinding(binding.clone()),
    })
}

/// Reads the policies of a namespace, if a step needs them.
async fn policies_for(client: &Client, steps: &[Step]) -> Result<Vec<Policy>, Error> {
    let has_policies = steps.iter().any(|step| matches!(step.action, Action::Policy(_)));
    if has_policies { client.list_policies().await } else { Ok(Vec::new()) }
}

fn outcome_of_policy(policy: &Policy, existing: &[Policy]) -> Outcome {
    match existing.iter().find(|existing| existing.name == policy.name) {
        Some(existing) if existing == policy => Outcome::Unchanged(None),
        Some(_) => Outcome::Updated,
        None => Outcome::Created(None),
    }
}

/// Returns the outcome of a step that is not executed: by the plan's decision, or for lack of its namespace.
fn left_out(action: &Action) -> Outcome {
    match action {
        Action::Skip(why) => Outcome::Skipped(why.clone()),
        Action::Fail(why) => Outcome::Failed(why.clone()),
        _ => no_namespace(),
    }
}

fn no_namespace() -> Outcome {
    Outcome::Failed("its virtual host is not imported".to_owned())
}

/// Turns a refusal into the outcome of its step. Other errors abort the import, because each further step would wait
/// for its timeout.
fn judged(outcome: Result<Outcome, Error>) -> Result<Outcome, Error> {
    match outcome {
        Err(Error::NotAccepted(cause)) if !cause.is_retryable() => Ok(Outcome::Failed(cause.to_string())),
        other => other,
    }
}
