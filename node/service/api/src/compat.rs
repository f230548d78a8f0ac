//! The released methods of [`Service`] that now have another home or name.
//!
//! Each converts the schema's types that it takes and returns, so its signature stays as it was released when the
//! schema grows. They are deprecated, which keeps the node from calling them.
#![allow(
    clippy::useless_conversion,
    reason = "a released type of the schema is the live one only until its message gains a field"
)]

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _};
use skein_node_auth::scram::Mechanism;
use skein_node_core::broker::ScramVerifier;
use skein_node_env::tasks::boxed;
use skein_proto::{ids::NodeId, node};

use crate::{
    Charged, Error, FailoverBy, ListedConnection, Publisher, ReplyMailbox, RequestContext, Requests,
    Responses, Service,
};

/// Defines the unary calls of each protocol's service.
macro_rules! unary_calls {
    ($($service:ident: $note:literal { $($name:ident($request:ident) -> $response:ident;)* })*) => {$(
        #[deprecated(since = "0.4.0", note = $note)]
        impl Service {$(
            #[doc = concat!("Serves a [`node::", stringify!($request), "`].")]
            #[inline]
            #[boxed]
            pub async fn $name(
                &self,
                context: &RequestContext,
                request: node::$request,
            ) -> Result<node::$response, Error> {
                self.$service().$name(context, request.into()).await.map(Into::into)
            }
        )*}
    )*};
}

