//! Decodes a request, and hands it to its handler.

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use skein_kafka::{
    AnyRequest, AnyResponse, DecodeError, Header, Request, ResponseError, StrBytes,
    messages::{ApiKey, SaslAuthenticateResponse, SaslHandshakeResponse},
};
use skein_node_service::Service;

use super::{
    acls,
    call::Call,
    configs,
    features::{self, api_versions},
    fetch,
    frames::Records,
    groups, metadata, offsets, produce, quotas, replicas, share, share_offsets, topics, transactions, users,
};

type Serving<'a> = BoxFuture<'a, (AnyResponse, Records)>;

/// A frame that was decoded.
pub(super) enum DecodedFrame {
    Request(Header, AnyRequest),
    /// It has asked for the versions of the APIs, which needs no login.
    Answered(Header, AnyResponse),
}

pub(super) fn decode(service: &Service, frame: Bytes) -> Result<DecodedFrame, DecodeError> {
    match skein_kafka::decode_any_request(frame) {
        Ok((header, AnyRequest::Basic(Request::ApiVersions(_)))) => {
            Ok(DecodedFrame::Answered(header, api_versions(service).into()))
        }
        Ok((header, request)) => Ok(DecodedFrame::Request(header, request)),
        // Every client reads version 0, and then asks again in one that it finds there.
        Err(DecodeError::ApiVersionsTooNew { correlation_id }) => {
            let header =
                Header { api: ApiKey::ApiVersions, version: 0, correlation_id, client_id: StrBytes::new() };
            Ok(DecodedFrame::Answered(
                header,
                skein_kafka::all_api_versions(Some(ResponseError::UnsupportedVersion)).into(),
            ))
        }
        Err(error) => Err(error),
    }
}

/// Serves a request of a client that has logged in. Each handler is boxed, so that a connection is not as large as the
/// largest.
pub(super) fn serve<'a>(call: &'a Call<'_>, request: AnyRequest) -> Serving<'a> {
    match request {
        AnyRequest::Basic(request) => serve_basic(call, request),
        AnyRequest::AddPartitionsToTxn(request) => boxed(transactions::add_partitions(call, request)),
        AnyRequest::AddOffsetsToTxn(request) => boxed(transactions::add_offsets(call, request)),
        AnyRequest::TxnOffsetCommit(request) => boxed(groups::txn_offset_commit(call, request)),
        AnyRequest::ShareGroupHeartbeat(request) => boxed(groups::share_group_heartbeat(call, request)),
        AnyRequest::ShareGroupDescribe(request) => boxed(groups::share_group_describe(call, request)),
        AnyRequest::ShareFetch(request) => share::fetch(call, request)
            .map(|(response, charges)| (response.into(), Records { batches: Vec::new(), charges }))
            .boxed(),
        AnyRequest::ShareAcknowledge(request) => boxed(share::acknowledge(call, request)),
        AnyRequest::DescribeShareGroupOffsets(request) => boxed(share_offsets::describe(call, request)),
        AnyRequest::AlterShareGroupOffsets(request) => boxed(share_offsets::alter(call, request)),
        AnyRequest::DeleteShareGroupOffsets(request) => boxed(share_offsets::delete(call, request)),
        AnyRequest::EndTxn(request) => boxed(transactions::end(call, request)),
        AnyRequest::DescribeTransactions(request) => boxed(transactions::describe(call, request)),
        AnyRequest::ListTransactions(request) => boxed(transactions::list(call, request)),
        AnyRequest::DescribeProducers(request) => boxed(transactions::describe_producers(call, request)),
        AnyRequest::DescribeAcls(request) => boxed(acls::describe(call, request)),
        AnyRequest::CreateAcls(request) => boxed(acls::create(call, request)),
        AnyRequest::DeleteAcls(request) => boxed(acls::delete(call, request)),
        AnyRequest::DescribeUserScramCredentials(request) => {
            boxed(users::describe_credentials(call, request))
        }
        AnyRequest::AlterUserScramCredentials(request) => boxed(users::alter_credentials(call, request)),
        AnyRequest::DescribeClientQuotas(request) => boxed(quotas::describe(call, request)),
        AnyRequest::AlterClientQuotas(request) => boxed(quotas::alter(call, request)),
        AnyRequest::WriteTxnMarkers(request) => boxed(transactions::write_markers(call, request)),
        AnyRequest::DescribeLogDirs(request) => boxed(replicas::describe_log_dirs(call, request)),
        AnyRequest::AlterReplicaLogDirs(request) => boxed(async { replicas::alter_log_dirs(request) }),
        AnyRequest::ElectLeaders(request) => boxed(replicas::elect_leaders(call, request)),
        AnyRequest::ListPartitionReassignments(request) => boxed(replicas::list_reassignments(call, request)),
        AnyRequest::AlterPartitionReassignments(request) => {
            boxed(replicas::alter_reassignments(call, request))
        }
        AnyRequest::ListConfigResources(request) => boxed(configs::list_resources(call, request)),
        AnyRequest::DescribeQuorum(request) => boxed(replicas::describe_quorum(call, request)),
        AnyRequest::UpdateFeatures(request) => boxed(features::update_features(call, request)),
        _ => unreachable!("every advertised API has a handler"),
    }
}

