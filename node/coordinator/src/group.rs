//! A group of either type, and which requests each type takes.

use bytes::Bytes;
use skein_kafka::{
    ResponseError,
    messages::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, HeartbeatResponse},
};

use crate::{
    Caller, Request, Response, RestoreError, Summary,
    classic::ClassicGroup,
    consumer::{ConsumerGroup, HeartbeatRefusal},
    context::Context,
    refusal, stored,
};

#[derive(Debug)]
pub(crate) enum Group {
    Classic(ClassicGroup),
    Consumer(ConsumerGroup),
}

impl Default for Group {
    /// A group that only has offsets is classic, as in Kafka.
    fn default() -> Self {
        Self::Classic(ClassicGroup::default())
    }
}

impl Group {
    pub(crate) fn restore(state: &[u8], context: &Context<'_>) -> Result<Self, RestoreError> {
        if state.is_empty() {
            return Ok(Self::default());
        }
        let group = stored::Group::read(state)?;
        match (group.classic, group.consumer) {
            (Some(classic), None) => ClassicGroup::restore(classic, context).map(Self::Classic),
            (None, Some(consumer)) => ConsumerGroup::restore(consumer, context).map(Self::Consumer),
            _ => Err(RestoreError::Damaged),
        }
    }

    pub(crate) fn state(&self) -> Bytes {
        match self {
            Self::Classic(group) => stored::Group::write(Some(group.to_stored()), None),
            Self::Consumer(group) => stored::Group::write(None, Some(group.to_stored())),
        }
    }

    pub(crate) fn handle(&mut self, context: &mut Context<'_>, caller: &Caller<'_>, request: &Request) {
        let (is_empty, may_mix) = (!self.has_members(), context.options.may_mix_protocols);
        let refuse = |error| request.refusal(error);
        let response = match (&mut *self, request) {
            (Self::Classic(group), Request::JoinGroup(join)) => return group.join(context, caller, join),
            (Self::Classic(group), Request::SyncGroup(sync)) => {
                return group.sync(context, caller.ticket, sync);
            }
            (Self::Classic(group), Request::Heartbeat(heartbeat)) => group.heartbeat(context, heartbeat),
            (Self::Classic(group), Request::LeaveGroup(leave)) => group.leave(context, caller.version, leave),
            (Self::Consumer(group), Request::LeaveGroup(leave)) => {
                group.leave(context, caller.version, leave)
            }
            (Self::Consumer(group), Request::ConsumerGroupHeartbeat(heartbeat)) => {
                match group.heartbeat(context, caller, heartbeat) {
                    Ok(response) => Response::ConsumerGroupHeartbeat(response),
                    Err((error, message)) => refusal::consumer_heartbeat(error, &message),
                }
            }
            (Self::Classic(_), Request::ConsumerGroupHeartbeat(_)) if is_empty => {
                let other = Self::Consumer(ConsumerGroup::new(context.options.is_share));
                return self.change_type(other, context, caller, request);
            }
            (Self::Consumer(_), Request::JoinGroup(_)) if is_empty => {
                return self.change_type(Self::default(), context, caller, request);
            }
            (Self::Classic(_), Request::ConsumerGroupHeartbeat(_)) if !may_mix => {
                refusal::consumer_heartbeat(
                    ResponseError::GroupIdNotFound,
                    "the group has classic members; stop them all, or raise the feature level to 10",
                )
            }
            (Self::Consumer(_), Request::JoinGroup(join)) if !may_mix && join.member_id.is_empty() => {
                request.refusal(ResponseError::InconsistentGroupProtocol)
            }
            (Self::Classic(group), Request::ConsumerGroupHeartbeat(heartbeat)) => {
                match upgrade(group, context, caller, heartbeat) {
                    Ok((upgraded, response)) => {
                        *self = Self::Consumer(upgraded);
                        Response::ConsumerGroupHeartbeat(response)
                    }
                    Err((error, message)) => refusal::consumer_heartbeat(error, &message),
                }
            }
            (Self::Consumer(group), Request::JoinGroup(join)) => {
                group.classic_join(context, caller, join).map_or_else(refuse, Response::JoinGroup)
            }
            (Self::Consumer(group), Request::SyncGroup(sync)) => {
                group.classic_sync(context, sync).map_or_else(refuse, Response::SyncGroup)
            }
            (Self::Consumer(group), Request::Heartbeat(heartbeat)) => {
                let result = group.classic_heartbeat(context, heartbeat);
                if let Some(Ok(classic)) =
                    group.to_classic().map(|stored| ClassicGroup::restore(stored, context))
                {
                    *self = Self::Classic(classic);
                    context.must_store = true;
                }
                result.map_or_else(refuse, |()| Response::Heartbeat(HeartbeatResponse::default()))
            }
        };
        context.reply(caller.ticket, response);
    }

    /// Becomes `other` unless that refuses the request.
    fn change_type(
        &mut self,
        mut other: Self,
        context: &mut Context<'_>,
        caller: &Caller<'_>,
        request: &Request,
    ) {
        other.handle(context, caller, request);
        if !other.is_unused() {
            *self = other;
        }
    }

    pub(crate) fn tick(&mut self, context: &mut Context<'_>) {
        match self {
            Self::Classic(group) => group.tick(context),
            Self::Consumer(group) => group.tick(context),
        }
    }

    /// Answers the requests that wait, before the group is dropped.
    pub(crate) fn abandon(&mut self, context: &mut Context<'_>) {
        if let Self::Classic(group) = self {
            group.abandon(context, ResponseError::CoordinatorNotAvailable);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        match self {
            Self::Classic(group) => group.next_deadline(),
            Self::Consumer(group) => group.next_deadline(),
        }
    }

    pub(crate) fn has_members(&self) -> bool {
        match self {
            Self::Classic(group) => group.has_members(),
            Self::Consumer(group) => group.has_members(),
        }
    }

    /// Whether it has no member and expects none.
    pub(crate) fn is_unused(&self) -> bool {
        !self.has_members() && self.next_deadline().is_none()
    }

    /// Returns a bound on the length of its state, apart from a few fields of bounded length.
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Classic(group) => group.weight(),
            Self::Consumer(group) => group.weight(),
        }
    }

    pub(crate) fn summary(&self) -> Summary {
        match self {
            Self::Classic(group) => group.summary(),
            Self::Consumer(group) => group.summary(),
        }
    }
}

/// Returns the KIP-848 group that a classic one becomes as a member joins it. A refusal changes nothing.
fn upgrade(
    classic: &mut ClassicGroup,
    context: &mut Context<'_>,
    caller: &Caller<'_>,
    request: &ConsumerGroupHeartbeatRequest,
) -> Result<(ConsumerGroup, ConsumerGroupHeartbeatResponse), HeartbeatRefusal> {
    if request.member_epoch != 0 {
        return Err((ResponseError::UnknownMemberId, "the group has no such member; join again".into()));
    }
    let mut group = ConsumerGroup::from_classic(&classic.to_stored(), context, caller.topics)?;
    let response = group.heartbeat(context, caller, request)?;
    classic.abandon(context, ResponseError::RebalanceInProgress);
    Ok((group, response))
}
