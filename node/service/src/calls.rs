//! The calls that listeners make. Each passes the guard, and then goes to the part that serves it.

use futures::{StreamExt as _, stream};
use skein_node_auth::{Credentials, LoginError};
use skein_node_env::tasks::boxed;
use skein_proto::{
    ids::NodeId,
    names,
    node::{self, publish_request::Request::Batch},
};

use super::{
    Charged, Error, RequestContext, Requests, Responses, Service,
    admin::describe_user,
    guard::{Localize, Rights, Scrape},
};

/// Who carries a stream across a change of leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailoverBy {
    /// The stream ends, and the client opens another one.
    Client,
    /// This node resends unconfirmed batches and unanswered settlements, and resumes leases: the client sees a pause.
    Node,
}

/// Defines unary calls. `localizing` names the field of the response that has qualified names.
macro_rules! unary_calls {
    ($($name:ident($request:ident) -> $response:ident = $part:ident.$call:ident $(localizing $field:ident)?;)*) => {
        impl Service {$(
            #[doc = concat!("Serves a [`node::", stringify!($request), "`].")]
            ///
            /// # Errors
            /// See [`Error`].
            #[boxed]
            pub async fn $name(
                &self,
                context: &RequestContext,
                request: node::$request,
            ) -> Result<node::$response, Error> {
                let call = stringify!($request).trim_end_matches("Request");
                let serve = |request| self.$part.$call(context, request);
                let answer = self.guard.unary(context, call, request, serve).await;
                $(let answer = answer.map(|mut response| {
                    response.$field.iter_mut().for_each(Localize::localize);
                    response
                });)?
                answer
            }
        )*}
    };
}

unary_calls! {
    send(SendRequest) -> SendResponse = publishing.send_paced;
    settle(SettleRequest) -> SettleResponse = consuming.settle;

    create_queue(CreateQueueRequest) -> CreateQueueResponse = queues.create localizing queue;
    update_queue(UpdateQueueRequest) -> UpdateQueueResponse = queues.update localizing queue;
    delete_queue(DeleteQueueRequest) -> DeleteQueueResponse = queues.delete;
    get_queue(GetQueueRequest) -> GetQueueResponse = queues.get localizing queue;
    purge_queue(PurgeQueueRequest) -> PurgeQueueResponse = queues.purge;

    create_group(CreateGroupRequest) -> CreateGroupResponse = groups.create;
    update_group(UpdateGroupRequest) -> UpdateGroupResponse = groups.update;
    seek_group(SeekGroupRequest) -> SeekGroupResponse = groups.seek;
    delete_group(DeleteGroupRequest) -> DeleteGroupResponse = groups.delete;
    get_group(GetGroupRequest) -> GetGroupResponse = groups.get;
    unpark(UnparkRequest) -> UnparkResponse = groups.unpark;

    create_topic(CreateTopicRequest) -> CreateTopicResponse = topics.create localizing topic;
    update_topic(UpdateTopicRequest) -> UpdateTopicResponse = topics.update localizing topic;
    delete_topic(DeleteTopicRequest) -> DeleteTopicResponse = topics.delete;
    get_topic(GetTopicRequest) -> GetTopicResponse = topics.get localizing topic;
    bind(BindRequest) -> BindResponse = topics.bind;
    unbind(UnbindRequest) -> UnbindResponse = topics.unbind;

    remove_queue(RemoveQueueRequest) -> RemoveQueueResponse = declarations.remove;
    discard_ready(DiscardReadyRequest) -> DiscardReadyResponse = declarations.discard_ready;
    set_policy(SetPolicyRequest) -> SetPolicyResponse = policies.set;
    delete_policy(DeletePolicyRequest) -> DeletePolicyResponse = policies.delete;
    list_policies(ListPoliciesRequest) -> ListPoliciesResponse = policies.list;

    get_cluster(GetClusterRequest) -> GetClusterResponse = cluster.get;
    get_overview(GetOverviewRequest) -> GetOverviewResponse = overview.get;
    list_connections(ListConnectionsRequest) -> ListConnectionsResponse = clients.list;
    transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse = cluster.transfer_leader;
    add_node(AddNodeRequest) -> AddNodeResponse = invitations.add;
    invite_node(InviteNodeRequest) -> AddNodeResponse = invitations.invite;
    renew_invitation(RenewInvitationRequest) -> AddNodeResponse = invitations.renew;
    list_invitations(ListInvitationsRequest) -> ListInvitationsResponse = invitations.list;
    join_node(JoinNodeRequest) -> JoinNodeResponse = nodes.join;
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse = nodes.remove;
    drain_node(DrainNodeRequest) -> DrainNodeResponse = nodes.drain;
    set_replicas(SetReplicasRequest) -> SetReplicasResponse = nodes.set_replicas;
    raise_feature_level(RaiseFeatureLevelRequest) -> RaiseFeatureLevelResponse = nodes.raise_feature_level;
    enroll_node(EnrollNodeRequest) -> EnrollNodeResponse = enrollment.enroll;

    get_security(GetSecurityRequest) -> GetSecurityResponse = security.get;
    require_authentication(RequireAuthenticationRequest) -> RequireAuthenticationResponse
        = access.require_authentication;
    create_user(CreateUserRequest) -> CreateUserResponse = access.create_user;
    update_user(UpdateUserRequest) -> UpdateUserResponse = access.update_user;
    delete_user(DeleteUserRequest) -> DeleteUserResponse = access.delete_user;
    get_user(GetUserRequest) -> GetUserResponse = access.get_user;
    list_users(ListUsersRequest) -> ListUsersResponse = access.list_users;
    set_password(SetPasswordRequest) -> SetPasswordResponse = access.set_password;
    set_permission(SetPermissionRequest) -> SetPermissionResponse = access.set_permission;
    create_token(CreateTokenRequest) -> CreateTokenResponse = access.create_token;
    revoke_token(RevokeTokenRequest) -> RevokeTokenResponse = access.revoke_token;
    get_jwt_subjects(GetJwtSubjectsRequest) -> GetJwtSubjectsResponse = access.get_jwt_subjects;
    set_jwt_subjects(SetJwtSubjectsRequest) -> SetJwtSubjectsResponse = access.set_jwt_subjects;
    create_namespace(CreateNamespaceRequest) -> CreateNamespaceResponse = access.create_namespace;
    update_namespace(UpdateNamespaceRequest) -> UpdateNamespaceResponse = access.update_namespace;
    set_default_queue_type(SetDefaultQueueTypeRequest) -> SetDefaultQueueTypeResponse
        = access.set_default_queue_type;
    delete_namespace(DeleteNamespaceRequest) -> DeleteNamespaceResponse = access.delete_namespace;
}

