//! Logins and connections, which no protocol owns.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt as _,
    future::{self, BoxFuture},
};
use skein_node_auth::{
    Credentials, LoginError,
    scram::{Challenge, Mechanism},
};
use skein_node_env::tasks::boxed;
use skein_node_service_admin::ListedConnection;
use skein_node_service_base::{
    Error, RequestContext,
    feature_levels::{require_amqp_level, require_level},
    guard::{OpenNamespace, Scrape},
};
use skein_proto::{features::FeatureLevel, schema::node::ClientProtocol};

use crate::Service;

/// A connection that has been admitted to its namespace.
pub struct OpenConnection(BoxFuture<'static, Error>);

impl OpenConnection {
    /// Resolves, once, when the client loses its login or its namespace. Can be cancelled.
    pub async fn revoked(&mut self) -> Error {
        (&mut self.0).await
    }
}

impl Service {
    /// Authenticates a client. Every call begins with this, before its request is read.
    ///
    /// # Errors
    /// When the credentials are wrong, or missing where they are required, or the user has too many connections.
    #[boxed]
    pub async fn authenticate(
        &self,
        context: RequestContext,
        credentials: Option<Result<Credentials, LoginError>>,
    ) -> Result<RequestContext, Error> {
        self.parts.guard.authenticate(context, credentials).await
    }

    /// Whether calls can be authorized without the catalog's leader.
    #[doc(hidden)]
    pub fn knows_permissions(&self) -> bool {
        self.parts.guard.knows_permissions()
    }

    /// Allows a caller to see this node's metrics.
    ///
    /// # Errors
    /// When it lacks the role.
    #[boxed]
    pub async fn authorize_scrape(&self, context: &RequestContext) -> Result<(), Error> {
        self.parts.guard.unary(context, "Metrics", Scrape, async |_| Ok(())).await
    }

    /// Like [`Self::authenticate`], for protocols whose clients always name a user. Where no login is required, `guest`
    /// with the password `guest` is anonymous. Without a user's name, the password is an API token or a JWT.
    ///
    /// # Errors
    /// When the credentials are wrong, or name `guest` where the listener does not admit it.
    #[boxed]
    pub async fn log_in(
        &self,
        context: RequestContext,
        credentials: Credentials,
        admits_guest: bool,
    ) -> Result<RequestContext, Error> {
        self.parts.guard.authenticate_named(context, credentials, admits_guest).await
    }

    /// Whether a client certificate stands for a user that this node knows.
    #[doc(hidden)]
    pub fn has_user_for(&self, certificate: &Arc<str>) -> bool {
        self.parts.guard.has_user_for(certificate)
    }

    /// Begins a SCRAM exchange. The client's answer is then passed to [`Self::authenticate`].
    #[boxed]
    pub async fn scram_challenge(&self, user: &str, mechanism: Mechanism) -> Challenge {
        self.parts.guard.challenge(user, mechanism).await
    }

    /// Replaces the password or token on which the login of a connection rests.
    ///
    /// # Errors
    /// When the secret is wrong, or another user's.
    #[boxed]
    pub async fn renew_login(&self, context: &RequestContext, secret: String) -> Result<(), Error> {
        self.parts.guard.renew(context, secret).await
    }

    /// Like [`Self::renew_login`], with any credentials.
    #[doc(hidden)]
    #[boxed]
    pub async fn renew_login_with(
        &self,
        context: &RequestContext,
        credentials: &Credentials,
    ) -> Result<(), Error> {
        self.parts.guard.renew_with(context, credentials).await
    }

    /// Fails if the login of a connection has expired or been revoked.
    #[doc(hidden)]
    pub fn check_login(&self, context: &RequestContext) -> Result<(), Error> {
        self.parts.guard.check_login(context)
    }

    /// Returns the time within which a connection should renew its login; `None` if it need not.
    #[doc(hidden)]
    pub fn login_lifetime(&self, context: &RequestContext) -> Option<Duration> {
        self.parts.guard.login_lifetime(context)
    }

    /// Admits a connection to the namespace of its context.
    ///
    /// # Errors
    /// When the user has no permission there, there is no such namespace, or the feature level is too low.
    #[boxed]
    pub async fn open_connection(&self, context: &RequestContext) -> Result<OpenConnection, Error> {
        require_amqp_level(&self.parts.handles, "this protocol").await?;
        let call = self.parts.guard.open(context, "Connect", &mut OpenNamespace).await?;
        let revoked = call.answer(future::pending::<Result<Error, Error>>());
        Ok(OpenConnection(revoked.map(|ended| ended.unwrap_or_else(|cause| cause)).fuse().boxed()))
    }

    /// Shows a connection of any protocol in the list of connections, until the result is dropped.
    pub fn list_connection(
        &self,
        context: &RequestContext,
        protocol: ClientProtocol,
        tls: bool,
    ) -> ListedConnection {
        self.parts.clients.add(context, protocol, tls)
    }

    /// Whether this node reaches no quorum of the cluster's nodes.
    pub fn is_cut_off(&self) -> bool {
        self.parts.handles.is_cut_off()
    }

    /// Admits a Kafka connection to the namespace of its context.
    #[boxed]
    pub async fn open_kafka_connection(&self, context: &RequestContext) -> Result<OpenConnection, Error> {
        require_level(&self.parts.handles, FeatureLevel::KAFKA, "Kafka's protocol").await?;
        self.open_connection(context).await
    }
}
