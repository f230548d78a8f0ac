//! Encodes a response in the version of its request.

mod fetch;

use bytes::{BufMut as _, BytesMut};

pub use self::fetch::encode_fetch_response;
use crate::{
    AnyResponse, Header, Response, StrBytes, Uuid,
    messages::{
        ApiKey, DescribeQuorumResponse, FetchResponse, FindCoordinatorResponse, MetadataResponse,
        ProduceResponse, fetch_response, produce_response,
    },
    newer,
};

/// The value of `authorized_operations` if they were not requested.
const NO_OPERATIONS: i32 = i32::MIN;

/// A response cannot be expressed in its version, for example because a string is too long.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot encode the response to version {version} of {api:?}: {reason}")]
pub struct EncodeError {
    api: ApiKey,
    version: i16,
    reason: String,
}

/// Like [`encode_any_response`], for the APIs of [`Response`] only.
///
/// # Errors
/// See [`EncodeError`]. `out` is then as it was.
pub fn encode_response(header: &Header, response: Response, out: &mut BytesMut) -> Result<(), EncodeError> {
    encode_any_response(header, AnyResponse::Basic(response), out)
}

/// Appends a response with its length and header. Fields that the version lacks are left out.
///
/// # Errors
/// See [`EncodeError`]. `out` is then as it was.
pub fn encode_any_response(
    header: &Header,
    mut response: AnyResponse,
    out: &mut BytesMut,
) -> Result<(), EncodeError> {
    let start = out.len();
    match &mut response {
        AnyResponse::Basic(basic) => fit(basic, header.version),
        AnyResponse::AddPartitionsToTxn(body) => body.results_by_transaction.clear(),
        AnyResponse::ElectLeaders(body) if header.version < 1 => body.error_code = 0,
        AnyResponse::DescribeQuorum(body) if header.version < 2 => fit_quorum(body),
        _ => {}
    }
    write_frame(header, &mut response, out).map_err(|reason| {
        out.truncate(start);
        EncodeError { api: header.api, version: header.version, reason }
    })
}

fn write_frame(header: &Header, response: &mut AnyResponse, out: &mut BytesMut) -> Result<(), String> {
    if response.api() != header.api {
        return Err(format!("it belongs to {:?}", response.api()));
    }
    let start = out.len();
    out.put_i32(0);
    out.put_i32(header.correlation_id);
    if header.api.response_header_version(header.version) >= 1 {
        out.put_u8(0); // No tagged fields.
    }
    newer::encode(response, header.version, out)?;
    let length = i32::try_from(out.len() - start - 4).map_err(|_| "it has more than 2 GiB".to_owned())?;
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
    Ok(())
}

/// Clears the fields that `kafka-protocol` would refuse in this version, and replaces nulls that clients would refuse.
fn fit(response: &mut Response, version: i16) {
    match response {
        Response::Produce(body) if version < 10 => fit_produce(body),
        Response::Fetch(body) => fit_fetch(body, version),
        Response::ListOffsets(body) if version < 4 => {
            for partition in body.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
                partition.leader_epoch = -1;
            }
        }
        Response::Metadata(body) => fit_metadata(body, version),
        Response::OffsetFetch(body) if version < 8 => body.groups.clear(),
        Response::OffsetFetch(body) => body.topics.clear(),
        Response::FindCoordinator(body) => fit_find_coordinator(body, version),
        Response::JoinGroup(body) if version < 9 => {
            body.skip_assignment = false;
            if version < 7 {
                body.protocol_name.get_or_insert_default();
            }
        }
        Response::LeaveGroup(body) if version < 3 => body.members.clear(),
        Response::DescribeGroups(body) => {
            for group in &mut body.groups {
                group.error_message = None;
                if version < 3 {
                    group.authorized_operations = NO_OPERATIONS;
                }
            }
        }
        Response::DeleteTopics(body) if version < 6 => {
            for topic in &mut body.responses {
                topic.name.get_or_insert_default();
            }
        }
        Response::InitProducerId(body) => {
            (body.ongoing_txn_producer_id, body.ongoing_txn_producer_epoch) = ((-1).into(), -1);
        }
        Response::DescribeCluster(body) if version < 2 => {
            for broker in &mut body.brokers {
                broker.is_fenced = false;
            }
            if version < 1 {
                body.endpoint_type = 1;
            }
        }
        _ => {}
    }
}

fn fit_quorum(body: &mut DescribeQuorumResponse) {
    body.nodes.clear();
    for partition in body.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        for replica in partition.current_voters.iter_mut().chain(&mut partition.observers) {
            replica.replica_directory_id = Uuid::nil();
        }
    }
}

fn fit_produce(body: &mut ProduceResponse) {
    body.node_endpoints.clear();
    for partition in body.responses.iter_mut().flat_map(|topic| &mut topic.partition_responses) {
        partition.current_leader = produce_response::LeaderIdAndEpoch::default();
    }
}

fn fit_fetch(body: &mut FetchResponse, version: i16) {
    if version < 16 {
        body.node_endpoints.clear();
    }
    if version < 7 {
        body.session_id = 0;
    }
    for partition in body.responses.iter_mut().flat_map(|topic| &mut topic.partitions) {
        if version < 11 {
            partition.preferred_read_replica = (-1).into();
        }
        if version < 12 {
            partition.current_leader = fetch_response::LeaderIdAndEpoch::default();
        }
    }
}

fn fit_metadata(body: &mut MetadataResponse, version: i16) {
    if !(8..=10).contains(&version) {
        body.cluster_authorized_operations = NO_OPERATIONS;
    }
    for topic in &mut body.topics {
        if version < 8 {
            topic.topic_authorized_operations = NO_OPERATIONS;
        }
        if version < 12 {
            topic.name.get_or_insert_default();
        }
    }
}

fn fit_find_coordinator(body: &mut FindCoordinatorResponse, version: i16) {
    if version < 4 {
        body.coordinators.clear();
    } else {
        (body.error_code, body.node_id, body.host, body.port) = (0, 0.into(), StrBytes::new(), 0);
    }
}
