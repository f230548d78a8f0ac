//! The streams, and the other calls that the table of unary calls cannot express.

use std::time::Duration;

use futures::{StreamExt as _, future, stream};
use skein_node_core::broker::{Labelled, Labels};
use skein_node_env::tasks::boxed;
use skein_node_service_admin::describe_user;
use skein_node_service_base::{Charged, Error, RequestContext, Requests, Responses, guard::Rights};
use skein_node_service_writer::check_commit;
use skein_proto::{
    ids::NodeId,
    names,
    schema::node::{
        self, CommitRequest, CommitResponse, SettleRequest, TransactionAcks, publish_request::Request::Batch,
    },
};

use crate::NativeService;

/// How long the node tries to end the leases of a committed transaction. Otherwise they expire.
const END_LEASES_MAX: Duration = Duration::from_secs(5);

/// The side that resumes a stream after a leader change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailoverBy {
    /// The stream ends, and the client opens another one.
    Client,
    /// This node resends unconfirmed batches and unanswered settlements, and resumes leases: the client sees a pause.
    Node,
}

impl NativeService {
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
        let mut call = self.parts.guard.open(context, "Publish", &mut open).await?;
        // The state is moved several times for each batch.
        let state = (batches, self.parts.quotas.clone(), Box::new(context.clone()));
        let paced = stream::unfold(state, |(mut batches, quotas, context)| async move {
            let request = batches.next().await?;
            if let Some(Batch(node::PublishBatch { batch, .. })) = &request.request {
                quotas.pace(&context, &[batch]).await;
            }
            Some((request, (batches, quotas, context)))
        });
        let batches = call.requests(paced.fuse().boxed());
        call.responses(match failover {
            FailoverBy::Client => self.parts.publishing.publish(context, open, batches).await,
            FailoverBy::Node => self.parts.publishing.publish_across_leaders(context, open, batches).await,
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
        let mut call = self.parts.guard.open(context, "Consume", &mut subscribe).await?;
        if let Err(refused) = self.parts.declarations.check_consumer(context, &subscribe).await {
            return call.responses(Err(refused));
        }
        let requests = call.requests(requests);
        call.responses(match failover {
            FailoverBy::Client => self.parts.consuming.consume(context, subscribe, requests).await,
            FailoverBy::Node => {
                self.parts.consuming.consume_across_leaders(context, subscribe, requests).await
            }
        })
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
        let call = self.parts.guard.open(context, "Browse", &mut request).await?;
        let opening = async {
            // Only administrators get this far with a delay queue.
            if !names::local(&request.queue).starts_with(names::DELAY_QUEUE_PREFIX) {
                self.parts.declarations.refuse_locked(context, &request.queue).await?;
            }
            self.parts.consuming.browse(context, request).await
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
        let call = self.parts.guard.open(context, "Receive", &mut request).await?;
        let receiving = async {
            self.parts.declarations.refuse_locked(context, &request.queue).await?;
            self.parts.consuming.receive(context, request).await
        };
        call.answer(receiving).await
    }

    /// Acks and publishes messages atomically.
    ///
    /// # Errors
    /// The kind `Aborted` is a refusal that holds for every copy of the request. For others, see [`Error::effect`].
    #[boxed]
    pub async fn commit(
        &self,
        context: &RequestContext,
        request: CommitRequest,
    ) -> Result<CommitResponse, Error> {
        // This bounds the guard's work.
        check_commit(&request)?;
        let serve = |request: CommitRequest| async move {
            let mut settles = Vec::new();
            for TransactionAcks { queue, group, lease_tokens, .. } in &request.acks {
                if lease_tokens.is_empty() {
                    self.parts.declarations.refuse_locked(context, queue).await?;
                } else {
                    let (queue, group, acks) = (queue.clone(), group.clone(), lease_tokens.clone());
                    settles.push(SettleRequest { queue, group, acks, ..SettleRequest::default() });
                }
            }
            let (consuming, delegated) = (self.parts.consuming.clone(), context.delegated());
            let end_leases = async move {
                let context = delegated.with_timeout(Some(END_LEASES_MAX));
                future::join_all(settles.into_iter().map(|settle| consuming.settle(&context, settle))).await;
            };
            self.parts.publishing.commit(context, request, end_leases).await
        };
        self.parts.guard.unary(context, "Commit", request, serve).await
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
        let serve = |_| self.parts.cluster.get_from(context, node);
        self.parts.guard.unary(context, "GetCluster", node::GetClusterRequest {}, serve).await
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
        self.parts
            .guard
            .open(context, "WatchCluster", &mut request)
            .await?
            .responses(self.parts.cluster.watch(context))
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
            let user = self.parts.guard.access().user_by_id(login.user_id()).map(describe_user);
            Ok(node::WhoAmIResponse { user, method: login.method().to_owned() })
        };
        self.parts.guard.unary(context, "WhoAmI", request, describe).await
    }

    /// Returns the labels of a user or a namespace that the guard has let the caller see.
    pub fn labels_of(&self, of: &Labelled<String, String>) -> Labels {
        self.parts.guard.access().labels(of).unwrap_or_default()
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
        let serve = |request| self.parts.access.list_default_queue_types(context, request);
        let mut listed = self.parts.guard.unary(context, "ListDefaultQueueTypes", request, serve).await?;
        let access = self.parts.guard.access();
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
        let serve = |request| self.parts.access.list_namespaces(context, request);
        let mut listed = self.parts.guard.unary(context, "ListNamespaces", request, serve).await?;
        let access = self.parts.guard.access();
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
        let call = self.parts.guard.open(context, "ReadShard", &mut request).await?;
        call.responses(Box::pin(self.parts.backups.read(context, request)).await)
    }

    /// Serves `Definitions.CheckChanges`.
    pub async fn check_changes(
        &self,
        context: &RequestContext,
        changes: Requests<Result<node::CheckChangesRequest, Error>>,
    ) -> Result<node::CheckChangesResponse, Error> {
        self.parts.dry_runs.run(context, changes).await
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
        let serve = |request| context.until_deadline(self.parts.redriver.run(context, request));
        self.parts.guard.unary(context, "Redrive", request, serve).await
    }
}
