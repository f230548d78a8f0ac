//! Intercepts every client call, from any listener: authenticates, authorises, audits, counts connections, and confines
//! names to the caller's namespace. Calls that other nodes forward have passed the guard there.

mod access_view;
mod acls;
mod audit;
mod certificates;
mod declarations;
mod local_names;
mod open_calls;
mod permissions;
mod rules;

use std::{sync::Arc, time::Duration};

use prometheus_client::metrics::counter::Counter;
use skein_node_auth::{
    Authenticator, Credentials, Login, LoginError,
    scram::{Challenge, Mechanism},
};
use skein_node_config::{AuthConfig, LoginMethod};
use skein_node_core::broker::{Access, Catalog, Role};
use skein_node_env::{clock::Clock, telemetry::Metrics};
pub use skein_proto::schema::node::AclResource as Resource;
use skein_proto::{limits, names, partitions, schema::node::Reason};

use self::{
    access_view::AccessView,
    declarations::{Route, UnscopedRequest},
    open_calls::{OpenCall, OpenCalls},
    permissions::subject,
    rules::Use,
};
pub use self::{
    audit::Audit,
    declarations::OpenNamespace,
    local_names::{Localize, localize_error},
    permissions::{Action, Requirement, Rights},
    rules::{ChangeUser, ConfigureGroup, DeleteOffsets, Rule, Scrape},
};
use super::{
    Error, ErrorKind, NodeHandles, Principal, RequestContext, errors,
    quota::{Holder, Quotas},
    router::Router,
};

/// How often open calls are checked. This is how long they may outlive their rights.
const RECHECK_EVERY: Duration = Duration::from_millis(500);

/// The pause of a node that has started, and has found no leader of the catalog yet.
const CATCH_UP_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// The user, and the password, of AMQP clients that were given none.
const GUEST: &str = "guest";

/// The guard of one node.
pub struct Guard {
    view: AccessView,
    authenticator: Authenticator,
    quotas: Arc<Quotas>,
    cluster_id: String,
    clock: Clock,
    audit: Audit,
    open_calls: OpenCalls,
    logins_failed: Counter,
    denied: Counter,
}

/// An authorised call, with the data needed to authorise it again.
struct Grant {
    context: RequestContext,
    call: &'static str,
    needs: Vec<Requirement>,
    /// The state that allowed it.
    access: Arc<Access>,
}

impl Guard {
    pub fn new(
        handles: &NodeHandles,
        router: &Router,
        config: &AuthConfig,
        authenticator: Authenticator,
        quotas: Arc<Quotas>,
    ) -> Self {
        Self {
            view: AccessView::new(handles, router, config.required),
            authenticator,
            quotas,
            cluster_id: handles.cluster_id.clone(),
            clock: handles.clock.clone(),
            audit: Audit::default(),
            open_calls: OpenCalls::default(),
            logins_failed: Counter::default(),
            denied: Counter::default(),
        }
    }

    pub fn register_metrics(&self, metrics: &Metrics) {
        let failed = "Calls refused because their credentials were missing, wrong or throttled.";
        metrics.register("skein_logins_failed_total", failed, self.logins_failed.clone());
        let denied = "Calls refused for lack of a permission or a role.";
        metrics.register("skein_access_denied_total", denied, self.denied.clone());
        let faulty =
            "Issuers of JWTs whose key set cannot be read or fetched, or has keys that cannot be used.";
        metrics.register("skein_jwt_key_set_faulty", faulty, self.authenticator.key_set_faulty());
    }

    pub fn access(&self) -> Arc<Access> {
        self.view.current()
    }

    pub const fn audit(&self) -> &Audit {
        &self.audit
    }

    pub fn is_admin(&self, context: &RequestContext) -> bool {
        Rights::of(context, &self.view.current()).has(Role::Admin)
    }

    pub fn requires_authentication(&self) -> bool {
        self.view.requires_authentication(&self.view.current())
    }

