//! The calls that listeners make. Each passes the guard, and then goes to the part that serves it.

mod acls;
mod audit;
mod commit;
mod connections;
mod declarations;
mod forwarded;
mod kafka_users;
mod unary;

use futures::{StreamExt as _, stream};
use skein_node_auth::{Credentials, LoginError};
use skein_node_env::tasks::boxed;
use skein_node_service_admin::describe_user;
use skein_node_service_base::{
    Charged, Error, RequestContext, Requests, Responses, errors,
    guard::{Rights, Scrape},
};
use skein_proto::{
    ids::NodeId,
    names::DEFAULT_GROUP,
    node::{self, publish_request::Request::Batch},
};

pub use self::connections::OpenConnection;
use super::{Labelled, Labels, Service, consume::StreamOptions};

/// The side that resumes a stream after a leader change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailoverBy {
    /// The stream ends, and the client opens another one.
    Client,
    /// This node resends unconfirmed batches and unanswered settlements, and resumes leases: the client sees a pause.
    Node,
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
        self.guard.authenticate(context, credentials).await
    }

    /// Allows a caller to see this node's metrics.
    ///
    /// # Errors
    /// When it lacks the role.
    #[boxed]
    pub async fn authorize_scrape(&self, context: &RequestContext) -> Result<(), Error> {
        self.guard.unary(context, "Metrics", Scrape, async |_| Ok(())).await
    }

    /// Opens a stream of batches to a queue or topic. They are confirmed in order. The first refusal ends the stream.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    #[boxed]
    pub async fn publish(
        &self,
        context: &RequestContext,
        mut open: node::PublishOpen,
        batches: Requests<node::PublishRequest>,
        failover: FailoverBy,
    ) -> Result<Responses<node::PublishResponse>, Error> {
        let mut call = self.guard.open(context, "Publish", &mut open).await?;
        // The state is moved several times for each batch.
        let state = (batches, self.quotas.clone(), Box::new(context.clone()));
        let paced = stream::unfold(state, |(mut batches, quotas, context)| async move {
            let request = batches.next().await?;
            if let Some(Batch(node::PublishBatch { batch, .. })) = &request.request {
                quotas.pace(&context, &[batch]).await;
            }
            Some((request, (batches, quotas, context)))
        });
        let batches = call.requests(paced.fuse().boxed());
        call.responses(match failover {
            FailoverBy::Client => self.publishing.publish(context, open, batches).await,
            FailoverBy::Node => self.publishing.publish_across_leaders(context, open, batches).await,
        })
    }

    /// Joins a consumer group, and streams deliveries and the answers to `requests`.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    #[boxed]
    pub async fn consume(
        &self,
        context: &RequestContext,
        mut subscribe: node::Subscribe,
        requests: Requests<node::ConsumeRequest>,
        failover: FailoverBy,
    ) -> Result<Responses<Charged<node::ConsumeResponse>>, Error> {
        let mut call = self.guard.open(context, "Consume", &mut subscribe).await?;
        if let Err(locked) = self.declarations.refuse_locked(context, &subscribe.queue).await {
            return call.responses(Err(locked));
        }
        // An AMQP consumer whose node has learned of the stream only now. It must not create a group.
        if subscribe.counts_prefetched
            && subscribe.group == DEFAULT_GROUP
            && self.declarations.is_stream(&subscribe.queue)
        {
            return call
                .responses(Err(errors::invalid_setting("a stream has no default group; name another")));
        }
        let requests = call.requests(requests);
        call.responses(match failover {
            FailoverBy::Client => self.consuming.consume(context, subscribe, requests).await,
            FailoverBy::Node => self.consuming.consume_across_leaders(context, subscribe, requests).await,
        })
    }

    /// Like [`Self::consume`], for a consumer that reads a retained queue by itself.
    #[boxed]
    pub(crate) async fn consume_stream(
        &self,
        context: &RequestContext,
        mut subscribe: node::Subscribe,
        options: StreamOptions,
        requests: Requests<node::ConsumeRequest>,
    ) -> Result<Responses<Charged<node::ConsumeResponse>>, Error> {
        // It needs the permission to browse, and none for a group.
        let mut browse = node::BrowseRequest { queue: subscribe.queue.clone(), ..Default::default() };
        let call = self.guard.open(context, "Consume", &mut browse).await?;
        (subscribe.queue, subscribe.group) = (browse.queue, String::new());
        let opening = async {
            self.declarations.refuse_locked(context, &subscribe.queue).await?;
            self.consuming.consume_stream(context, subscribe, options, requests).await
        };
        call.responses(opening.await)
    }

    /// Fetches messages from a position on, without consuming them.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    #[boxed]
    pub async fn browse(
        &self,
        context: &RequestContext,
        mut request: node::BrowseRequest,
    ) -> Result<Responses<Charged<node::BrowseResponse>>, Error> {
        let call = self.guard.open(context, "Browse", &mut request).await?;
        let opening = async {
            self.declarations.refuse_locked(context, &request.queue).await?;
            self.consuming.browse(context, request).await
        };
        call.responses(Box::pin(opening).await)
    }

    /// Takes messages under lease tokens, waiting for some if the request says so.
    ///
    /// # Errors
    /// See [`Error`].
    #[boxed]
    pub async fn receive(
        &self,
        context: &RequestContext,
        mut request: node::ReceiveRequest,
    ) -> Result<Charged<node::ReceiveResponse>, Error> {
        let call = self.guard.open(context, "Receive", &mut request).await?;
        let receiving = async {
            self.declarations.refuse_locked(context, &request.queue).await?;
            self.consuming.receive(context, request).await
        };
        call.answer(receiving).await
    }

    /// Describes the cluster as another node sees it.
    ///
    /// # Errors
    /// When there is no such node, or it does not answer.
    #[boxed]
    pub async fn get_cluster_from(
        &self,
        context: &RequestContext,
        node: NodeId,
    ) -> Result<node::GetClusterResponse, Error> {
        let serve = |_| self.cluster.get_from(context, node);
        self.guard.unary(context, "GetCluster", node::GetClusterRequest {}, serve).await
    }

    /// Streams the topology: now, and again whenever it changes.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    #[boxed]
    pub async fn watch_cluster(
        &self,
        context: &RequestContext,
        mut request: node::WatchClusterRequest,
    ) -> Result<Responses<node::WatchClusterResponse>, Error> {
        self.guard.open(context, "WatchCluster", &mut request).await?.responses(self.cluster.watch(context))
    }

    /// Describes the caller.
    ///
    /// # Errors
    /// See [`Error`].
    #[boxed]
    pub async fn who_am_i(
        &self,
        context: &RequestContext,
        request: node::WhoAmIRequest,
    ) -> Result<node::WhoAmIResponse, Error> {
        let describe = async |_| {
            let Some(login) = &context.login else { return Ok(node::WhoAmIResponse::default()) };
            let user = self.guard.access().user_by_id(login.user_id()).map(describe_user);
            Ok(node::WhoAmIResponse { user, method: login.method().to_owned() })
        };
        self.guard.unary(context, "WhoAmI", request, describe).await
    }

    /// Returns the labels of a user or a namespace that the guard has let the caller see.
    #[doc(hidden)]
    pub fn labels_of(&self, of: &Labelled<String, String>) -> Labels {
        self.guard.access().labels(of).unwrap_or_default()
    }

    /// Lists the default queue types of the namespaces that the caller may know of.
    ///
    /// # Errors
    /// See [`Error`].
    #[boxed]
    pub async fn list_default_queue_types(
        &self,
        context: &RequestContext,
        request: node::ListDefaultQueueTypesRequest,
    ) -> Result<node::ListDefaultQueueTypesResponse, Error> {
        let serve = |request| self.access.list_default_queue_types(context, request);
        let mut listed = self.guard.unary(context, "ListDefaultQueueTypes", request, serve).await?;
        let access = self.guard.access();
        listed.namespaces.retain(|namespace| Rights::of(context, &access).may_enter(&namespace.name));
        Ok(listed)
    }

    /// Lists the namespaces that the caller may know of.
    ///
    /// # Errors
    /// See [`Error`].
    #[boxed]
    pub async fn list_namespaces(
        &self,
        context: &RequestContext,
        request: node::ListNamespacesRequest,
    ) -> Result<node::ListNamespacesResponse, Error> {
        let serve = |request| self.access.list_namespaces(context, request);
        let mut listed = self.guard.unary(context, "ListNamespaces", request, serve).await?;
        let access = self.guard.access();
        listed.namespaces.retain(|namespace| Rights::of(context, &access).may_enter(&namespace.name));
        Ok(listed)
    }

    /// Freezes a shard that was prepared, and streams its pieces.
    #[boxed]
    pub async fn read_shard(
        &self,
        context: &RequestContext,
        mut request: node::ReadShardRequest,
    ) -> Result<Responses<node::ReadShardResponse>, Error> {
        let call = self.guard.open(context, "ReadShard", &mut request).await?;
        call.responses(Box::pin(self.backups.read(context, request)).await)
    }

    /// Serves `Definitions.CheckChanges`.
    pub async fn check_changes(
        &self,
        context: &RequestContext,
        changes: Requests<Result<node::CheckChangesRequest, Error>>,
    ) -> Result<node::CheckChangesResponse, Error> {
        self.dry_runs.run(context, changes).await
    }

    /// Serves a [`node::RedriveCall`].
    ///
    /// # Errors
    /// See [`Error`]. A message that its target refuses is no error: the result names it.
    #[boxed]
    pub async fn redrive(
        &self,
        context: &RequestContext,
        request: node::RedriveCall,
    ) -> Result<node::RedriveResult, Error> {
        let serve = |request| context.until_deadline(self.redriver.run(context, request));
        self.guard.unary(context, "Redrive", request, serve).await
    }
}