/// Defines the listings of a namespace. Each listing's handler omits the items that the caller may not see.
macro_rules! listings {
    ($($name:ident($request:ident) -> $response:ident = $part:ident;)*) => {
        impl Service {$(
            #[doc = concat!("Serves a [`node::", stringify!($request), "`].")]
            ///
            /// # Errors
            /// See [`Error`].
            #[boxed]
            pub async fn $name(
                &self,
                context: &RequestContext,
                request: node::$request,
            ) -> Result<node::$response, Error> {
                let serve = |request: node::$request| {
                    let namespace = &*context.namespace;
                    let after = names::qualify(namespace, &request.after).max(names::before_namespace(namespace));
                    let prefix = names::qualify(namespace, &request.prefix);
                    self.$part.list(context, node::$request { prefix, after, ..request })
                };
                let call = stringify!($request).trim_end_matches("Request");
                let mut page = self.guard.unary(context, call, request, serve).await?;
                page.$part.iter_mut().for_each(Localize::localize);
                Ok(page)
            }
        )*}
    };
}

listings! {
    list_queues(ListQueuesRequest) -> ListQueuesResponse = queues;
    list_topics(ListTopicsRequest) -> ListTopicsResponse = topics;
}

impl Service {
    /// Finds out who a client is. Every call begins with this, before its request is read.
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
        let state = (batches, self.quotas.clone(), context.clone());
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
        if let Err(locked) = self.check_owner(context, &subscribe.queue).await {
            return call.responses(Err(locked));
        }
        let requests = call.requests(requests);
        call.responses(match failover {
            FailoverBy::Client => self.consuming.consume(context, subscribe, requests).await,
            FailoverBy::Node => self.consuming.consume_across_leaders(context, subscribe, requests).await,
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
        let call = self.guard.open(context, "Browse", &mut request).await?;
        let opening = async {
            self.check_owner(context, &request.queue).await?;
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
            self.check_owner(context, &request.queue).await?;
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
        listed
            .namespaces
            .retain(|namespace| Rights::of(&context.principal, &access).may_enter(&namespace.name));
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
        listed
            .namespaces
            .retain(|namespace| Rights::of(&context.principal, &access).may_enter(&namespace.name));
        Ok(listed)
    }
}
