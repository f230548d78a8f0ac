//! The calls that can be forwarded, under the names that they have on the wire.

use prost::Message;
use skein_node_peer::forward::*;
use skein_proto::schema::node::*;

pub const PUBLISH: &str = "Broker/Publish";
pub const PUBLISH_SHARES: &str = "Topics/PublishShares";
pub const CONSUME: &str = "Broker/Consume";
pub const BROWSE: &str = "Broker/Browse";
pub const READ_STREAM: &str = "Broker/ReadStream";
pub const READ_SHARD: &str = "Backups/ReadShard";

/// The request of a unary call.
pub trait Call: Message + Default {
    const METHOD: &'static str;
    type Response: Message + Default;
}

/// A call that the leader of one queue serves.
pub trait QueueCall: Call {
    fn queue(&self) -> &str;

    /// Returns the same call for another queue, such as a partition.
    fn for_queue(&self, queue: String) -> Self;
}

/// Asks the catalog's leader for a revision that has every confirmed change.
#[derive(Clone, Copy, Message)]
pub struct CatalogRevisionRequest {}

#[derive(Clone, Copy, Message)]
pub struct CatalogRevisionResponse {
    #[prost(uint64, tag = "1")]
    pub revision: u64,
}

/// Follows a queue for a stream consumer, from feature level 10 on. The answers are those of [`BROWSE`]; the
/// first has an empty batch, at the offset where the reading starts.
#[derive(Clone, Message)]
pub struct ReadStreamRequest {
    #[prost(string, tag = "1")]
    pub queue: String,
    #[prost(uint64, tag = "2")]
    pub queue_id: u64,
    #[prost(message, optional, tag = "3")]
    pub start: Option<Position>,
    #[prost(message, optional, tag = "4")]
    pub filter: Option<Filter>,
    #[prost(uint32, tag = "5")]
    pub response_messages_max: u32,
}

/// Asks a queue's leader for its stable offset. Nodes know this call from feature level 8 on.
#[derive(Clone, Message)]
pub struct StableOffsetRequest {
    #[prost(string, tag = "1")]
    pub queue: String,
}

#[derive(Clone, Copy, Message)]
pub struct StableOffsetResponse {
    #[prost(uint64, tag = "1")]
    pub offset: u64,
}

/// Asks the leader of an added shard to confirm that it has prepared the shard for a backup.
#[derive(Clone, Copy, Message)]
pub struct ConfirmPreparedRequest {
    #[prost(uint32, tag = "1")]
    pub shard_id: u32,
    #[prost(uint64, tag = "2")]
    pub ticket: u64,
}

#[derive(Clone, Copy, Message)]
pub struct ConfirmPreparedResponse {}

/// Asks a share group's coordinator to make the native group of that name in a topic the share group's.
#[derive(Clone, Message)]
pub struct ClaimGroupRequest {
    /// Qualified.
    #[prost(string, tag = "1")]
    pub group: String,
    /// Its name in the group's namespace.
    #[prost(string, tag = "2")]
    pub topic: String,
}

#[derive(Clone, Copy, Message)]
pub struct ClaimGroupResponse {
    /// Other clients have created the native group.
    #[prost(bool, tag = "1")]
    pub is_foreign: bool,
    /// The topic's remaining groups are reserved for callers with a permission.
    #[prost(bool, tag = "2")]
    pub is_crowded: bool,
}

macro_rules! calls {
    ($($method:literal: $request:ident => $response:ident $(by $queue:ident)?;)*) => {$(
        impl Call for $request {
            const METHOD: &'static str = $method;
            type Response = $response;
        }

        $(impl QueueCall for $request {
            fn queue(&self) -> &str {
                &self.$queue
            }

            fn for_queue(&self, queue: String) -> Self {
                let mut call = self.clone();
                call.$queue = queue;
                call
            }
        })?
    )*};
}

