//! The calls of listeners whose clients log in once for a connection, and stay in one namespace.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt as _,
    future::{self, BoxFuture},
};
use skein_node_auth::{
    Credentials,
    scram::{Challenge, Mechanism},
};
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_service_admin::ListedConnection;
use skein_node_service_base::{
    Error, RequestContext,
    feature_levels::{require_fourth_level, require_level},
    guard::OpenNamespace,
    health::Pauses,
    shards::LocalShards,
};
use skein_proto::{features::FeatureLevel, ids::ShardId, node::ClientProtocol};

use crate::{Publisher, ReplyMailbox, Service};

/// A connection that has been admitted to its namespace.
pub struct OpenConnection(BoxFuture<'static, Error>);

impl OpenConnection {
    /// Resolves, once, when the client loses its login or its namespace. Can be cancelled.
    pub async fn revoked(&mut self) -> Error {
        (&mut self.0).await
    }
}

impl Service {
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
        self.guard.authenticate_named(context, credentials, admits_guest).await
    }

    /// Begins a SCRAM exchange. The client's answer is then passed to [`Self::authenticate`].
    #[boxed]
    pub async fn scram_challenge(&self, user: &str, mechanism: Mechanism) -> Challenge {
        self.guard.challenge(user, mechanism).await
    }

    /// Replaces the password or token on which the login of a connection rests.
    ///
    /// # Errors
    /// When the secret is wrong, or another user's.
    #[boxed]
    pub async fn renew_login(&self, context: &RequestContext, secret: String) -> Result<(), Error> {
        self.guard.renew(context, secret).await
    }

    /// Like [`Self::renew_login`], with any credentials.
    #[doc(hidden)]
    #[boxed]
    pub async fn renew_login_with(
        &self,
        context: &RequestContext,
        credentials: &Credentials,
    ) -> Result<(), Error> {
        self.guard.renew_with(context, credentials).await
    }

    /// Fails if the login of a connection has expired or been revoked.
    #[doc(hidden)]
    pub fn check_login(&self, context: &RequestContext) -> Result<(), Error> {
        self.guard.check_login(context)
    }

    /// Returns the time within which a connection should renew its login; `None` if it need not.
    #[doc(hidden)]
    pub fn login_lifetime(&self, context: &RequestContext) -> Option<Duration> {
        self.guard.login_lifetime(context)
    }

    /// Admits a connection to the namespace of its context.
    ///
    /// # Errors
    /// When the user has no permission there, there is no such namespace, or the feature level is too low.
    #[boxed]
    pub async fn open_connection(&self, context: &RequestContext) -> Result<OpenConnection, Error> {
        require_fourth_level(&self.handles, "this protocol").await?;
        let call = self.guard.open(context, "Connect", &mut OpenNamespace).await?;
        let revoked = call.answer(future::pending::<Result<Error, Error>>());
        Ok(OpenConnection(revoked.map(|ended| ended.unwrap_or_else(|cause| cause)).fuse().boxed()))
    }

    /// Shows a connection of any protocol in the list of connections, until the result is dropped.
    pub fn add_to_list(
        &self,
        context: &RequestContext,
        protocol: ClientProtocol,
        tls: bool,
    ) -> ListedConnection {
        self.clients.add(context, protocol, tls)
    }

    /// Deletes the queues that are exclusive to a connection.
    #[boxed]
    pub async fn close_connection(&self, context: &RequestContext) {
        self.declarations.release(context).await;
    }

    /// Returns why publishes wait now, if they do.
    #[must_use]
    pub fn pressure(&self) -> Option<&'static str> {
        let admission = &self.handles.admission;
        if self.is_short_of_disk() {
            Some("low on disk")
        } else if admission.in_flight_bytes() >= admission.budget_bytes() as usize {
            Some("low on memory")
        } else {
            self.publishing.pressure()
        }
    }

    /// Whether a shard's leader, or half of the reachable nodes, is below the disk watermark.
    fn is_short_of_disk(&self) -> bool {
        let mut low = self.handles.sightings.current().low_on_disk.clone();
        low.extend(self.handles.disk.current().is_low.then_some(self.handles.node));
        if low.is_empty() {
            return false;
        }
        let shards = LocalShards::new(&self.handles);
        let mut leaders = (1..=self.handles.groups.formed_shard_count())
            .filter_map(|shard| shards.leader_of(ShardId::new(shard)));
        2 * low.len() >= Pauses::new(&self.handles).present().len()
            || leaders.any(|leader| low.contains(&leader))
    }

    /// Returns how many partitions a queue has, as far as this node knows; `None` if it has none. For a listener whose
    /// consumer was refused with `PARTITIONED`.
    pub fn partition_count(&self, context: &RequestContext, queue: &str) -> Option<u32> {
        self.consuming.partition_count(context, queue)
    }

    /// Returns a new address for direct replies to a client, in its namespace.
    #[must_use]
    pub fn open_reply_mailbox(&self, context: &RequestContext) -> ReplyMailbox {
        self.publishing.open_reply_mailbox(context)
    }

    /// Whether a requester receives the replies to this address, as far as its node can be asked.
    #[boxed]
    pub async fn is_reply_address_alive(&self, context: &RequestContext, name: &str) -> bool {
        self.publishing.is_reply_address_alive(context, name).await
    }

    /// Waits briefly for the messages that this node's publishers have under way to a queue, and returns whether there
    /// were any. Applications that publish without confirms expect to find a message at once, by any channel.
    pub async fn wait_for_publishes(&self, context: &RequestContext, queue: &str) -> bool {
        self.publishing.wait_for_publishes(context, queue).await
    }

    /// Returns a publisher for a client. Its rights are checked for each topic, and again whenever they change.
    #[must_use]
    pub fn publisher(self: &Arc<Self>, context: &Arc<RequestContext>) -> Publisher {
        Publisher::new(&self.publishing, &self.guard, context)
    }

    /// Whether this node reaches no quorum of the cluster's nodes.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.handles.is_cut_off()
    }

    /// Admits a Kafka connection to the namespace of its context.
    #[boxed]
    pub async fn open_kafka_connection(&self, context: &RequestContext) -> Result<OpenConnection, Error> {
        require_level(&self.handles, FeatureLevel::FIFTH, "Kafka's protocol").await?;
        self.open_connection(context).await
    }
}
