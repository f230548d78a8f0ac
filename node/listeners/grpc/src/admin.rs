//! The gRPC services that manage queues, topics, declarations, Kafka's groups, nodes, users and namespaces.

use futures::stream::BoxStream;
use skein_node_service::ServiceSlot;
use skein_proto::{
    ASKED_NODE_METADATA,
    ids::NodeId,
    schema::node::{
        self, access_server::Access, acls_server::Acls, cluster_server::Cluster,
        dead_letters_server::DeadLetters, declarations_server::Declarations, enrollment_server::Enrollment,
        health_server::Health, invitations_server::Invitations, jwt_subjects_server::JwtSubjects,
        kafka_groups_server::KafkaGroups, labels_server::Labels, namespaces_server::Namespaces,
        passwords_server::Passwords, queues_server::Queues, topics_server::Topics,
    },
};
use tonic::{Request, Response, Status};

use super::{request::context_of, status};

/// Queues and groups.
#[derive(Clone)]
pub struct QueuesService(pub ServiceSlot);

/// Topics and their bindings.
#[derive(Clone)]
pub struct TopicsService(pub ServiceSlot);

/// Nodes and shards.
#[derive(Clone)]
pub struct ClusterService(pub ServiceSlot);

/// The health of nodes and links.
pub(super) struct HealthService(pub ServiceSlot);

/// Redrives.
pub(super) struct DeadLettersService(pub ServiceSlot);

/// Declared queues, topics and bindings, and policies.
pub(super) struct DeclarationsService(pub ServiceSlot);

/// The consumer groups of Kafka clients.
pub(super) struct KafkaGroupsService(pub ServiceSlot);

/// Users and namespaces.
pub(super) struct AccessService(pub ServiceSlot);

/// Which JWTs log in as which user.
pub(super) struct JwtSubjectsService(pub ServiceSlot);

/// Join tokens.
pub(super) struct InvitationsService(pub ServiceSlot);

/// The settings of namespaces.
pub(super) struct NamespacesService(pub ServiceSlot);

/// Certificates for nodes that join.
pub(super) struct EnrollmentService(pub ServiceSlot);

/// Implements a gRPC service whose unary methods each call the method of the same name on `native()` or `amqp()`.
macro_rules! unary_calls {
    (
        $trait:ident for $type:ident by $service:ident {
            $($method:ident($request:ident) -> $response:ident;)*
        }
        $($other:tt)*
    ) => {
        #[tonic::async_trait]
        impl $trait for $type {
            // Written out, so that the future is built outside these lifetime bounds. Under them, rustc does not cache
            // its proofs that the service is `Sync`, and takes almost a second for each method.
            $(fn $method<'service: 'call, 'call>(
                &'service self,
                request: Request<node::$request>,
            ) -> futures::future::BoxFuture<'call, Result<Response<node::$response>, Status>> {
                #[skein_node_env::tasks::boxed]
                async fn serve(
                    slot: &ServiceSlot,
                    mut request: Request<node::$request>,
                ) -> Result<Response<node::$response>, Status> {
                    let context = context_of(&mut request)?;
                    Ok(Response::new(slot.service()?.$service().$method(&context, request.into_inner()).await?))
                }
                serve(&self.0, request)
            })*

            $($other)*
        }
    };
}

pub(super) use unary_calls;

unary_calls! {
    Queues for QueuesService by native {
        create_queue(CreateQueueRequest) -> CreateQueueResponse;
        update_queue(UpdateQueueRequest) -> UpdateQueueResponse;
        delete_queue(DeleteQueueRequest) -> DeleteQueueResponse;
        get_queue(GetQueueRequest) -> GetQueueResponse;
        purge_queue(PurgeQueueRequest) -> PurgeQueueResponse;
        list_queues(ListQueuesRequest) -> ListQueuesResponse;
        create_group(CreateGroupRequest) -> CreateGroupResponse;
        update_group(UpdateGroupRequest) -> UpdateGroupResponse;
        seek_group(SeekGroupRequest) -> SeekGroupResponse;
        delete_group(DeleteGroupRequest) -> DeleteGroupResponse;
        get_group(GetGroupRequest) -> GetGroupResponse;
        unpark(UnparkRequest) -> UnparkResponse;
    }
}

unary_calls! {
    Declarations for DeclarationsService by amqp {
        declare_queue(DeclareQueueRequest) -> DeclareQueueResponse;
        remove_queue(RemoveQueueRequest) -> RemoveQueueResponse;
        discard_ready(DiscardReadyRequest) -> DiscardReadyResponse;
        declare_topic(DeclareTopicRequest) -> DeclareTopicResponse;
        remove_topic(RemoveTopicRequest) -> RemoveTopicResponse;
        declare_binding(DeclareBindingRequest) -> DeclareBindingResponse;
        remove_binding(RemoveBindingRequest) -> RemoveBindingResponse;
        list_bindings(ListBindingsRequest) -> ListBindingsResponse;
        set_policy(SetPolicyRequest) -> SetPolicyResponse;
        delete_policy(DeletePolicyRequest) -> DeletePolicyResponse;
        list_policies(ListPoliciesRequest) -> ListPoliciesResponse;
    }
}

unary_calls! {
    KafkaGroups for KafkaGroupsService by native {
        list_kafka_groups(ListKafkaGroupsRequest) -> ListKafkaGroupsResponse;
        get_kafka_group(GetKafkaGroupRequest) -> GetKafkaGroupResponse;
        delete_kafka_group(DeleteKafkaGroupRequest) -> DeleteKafkaGroupResponse;
    }
}

unary_calls! {
    DeadLetters for DeadLettersService by native {
        redrive(RedriveCall) -> RedriveResult;
    }
}