unary_calls! {
    native: "call it on `native()`" {
        commit(CommitRequest) -> CommitResponse;
        send(SendRequest) -> SendResponse;
        get_topic(GetTopicRequest) -> GetTopicResponse;
        get_health(GetHealthRequest) -> GetHealthResponse;
        get_placement(GetPlacementRequest) -> GetPlacementResponse;
        get_overview(GetOverviewRequest) -> GetOverviewResponse;
        get_history(GetHistoryRequest) -> GetHistoryResponse;
        list_backlogs(ListBacklogsRequest) -> ListBacklogsResponse;
        list_open_transactions(ListOpenTransactionsRequest) -> ListOpenTransactionsResponse;
        abort_transaction(AbortTransactionRequest) -> AbortTransactionResponse;
        list_connection_traffic(ListConnectionTrafficRequest) -> ListConnectionTrafficResponse;
        list_invitations(ListInvitationsRequest) -> ListInvitationsResponse;
        get_user(GetUserRequest) -> GetUserResponse;
        list_users(ListUsersRequest) -> ListUsersResponse;
        get_jwt_subjects(GetJwtSubjectsRequest) -> GetJwtSubjectsResponse;
        get_labels(GetLabelsRequest) -> GetLabelsResponse;
        list_acls(ListAclsRequest) -> ListAclsResponse;
        change_acls(ChangeAclsRequest) -> ChangeAclsResponse;
        begin_restore(BeginRestoreRequest) -> BeginRestoreResponse;
        restore_piece(RestorePieceRequest) -> RestorePieceResponse;
        finish_restore(FinishRestoreRequest) -> FinishRestoreResponse;
        abort_restore(AbortRestoreRequest) -> AbortRestoreResponse;
        list_kafka_groups(ListKafkaGroupsRequest) -> ListKafkaGroupsResponse;
        settle(SettleRequest) -> SettleResponse;
        create_queue(CreateQueueRequest) -> CreateQueueResponse;
        update_queue(UpdateQueueRequest) -> UpdateQueueResponse;
        delete_queue(DeleteQueueRequest) -> DeleteQueueResponse;
        get_queue(GetQueueRequest) -> GetQueueResponse;
        purge_queue(PurgeQueueRequest) -> PurgeQueueResponse;
        create_group(CreateGroupRequest) -> CreateGroupResponse;
        update_group(UpdateGroupRequest) -> UpdateGroupResponse;
        seek_group(SeekGroupRequest) -> SeekGroupResponse;
        delete_group(DeleteGroupRequest) -> DeleteGroupResponse;
        get_group(GetGroupRequest) -> GetGroupResponse;
        unpark(UnparkRequest) -> UnparkResponse;
        create_topic(CreateTopicRequest) -> CreateTopicResponse;
        update_topic(UpdateTopicRequest) -> UpdateTopicResponse;
        delete_topic(DeleteTopicRequest) -> DeleteTopicResponse;
        bind(BindRequest) -> BindResponse;
        unbind(UnbindRequest) -> UnbindResponse;
        get_cluster(GetClusterRequest) -> GetClusterResponse;
        list_connections(ListConnectionsRequest) -> ListConnectionsResponse;
        disconnect_client(CloseConnectionRequest) -> CloseConnectionResponse;
        list_channels(ListChannelsRequest) -> ListChannelsResponse;
        list_events(ListEventsRequest) -> ListEventsResponse;
        transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse;
        add_node(AddNodeRequest) -> AddNodeResponse;
        invite_node(InviteNodeRequest) -> AddNodeResponse;
        renew_invitation(RenewInvitationRequest) -> AddNodeResponse;
        join_node(JoinNodeRequest) -> JoinNodeResponse;
        remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
        drain_node(DrainNodeRequest) -> DrainNodeResponse;
        set_replicas(SetReplicasRequest) -> SetReplicasResponse;
        raise_feature_level(RaiseFeatureLevelRequest) -> RaiseFeatureLevelResponse;
        set_shard_count(SetShardCountRequest) -> SetShardCountResponse;
        pause_planner(PausePlannerRequest) -> PausePlannerResponse;
        resume_planner(ResumePlannerRequest) -> ResumePlannerResponse;
        balance_replicas(BalanceReplicasRequest) -> BalanceReplicasResponse;
        enroll_node(EnrollNodeRequest) -> EnrollNodeResponse;
        get_security(GetSecurityRequest) -> GetSecurityResponse;
        require_authentication(RequireAuthenticationRequest) -> RequireAuthenticationResponse;
        create_user(CreateUserRequest) -> CreateUserResponse;
        update_user(UpdateUserRequest) -> UpdateUserResponse;
        delete_user(DeleteUserRequest) -> DeleteUserResponse;
        set_password(SetPasswordRequest) -> SetPasswordResponse;
        set_permission(SetPermissionRequest) -> SetPermissionResponse;
        create_token(CreateTokenRequest) -> CreateTokenResponse;
        revoke_token(RevokeTokenRequest) -> RevokeTokenResponse;
        set_jwt_subjects(SetJwtSubjectsRequest) -> SetJwtSubjectsResponse;
        set_labels(SetLabelsRequest) -> SetLabelsResponse;
        create_namespace(CreateNamespaceRequest) -> CreateNamespaceResponse;
        update_namespace(UpdateNamespaceRequest) -> UpdateNamespaceResponse;
        set_default_queue_type(SetDefaultQueueTypeRequest) -> SetDefaultQueueTypeResponse;
        delete_namespace(DeleteNamespaceRequest) -> DeleteNamespaceResponse;
        prepare_backup(PrepareBackupRequest) -> PrepareBackupResponse;
        get_kafka_group(GetKafkaGroupRequest) -> GetKafkaGroupResponse;
        delete_kafka_group(DeleteKafkaGroupRequest) -> DeleteKafkaGroupResponse;
        reset_kafka_group(ResetKafkaGroupRequest) -> ResetKafkaGroupResponse;
        list_queues(ListQueuesRequest) -> ListQueuesResponse;
        list_topics(ListTopicsRequest) -> ListTopicsResponse;
        who_am_i(WhoAmIRequest) -> WhoAmIResponse;
        list_default_queue_types(ListDefaultQueueTypesRequest) -> ListDefaultQueueTypesResponse;
        list_namespaces(ListNamespacesRequest) -> ListNamespacesResponse;
        redrive(RedriveCall) -> RedriveResult;
    }

    amqp: "call it on `amqp()`" {
        declare_queue(DeclareQueueRequest) -> DeclareQueueResponse;
        declare_topic(DeclareTopicRequest) -> DeclareTopicResponse;
        remove_topic(RemoveTopicRequest) -> RemoveTopicResponse;
        declare_binding(DeclareBindingRequest) -> DeclareBindingResponse;
        remove_binding(RemoveBindingRequest) -> RemoveBindingResponse;
        list_bindings(ListBindingsRequest) -> ListBindingsResponse;
        remove_queue(RemoveQueueRequest) -> RemoveQueueResponse;
        discard_ready(DiscardReadyRequest) -> DiscardReadyResponse;
        list_policies(ListPoliciesRequest) -> ListPoliciesResponse;
        set_policy(SetPolicyRequest) -> SetPolicyResponse;
        delete_policy(DeletePolicyRequest) -> DeletePolicyResponse;
    }
}

