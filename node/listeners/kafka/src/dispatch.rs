//! Decodes a request, and hands it to its handler.

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use skein_kafka::{
    DecodeError, Header, Request, Response, ResponseError, StrBytes,
    messages::{ApiKey, SaslAuthenticateResponse, SaslHandshakeResponse},
};
use skein_node_service::Charge;

use super::{call::Call, configs, fetch, groups, metadata, offsets, produce, topics};

/// A frame that was decoded.
pub(super) enum DecodedFrame {
    Request(Header, Request),
    /// It has asked for the versions of the APIs, which needs no login.
    Answered(Header, Response),
}

pub(super) fn decode(frame: Bytes) -> Result<DecodedFrame, DecodeError> {
    match skein_kafka::decode_request(frame) {
        Ok((header, Request::ApiVersions(_))) => {
            Ok(DecodedFrame::Answered(header, skein_kafka::api_versions(None).into()))
        }
        Ok((header, request)) => Ok(DecodedFrame::Request(header, request)),
        // Every client reads version 0, and then asks again in one that it finds there.
        Err(DecodeError::ApiVersionsTooNew { correlation_id }) => {
            let header =
                Header { api: ApiKey::ApiVersions, version: 0, correlation_id, client_id: StrBytes::new() };
            Ok(DecodedFrame::Answered(
                header,
                skein_kafka::api_versions(Some(ResponseError::UnsupportedVersion)).into(),
            ))
        }
        Err(error) => Err(error),
    }
}

/// Serves a request of a client that has logged in. Each handler is boxed, so that a connection is not as large as the
/// largest.
pub(super) fn serve<'a>(call: &'a Call<'_>, request: Request) -> BoxFuture<'a, (Response, Vec<Charge>)> {
    fn boxed<'a, R: Into<Response>>(
        handler: impl Future<Output = R> + Send + 'a,
    ) -> BoxFuture<'a, (Response, Vec<Charge>)> {
        handler.map(|response| (response.into(), Vec::new())).boxed()
    }
    let too_late = ResponseError::IllegalSaslState.code();
    match request {
        Request::Fetch(request) => {
            fetch::fetch(call, request).map(|(response, charges)| (response.into(), charges)).boxed()
        }
        Request::Produce(request) => boxed(produce::produce(call, request).flatten()),
        Request::InitProducerId(request) => boxed(produce::init_producer_id(call, request)),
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
        Request::ApiVersions(_) => boxed(async { skein_kafka::api_versions(None) }),
        Request::SaslHandshake(_) => {
            boxed(async move { SaslHandshakeResponse::default().with_error_code(too_late) })
        }
        Request::SaslAuthenticate(_) => {
            boxed(async move { SaslAuthenticateResponse::default().with_error_code(too_late) })
        }
    }
}
