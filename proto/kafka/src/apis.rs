//! The APIs that are served, with their versions.

use std::ops::RangeInclusive;

use bytes::{Bytes, BytesMut};
use kafka_protocol::protocol::{Decodable as _, Encodable};

use crate::{
    ResponseError,
    messages::{self, ApiKey, ApiVersionsResponse, api_versions_response::ApiVersion},
    shape::{Field, requests},
};

/// An API that is served.
pub(crate) struct Api {
    pub(crate) key: ApiKey,
    pub(crate) versions: RangeInclusive<i16>,
    pub(crate) shape: &'static [Field],
    /// Decodes a body. Only for one whose shape has been checked.
    pub(crate) decode: fn(&mut Bytes, i16) -> Result<AnyRequest, String>,
    /// Whether [`Request`] has it.
    pub(crate) is_basic: bool,
}

/// Returns the answer to ApiVersions, with the APIs of [`Request`].
#[must_use]
pub fn api_versions(error: Option<ResponseError>) -> ApiVersionsResponse {
    advertise(APIS.iter().filter(|api| api.is_basic), error)
}

/// Returns the answer to ApiVersions, with the APIs of [`AnyRequest`].
#[must_use]
pub fn all_api_versions(error: Option<ResponseError>) -> ApiVersionsResponse {
    advertise(APIS.iter(), error)
}

fn advertise(apis: impl Iterator<Item = &'static Api>, error: Option<ResponseError>) -> ApiVersionsResponse {
    let advertised = apis.map(|api| {
        // Older versions of librdkafka compress only if Produce 0 is advertised. They never send it.
        let min_version = if api.key == ApiKey::Produce { 0 } else { *api.versions.start() };
        ApiVersion::default()
            .with_api_key(api.key as i16)
            .with_min_version(min_version)
            .with_max_version(*api.versions.end())
    });
    ApiVersionsResponse::default()
        .with_error_code(error.map_or(0, |error| error.code()))
        .with_api_keys(advertised.collect())
}

pub(crate) fn find(key: i16) -> Option<&'static Api> {
    APIS.iter().find(|api| api.key as i16 == key)
}

fn encode_body(body: &impl Encodable, version: i16, out: &mut BytesMut) -> Result<(), String> {
    out.reserve(body.compute_size(version).map_err(|error| error.to_string())?);
    body.encode(out, version).map_err(|error| error.to_string())
}

