//! Takes the steps of an import in a cluster, or only foresees their outcomes.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use futures::{StreamExt as _, stream};
use skein_client::{Client, ClientBuilder, Error, NewUser, Permission, Policy, Quota, Role, User};
use skein_proto::features::FeatureLevel;

use super::{
    plan::{Action, Password, Plan, Step},
    predict::{self, Contents},
    report::{Outcome, Report},
};

/// How many definitions of one kind are on their way at a time. They share the catalog's fsyncs.
const AT_ONCE: usize = 16;

/// The cluster that definitions are imported into.
pub(super) struct Target {
    client: Client,
    builder: ClientBuilder,
    is_dry_run: bool,
    /// The namespaces and users that were there before.
    old_namespaces: BTreeSet<String>,
    old_users: BTreeMap<String, User>,
    /// Those that the import has created, or would have.
    new_namespaces: BTreeSet<String>,
    new_users: BTreeSet<String>,
}

impl Target {
    pub(super) async fn connect(builder: ClientBuilder, is_dry_run: bool) -> anyhow::Result<Self> {
        let client = builder.clone().connect().await?;
        let level = client.topology().await?.feature_level;
        ensure!(
            level >= FeatureLevel::FOURTH.get(),
            "an import needs feature level 4, and the cluster is at {level}; upgrade every node"
        );
        let old_namespaces =
            client.list_namespaces().await?.into_iter().map(|namespace| namespace.name).collect();
        let (old_users, new_namespaces, new_users) = Default::default();
        Ok(Self { client, builder, is_dry_run, old_namespaces, old_users, new_namespaces, new_users })
    }

    /// Goes on after a refusal, and stops when the cluster does not answer.
    pub(super) async fn import(mut self, plan: &Plan, report: &mut Report<'_>) -> anyhow::Result<()> {
        let has_users =
            plan.cluster.iter().any(|step| matches!(step.action, Action::User(..) | Action::Permission(_)));
        if has_users {
            let users = self.client.list_users().await?;
            self.old_users = users.into_iter().map(|user| (user.name.clone(), user)).collect();
        }
        for step in &plan.cluster {
            let outcome = judged(self.take_in_cluster(step).await)?;
            report.add(step, &outcome);
        }
        for (namespace, steps) in plan.namespaces.iter().filter(|(_, steps)| !steps.is_empty()) {
            self.fill(namespace, steps, report).await?;
        }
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
            Action::Permission(permission) => self.permit(&step.name, permission).await,
            other => Ok(left_out(other)),
        }
    }

    fn has_namespace(&self, name: &str) -> bool {
        self.old_namespaces.contains(name) || self.new_namespaces.contains(name)
    }

    async fn add_user(
        &mut self,
        name: &str,
        role: Role,
        password: Option<&Password>,
    ) -> Result<Outcome, Error> {
        match self.old_users.get(name) {
            Some(user) if user.role != role => {
                let (has, wanted) = (user.role.name(), role.name());
                let why =
                    format!("it exists with the role {has}, not {wanted}, and keeps that and its password");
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
                    // The next import would leave it without its password, and says so if this fails too.
                    let _ = self.client.delete_user(name).await;
                }
                imported
            }
        }
    }

    async fn permit(&self, name: &str, permission: &Permission) -> Result<Outcome, Error> {
        let old_user = self.old_users.get(name);
        if old_user.is_none() && !self.new_users.contains(name) {
            return Ok(Outcome::Failed("there is no such user".to_owned()));
        }
        if !self.has_namespace(&permission.namespace) {
            return Ok(no_namespace());
        }
        let mut held = old_user.iter().flat_map(|user| &user.permissions);
        match held.find(|held| held.namespace == permission.namespace) {
            Some(held) if held == permission => return Ok(Outcome::Unchanged(None)),
            Some(_) => {
                let why = "the user has another permission here, and keeps it; see skein permission list";
                return Ok(Outcome::Skipped(why.to_owned()));
            }
            None if self.is_dry_run => {
                if let Err(why) = predict::check_permission(permission) {
                    return Ok(Outcome::Failed(why));
                }
            }
            None => self.client.set_permission(name, permission.clone()).await?,
        }
        Ok(Outcome::Created(old_user.map(|_| "it gives more access to a user that existed before")))
    }

    /// Imports what one namespace holds. Only one has a client at a time, since there may be a thousand.
    async fn fill(&self, namespace: &str, steps: &[Step], report: &mut Report<'_>) -> anyhow::Result<()> {
        if !self.has_namespace(namespace) {
            steps.iter().for_each(|step| report.add(step, &left_out(&step.action)));
            return Ok(());
        }
        if self.is_dry_run && !self.old_namespaces.contains(namespace) {
            foresee(steps, &[], Contents::default(), report);
            return Ok(());
        }
        let client = self.builder.clone().namespace(namespace).connect().await?;
        let has_policies = steps.iter().any(|step| matches!(step.action, Action::Policy(_)));
        let policies = if has_policies { client.list_policies().await? } else { Vec::new() };
        if self.is_dry_run {
            foresee(steps, &policies, Contents::load(&client).await?, report);
            return Ok(());
        }
        for of_kind in steps.chunk_by(|step, next| step.kind == next.kind) {
            let declared =
                stream::iter(of_kind).map(|step| declare(&client, &policies, step)).buffered(AT_ONCE);
            let mut outcomes = std::pin::pin!(declared.zip(stream::iter(of_kind)));
            while let Some((outcome, step)) = outcomes.next().await {
                report.add(step, &judged(outcome)?);
            }
        }
        Ok(())
    }
}