unary_calls! {
    Topics for TopicsService by native {
        create_topic(CreateTopicRequest) -> CreateTopicResponse;
        update_topic(UpdateTopicRequest) -> UpdateTopicResponse;
        delete_topic(DeleteTopicRequest) -> DeleteTopicResponse;
        get_topic(GetTopicRequest) -> GetTopicResponse;
        list_topics(ListTopicsRequest) -> ListTopicsResponse;
        bind(BindRequest) -> BindResponse;
        unbind(UnbindRequest) -> UnbindResponse;
    }
}

unary_calls! {
    Cluster for ClusterService by native {
        add_node(AddNodeRequest) -> AddNodeResponse;
        join_node(JoinNodeRequest) -> JoinNodeResponse;
        remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
        drain_node(DrainNodeRequest) -> DrainNodeResponse;
        set_replicas(SetReplicasRequest) -> SetReplicasResponse;
        raise_feature_level(RaiseFeatureLevelRequest) -> RaiseFeatureLevelResponse;
        transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse;
        get_overview(GetOverviewRequest) -> GetOverviewResponse;
        list_connections(ListConnectionsRequest) -> ListConnectionsResponse;
    }

    type WatchClusterStream = BoxStream<'static, Result<node::WatchClusterResponse, Status>>;

    async fn get_cluster(
        &self,
        mut request: Request<node::GetClusterRequest>,
    ) -> Result<Response<node::GetClusterResponse>, Status> {
        let (service, context) = (self.0.service()?, context_of(&mut request)?);
        let answer = match asked_node(&request)? {
            Some(node) => service.native().get_cluster_from(&context, node).await,
            None => service.native().get_cluster(&context, request.into_inner()).await,
        };
        Ok(Response::new(answer?))
    }

    async fn watch_cluster(
        &self,
        mut request: Request<node::WatchClusterRequest>,
    ) -> Result<Response<Self::WatchClusterStream>, Status> {
        let context = context_of(&mut request)?;
        Ok(status::stream(self.0.service()?.native().watch_cluster(&context, request.into_inner()).await?))
    }
}

unary_calls! {
    Health for HealthService by native {
        get_health(GetHealthRequest) -> GetHealthResponse;
    }
}

unary_calls! {
    Access for AccessService by native {
        who_am_i(WhoAmIRequest) -> WhoAmIResponse;
        get_security(GetSecurityRequest) -> GetSecurityResponse;
        require_authentication(RequireAuthenticationRequest) -> RequireAuthenticationResponse;
        create_user(CreateUserRequest) -> CreateUserResponse;
        update_user(UpdateUserRequest) -> UpdateUserResponse;
        delete_user(DeleteUserRequest) -> DeleteUserResponse;
        get_user(GetUserRequest) -> GetUserResponse;
        list_users(ListUsersRequest) -> ListUsersResponse;
        set_password(SetPasswordRequest) -> SetPasswordResponse;
        set_permission(SetPermissionRequest) -> SetPermissionResponse;
        create_token(CreateTokenRequest) -> CreateTokenResponse;
        revoke_token(RevokeTokenRequest) -> RevokeTokenResponse;
        create_namespace(CreateNamespaceRequest) -> CreateNamespaceResponse;
        update_namespace(UpdateNamespaceRequest) -> UpdateNamespaceResponse;
        delete_namespace(DeleteNamespaceRequest) -> DeleteNamespaceResponse;
        list_namespaces(ListNamespacesRequest) -> ListNamespacesResponse;
    }
}

unary_calls! {
    Passwords for AccessService by native {
        rotate_password(RotatePasswordRequest) -> RotatePasswordResponse;
    }
}

unary_calls! {
    Labels for AccessService by native {
        get_labels(GetLabelsRequest) -> GetLabelsResponse;
        set_labels(SetLabelsRequest) -> SetLabelsResponse;
    }
}

unary_calls! {
    Acls for AccessService by native {
        list_acls(ListAclsRequest) -> ListAclsResponse;
        change_acls(ChangeAclsRequest) -> ChangeAclsResponse;
    }
}

unary_calls! {
    JwtSubjects for JwtSubjectsService by native {
        get_jwt_subjects(GetJwtSubjectsRequest) -> GetJwtSubjectsResponse;
        set_jwt_subjects(SetJwtSubjectsRequest) -> SetJwtSubjectsResponse;
    }
}

unary_calls! {
    Invitations for InvitationsService by native {
        invite_node(InviteNodeRequest) -> AddNodeResponse;
        renew_invitation(RenewInvitationRequest) -> AddNodeResponse;
        list_invitations(ListInvitationsRequest) -> ListInvitationsResponse;
    }
}

unary_calls! {
    Namespaces for NamespacesService by native {
        set_default_queue_type(SetDefaultQueueTypeRequest) -> SetDefaultQueueTypeResponse;
        list_default_queue_types(ListDefaultQueueTypesRequest) -> ListDefaultQueueTypesResponse;
    }
}

unary_calls! {
    Enrollment for EnrollmentService by native {
        enroll_node(EnrollNodeRequest) -> EnrollNodeResponse;
    }
}

/// Returns the node whose view of the cluster the caller wants.
fn asked_node<T>(request: &Request<T>) -> Result<Option<NodeId>, Status> {
    let Some(named) = request.metadata().get(ASKED_NODE_METADATA) else { return Ok(None) };
    match named.to_str().ok().and_then(|id| id.parse().ok()) {
        Some(id) => Ok(Some(NodeId::new(id))),
        None => {
            Err(Status::not_found(format!("{ASKED_NODE_METADATA} is not the id of a node of this cluster")))
        }
    }
}