calls! {
    "Broker/Send": SendRequest => SendResponse by queue;
    "Broker/Receive": ReceiveRequest => ReceiveResponse by queue;
    "Broker/Settle": SettleRequest => SettleResponse by queue;
    "Queues/CreateQueue": CreateQueueRequest => CreateQueueResponse;
    "Queues/UpdateQueue": UpdateQueueRequest => UpdateQueueResponse;
    "Queues/DeleteQueue": DeleteQueueRequest => DeleteQueueResponse;
    "Queues/ListQueues": ListQueuesRequest => ListQueuesResponse;
    "Queues/GetQueue": GetQueueRequest => GetQueueResponse by name;
    "Queues/PurgeQueue": PurgeQueueRequest => PurgeQueueResponse by name;
    "Queues/CreateGroup": CreateGroupRequest => CreateGroupResponse by queue;
    "Queues/UpdateGroup": UpdateGroupRequest => UpdateGroupResponse by queue;
    "Queues/SeekGroup": SeekGroupRequest => SeekGroupResponse by queue;
    "Queues/DeleteGroup": DeleteGroupRequest => DeleteGroupResponse by queue;
    "Queues/GetGroup": GetGroupRequest => GetGroupResponse by queue;
    "Queues/Unpark": UnparkRequest => UnparkResponse by queue;
    "Topics/CreateTopic": CreateTopicRequest => CreateTopicResponse;
    "Topics/UpdateTopic": UpdateTopicRequest => UpdateTopicResponse;
    "Topics/DeleteTopic": DeleteTopicRequest => DeleteTopicResponse;
    "Topics/Bind": BindRequest => BindResponse;
    "Topics/Unbind": UnbindRequest => UnbindResponse;
    "Declarations/DeclareTopic": DeclareTopicRequest => DeclareTopicResponse;
    "Declarations/RemoveTopic": RemoveTopicRequest => RemoveTopicResponse;
    "Declarations/DeclareBinding": DeclareBindingRequest => DeclareBindingResponse;
    "Declarations/RemoveBinding": RemoveBindingRequest => RemoveBindingResponse;
    "Declarations/SetPolicy": SetPolicyRequest => SetPolicyResponse;
    "Declarations/DeletePolicy": DeletePolicyRequest => DeletePolicyResponse;
    "KafkaGroups/GetKafkaGroup": GetKafkaGroupRequest => GetKafkaGroupResponse;
    "KafkaGroups/DeleteKafkaGroup": DeleteKafkaGroupRequest => DeleteKafkaGroupResponse;
    "KafkaGroups/ShardKafkaGroups": ShardKafkaGroupsRequest => ListKafkaGroupsResponse;
    "KafkaGroups/QueueEnds": QueueEndsRequest => QueueBoundsResponse;
    "Backlogs/ListUnacked": ListUnackedRequest => ListUnackedResponse by queue;
    "Backlogs/ResolveMessage": ResolveMessageRequest => ResolveMessageResponse by queue;
    "Backlogs/PauseGroup": PauseGroupRequest => PauseGroupResponse by queue;
    "Backlogs/ResetKafkaGroup": ResetKafkaGroupRequest => ResetKafkaGroupResponse;
    "Connections/ListChannels": ListChannelsRequest => ListChannelsResponse;
    "Connections/CloseConnection": CloseConnectionRequest => CloseConnectionResponse;
    "History/ListEvents": ListEventsRequest => ListEventsResponse;
    "Backups/PrepareBackup": PrepareBackupRequest => PrepareBackupResponse;
    "Access/GetSecurity": GetSecurityRequest => GetSecurityResponse;
    "Cluster/GetCluster": GetClusterRequest => GetClusterResponse;
    "Cluster/ListConnections": ListConnectionsRequest => ListConnectionsResponse;
    "Cluster/AddNode": AddNodeRequest => AddNodeResponse;
    "Invitations/InviteNode": InviteNodeRequest => AddNodeResponse;
    "Invitations/RenewInvitation": RenewInvitationRequest => AddNodeResponse;
    "Enrollment/EnrollNode": EnrollNodeRequest => EnrollNodeResponse;
    "Cluster/JoinNode": JoinNodeRequest => JoinNodeResponse;
    "Cluster/RemoveNode": RemoveNodeRequest => RemoveNodeResponse;
    "Cluster/DrainNode": DrainNodeRequest => DrainNodeResponse;
    "Cluster/SetReplicas": SetReplicasRequest => SetReplicasResponse;
    "Cluster/RaiseFeatureLevel": RaiseFeatureLevelRequest => RaiseFeatureLevelResponse;
    "Cluster/TransferLeader": TransferLeaderRequest => TransferLeaderResponse;
    "Placement/SetShardCount": SetShardCountRequest => SetShardCountResponse;
    "Placement/PausePlanner": PausePlannerRequest => PausePlannerResponse;
    "Placement/ResumePlanner": ResumePlannerRequest => ResumePlannerResponse;
    "Placement/BalanceReplicas": BalanceReplicasRequest => BalanceReplicasResponse;
    "Placement/MoveReplica": MoveReplicaRequest => MoveReplicaResponse;
    "Access/RequireAuthentication": RequireAuthenticationRequest => RequireAuthenticationResponse;
    "Access/CreateUser": CreateUserRequest => CreateUserResponse;
    "Access/UpdateUser": UpdateUserRequest => UpdateUserResponse;
    "Access/DeleteUser": DeleteUserRequest => DeleteUserResponse;
    "Access/SetPassword": SetPasswordRequest => SetPasswordResponse;
    "Passwords/RotatePassword": RotatePasswordRequest => RotatePasswordResponse;
    "Access/SetPermission": SetPermissionRequest => SetPermissionResponse;
    "Access/CreateToken": CreateTokenRequest => CreateTokenResponse;
    "Access/RevokeToken": RevokeTokenRequest => RevokeTokenResponse;
    "Labels/SetLabels": SetLabelsRequest => SetLabelsResponse;
    "JwtSubjects/SetJwtSubjects": SetJwtSubjectsRequest => SetJwtSubjectsResponse;
    "Access/CreateNamespace": CreateNamespaceRequest => CreateNamespaceResponse;
    "Access/UpdateNamespace": UpdateNamespaceRequest => UpdateNamespaceResponse;
    "Namespaces/SetDefaultQueueType": SetDefaultQueueTypeRequest => SetDefaultQueueTypeResponse;
    "Access/ShardUsage": ShardUsageRequest => ShardUsageResponse;
    "Access/DeleteNamespace": DeleteNamespaceRequest => DeleteNamespaceResponse;

    // Only nodes make these calls.
    "Cluster/CatalogRevision": CatalogRevisionRequest => CatalogRevisionResponse;
    "Broker/StableOffset": StableOffsetRequest => StableOffsetResponse by queue;
    "Access/Propose": ProposeAccessRequest => ProposeAccessResponse;
    "DeadLetters/SendToGroup": SendToGroupRequest => SendResponse;
    "Enrollment/Record": RecordEnrollmentRequest => RecordEnrollmentResponse;
    "Enrollment/CheckCaKey": CheckCaKeyRequest => CheckCaKeyResponse;
    "Cluster/NodeOverview": NodeOverviewRequest => GetOverviewResponse;
    "Cluster/NodeUsage": NodeUsageRequest => NodeUsage;
    "Connections/NodeConnections": NodeConnectionsRequest => ListConnectionTrafficResponse;
    "History/CopyFrames": CopyFramesRequest => CopyFramesResponse;
    "History/LastReading": LastReadingRequest => LastReadingResponse;
    "History/NodeHistory": NodeHistoryRequest => GetHistoryResponse;
    "History/NodeReading": NodeReadingRequest => NodeReadingResponse;
    "Placement/NodeReport": NodeReportRequest => NodeReport;
    "Backlogs/FindOffset": FindOffsetRequest => FindOffsetResponse by queue;
    "Backlogs/KafkaReaders": KafkaReadersRequest => KafkaReadersResponse;
    "Backlogs/ShardBacklogs": ShardBacklogsRequest => ShardBacklogsResponse;
    "OpenTransactions/OfShard": HomeTransactionsRequest => ListOpenTransactionsResponse;
    "Declarations/UseQueue": UseQueueRequest => UseQueueResponse;
    "Declarations/ChangeQueues": ChangeQueuesRequest => ChangeQueuesResponse;
    "DeadLetters/Round": RedriveRoundRequest => RedriveRoundResponse;
    "Kafka/AllocateProducerIds": AllocateProducerIdsRequest => AllocateProducerIdsResponse;
    "Kafka/ClaimGroup": ClaimGroupRequest => ClaimGroupResponse;
    "Transactions/StageShares": StageSharesRequest => StageSharesResponse;
    "Backups/ConfirmPrepared": ConfirmPreparedRequest => ConfirmPreparedResponse;
    "Backups/Propose": ProposeRestoreRequest => ProposeRestoreResponse;
    "OpenTransactions/InDoubt": InDoubtRequest => ListOpenTransactionsResponse;
    "Transactions/FindOrphans": FindOrphansRequest => FindOrphansResponse;
    "Transactions/Home": HomeStepRequest => StepOutcome;
    "Transactions/Resolve": ResolveRequest => ResolveResponse;
}