async fn declare(client: &Client, policies: &[Policy], step: &Step) -> Result<Outcome, Error> {
    Ok(match &step.action {
        Action::Policy(policy) => {
            let outcome = outcome_of_policy(policy, policies);
            if outcome != Outcome::Unchanged(None) {
                client.set_policy(policy.clone()).await?;
            }
            outcome
        }
        Action::Topic(topic) => Outcome::of(client.declare_topic(&step.name, topic.clone()).await?),
        Action::Queue(queue) => Outcome::of(client.declare_queue(&step.name, queue.clone()).await?.created),
        Action::Binding(binding) => Outcome::of(client.declare_binding(binding.clone()).await?),
        other => left_out(other),
    })
}

fn foresee(steps: &[Step], policies: &[Policy], mut contents: Contents, report: &mut Report<'_>) {
    for step in steps {
        let outcome = match &step.action {
            Action::Policy(policy) => {
                predict::check_policy(policy).map(|()| outcome_of_policy(policy, policies))
            }
            Action::Topic(topic) => contents.declare_topic(&step.name, topic).map(Outcome::of),
            Action::Queue(queue) => contents.declare_queue(&step.name, queue).map(Outcome::of),
            Action::Binding(binding) => contents.declare_binding(binding).map(Outcome::of),
            other => Ok(left_out(other)),
        };
        report.add(step, &outcome.unwrap_or_else(Outcome::Failed));
    }
}

fn outcome_of_policy(policy: &Policy, existing: &[Policy]) -> Outcome {
    match existing.iter().find(|existing| existing.name == policy.name) {
        Some(existing) if existing == policy => Outcome::Unchanged(None),
        Some(_) => Outcome::Updated,
        None => Outcome::Created(None),
    }
}

/// Returns the outcome of a step that is not taken: by the plan's decision, or for lack of its namespace.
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

/// Makes a refusal the outcome of its step. After other errors, each further step would wait for its timeout.
fn judged(outcome: Result<Outcome, Error>) -> Result<Outcome, Error> {
    match outcome {
        Err(Error::NotAccepted(cause)) if !cause.is_retryable() => Ok(Outcome::Failed(cause.to_string())),
        other => other,
    }
}
