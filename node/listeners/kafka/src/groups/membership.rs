//! FindCoordinator, and the requests with which members join a group, stay in it and leave it.

use skein_coordinator::{Request, Response};
use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        BrokerId, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, FindCoordinatorRequest,
        FindCoordinatorResponse, HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse,
        LeaveGroupRequest, LeaveGroupResponse, SyncGroupRequest, SyncGroupResponse,
        find_coordinator_response::Coordinator,
    },
};
use skein_node_service::connection_stats::Use;
use skein_proto::schema::node::UseKind;

use crate::call::Call;

/// The first version of FindCoordinator that asks for several keys.
const BATCHED_SINCE: i16 = 4;

/// The types of keys.
const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
const SHARE: i8 = 2;

pub(crate) async fn find_coordinator(
    call: &Call<'_>,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let is_batched = call.version >= BATCHED_SINCE;
    let keys = if is_batched { request.coordinator_keys } else { vec![request.key] };
    let names: Vec<&str> = keys.iter().map(StrBytes::as_str).collect();
    let found = match request.key_type {
        GROUP => call.service.kafka().groups().find_coordinators(call.context, &names).await,
        TRANSACTION => {
            call.service.kafka().transactions().find_transaction_coordinators(call.context, &names).await
        }
        _ => vec![Err(ResponseError::UnsupportedVersion); names.len()],
    };
    let mut coordinators = found.into_iter().map(|found| match found {
        Ok(broker) => Coordinator::default()
            .with_node_id(BrokerId(broker.id))
            .with_host(StrBytes::from_string(broker.host))
            .with_port(broker.port.into())
            .with_error_message(None),
        Err(ResponseError::UnsupportedVersion) => unsupported(request.key_type),
        Err(error) => refused(error, None),
    });
    let response = FindCoordinatorResponse::default();
    if is_batched {
        let keyed = coordinators.zip(keys).map(|(coordinator, key)| coordinator.with_key(key));
        return response.with_coordinators(keyed.collect());
    }
    let only = coordinators.next().unwrap_or_default();
    response
        .with_error_code(only.error_code)
        .with_error_message(only.error_message)
        .with_node_id(only.node_id)
        .with_host(only.host)
        .with_port(only.port)
}

/// Returns the group and the member of a request that only a member makes.
fn member_of(request: &Request) -> Option<(StrBytes, StrBytes)> {
    let (group, member) = match request {
        Request::SyncGroup(sync) => (&sync.group_id, &sync.member_id),
        Request::Heartbeat(heartbeat) => (&heartbeat.group_id, &heartbeat.member_id),
        Request::ConsumerGroupHeartbeat(heartbeat) => (&heartbeat.group_id, &heartbeat.member_id),
        Request::JoinGroup(_) | Request::LeaveGroup(_) => return None,
    };
    (!member.is_empty()).then(|| (group.0.clone(), member.clone()))
}

/// Lists a member with its connection.
pub(super) fn note_member(call: &Call<'_>, group: &str, consumer: &str) {
    if let Some(stats) = &call.context.stats {
        let namespace = &call.context.namespace;
        stats.note(Use { kind: UseKind::KafkaMember, namespace, name: "", group, consumer });
    }
}

/// Defines handlers that pass their request to the coordinator.
macro_rules! coordinated {
    ($($name:ident: $kind:ident($request:ty) -> $response:ty;)*) => {$(
        pub(crate) async fn $name(call: &Call<'_>, request: $request) -> $response {
            let client = (call.version, call.client_id.as_str());
            let request = Request::$kind(request);
            let member = member_of(&request);
            let response = Box::pin(call.service.kafka().groups().coordinate(call.context, client, request)).await;
            let Response::$kind(response) = response else { unreachable!("a response is of its request's kind") };
            if let Some((group, member)) = member.filter(|_| response.error_code == 0) {
                note_member(call, &group, &member);
            }
            response
        }
    )*};
}

coordinated! {
    join_group: JoinGroup(JoinGroupRequest) -> JoinGroupResponse;
    sync_group: SyncGroup(SyncGroupRequest) -> SyncGroupResponse;
    heartbeat: Heartbeat(HeartbeatRequest) -> HeartbeatResponse;
    leave_group: LeaveGroup(LeaveGroupRequest) -> LeaveGroupResponse;
    consumer_group_heartbeat: ConsumerGroupHeartbeat(ConsumerGroupHeartbeatRequest) -> ConsumerGroupHeartbeatResponse;
}

/// librdkafka gives up only on an error of authorization, and Java's client drops the message of the transactional
/// one. With this one, both fail at once and show the message.
fn unsupported(key_type: i8) -> Coordinator {
    let message = match key_type {
        TRANSACTION => "transactions need feature level 8; raise the level, or remove transactional.id",
        SHARE => "Skein has no share coordinator: each partition keeps the state of its share groups",
        _ => return refused(ResponseError::InvalidRequest, Some("the type of the key is unknown")),
    };
    refused(ResponseError::ClusterAuthorizationFailed, Some(message))
}

fn refused(error: ResponseError, message: Option<&'static str>) -> Coordinator {
    Coordinator::default()
        .with_node_id(BrokerId(-1))
        .with_port(-1)
        .with_error_code(error.code())
        .with_error_message(message.map(StrBytes::from_static_str))
}
