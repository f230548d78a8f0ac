//! The table of unary calls: each passes the guard, and then goes to the part that serves it.

use bytes::Bytes;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{Error, RequestContext, errors, forwarding::Call as _, guard::Localize};
use skein_proto::{names, schema::node};

use crate::{
    NativeService,
    forwarded::{CallFuture, ForwardedCall, decode},
};

/// Defines unary calls. `localizing` names the field of the response that has qualified names.
macro_rules! unary_calls {
    ($($name:ident($request:ident) -> $response:ident = $part:ident.$call:ident $(localizing $field:ident)?;)*) => {
        impl NativeService {$(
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
                let serve = |request| self.parts.$part.$call(context, request);
                let answer = self.parts.guard.unary(context, call, request, serve).await;
                $(let answer = answer.map(|mut response| {
                    response.$field.iter_mut().for_each(Localize::localize);
                    response
                });)?
                answer
            }
        )*}
    };
}

/// Like `unary_calls`, for calls that are served in the same way when another node forwards them.
macro_rules! forwarded_calls {
    ($($name:ident($request:ident) -> $response:ident = $part:ident.$call:ident $(localizing $field:ident)?;)*) => {
        unary_calls! { $($name($request) -> $response = $part.$call $(localizing $field)?;)* }

        impl<'a> ForwardedCall<'a> {
            pub(super) fn start_from_table(self, method: &str, request: Bytes) -> Result<CallFuture<'a>, Error> {
                match method {
                    $(node::$request::METHOD => {
                        Ok(self.unary(self.parts.$part.$call(self.context, decode(request)?)))
                    })*
                    _ => Err(errors::unknown_method(method)),
                }
            }
        }
    };
}

unary_calls! {
    send(SendRequest) -> SendResponse = publishing.send_paced;
    get_topic(GetTopicRequest) -> GetTopicResponse = topics.get localizing topic;
    get_health(GetHealthRequest) -> GetHealthResponse = health.get;
    get_placement(GetPlacementRequest) -> GetPlacementResponse = placement.get;
    recover_cluster(RecoverClusterRequest) -> RecoverClusterResponse = recovery.recover;
    get_overview(GetOverviewRequest) -> GetOverviewResponse = overview.get;
    get_history(GetHistoryRequest) -> GetHistoryResponse = history.get;
    list_backlogs(ListBacklogsRequest) -> ListBacklogsResponse = backlogs.list;
    list_open_transactions(ListOpenTransactionsRequest) -> ListOpenTransactionsResponse = open_transactions.list;
    abort_transaction(AbortTransactionRequest) -> AbortTransactionResponse = open_transactions.abort;
    force_abort_transaction(ForceAbortTransactionRequest) -> AbortTransactionResponse = open_transactions.force_abort;
    list_connection_traffic(ListConnectionTrafficRequest) -> ListConnectionTrafficResponse = clients.list_traffic;
    list_invitations(ListInvitationsRequest) -> ListInvitationsResponse = invitations.list;
    get_user(GetUserRequest) -> GetUserResponse = access.get_user;
    list_users(ListUsersRequest) -> ListUsersResponse = access.list_users;
    get_jwt_subjects(GetJwtSubjectsRequest) -> GetJwtSubjectsResponse = access.get_jwt_subjects;
    get_labels(GetLabelsRequest) -> GetLabelsResponse = access.get_labels;
    list_acls(ListAclsRequest) -> ListAclsResponse = access.list_acls;
    change_acls(ChangeAclsRequest) -> ChangeAclsResponse = access.change_acls;
    begin_restore(BeginRestoreRequest) -> BeginRestoreResponse = restorer.begin;
    begin_queue_restore(BeginQueueRestoreRequest) -> BeginQueueRestoreResponse = restorer.begin_queue;
    restore_piece(RestorePieceRequest) -> RestorePieceResponse = restorer.store_piece;
    finish_restore(FinishRestoreRequest) -> FinishRestoreResponse = restorer.finish;
    abort_restore(AbortRestoreRequest) -> AbortRestoreResponse = restorer.abort;
    get_archive(GetArchiveRequest) -> GetArchiveResponse = archive.get;
    list_kafka_groups(ListKafkaGroupsRequest) -> ListKafkaGroupsResponse = kafka.list_groups;
}