#[deprecated(since = "0.4.0", note = "call it on `native()`")]
impl Service {
    /// See [`crate::NativeService::publish`].
    #[inline]
    #[boxed]
    pub async fn publish(
        &self,
        context: &RequestContext,
        open: node::PublishOpen,
        batches: Requests<node::PublishRequest>,
        failover: FailoverBy,
    ) -> Result<Responses<node::PublishResponse>, Error> {
        self.native().publish(context, open.into(), requests(batches), failover).await.map(responses)
    }

    /// See [`crate::NativeService::consume`].
    #[inline]
    #[boxed]
    pub async fn consume(
        &self,
        context: &RequestContext,
        subscribe: node::Subscribe,
        later: Requests<node::ConsumeRequest>,
        failover: FailoverBy,
    ) -> Result<Responses<Charged<node::ConsumeResponse>>, Error> {
        self.native().consume(context, subscribe.into(), requests(later), failover).await.map(deliveries)
    }

    /// See [`crate::NativeService::browse`].
    #[inline]
    #[boxed]
    pub async fn browse(
        &self,
        context: &RequestContext,
        request: node::BrowseRequest,
    ) -> Result<Responses<Charged<node::BrowseResponse>>, Error> {
        self.native().browse(context, request.into()).await.map(deliveries)
    }

    /// See [`crate::NativeService::receive`].
    #[inline]
    #[boxed]
    pub async fn receive(
        &self,
        context: &RequestContext,
        request: node::ReceiveRequest,
    ) -> Result<Charged<node::ReceiveResponse>, Error> {
        self.native().receive(context, request.into()).await.map(charged)
    }

    /// See [`crate::NativeService::search_messages`].
    #[inline]
    #[boxed]
    pub async fn search_messages(
        &self,
        context: &RequestContext,
        request: node::SearchMessagesRequest,
    ) -> Result<Charged<node::SearchMessagesResponse>, Error> {
        self.native().search_messages(context, request.into()).await.map(charged)
    }

    /// See [`crate::NativeService::get_cluster_from`].
    #[inline]
    #[boxed]
    pub async fn get_cluster_from(
        &self,
        context: &RequestContext,
        node: NodeId,
    ) -> Result<node::GetClusterResponse, Error> {
        self.native().get_cluster_from(context, node).await.map(Into::into)
    }

    /// See [`crate::NativeService::watch_cluster`].
    #[inline]
    #[boxed]
    pub async fn watch_cluster(
        &self,
        context: &RequestContext,
        request: node::WatchClusterRequest,
    ) -> Result<Responses<node::WatchClusterResponse>, Error> {
        self.native().watch_cluster(context, request.into()).await.map(responses)
    }

    /// See [`crate::NativeService::read_shard`].
    #[inline]
    #[boxed]
    pub async fn read_shard(
        &self,
        context: &RequestContext,
        request: node::ReadShardRequest,
    ) -> Result<Responses<node::ReadShardResponse>, Error> {
        self.native().read_shard(context, request.into()).await.map(responses)
    }

    /// See [`crate::NativeService::check_changes`].
    #[inline]
    pub async fn check_changes(
        &self,
        context: &RequestContext,
        changes: Requests<Result<node::CheckChangesRequest, Error>>,
    ) -> Result<node::CheckChangesResponse, Error> {
        self.native().check_changes(context, responses(changes)).await.map(Into::into)
    }
}

#[deprecated(since = "0.4.0", note = "call it on `amqp()`")]
impl Service {
    /// See [`crate::AmqpService::publisher`].
    #[inline]
    #[must_use]
    pub fn publisher(self: &Arc<Self>, context: &Arc<RequestContext>) -> Publisher {
        self.amqp().publisher(context)
    }

    /// See [`crate::AmqpService::wait_for_publishes`].
    #[inline]
    pub async fn wait_for_publishes(&self, context: &RequestContext, queue: &str) -> bool {
        self.amqp().wait_for_publishes(context, queue).await
    }

    /// See [`crate::AmqpService::open_reply_mailbox`].
    #[inline]
    #[must_use]
    pub fn open_reply_mailbox(&self, context: &RequestContext) -> ReplyMailbox {
        self.amqp().open_reply_mailbox(context)
    }

    /// See [`crate::AmqpService::is_reply_address_alive`].
    #[inline]
    #[boxed]
    pub async fn is_reply_address_alive(&self, context: &RequestContext, name: &str) -> bool {
        self.amqp().is_reply_address_alive(context, name).await
    }

    /// See [`crate::AmqpService::close_connection`].
    #[inline]
    #[boxed]
    pub async fn close_connection(&self, context: &RequestContext) {
        self.amqp().close_connection(context).await;
    }