fn boxed<'a, R: Into<AnyResponse>>(handler: impl Future<Output = R> + Send + 'a) -> Serving<'a> {
    handler.map(|response| (response.into(), Records::default())).boxed()
}

fn serve_basic<'a>(call: &'a Call<'_>, request: Request) -> Serving<'a> {
    let too_late = ResponseError::IllegalSaslState.code();
    match request {
        Request::Fetch(request) => {
            fetch::fetch(call, request).map(|(response, records)| (response.into(), records)).boxed()
        }
        Request::Produce(request) => boxed(produce::produce(call, request).then(|(response, _)| response)),
        Request::InitProducerId(request)
            if request.transactional_id.as_ref().is_some_and(|id| !id.is_empty()) =>
        {
            boxed(transactions::init_producer_id(call, request))
        }
        Request::InitProducerId(_) => boxed(produce::init_producer_id(call)),
        Request::ListOffsets(request) => boxed(offsets::list_offsets(call, request)),
        Request::OffsetForLeaderEpoch(request) => boxed(offsets::offset_for_leader_epoch(call, request)),
        Request::DeleteRecords(request) => boxed(offsets::delete_records(call, request)),
        Request::Metadata(request) => boxed(metadata::metadata(call, request)),
        Request::DescribeCluster(request) => boxed(metadata::describe_cluster(call, request)),
        Request::CreateTopics(request) => boxed(topics::create_topics(call, request)),
        Request::DeleteTopics(request) => boxed(topics::delete_topics(call, request)),
        Request::CreatePartitions(request) => boxed(topics::create_partitions(call, request)),
        Request::DescribeConfigs(request) => boxed(configs::describe_configs(call, request)),
        Request::AlterConfigs(request) => boxed(configs::alter_configs(call, request)),
        Request::IncrementalAlterConfigs(request) => boxed(configs::incremental_alter_configs(call, request)),
        Request::FindCoordinator(request) => boxed(groups::find_coordinator(call, request)),
        Request::JoinGroup(request) => boxed(groups::join_group(call, request)),
        Request::SyncGroup(request) => boxed(groups::sync_group(call, request)),
        Request::Heartbeat(request) => boxed(groups::heartbeat(call, request)),
        Request::LeaveGroup(request) => boxed(groups::leave_group(call, request)),
        Request::OffsetCommit(request) => boxed(groups::offset_commit(call, request)),
        Request::OffsetFetch(request) => boxed(groups::offset_fetch(call, request)),
        Request::OffsetDelete(request) => boxed(groups::offset_delete(call, request)),
        Request::DescribeGroups(request) => boxed(groups::describe_groups(call, request)),
        Request::ListGroups(request) => boxed(groups::list_groups(call, request)),
        Request::DeleteGroups(request) => boxed(groups::delete_groups(call, request)),
        Request::ConsumerGroupHeartbeat(request) => boxed(groups::consumer_group_heartbeat(call, request)),
        Request::ConsumerGroupDescribe(request) => boxed(groups::consumer_group_describe(call, request)),
        Request::ApiVersions(_) => boxed(async { api_versions(call.service) }),
        Request::SaslHandshake(_) => {
            boxed(async move { SaslHandshakeResponse::default().with_error_code(too_late) })
        }
        Request::SaslAuthenticate(_) => {
            boxed(async move { SaslAuthenticateResponse::default().with_error_code(too_late) })
        }
    }
}
