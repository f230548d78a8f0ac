//! Users as Kafka administers them: a credential for each SCRAM mechanism, and a publish rate.

use std::{collections::BTreeMap, sync::Arc};

use skein_node_auth::scram::Mechanism;
use skein_node_core::broker::{AccessCommand, Acls, Role, ScramVerifier, User};
use skein_node_env::tasks::boxed;
use skein_node_service_admin::{AccessAdmin, checked_acl};
use skein_node_service_base::{
    Error, RequestContext,
    guard::{Action, ChangeUser, Guard, Requirement},
};
use skein_proto::{names::DEFAULT_NAMESPACE, schema::node};

/// The calls about users and their ACLs.
pub struct KafkaUsers {
    guard: Arc<Guard>,
    access: Arc<AccessAdmin>,
}

impl KafkaUsers {
    pub(crate) fn new(guard: &Arc<Guard>, access: &Arc<AccessAdmin>) -> Self {
        Self { guard: Arc::clone(guard), access: Arc::clone(access) }
    }

    /// Returns the users that can log in by SCRAM, with the iterations of each mechanism.
    #[boxed]
    pub async fn scram_users(
        &self,
        context: &RequestContext,
    ) -> Result<BTreeMap<String, Vec<(Mechanism, u32)>>, Error> {
        let read = |user: &User| {
            let password = user.password.as_ref()?;
            let of = |mechanism: Mechanism| Some((mechanism, mechanism.verifier_in(password)?.iterations));
            let credentials: Vec<_> =
                [Mechanism::Sha256, Mechanism::Sha512].into_iter().filter_map(of).collect();
            (!credentials.is_empty()).then_some(credentials)
        };
        self.read_users(context, "DescribeUserScramCredentials", Action::Describe, read).await
    }

    /// Returns the users' limits in bytes a second, by name.
    #[boxed]
    pub async fn publish_rates(&self, context: &RequestContext) -> Result<BTreeMap<String, u64>, Error> {
        let read = |user: &User| Some(user.quota.publish_bytes_per_s).filter(|rate| *rate > 0);
        self.read_users(context, "DescribeClientQuotas", Action::DescribeConfigs, read).await
    }

    /// Refuses a caller without the role admin, before a request with many changes is looked at.
    #[boxed]
    pub async fn require_admin(&self, context: &RequestContext, call: &'static str) -> Result<(), Error> {
        self.guard.require(context, call, Requirement::Role(Role::Admin)).await
    }

    /// Sets or removes one credential.
    #[boxed]
    pub async fn set_scram_credential(
        &self,
        context: &RequestContext,
        user: &str,
        mechanism: Mechanism,
        verifier: Option<ScramVerifier>,
    ) -> Result<(), Error> {
        let (user, is_sha512) = (user.to_owned(), mechanism == Mechanism::Sha512);
        let command = AccessCommand::SetScramCredential { user, is_sha512, verifier };
        self.change_kafka_user(context, "AlterUserScramCredentials", &command).await
    }

    /// Sets a user's limit, or with 0 removes it.
    #[boxed]
    pub async fn set_publish_rate(
        &self,
        context: &RequestContext,
        user: &str,
        bytes_per_s: u64,
    ) -> Result<(), Error> {
        let command = AccessCommand::SetPublishRate { user: user.to_owned(), bytes_per_s };
        self.change_kafka_user(context, "AlterClientQuotas", &command).await
    }

    /// Says why `ChangeAcls` would not add an ACL. The answer shows which users exist.
    pub fn check_new_acl(&self, context: &RequestContext, acl: node::Acl) -> Result<(), &'static str> {
        Acls::check_new(&checked_acl(acl)?, &context.namespace, &self.guard.access())
    }

    async fn change_kafka_user(
        &self,
        context: &RequestContext,
        call: &'static str,
        command: &AccessCommand,
    ) -> Result<(), Error> {
        let serve = |_| self.access.change_kafka_user(context, command);
        self.guard.unary(context, call, ChangeUser(format!("{command:?}")), serve).await
    }

    async fn read_users<T>(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        read: impl Fn(&User) -> Option<T>,
    ) -> Result<BTreeMap<String, T>, Error> {
        self.guard.require(context, call, requirement_to_list(context, action)).await?;
        let access = self.access.read(context).await?;
        Ok(access.users().filter_map(|user| Some((user.name.clone(), read(user)?))).collect())
    }
}

/// All namespaces share the users and their quotas, so the ACLs of one tenant do not reveal them.
pub(crate) fn requirement_to_list(context: &RequestContext, action: Action) -> Requirement {
    match &*context.namespace {
        DEFAULT_NAMESPACE => Requirement::Cluster(action, Role::Admin),
        _ => Requirement::Role(Role::Admin),
    }
}
