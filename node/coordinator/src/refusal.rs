//! Builds the responses that carry only an error.

use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        ConsumerGroupHeartbeatResponse, HeartbeatResponse, JoinGroupResponse, LeaveGroupRequest,
        LeaveGroupResponse, SyncGroupResponse, leave_group_response::MemberResponse,
    },
};

use crate::{Request, Response, context::text};

/// From this version on, LeaveGroup has a list of members.
const BATCH_LEAVE_VERSION: i16 = 3;

impl Request {
    /// Returns the response that refuses this request as a whole.
    pub fn refusal(&self, error: ResponseError) -> Response {
        match self {
            Self::JoinGroup(request) => join(error, &request.member_id),
            Self::SyncGroup(_) => sync(error),
            Self::Heartbeat(_) => {
                Response::Heartbeat(HeartbeatResponse::default().with_error_code(error.code()))
            }
            Self::LeaveGroup(_) => {
                Response::LeaveGroup(LeaveGroupResponse::default().with_error_code(error.code()))
            }
            Self::ConsumerGroupHeartbeat(_) => Response::ConsumerGroupHeartbeat(
                ConsumerGroupHeartbeatResponse::default().with_error_code(error.code()),
            ),
        }
    }
}

pub(crate) fn join(error: ResponseError, member_id: &str) -> Response {
    let response = JoinGroupResponse::default().with_error_code(error.code()).with_generation_id(-1);
    // The protocol's name cannot be null before version 7.
    Response::JoinGroup(response.with_protocol_name(Some(StrBytes::new())).with_member_id(text(member_id)))
}

pub(crate) fn sync(error: ResponseError) -> Response {
    Response::SyncGroup(SyncGroupResponse::default().with_error_code(error.code()))
}

pub(crate) fn consumer_heartbeat(error: ResponseError, message: &str) -> Response {
    let response = ConsumerGroupHeartbeatResponse::default().with_error_code(error.code());
    Response::ConsumerGroupHeartbeat(response.with_error_message(Some(text(message))))
}

/// Calls `remove` with the member id and instance id of each member that leaves, and reports its errors.
pub(crate) fn leave_each(
    request: &LeaveGroupRequest,
    version: i16,
    mut remove: impl FnMut(&str, Option<&str>) -> Result<(), ResponseError>,
) -> Response {
    let mut code =
        |id: &str, instance: Option<&str>| remove(id, instance).err().map_or(0, |error| error.code());
    if version < BATCH_LEAVE_VERSION {
        return Response::LeaveGroup(
            LeaveGroupResponse::default().with_error_code(code(&request.member_id, None)),
        );
    }
    let members = request.members.iter().map(|member| {
        MemberResponse::default()
            .with_error_code(code(&member.member_id, member.group_instance_id.as_deref()))
            .with_member_id(member.member_id.clone())
            .with_group_instance_id(member.group_instance_id.clone())
    });
    Response::LeaveGroup(LeaveGroupResponse::default().with_members(members.collect()))
}