    /// Returns the context with the user that the credentials prove.
    pub async fn authenticate(
        &self,
        mut context: RequestContext,
        credentials: Option<Result<Credentials, LoginError>>,
    ) -> Result<RequestContext, Error> {
        let mut access = self.view.current();
        context.has_credentials = credentials.is_some();
        context.certificate =
            credentials.iter().flatten().find_map(|own| certificates::presented(own, &access));
        // A proxy may add credentials of its own to the calls of a cluster that has never asked for any.
        // SCRAM cannot be waved through: the client verifies the node too.
        let admits_anonymous = context.logins().allows(LoginMethod::Anonymous);
        let counts = |given: &Result<_, _>| {
            self.view.is_in_use(&access) || !admits_anonymous || matches!(given, Ok(Credentials::Scram(_)))
        };
        let Some(credentials) = credentials.filter(counts) else {
            if !admits_anonymous {
                return Err(self.login_failed(&context, None, listener_needs_login(&context)));
            }
            if self.view.requires_authentication(&access) {
                return Err(self.login_failed(&context, None, credentials_missing()));
            }
            return Ok(context);
        };
        let credentials = credentials.map_err(|error| self.login_failed(&context, None, error.into()))?;
        let login = Box::pin(self.log_in(&context, &credentials, &mut access)).await;
        let is_refused = login.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unauthenticated);
        // Deleting the user of a rule revokes all its certificates.
        let has_rule = self.authenticator.certificate_rule(&credentials).is_some();
        if is_refused && !has_rule && certificates::admit_without_user(&mut context, &access) {
            Audit::login_without_user(&context);
            return Ok(context);
        }
        let login = login.map_err(|error| self.login_failed(&context, credentials.claimed_user(), error))?;
        context.principal = Principal::User(Arc::clone(login.name()));
        context.login = Some(login.clone());
        match self.quotas.admit_connection(&context, Holder::User(login.user_id()), &access) {
            Ok(true) => Audit::login(&context, &login),
            Ok(false) => {}
            Err(error) => return Err(self.refused(&context, "Login", error)),
        }
        Ok(context)
    }

    /// Like [`Self::authenticate`], but no credentials are ignored: these clients cannot leave them out.
    pub async fn authenticate_named(
        &self,
        context: RequestContext,
        credentials: Credentials,
        admits_guest: bool,
    ) -> Result<RequestContext, Error> {
        let refuse = |sentence: &str| {
            let error = LoginError::Invalid(sentence.to_owned()).into();
            Err(self.login_failed(&context, credentials.claimed_user(), error))
        };
        if credentials.claimed_user() == Some(GUEST) && !admits_guest {
            return refuse(
                "the user 'guest' may not log in from this address; create a user, or set amqp.guest",
            );
        }
        let access = self.view.current();
        let is_guest = match &credentials {
            Credentials::Password { user, password } => user == GUEST && password == GUEST,
            _ => false,
        };
        if is_guest && !self.view.requires_authentication(&access) && access.user(GUEST).is_none() {
            return self.authenticate(context, None).await;
        }
        if !self.view.is_in_use(&access) && !self.view.is_in_use(&*self.view.catch_up().await?) {
            return refuse(
                "the cluster has no users; log in as 'guest' with the password 'guest', or create one",
            );
        }
        let mut context = self.authenticate(context, Some(Ok(self.or_token(credentials)))).await?;
        context.login = context.login.as_ref().map(Login::renewable);
        Ok(context)
    }

    /// Whether a client certificate stands for a user that this node knows.
    pub fn has_user_for(&self, certificate: &Arc<str>) -> bool {
        let credentials = Credentials::Certificate(Arc::clone(certificate));
        let by_rule = self.authenticator.certificate_rule(&credentials).map(|rule| rule.user.as_str());
        by_rule.or(credentials.claimed_user()).is_some_and(|name| self.access().user(name).is_some())
    }

    /// Begins a SCRAM exchange, with a password that may have been set through another node a moment ago.
    pub async fn challenge(&self, user: &str, mechanism: Mechanism) -> Challenge {
        let access = self.view.catch_up().await.unwrap_or_else(|_| self.view.current());
        self.authenticator.challenge(user, mechanism, &access, &self.cluster_id)
    }

    /// Lets the login of a connection, and all its open calls, rest on a new password or token of the same user.
    pub async fn renew(&self, context: &RequestContext, secret: String) -> Result<(), Error> {
        let Some(login) = &context.login else { return Ok(()) };
        let user = if login.method() == "token" { "" } else { login.name() };
        let credentials = self.or_token(Credentials::Password { user: user.to_owned(), password: secret });
        self.renew_with(context, &credentials).await
    }

    /// Like [`Self::renew`], with any credentials.
    pub async fn renew_with(&self, context: &RequestContext, credentials: &Credentials) -> Result<(), Error> {
        let Some(login) = &context.login else { return Ok(()) };
        let newer = Box::pin(self.log_in(context, credentials, &mut self.view.current())).await;
        let renewed = newer.and_then(|newer| match login.renew(&newer) {
            true => Ok(()),
            false => Err(LoginError::Invalid("the new secret is another user's".to_owned()).into()),
        });
        renewed.map_err(|error| self.login_failed(context, Some(login.name()), error))
    }

    /// Fails if the login of a connection has expired or been revoked.
    pub fn check_login(&self, context: &RequestContext) -> Result<(), Error> {
        let Some(login) = &context.login else { return Ok(()) };
        Ok(login.check(&self.view.current(), self.clock.wall_ms()).map(drop)?)
    }

    /// Returns the time within which a connection should renew its login; `None` if it need not.
    pub fn login_lifetime(&self, context: &RequestContext) -> Option<Duration> {
        context.login.as_ref()?.lifetime(&self.view.current(), self.clock.wall_ms())
    }

    /// Clients that know only passwords send a token as one: without a user's name, or a JWT with any.
    fn or_token(&self, credentials: Credentials) -> Credentials {
        let is_jwt =
            |text: &str| self.authenticator.accepts_jwt() && text.starts_with("eyJ") && text.contains('.');
        match credentials {
            Credentials::Password { user, password } if user.is_empty() || is_jwt(&password) => {
                Credentials::Token(password)
            }
            other => other,
        }
    }

    /// Allows publishing through a topic, given by its local name, or without one to the queue that the key names.
    /// That holds for as long as [`Self::access`] is the state that is returned.
    pub async fn authorize_route(
        &self,
        context: &RequestContext,
        topic: &str,
        key: &[u8],
    ) -> Result<Arc<Access>, Error> {
        Ok(self.authorize(context, "Publish", &mut Route { topic, key }).await?.access)
    }

    /// Allows one need of a call that names several things, each of which is allowed or refused by itself.
    pub async fn require(
        &self,
        context: &RequestContext,
        call: &'static str,
        need: Requirement,
    ) -> Result<(), Error> {
        self.authorize(context, call, &mut UnscopedRequest(need)).await.map(drop)
    }

    /// Makes a change of a queue that [`Self::require`] has allowed, and audits it where clients have names.
    pub async fn audited<A>(
        &self,
        context: &RequestContext,
        call: &'static str,
        change: String,
        making: impl Future<Output = Result<A, Error>>,
    ) -> Result<A, Error> {
        let mut record =
            self.view.is_in_use(&self.view.current()).then(|| self.audit.begin(context, call, change));
        let answer = making.await;
        if let Some(record) = &mut record {
            record.failure = answer.as_ref().err().cloned();
        }
        answer
    }

    /// Serves a unary call if it is allowed. `serve` gets the request with qualified names.
    pub async fn unary<R: Rule, A, F: Future<Output = Result<A, Error>>>(
        &self,
        context: &RequestContext,
        call: &'static str,
        mut request: R,
        serve: impl FnOnce(R) -> F,
    ) -> Result<A, Error> {
        // One Kafka request can make thousands of these calls, none of which waits.
        tokio::task::consume_budget().await;
        let change = request.change();
        let mut is_audited = R::NEEDS_NO_LOGIN;
        if !R::NEEDS_NO_LOGIN {
            let Grant { needs, access, .. } = self.authorize(context, call, &mut request).await?;
            // Where nobody has a name, a line for each short-lived queue would tell nothing.
            let is_about_queues =
                needs.iter().any(|need| matches!(need, Requirement::On(..) | Requirement::OnResource(..)));
            is_audited = self.view.is_in_use(&access) || !is_about_queues;
        }
        let mut record = change.filter(|_| is_audited).map(|change| self.audit.begin(context, call, change));
        let answer = serve(request).await.map_err(|error| localize_error(error, &context.namespace));
        if let Some(record) = &mut record {
            record.failure = answer.as_ref().err().cloned();
        }
        answer
    }

    /// Allows a call of a dry run by the run's own catalog, and returns the request with qualified names.
    pub async fn allow_in<R: Rule>(
        &self,
        catalog: &Catalog,
        context: &RequestContext,
        mut request: R,
    ) -> Result<R, Error> {
        let needs = self.qualify(context, catalog.access(), Some(catalog), request.uses()).await?;
        self.decide(context, &needs, catalog.access())?;
        Ok(request)
    }

    /// Allows a stream or a long poll for as long as the caller keeps its rights, and qualifies the request's names.
    pub async fn open(
        &self,
        context: &RequestContext,
        call: &'static str,
        request: &mut impl Rule,
    ) -> Result<OpenCall, Error> {
        Ok(self.open_calls.register(self.authorize(context, call, request).await?))
    }

    /// Refuses a call of an anonymous client that a node has forwarded before it knew that this is not allowed.
    pub fn admit_forwarded(&self, context: &RequestContext) -> Result<(), Error> {
        let is_anonymous_client = context.principal == Principal::Anonymous && context.remote_addr.is_some();
        if is_anonymous_client
            && self.view.with_catalog(|catalog| catalog.access().is_authentication_required())
        {
            let message =
                "the cluster requires authentication, which the client's node did not know yet; try again";
            return Err(Error::new(ErrorKind::Unavailable, Reason::Busy, message));
        }
        Ok(())
    }

    /// Whether this node's catalog has caught up at least once since the node started.
    #[doc(hidden)]
    pub fn has_caught_up(&self) -> bool {
        self.view.has_caught_up()
    }

    /// Whether calls can be authorized without the catalog's leader.
    #[doc(hidden)]
    pub fn knows_permissions(&self) -> bool {
        self.view.has_caught_up() || !self.view.is_in_use(&self.view.current())
    }

    /// Lets the catalog catch up as soon as it can, so that the first client need not wait for that in a failover.
    pub async fn catch_up_once(&self) {
        while !self.view.has_caught_up() && self.view.catch_up().await.is_err() {
            tokio::time::sleep(CATCH_UP_AGAIN_AFTER).await;
        }
    }

    /// Ends the open calls that have lost their rights. Never returns.
    pub async fn revoke_continually(&self) {
        loop {
            tokio::time::sleep(RECHECK_EVERY).await;
            if self.view.has_stopped()
                && let Err(error) = self.view.refuse_if_stale().await
            {
                self.open_calls.select(|_| true).into_iter().for_each(|open| open.revoke(error.clone()));
            }
            let access = self.view.current();
            // Tokens expire, and keys are withdrawn, without a change of the catalog.
            let may_differ =
                |grant: &Grant| grant.context.login.is_some() || !Arc::ptr_eq(&grant.access, &access);
            let open_calls = self.open_calls.select(may_differ);
            // No call is judged by an older state than the one that allowed it.
            let access = self.view.current();
            for open in open_calls {
                let Grant { context, call, needs, access: allowed_by } = &open.grant;
                let needs = if Arc::ptr_eq(allowed_by, &access) { &[] } else { needs.as_slice() };
                if let Err(error) = self.decide(context, needs, &access) {
                    self.audit.refused("revoked", context, call, &error);
                    open.revoke(error);
                }
                tokio::task::consume_budget().await;
            }
            self.audit.report_suppressed();
        }
    }

    /// Logs in by this node's catalog. Only one that has caught up refuses.
    async fn log_in(
        &self,
        context: &RequestContext,
        credentials: &Credentials,
        access: &mut Arc<Access>,
    ) -> Result<Login, Error> {
        let (method, logins) = (credentials.method(), context.logins());
        if !logins.allows(method) {
            let sentence = format!("this port accepts no login by {}, only: {logins}", method.name());
            return Err(LoginError::Invalid(sentence).into());
        }
        if access.users().next().is_none() {
            let message = "the cluster has no users yet; try again in a moment, or have its first one created with \
                           auth.initial_admin_password_file or skein-node reset-password";
            return Err(Error::new(ErrorKind::Unavailable, Reason::Busy, message));
        }
        let mut login = self.authenticator.login(credentials, context.remote_addr, access).await;
        if let Err(LoginError::Invalid(_)) = login {
            let current = self.view.catch_up().await?;
            if !Arc::ptr_eq(&current, access) {
                *access = current;
                login = self.authenticator.login(credentials, context.remote_addr, access).await;
            }
        }
        if method == LoginMethod::Jwt && login == Err(LoginError::Busy) {
            let message = "the node cannot fetch the keys of the JWT's issuer at the moment; try again";
            return Err(Error::new(ErrorKind::Unavailable, Reason::Busy, message));
        }
        Ok(login?)
    }

    fn authorize<R: Rule>(
        &self,
        context: &RequestContext,
        call: &'static str,
        request: &mut R,
    ) -> impl Future<Output = Result<Grant, Error>> {
        self.authorize_uses(context, call, request.uses(), R::IS_DIAGNOSTIC)
    }

    /// The part of [`Self::authorize`] that is compiled once for all types of request.
    async fn authorize_uses(
        &self,
        context: &RequestContext,
        call: &'static str,
        uses: Vec<Use<'_>>,
        is_diagnostic: bool,
    ) -> Result<Grant, Error> {
        if !is_diagnostic {
            self.view.refuse_if_stale().await?;
        }
        let mut access = self.view.current();
        if !is_diagnostic && !self.view.has_caught_up() && self.view.is_in_use(&access) {
            access = self.view.catch_up().await?;
        }
        let needs = self.qualify(context, &access, None, uses).await?;
        let mut decision = self.decide(context, &needs, &access);
        if decision.is_err() {
            access = self.view.catch_up_for(context).await?;
            decision = self.decide(context, &needs, &access);
        }
        let namespace = access.namespace(&context.namespace).filter(|_| needs.iter().any(is_in_namespace));
        let counted = decision.and_then(|()| match namespace {
            Some(namespace) => {
                self.quotas.admit_connection(context, Holder::Namespace(namespace.id), &access)
            }
            None => Ok(false),
        });
        counted.map_err(|error| self.refused(context, call, error))?;
        Ok(Grant { context: context.clone(), call, needs, access })
    }

    /// Checks and qualifies a request's names, and returns the permissions it needs. `catalog` replaces this node's.
    async fn qualify(
        &self,
        context: &RequestContext,
        access: &Access,
        catalog: Option<&Catalog>,
        uses: Vec<Use<'_>>,
    ) -> Result<Vec<Requirement>, Error> {
        let has_patterns = !Rights::of(context, access).has_unrestricted(Role::Admin, &context.namespace);
        let mut needs = Vec::new();
        for used in uses {
            let (kind, actions, name) = match used {
                Use::Queue(actions, name) => ("queue", actions, name),
                Use::Topic(actions, name) => ("topic", actions, name),
                Use::Policy(name) => ("policy", &[][..], name),
                Use::KafkaGroup(actions, name) => ("group", actions, name),
                Use::Other(need) => {
                    needs.push(need);
                    continue;
                }
            };
            if !limits::is_valid_name(name) {
                return Err(errors::invalid_name(kind, name));
            }
            *name = names::qualify(&context.namespace, name);
            let whole = match catalog {
                // A group is no partition, whatever its name.
                _ if !has_patterns || kind == "group" => name.as_str(),
                Some(catalog) => subject(catalog, name),
                None => self.subject_of(name).await?,
            };
            let resource = if kind == "group" { Resource::Group } else { Resource::Queue };
            let need =
                |action: &Action| Requirement::OnResource(resource, *action, names::local(whole).to_owned());
            needs.extend(actions.iter().map(need));
        }
        Ok(needs)
    }

    /// Returns the name that permissions apply to. Only a catalog that knows a name can tell whether it is a partition.
    async fn subject_of<'a>(&self, name: &'a str) -> Result<&'a str, Error> {
        if partitions::parse(name).is_none() {
            return Ok(name);
        }
        let is_known = |catalog: &Catalog| {
            catalog.queue(name).is_some()
                || catalog.topic(name).is_some()
                || catalog.partitions(name).is_some()
        };
        if !self.view.with_catalog(is_known) {
            self.view.catch_up().await?;
        }
        Ok(self.view.with_catalog(|catalog| subject(catalog, name)))
    }

    fn decide(&self, context: &RequestContext, needs: &[Requirement], access: &Access) -> Result<(), Error> {
        let user = match &context.login {
            Some(login) => Some(login.check(access, self.clock.wall_ms())?),
            None if certificates::is_without_user(context) => None,
            None if self.view.requires_authentication(access) && context.has_credentials => {
                let message = "the call began before this node knew of any user; make it again";
                return Err(Error::new(ErrorKind::Unavailable, Reason::Busy, message));
            }
            None if self.view.requires_authentication(access) => return Err(credentials_missing()),
            None => None,
        };
        let rights = Rights::of_user(context, access, user);
        let has_given_password = context.login.as_ref().is_some_and(|login| login.method() == "password");
        let namespace = &*context.namespace;
        needs.iter().try_for_each(|need| rights.check(need, namespace, has_given_password))?;
        // Only now, so that nobody learns which namespaces there are.
        if needs.iter().any(is_in_namespace) && access.namespace(namespace).is_none() {
            let message = format!("there is no namespace {namespace:?}; correct the name, or create it");
            return Err(Error::new(ErrorKind::NotFound, Reason::NamespaceNotFound, message));
        }
        Ok(())
    }

    fn login_failed(&self, context: &RequestContext, user: Option<&str>, error: Error) -> Error {
        if error.kind() != ErrorKind::Unavailable {
            self.logins_failed.inc();
            self.audit.login_failed(context, user, &error);
        }
        error
    }

    fn refused(&self, context: &RequestContext, call: &str, error: Error) -> Error {
        if error.kind() == ErrorKind::PermissionDenied {
            self.denied.inc();
        }
        self.audit.refused("refused", context, call, &error);
        error
    }
}

const fn is_in_namespace(need: &Requirement) -> bool {
    matches!(
        need,
        Requirement::Namespace | Requirement::On(..) | Requirement::OnResource(..) | Requirement::ByName(_)
    )
}

fn listener_needs_login(context: &RequestContext) -> Error {
    let message = format!("this port requires a login, by one of: {}", context.logins());
    Error::new(ErrorKind::Unauthenticated, Reason::CredentialsMissing, message)
}

fn credentials_missing() -> Error {
    let message =
        "the cluster requires authentication; give a user and password, a token or a client certificate";
    Error::new(ErrorKind::Unauthenticated, Reason::CredentialsMissing, message)
}

impl From<LoginError> for Error {
    fn from(error: LoginError) -> Self {
        let (kind, reason) = match error {
            LoginError::Invalid(_) => (ErrorKind::Unauthenticated, Reason::CredentialsInvalid),
            // Clients retry this code: another one at the same address may be at fault.
            LoginError::Throttled { .. } => (ErrorKind::ResourceExhausted, Reason::LoginThrottled),
            LoginError::Busy => (ErrorKind::Unavailable, Reason::Busy),
        };
        Self::new(kind, reason, error.to_string())
    }
}