    /// See [`crate::AmqpService::pressure`].
    #[inline]
    #[must_use]
    pub fn pressure(&self) -> Option<&'static str> {
        self.amqp().pressure()
    }

    /// See [`crate::AmqpService::partition_count`].
    #[inline]
    pub fn partition_count(&self, context: &RequestContext, queue: &str) -> Option<u32> {
        self.amqp().partition_count(context, queue)
    }

    /// See [`crate::AmqpService::defaults_to_quorum`].
    #[inline]
    pub fn defaults_to_quorum(&self, context: &RequestContext) -> bool {
        self.amqp().defaults_to_quorum(context)
    }

    /// See [`crate::AmqpService::consumer_timeout`].
    #[inline]
    #[must_use]
    pub fn consumer_timeout(&self, context: &RequestContext, queue: &str) -> Option<Duration> {
        self.amqp().consumer_timeout(context, queue)
    }

    /// See [`crate::AmqpService::is_quorum_queue`].
    #[inline]
    #[must_use]
    pub fn is_quorum_queue(&self, context: &RequestContext, queue: &str) -> bool {
        self.amqp().is_quorum_queue(context, queue)
    }

    /// See [`crate::AmqpService::is_stream`].
    #[inline]
    #[must_use]
    pub fn is_stream(&self, context: &RequestContext, queue: &str) -> bool {
        self.amqp().is_stream(context, queue)
    }

    /// See [`crate::AmqpService::policy_of`].
    #[inline]
    #[must_use]
    pub fn policy_of(&self, queue: &str) -> Option<node::Policy> {
        self.amqp().policy_of(queue).map(Into::into)
    }
}

#[doc(hidden)]
#[deprecated(since = "0.4.0", note = "call it on `kafka().users()`")]
impl Service {
    /// See [`crate::kafka::KafkaUsers::scram_users`].
    #[inline]
    #[boxed]
    pub async fn scram_users(
        &self,
        context: &RequestContext,
    ) -> Result<BTreeMap<String, Vec<(Mechanism, u32)>>, Error> {
        self.kafka().users().scram_users(context).await
    }

    /// See [`crate::kafka::KafkaUsers::publish_rates`].
    #[inline]
    #[boxed]
    pub async fn publish_rates(&self, context: &RequestContext) -> Result<BTreeMap<String, u64>, Error> {
        self.kafka().users().publish_rates(context).await
    }

    /// See [`crate::kafka::KafkaUsers::require_admin`].
    #[inline]
    #[boxed]
    pub async fn require_admin(&self, context: &RequestContext, call: &'static str) -> Result<(), Error> {
        self.kafka().users().require_admin(context, call).await
    }

    /// See [`crate::kafka::KafkaUsers::set_scram_credential`].
    #[inline]
    #[boxed]
    pub async fn set_scram_credential(
        &self,
        context: &RequestContext,
        user: &str,
        mechanism: Mechanism,
        verifier: Option<ScramVerifier>,
    ) -> Result<(), Error> {
        self.kafka().users().set_scram_credential(context, user, mechanism, verifier).await
    }

    /// See [`crate::kafka::KafkaUsers::set_publish_rate`].
    #[inline]
    #[boxed]
    pub async fn set_publish_rate(
        &self,
        context: &RequestContext,
        user: &str,
        bytes_per_s: u64,
    ) -> Result<(), Error> {
        self.kafka().users().set_publish_rate(context, user, bytes_per_s).await
    }
}

impl Service {
    /// See [`Self::list_connection`].
    #[deprecated(since = "0.4.0", note = "use `list_connection`")]
    #[inline]
    pub fn add_to_list(
        &self,
        context: &RequestContext,
        protocol: node::ClientProtocol,
        tls: bool,
    ) -> ListedConnection {
        self.list_connection(context, protocol.into(), tls)
    }
}

fn requests<A: Into<B> + 'static, B: 'static>(requests: Requests<A>) -> Requests<B> {
    requests.map(Into::into).boxed()
}

fn responses<A: Into<B> + 'static, B: 'static>(responses: Responses<A>) -> Responses<B> {
    responses.map_ok(Into::into).boxed()
}

fn deliveries<A: Into<B> + 'static, B: 'static>(responses: Responses<Charged<A>>) -> Responses<Charged<B>> {
    responses.map_ok(charged).boxed()
}

fn charged<A: Into<B>, B>(Charged { response, charge }: Charged<A>) -> Charged<B> {
    Charged { response: response.into(), charge }
}
