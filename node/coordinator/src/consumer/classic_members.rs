//! Serves members of the classic protocol in a KIP-848 group, while a deployment changes the protocol.
//!
//! Such a member's generation is its member epoch, and it never leads. Heartbeat tells it to join again when its
//! partitions should change, JoinGroup reports what it owns, and SyncGroup returns its assignment.

use std::collections::BTreeSet;

use skein_kafka::{
    ResponseError,
    messages::{HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse},
};

use super::{ConsumerGroup, Partitions, Timer, member::Member};
use crate::{
    Caller, classic,
    consumer_protocol::{self, NamedPartitions, PROTOCOL_TYPE},
    context::{Context, text},
    stored::{ClassicMember, ClassicProfile, Profile},
};

/// The assignors whose user data only makes them sticky. Any other, such as that of Streams, cannot do without it.
const STANDARD_ASSIGNORS: [&str; 4] = ["range", "roundrobin", "sticky", "cooperative-sticky"];

impl ConsumerGroup {
    /// Answers at once, so a new member need not ask for its id first.
    pub(crate) fn classic_join(
        &mut self,
        context: &mut Context<'_>,
        caller: &Caller<'_>,
        request: &JoinGroupRequest,
    ) -> Result<JoinGroupResponse, ResponseError> {
        let joiner = classic::joiner(context, caller, request)?;
        let (id, place) = self.place_of_classic_joiner(context, &joiner)?;
        let others = self.members.iter().filter(|(other, _)| Some(*other) != place.as_ref());
        let others = others.filter_map(|(_, member)| member.profile.classic.as_ref());
        // The classic members must be able to go on by themselves.
        let shared = joiner.protocols.iter().find(|own| {
            others.clone().all(|other| other.protocols.iter().any(|offered| offered.name == own.name))
        });
        let ((profile, owned), protocol) = profile_of(&joiner)
            .zip(shared)
            .filter(|_| request.protocol_type.as_str() == PROTOCOL_TYPE)
            .ok_or(ResponseError::InconsistentGroupProtocol)?;

        let mut held = Partitions::new();
        for (name, indexes) in owned {
            if let Some(topic) =
                self.subscriptions.topics.get(&name).copied().or_else(|| caller.topics.find(&name))
            {
                held.extend(indexes.iter().map(|index| (topic.id, index.cast_unsigned())));
            }
        }
        self.update(context, caller, Some(&profile), &id, place.as_deref()).map_err(|(error, _)| error)?;
        self.reconcile(context, &id, 0, Some(&held));
        self.renew_session(context, &id);
        let member = self.members.get_mut(&id).ok_or(ResponseError::UnknownMemberId)?;
        member.confirmed_epoch = None;
        if member.revoking.is_empty() {
            self.timers.cancel(&Timer::Revocation(id.clone()));
        }
        Ok(JoinGroupResponse::default()
            .with_generation_id(member.epoch)
            .with_protocol_type(Some(PROTOCOL_TYPE.into()))
            .with_protocol_name(Some(text(&protocol.name)))
            .with_member_id(text(&id)))
    }

    /// Returns the joiner's id, and the member whose place it takes.
    fn place_of_classic_joiner(
        &self,
        context: &mut Context<'_>,
        joiner: &ClassicMember,
    ) -> Result<(String, Option<String>), ResponseError> {
        let instance = joiner.instance_id.as_deref();
        if !joiner.id.is_empty() {
            if self.classic_member(&joiner.id, instance)?.profile.instance_id != joiner.instance_id {
                return Err(ResponseError::FencedInstanceId);
            }
            return Ok((joiner.id.clone(), Some(joiner.id.clone())));
        }
        let place = instance.and_then(|instance| self.instances.get(instance)).cloned();
        if place.is_none() && self.members.len() >= context.settings.members_max {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        Ok((context.new_member_id(instance.unwrap_or(&joiner.client_id)), place))
    }

    pub(crate) fn classic_sync(
        &mut self,
        context: &Context<'_>,
        request: &SyncGroupRequest,
    ) -> Result<SyncGroupResponse, ResponseError> {
        let (id, instance) = (request.member_id.as_str(), request.group_instance_id.as_deref());
        let member = self.check_generation(id, instance, request.generation_id)?;
        let assignment =
            consumer_protocol::write_assignment(&self.named_assignment(&self.topic_names(), member));
        self.renew_session(context, id);
        Ok(SyncGroupResponse::default()
            .with_protocol_type(Some(PROTOCOL_TYPE.into()))
            .with_protocol_name(request.protocol_name.as_deref().map(text))
            .with_assignment(assignment))
    }

    pub(crate) fn classic_heartbeat(
        &mut self,
        context: &Context<'_>,
        request: &HeartbeatRequest,
    ) -> Result<(), ResponseError> {
        let (id, instance) = (request.member_id.as_str(), request.group_instance_id.as_deref());
        let member = self.check_generation(id, instance, request.generation_id)?;
        let must_join = !member.revoking.is_empty()
            || !member.assigned.is_subset(&member.target)
            || !member.target.is_subset(&self.claimed)
            // The group is about to become classic, and then has one generation for all.
            || (member.epoch != self.epoch && self.members.values().all(Member::is_classic));
        let (timer, at_ms) =
            (Timer::Revocation(id.to_owned()), context.after(member.profile.rebalance_timeout_ms));
        self.renew_session(context, id);
        if must_join {
            self.timers.set_unless_running(timer, at_ms);
            return Err(ResponseError::RebalanceInProgress);
        }
        self.timers.cancel(&timer);
        if let Some(member) = self.members.get_mut(id) {
            member.confirmed_epoch = Some(member.epoch);
        }
        Ok(())
    }

    pub(super) fn check_generation(
        &self,
        id: &str,
        instance: Option<&str>,
        generation: i32,
    ) -> Result<&Member, ResponseError> {
        let member = self.classic_member(id, instance)?;
        if member.epoch == generation { Ok(member) } else { Err(ResponseError::IllegalGeneration) }
    }

    fn classic_member(&self, id: &str, instance: Option<&str>) -> Result<&Member, ResponseError> {
        let member = self.member(id, instance).map_err(|(error, _)| error)?;
        if member.is_classic() { Ok(member) } else { Err(ResponseError::UnknownMemberId) }
    }
}

/// Returns a member's profile, and what it owned when it joined. `None` if the coordinator cannot assign for it.
pub(super) fn profile_of(member: &ClassicMember) -> Option<(Profile, NamedPartitions)> {
    let preferred = member.protocols.first()?;
    let subscription = consumer_protocol::whole_subscription(&preferred.metadata)?;
    if subscription.has_user_data && !STANDARD_ASSIGNORS.contains(&preferred.name.as_str()) {
        return None;
    }
    let profile = Profile {
        instance_id: member.instance_id.clone(),
        client_id: member.client_id.clone(),
        client_host: member.client_host.clone(),
        rebalance_timeout_ms: member.rebalance_timeout_ms,
        topics: BTreeSet::from_iter(subscription.topics).into_iter().collect(),
        classic: Some(ClassicProfile {
            session_timeout_ms: member.session_timeout_ms,
            protocols: member.protocols.clone(),
        }),
        ..Profile::default()
    };
    Some((profile, subscription.owned))
}
