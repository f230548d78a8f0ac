//! Every response can be encoded in every version, whatever fields it has.

use bytes::{Buf as _, Bytes, BytesMut};
use kafka_protocol::protocol::Decodable;

use crate::{
    AnyResponse, Header, Response, StrBytes,
    apis::APIS,
    encode_any_response, encode_response,
    messages::{self, ApiKey, ResponseHeader, fetch_response, offset_delete_response, produce_response},
};

fn decode(api: ApiKey, bytes: &mut Bytes, version: i16) -> AnyResponse {
    macro_rules! decode {
        ($($key:ident)*; $($added:ident)*) => {
            match api {
                $(ApiKey::$key => AnyResponse::Basic(Response::$key(Decodable::decode(bytes, version).unwrap())),)*
                $(ApiKey::$added => AnyResponse::$added(Decodable::decode(bytes, version).unwrap()),)*
                _ => panic!("{api:?} is missing here"),
            }
        };
    }
    decode!(
        Produce Fetch ListOffsets Metadata OffsetCommit OffsetFetch FindCoordinator JoinGroup Heartbeat LeaveGroup
        SyncGroup DescribeGroups ListGroups SaslHandshake ApiVersions CreateTopics DeleteTopics DeleteRecords
        InitProducerId OffsetForLeaderEpoch DescribeConfigs AlterConfigs SaslAuthenticate CreatePartitions
        DeleteGroups IncrementalAlterConfigs OffsetDelete DescribeCluster ConsumerGroupHeartbeat
        ConsumerGroupDescribe;
        DescribeAcls CreateAcls DeleteAcls DescribeClientQuotas AlterClientQuotas DescribeUserScramCredentials
        AlterUserScramCredentials DescribeLogDirs AlterReplicaLogDirs ElectLeaders AlterPartitionReassignments
        ListPartitionReassignments DescribeQuorum UpdateFeatures ListConfigResources
        ShareGroupHeartbeat ShareGroupDescribe ShareFetch ShareAcknowledge DescribeShareGroupOffsets
        AlterShareGroupOffsets DeleteShareGroupOffsets
        AddPartitionsToTxn AddOffsetsToTxn EndTxn WriteTxnMarkers TxnOffsetCommit DescribeProducers
        DescribeTransactions ListTransactions
    )
}

/// Returns responses that together have a value in every field of every version that `kafka-protocol` knows.
fn filled(api: ApiKey) -> Vec<AnyResponse> {
    match api {
        ApiKey::SaslHandshake => {
            let body = messages::SaslHandshakeResponse::default().with_mechanisms(vec!["PLAIN".into()]);
            vec![body.with_error_code(1).into()]
        }
        ApiKey::OffsetDelete => {
            let partition =
                offset_delete_response::OffsetDeleteResponsePartition::default().with_error_code(1);
            let topic = offset_delete_response::OffsetDeleteResponseTopic::default()
                .with_name(StrBytes::from("topic").into())
                .with_partitions(vec![partition.with_partition_index(1)]);
            let body = messages::OffsetDeleteResponse::default().with_error_code(1).with_throttle_time_ms(1);
            vec![body.with_topics(vec![topic]).into()]
        }
        // In a flexible version, a stream of twos reads as arrays of one element, strings of one byte, and so on.
        _ => (api.valid_versions().min..=api.valid_versions().max)
            .filter(|&version| api.request_header_version(version) == 2)
            .map(|version| with_tagged_fields(decode(api, &mut vec![2; 1_024].into(), version)))
            .collect(),
    }
}

/// Fills the tagged fields, which a stream of twos does not reach.
fn with_tagged_fields(mut response: AnyResponse) -> AnyResponse {
    let AnyResponse::Basic(basic) = &mut response else { return response };
    match basic {
        Response::Produce(body) => {
            body.node_endpoints = vec![produce_response::NodeEndpoint::default().with_port(1)];
            body.responses[0].partition_responses[0].current_leader.leader_epoch = 1;
        }
        Response::Fetch(body) => {
            body.node_endpoints = vec![fetch_response::NodeEndpoint::default().with_port(1)];
            let partition = &mut body.responses[0].partitions[0];
            (partition.current_leader.leader_epoch, partition.diverging_epoch.epoch) = (1, 1);
        }
        Response::ApiVersions(body) => {
            body.supported_features = vec![messages::api_versions_response::SupportedFeatureKey::default()];
            (body.finalized_features_epoch, body.zk_migration_ready) = (1, true);
        }
        Response::CreateTopics(body) => body.topics[0].topic_config_error_code = 1,
        _ => {}
    }
    response
}

fn header(api: ApiKey, version: i16) -> Header {
    Header { api, version, correlation_id: 42, client_id: StrBytes::new() }
}

/// Returns what a client reads.
fn send(response: AnyResponse, version: i16) -> AnyResponse {
    let (api, mut out) = (response.api(), BytesMut::from("earlier"));
    encode_any_response(&header(api, version), response, &mut out).unwrap();
    let mut frame = out.freeze().split_off("earlier".len());
    assert_eq!(frame.get_u32() as usize, frame.len());
    assert_eq!(
        ResponseHeader::decode(&mut frame, api.response_header_version(version)).unwrap().correlation_id,
        42
    );
    let received = decode(api, &mut frame, version);
    assert!(frame.is_empty(), "{api:?} {version}");
    received
}

#[test]
fn every_version_takes_every_field_and_loses_none_of_its_own() {
    for api in APIS {
        let responses = filled(api.key);
        assert!(!responses.is_empty(), "{:?}", api.key);
        for (response, version) in
            responses.iter().flat_map(|one| api.versions.clone().map(move |at| (one, at)))
        {
            let version = crate::newer::known_version(api.key, version);
            let received = send(response.clone(), version);
            let mut unfitted = BytesMut::new();
            if response.encode(version, &mut unfitted).is_ok() {
                assert_eq!(received, decode(api.key, &mut unfitted.freeze(), version), "{version}");
            }
        }
    }
}

#[test]
fn null_names_become_empty_where_clients_refuse_null() {
    let join = messages::JoinGroupResponse::default().with_protocol_name(None);
    assert_eq!(send(join.clone().into(), 6), join.clone().with_protocol_name(Some("".into())).into());
    assert_eq!(send(join.clone().into(), 7), join.into());

    let topic = messages::metadata_response::MetadataResponseTopic::default().with_name(None);
    let metadata = AnyResponse::from(messages::MetadataResponse::default().with_topics(vec![topic]));
    let old = send(metadata.clone(), 11);
    assert!(matches!(old, AnyResponse::Basic(Response::Metadata(body)) if body.topics[0].name.is_some()));
    assert_eq!(send(metadata.clone(), 12), metadata);
}

#[test]
fn a_failure_leaves_the_buffer_as_it_was() {
    let long =
        messages::SaslAuthenticateResponse::default().with_error_message(Some("a".repeat(1 << 15).into()));
    for response in [long.into(), messages::HeartbeatResponse::default().into()] {
        let mut out = BytesMut::from("earlier");
        assert!(encode_response(&header(ApiKey::SaslAuthenticate, 0), response, &mut out).is_err());
        assert_eq!(out, "earlier");
    }
}