forwarded_calls! {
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
    list_unacked(ListUnackedRequest) -> ListUnackedResponse = groups.list_unacked;
    resolve_message(ResolveMessageRequest) -> ResolveMessageResponse = groups.resolve_message;
    pause_group(PauseGroupRequest) -> PauseGroupResponse = groups.pause;

    create_topic(CreateTopicRequest) -> CreateTopicResponse = topics.create localizing topic;
    update_topic(UpdateTopicRequest) -> UpdateTopicResponse = topics.update localizing topic;
    delete_topic(DeleteTopicRequest) -> DeleteTopicResponse = topics.delete;
    bind(BindRequest) -> BindResponse = topics.bind;
    unbind(UnbindRequest) -> UnbindResponse = topics.unbind;

    get_cluster(GetClusterRequest) -> GetClusterResponse = cluster.get;
    list_connections(ListConnectionsRequest) -> ListConnectionsResponse = clients.list;
    disconnect_client(CloseConnectionRequest) -> CloseConnectionResponse = clients.close;
    list_channels(ListChannelsRequest) -> ListChannelsResponse = clients.list_channels;
    list_events(ListEventsRequest) -> ListEventsResponse = history.events;
    transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse = cluster.transfer_leader;
    add_node(AddNodeRequest) -> AddNodeResponse = invitations.add;
    invite_node(InviteNodeRequest) -> AddNodeResponse = invitations.invite;
    renew_invitation(RenewInvitationRequest) -> AddNodeResponse = invitations.renew;
    join_node(JoinNodeRequest) -> JoinNodeResponse = nodes.join;
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse = nodes.remove;
    drain_node(DrainNodeRequest) -> DrainNodeResponse = nodes.drain;
    set_replicas(SetReplicasRequest) -> SetReplicasResponse = nodes.set_replicas;
    raise_feature_level(RaiseFeatureLevelRequest) -> RaiseFeatureLevelResponse = nodes.raise_feature_level;
    set_shard_count(SetShardCountRequest) -> SetShardCountResponse = placement.set_shard_count;
    pause_planner(PausePlannerRequest) -> PausePlannerResponse = placement.pause;
    resume_planner(ResumePlannerRequest) -> ResumePlannerResponse = placement.resume;
    balance_replicas(BalanceReplicasRequest) -> BalanceReplicasResponse = placement.balance;
    move_replica(MoveReplicaRequest) -> MoveReplicaResponse = placement.move_replica;
    enroll_node(EnrollNodeRequest) -> EnrollNodeResponse = enrollment.enroll;

    get_security(GetSecurityRequest) -> GetSecurityResponse = security.get;
    require_authentication(RequireAuthenticationRequest) -> RequireAuthenticationResponse
        = access.require_authentication;
    create_user(CreateUserRequest) -> CreateUserResponse = access.create_user;
    update_user(UpdateUserRequest) -> UpdateUserResponse = access.update_user;
    delete_user(DeleteUserRequest) -> DeleteUserResponse = access.delete_user;
    set_password(SetPasswordRequest) -> SetPasswordResponse = access.set_password;
    rotate_password(RotatePasswordRequest) -> RotatePasswordResponse = access.rotate_password;
    set_permission(SetPermissionRequest) -> SetPermissionResponse = access.set_permission;
    create_token(CreateTokenRequest) -> CreateTokenResponse = access.create_token;
    revoke_token(RevokeTokenRequest) -> RevokeTokenResponse = access.revoke_token;
    set_jwt_subjects(SetJwtSubjectsRequest) -> SetJwtSubjectsResponse = access.set_jwt_subjects;
    set_labels(SetLabelsRequest) -> SetLabelsResponse = access.set_labels;
    create_namespace(CreateNamespaceRequest) -> CreateNamespaceResponse = access.create_namespace;
    update_namespace(UpdateNamespaceRequest) -> UpdateNamespaceResponse = access.update_namespace;
    set_default_queue_type(SetDefaultQueueTypeRequest) -> SetDefaultQueueTypeResponse
        = access.set_default_queue_type;
    delete_namespace(DeleteNamespaceRequest) -> DeleteNamespaceResponse = access.delete_namespace;

    prepare_backup(PrepareBackupRequest) -> PrepareBackupResponse = backups.prepare;

    get_kafka_group(GetKafkaGroupRequest) -> GetKafkaGroupResponse = kafka.get_group;
    delete_kafka_group(DeleteKafkaGroupRequest) -> DeleteKafkaGroupResponse = kafka.delete_group;
    reset_kafka_group(ResetKafkaGroupRequest) -> ResetKafkaGroupResponse = kafka.reset_group;
}

/// Defines the listings of a namespace. Each listing's handler omits the items that the caller may not see.
macro_rules! listings {
    ($($name:ident($request:ident) -> $response:ident = $part:ident;)*) => {
        impl NativeService {$(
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
                    self.parts.$part.list(context, node::$request { prefix, after, ..request })
                };
                let call = stringify!($request).trim_end_matches("Request");
                let mut page = self.parts.guard.unary(context, call, request, serve).await?;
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