macro_rules! apis {
    (
        $($key:ident $versions:expr, $shape:ident, $request:ident, $response:ident;)*
        @added
        $($added:ident $added_versions:expr, $added_shape:ident, $added_request:ident, $added_response:ident;)*
    ) => {
        pub(crate) static APIS: &[Api] = &[$(Api {
            key: ApiKey::$key,
            versions: $versions,
            shape: requests::$shape,
            decode: |body, version| {
                let body = messages::$request::decode(body, version).map_err(|error| error.to_string())?;
                Ok(AnyRequest::Basic(Request::$key(body)))
            },
            is_basic: true,
        },)* $(Api {
            key: ApiKey::$added,
            versions: $added_versions,
            shape: requests::$added_shape,
            decode: |body, version| {
                let body = messages::$added_request::decode(body, version).map_err(|error| error.to_string())?;
                Ok(AnyRequest::$added(body))
            },
            is_basic: false,
        },)*];

        /// The body of a request of any API. [`Request`] is exhaustive, so new APIs are added here.
        #[derive(Debug, Clone, PartialEq)]
        #[non_exhaustive]
        pub enum AnyRequest {
            /// A request about connections, records, topics or groups.
            Basic(Request),
            $(#[doc = concat!("A request of ", stringify!($added), ".")] $added(messages::$added_request),)*
        }

        /// The body of the response to an [`AnyRequest`].
        #[derive(Debug, Clone, PartialEq)]
        #[non_exhaustive]
        pub enum AnyResponse {
            /// The response to a [`Request`].
            Basic(Response),
            $(#[doc = concat!("A response of ", stringify!($added), ".")] $added(messages::$added_response),)*
        }

        impl AnyResponse {
            pub(crate) fn api(&self) -> ApiKey {
                match self {
                    Self::Basic(basic) => basic.api(),
                    $(Self::$added(_) => ApiKey::$added,)*
                }
            }

            pub(crate) fn encode(&self, version: i16, out: &mut BytesMut) -> Result<(), String> {
                match self {
                    Self::Basic(basic) => basic.encode(version, out),
                    $(Self::$added(body) => encode_body(body, version, out),)*
                }
            }
        }

        $(impl From<messages::$response> for AnyResponse {
            fn from(body: messages::$response) -> Self {
                Self::Basic(body.into())
            }
        })*

        $(impl From<messages::$added_response> for AnyResponse {
            fn from(body: messages::$added_response) -> Self {
                Self::$added(body)
            }
        })*

        /// The body of a request. Its strings and bytes share the memory of the frame: copy what is kept for long.
        #[derive(Debug, Clone, PartialEq)]
        pub enum Request {
            $(#[doc = concat!("A request of ", stringify!($key), ".")] $key(messages::$request),)*
        }

        /// The body of a response.
        #[derive(Debug, Clone, PartialEq)]
        pub enum Response {
            $(#[doc = concat!("A response of ", stringify!($key), ".")] $key(messages::$response),)*
        }

        impl Response {
            /// Returns the API that it belongs to.
            #[must_use]
            pub fn api(&self) -> ApiKey {
                match self {
                    $(Self::$key(_) => ApiKey::$key,)*
                }
            }

            pub(crate) fn encode(&self, version: i16, out: &mut BytesMut) -> Result<(), String> {
                match self {
                    $(Self::$key(body) => encode_body(body, version, out),)*
                }
            }
        }

        $(impl From<messages::$response> for Response {
            fn from(body: messages::$response) -> Self {
                Self::$key(body)
            }
        })*
    };
}

apis! {
    Produce 3..=12, PRODUCE, ProduceRequest, ProduceResponse;
    Fetch 4..=16, FETCH, FetchRequest, FetchResponse;
    ListOffsets 1..=8, LIST_OFFSETS, ListOffsetsRequest, ListOffsetsResponse;
    Metadata 0..=13, METADATA, MetadataRequest, MetadataResponse;
    OffsetCommit 2..=9, OFFSET_COMMIT, OffsetCommitRequest, OffsetCommitResponse;
    OffsetFetch 1..=9, OFFSET_FETCH, OffsetFetchRequest, OffsetFetchResponse;
    FindCoordinator 0..=6, FIND_COORDINATOR, FindCoordinatorRequest, FindCoordinatorResponse;
    JoinGroup 0..=9, JOIN_GROUP, JoinGroupRequest, JoinGroupResponse;
    Heartbeat 0..=4, HEARTBEAT, HeartbeatRequest, HeartbeatResponse;
    LeaveGroup 0..=5, LEAVE_GROUP, LeaveGroupRequest, LeaveGroupResponse;
    SyncGroup 0..=5, SYNC_GROUP, SyncGroupRequest, SyncGroupResponse;
    DescribeGroups 0..=5, DESCRIBE_GROUPS, DescribeGroupsRequest, DescribeGroupsResponse;
    ListGroups 0..=5, LIST_GROUPS, ListGroupsRequest, ListGroupsResponse;
    SaslHandshake 0..=1, SASL_HANDSHAKE, SaslHandshakeRequest, SaslHandshakeResponse;
    ApiVersions 0..=4, API_VERSIONS, ApiVersionsRequest, ApiVersionsResponse;
    CreateTopics 2..=7, CREATE_TOPICS, CreateTopicsRequest, CreateTopicsResponse;
    DeleteTopics 1..=6, DELETE_TOPICS, DeleteTopicsRequest, DeleteTopicsResponse;
    DeleteRecords 0..=2, DELETE_RECORDS, DeleteRecordsRequest, DeleteRecordsResponse;
    InitProducerId 0..=5, INIT_PRODUCER_ID, InitProducerIdRequest, InitProducerIdResponse;
    OffsetForLeaderEpoch 2..=4, OFFSET_FOR_LEADER_EPOCH, OffsetForLeaderEpochRequest,
        OffsetForLeaderEpochResponse;
    DescribeConfigs 1..=4, DESCRIBE_CONFIGS, DescribeConfigsRequest, DescribeConfigsResponse;
    AlterConfigs 0..=2, ALTER_CONFIGS, AlterConfigsRequest, AlterConfigsResponse;
    SaslAuthenticate 0..=2, SASL_AUTHENTICATE, SaslAuthenticateRequest, SaslAuthenticateResponse;
    CreatePartitions 0..=3, CREATE_PARTITIONS, CreatePartitionsRequest, CreatePartitionsResponse;
    DeleteGroups 0..=2, DELETE_GROUPS, DeleteGroupsRequest, DeleteGroupsResponse;
    IncrementalAlterConfigs 0..=1, INCREMENTAL_ALTER_CONFIGS, IncrementalAlterConfigsRequest,
        IncrementalAlterConfigsResponse;
    OffsetDelete 0..=0, OFFSET_DELETE, OffsetDeleteRequest, OffsetDeleteResponse;
    DescribeCluster 0..=2, DESCRIBE_CLUSTER, DescribeClusterRequest, DescribeClusterResponse;
    ConsumerGroupHeartbeat 0..=1, CONSUMER_GROUP_HEARTBEAT, ConsumerGroupHeartbeatRequest,
        ConsumerGroupHeartbeatResponse;
    ConsumerGroupDescribe 0..=1, CONSUMER_GROUP_DESCRIBE, ConsumerGroupDescribeRequest,
        ConsumerGroupDescribeResponse;
    @added
    AddPartitionsToTxn 0..=3, ADD_PARTITIONS_TO_TXN, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse;
    AddOffsetsToTxn 0..=4, ADD_OFFSETS_TO_TXN, AddOffsetsToTxnRequest, AddOffsetsToTxnResponse;
    EndTxn 0..=5, END_TXN, EndTxnRequest, EndTxnResponse;
    WriteTxnMarkers 1..=1, WRITE_TXN_MARKERS, WriteTxnMarkersRequest, WriteTxnMarkersResponse;
    TxnOffsetCommit 0..=5, TXN_OFFSET_COMMIT, TxnOffsetCommitRequest, TxnOffsetCommitResponse;
    DescribeProducers 0..=0, DESCRIBE_PRODUCERS, DescribeProducersRequest, DescribeProducersResponse;
    DescribeTransactions 0..=0, DESCRIBE_TRANSACTIONS, DescribeTransactionsRequest, DescribeTransactionsResponse;
    ListTransactions 0..=2, LIST_TRANSACTIONS, ListTransactionsRequest, ListTransactionsResponse;
    ShareGroupHeartbeat 1..=1, SHARE_GROUP_HEARTBEAT, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse;
    ShareGroupDescribe 1..=1, CONSUMER_GROUP_DESCRIBE, ShareGroupDescribeRequest, ShareGroupDescribeResponse;
    ShareFetch 1..=2, SHARE_FETCH, ShareFetchRequest, ShareFetchResponse;
    ShareAcknowledge 1..=2, SHARE_ACKNOWLEDGE, ShareAcknowledgeRequest, ShareAcknowledgeResponse;
    DescribeShareGroupOffsets 0..=1, DESCRIBE_SHARE_GROUP_OFFSETS, DescribeShareGroupOffsetsRequest,
        DescribeShareGroupOffsetsResponse;
    AlterShareGroupOffsets 0..=0, ALTER_SHARE_GROUP_OFFSETS, AlterShareGroupOffsetsRequest,
        AlterShareGroupOffsetsResponse;
    DeleteShareGroupOffsets 0..=0, DELETE_SHARE_GROUP_OFFSETS, DeleteShareGroupOffsetsRequest,
        DeleteShareGroupOffsetsResponse;
    DescribeAcls 1..=3, DESCRIBE_ACLS, DescribeAclsRequest, DescribeAclsResponse;
    CreateAcls 1..=3, CREATE_ACLS, CreateAclsRequest, CreateAclsResponse;
    DeleteAcls 1..=3, DELETE_ACLS, DeleteAclsRequest, DeleteAclsResponse;
    DescribeClientQuotas 0..=1, DESCRIBE_CLIENT_QUOTAS, DescribeClientQuotasRequest, DescribeClientQuotasResponse;
    AlterClientQuotas 0..=1, ALTER_CLIENT_QUOTAS, AlterClientQuotasRequest, AlterClientQuotasResponse;
    DescribeUserScramCredentials 0..=0, DESCRIBE_USER_SCRAM_CREDENTIALS, DescribeUserScramCredentialsRequest,
        DescribeUserScramCredentialsResponse;
    AlterUserScramCredentials 0..=0, ALTER_USER_SCRAM_CREDENTIALS, AlterUserScramCredentialsRequest,
        AlterUserScramCredentialsResponse;
    DescribeLogDirs 1..=4, DESCRIBE_LOG_DIRS, DescribeLogDirsRequest, DescribeLogDirsResponse;
    AlterReplicaLogDirs 1..=2, ALTER_REPLICA_LOG_DIRS, AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse;
    ElectLeaders 0..=2, ELECT_LEADERS, ElectLeadersRequest, ElectLeadersResponse;
    AlterPartitionReassignments 0..=1, ALTER_PARTITION_REASSIGNMENTS, AlterPartitionReassignmentsRequest,
        AlterPartitionReassignmentsResponse;
    ListPartitionReassignments 0..=0, LIST_PARTITION_REASSIGNMENTS, ListPartitionReassignmentsRequest,
        ListPartitionReassignmentsResponse;
    DescribeQuorum 0..=2, DESCRIBE_QUORUM, DescribeQuorumRequest, DescribeQuorumResponse;
    UpdateFeatures 0..=2, UPDATE_FEATURES, UpdateFeaturesRequest, UpdateFeaturesResponse;
    ListConfigResources 0..=1, LIST_CONFIG_RESOURCES, ListConfigResourcesRequest, ListConfigResourcesResponse;
}
