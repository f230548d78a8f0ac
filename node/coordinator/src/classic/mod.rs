//! A group of the classic protocol: members join a generation together, and their leader assigns.
//!
//! The group is stored whenever its phase changes or it loses or replaces a member, so no generation is announced
//! twice with different members or assignments. A member is stored from its first generation on: before that it may
//! not know its id, and the next coordinator would wait for it in vain.

mod member;
mod view;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use skein_kafka::{
    ResponseError,
    messages::{
        HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest,
        SyncGroupRequest, SyncGroupResponse, join_group_response::JoinGroupResponseMember,
    },
};

use self::member::Member;
pub(crate) use self::member::joiner;
use crate::{
    Caller, Committer, Response, RestoreError, Ticket,
    context::{Context, next_epoch, text},
    refusal,
    stored::{self, Phase},
    timers::Timers,
};

/// From this version of JoinGroup on, a dynamic member first asks for an id, so that its retries leave no ghosts.
const MEMBER_ID_REQUIRED_VERSION: i16 = 4;

/// From this version on, a static leader that returns can be told that it leads but must not assign.
const SKIP_ASSIGNMENT_VERSION: i16 = 9;

/// A rebalance that nobody has joined is extended by at least this, so that a tiny timeout cannot keep the timer busy.
const EXTENSION_MIN_MS: u64 = 1_000;

/// The weight of an id that has been handed out: a label and a UUID.
const PENDING_BYTES: usize = 300;

#[derive(Debug, Default)]
pub(crate) struct ClassicGroup {
    phase: Phase,
    generation: i32,
    protocol_type: String,
    protocol: String,
    leader: String,
    members: BTreeMap<String, Member>,
    /// Member ids by instance id.
    instances: BTreeMap<String, String>,
    /// Ids that were sent with MEMBER_ID_REQUIRED and have not joined.
    pending: BTreeSet<String>,
    /// The members that have not sent SyncGroup in this generation.
    unsynced: BTreeSet<String>,
    /// When the group stopped being empty, during the initial delay.
    gathering_since_ms: Option<u64>,
    timers: Timers<Timer>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Session(String),
    Pending(String),
    /// Ends the wait for JoinGroup while the group prepares, and for SyncGroup afterwards.
    Rebalance,
}

impl ClassicGroup {
    pub(crate) fn restore(stored: stored::ClassicGroup, context: &Context<'_>) -> Result<Self, RestoreError> {
        let phase = Phase::try_from(stored.phase).map_err(|_| RestoreError::Damaged)?;
        let mut group =
            Self { generation: stored.generation, protocol_type: stored.protocol_type, ..Self::default() };
        if stored.members.is_empty() {
            return Ok(group);
        }
        (group.phase, group.protocol, group.leader) = (phase, stored.protocol, stored.leader);
        for member in stored.members {
            let id = member.id.clone();
            group.insert(Member { stored: member, is_new: false, joining: None, syncing: None });
            group.renew_session(context, &id);
        }
        match phase {
            Phase::Empty => return Err(RestoreError::Damaged),
            Phase::Preparing => group.start_rebalance_timer(context),
            Phase::Completing => {
                group.unsynced = group.members.keys().cloned().collect();
                group.start_rebalance_timer(context);
            }
            Phase::Stable => {}
        }
        Ok(group)
    }

    pub(crate) fn to_stored(&self) -> stored::ClassicGroup {
        let members = self.members.values().filter(|member| !member.is_new);
        stored::ClassicGroup {
            phase: self.phase.into(),
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            members: members.map(|member| member.stored.clone()).collect(),
        }
    }

    pub(crate) fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.timers.next()
    }

    pub(crate) fn weight(&self) -> usize {
        self.members.values().map(Member::weight).sum::<usize>() + self.pending.len() * PENDING_BYTES
    }

    pub(crate) fn join(
        &mut self,
        context: &mut Context<'_>,
        caller: &Caller<'_>,
        request: &JoinGroupRequest,
    ) {
        context.is_resized = true;
        if let Err(error) = self.try_join(context, caller, request) {
            context.reply(caller.ticket, refusal::join(error, &request.member_id));
        }
    }

    fn try_join(
        &mut self,
        context: &mut Context<'_>,
        caller: &Caller<'_>,
        request: &JoinGroupRequest,
    ) -> Result<(), ResponseError> {
        let mut joiner = Member::joining(context, caller, request)?;
        let (id, instance) = (request.member_id.as_str(), request.group_instance_id.as_deref());
        let is_pending = instance.is_none() && self.pending.contains(id);
        let known = if id.is_empty() || is_pending {
            instance.and_then(|instance| self.instances.get(instance)).cloned()
        } else {
            self.check_member(id, instance)?;
            Some(id.to_owned())
        };
        self.check_protocols(&request.protocol_type, &joiner, known.as_deref())?;
        if id.is_empty() {
            joiner.stored.id = context.new_member_id(instance.unwrap_or(caller.client_id));
        }
        let earlier = known.as_ref().and_then(|known| self.members.get(known));
        if let Some(earlier) = earlier {
            joiner.inherit_from(earlier);
        }
        let freed = earlier.map_or(if is_pending { PENDING_BYTES } else { 0 }, Member::weight);
        let is_full = known.is_none() && self.members.len() >= context.settings.members_max;
        if is_full || self.weight() - freed + joiner.weight() > context.bytes_max {
            if self.drop_pending(id) {
                self.after_departures(context, self.members.len());
            }
            return Err(ResponseError::GroupMaxSizeReached);
        }
        match known {
            Some(earlier) if id.is_empty() => self.replace_static(context, caller.version, &earlier, joiner),
            Some(_) => self.rejoin(context, joiner),
            None if id.is_empty() && instance.is_none() && caller.version >= MEMBER_ID_REQUIRED_VERSION => {
                return self.hand_out_id(context, caller.ticket, &joiner.stored);
            }
            None => self.add(context, &request.protocol_type, joiner),
        }
        Ok(())
    }

    /// Checks that `joiner` shares a protocol with all members but the one whose place it takes.
    fn check_protocols(
        &self,
        protocol_type: &str,
        joiner: &Member,
        place: Option<&str>,
    ) -> Result<(), ResponseError> {
        let others = || self.members.values().filter(|member| Some(member.stored.id.as_str()) != place);
        let is_shared = |name: &str| others().all(|member| member.metadata(name).is_some());
        let is_of_type =
            if self.has_members() { protocol_type == self.protocol_type } else { !protocol_type.is_empty() };
        if is_of_type && joiner.protocols().any(is_shared) {
            return Ok(());
        }
        Err(ResponseError::InconsistentGroupProtocol)
    }

    fn hand_out_id(
        &mut self,
        context: &mut Context<'_>,
        ticket: Ticket,
        joiner: &stored::ClassicMember,
    ) -> Result<(), ResponseError> {
        if self.pending.len() >= context.settings.members_max
            || self.weight() + PENDING_BYTES > context.bytes_max
        {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        self.pending.insert(joiner.id.clone());
        self.timers.set(Timer::Pending(joiner.id.clone()), context.after(joiner.session_timeout_ms));
        context.reply(ticket, refusal::join(ResponseError::MemberIdRequired, &joiner.id));
        Ok(())
    }

    fn add(&mut self, context: &mut Context<'_>, protocol_type: &str, joiner: Member) {
        self.drop_pending(&joiner.stored.id);
        if !self.has_members() {
            protocol_type.clone_into(&mut self.protocol_type);
            self.leader.clone_from(&joiner.stored.id);
        }
        self.insert(joiner);
        if self.phase == Phase::Empty {
            self.phase = Phase::Preparing;
            self.gathering_since_ms = Some(context.now_ms);
        }
        let Some(since_ms) = self.gathering_since_ms else { return self.rebalance(context) };
        let latest_ms = since_ms.saturating_add(self.rebalance_timeout_ms());
        let until_ms = context.after(context.settings.initial_rebalance_delay_ms).min(latest_ms);
        if until_ms > context.now_ms {
            self.timers.set(Timer::Rebalance, until_ms);
        } else {
            self.start_generation(context);
        }
    }

    fn rejoin(&mut self, context: &mut Context<'_>, joiner: Member) {
        let id = joiner.stored.id.clone();
        let Some(member) = self.members.get_mut(&id) else { return };
        // A leader joins a stable group again when it wants to assign anew, as when a topic has grown.
        let has_missed_reply = member.stored.protocols == joiner.stored.protocols
            && (self.phase == Phase::Completing || (self.phase == Phase::Stable && id != self.leader));
        if let Some(ticket) = joiner.joining.filter(|_| has_missed_reply) {
            self.renew_session(context, &id);
            return context.reply(ticket, Response::JoinGroup(self.joined(&id)));
        }
        member.refuse_waiting(context, ResponseError::RebalanceInProgress);
        *member = joiner;
        self.rebalance(context);
    }

    /// Gives a static member's place to its new incarnation, and fences the earlier one.
    fn replace_static(&mut self, context: &mut Context<'_>, version: i16, earlier: &str, joiner: Member) {
        let (id, earlier_leader) = (joiner.stored.id.clone(), self.leader.clone());
        self.remove(context, earlier, ResponseError::FencedInstanceId);
        if earlier_leader == earlier {
            self.leader.clone_from(&id);
        }
        self.insert(joiner);
        // While the group completes a rebalance, its leader is assigning to the earlier id.
        if self.phase != Phase::Stable || self.choose_protocol() != self.protocol {
            return self.rebalance(context);
        }
        let mut response = self.joined(&id);
        if version >= SKIP_ASSIGNMENT_VERSION {
            response.skip_assignment = id == self.leader;
        } else {
            // It must not think that it leads, since a stable group would ignore its assignment.
            response = response.with_leader(text(&earlier_leader)).with_members(Vec::new());
        }
        self.renew_session(context, &id);
        if let Some(ticket) = self.members.get_mut(&id).and_then(|member| member.joining.take()) {
            context.reply(ticket, Response::JoinGroup(response));
        }
    }

    pub(crate) fn sync(&mut self, context: &mut Context<'_>, ticket: Ticket, request: &SyncGroupRequest) {
        let id = request.member_id.as_str();
        if let Err(error) = self.check_sync(request) {
            return context.reply(ticket, refusal::sync(error));
        }
        self.unsynced.remove(id);
        if let Some(earlier) = self.members.get_mut(id).and_then(|member| member.syncing.replace(ticket)) {
            context.reply(earlier, refusal::sync(ResponseError::RebalanceInProgress));
        }
        if self.phase == Phase::Stable {
            self.send_assignment(context, id);
        } else if id == self.leader {
            self.assign(context, request);
        }
        if self.phase == Phase::Stable && self.unsynced.is_empty() {
            self.timers.cancel(&Timer::Rebalance);
        }
    }

    fn check_sync(&self, request: &SyncGroupRequest) -> Result<(), ResponseError> {
        self.check_generation(
            &request.member_id,
            request.group_instance_id.as_deref(),
            request.generation_id,
        )?;
        if request.protocol_type.as_deref().is_some_and(|name| name != self.protocol_type)
            || request.protocol_name.as_deref().is_some_and(|name| name != self.protocol)
        {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        if self.phase == Phase::Preparing { Err(ResponseError::RebalanceInProgress) } else { Ok(()) }
    }

    fn assign(&mut self, context: &mut Context<'_>, request: &SyncGroupRequest) {
        let given =
            request.assignments.iter().filter(|given| self.members.contains_key(given.member_id.as_str()));
        let given: BTreeMap<_, _> =
            given.map(|given| (given.member_id.as_str(), &given.assignment)).collect();
        if self.weight() + given.values().map(|bytes| bytes.len()).sum::<usize>() > context.bytes_max {
            // Kafka's answer when a group does not fit a record.
            self.refuse_syncs(context, ResponseError::UnknownServerError);
            return self.rebalance(context);
        }
        for (id, member) in &mut self.members {
            // A copy, so that the request's frame is freed.
            let assignment = given.get(id.as_str()).map(|bytes| Bytes::copy_from_slice(bytes));
            member.stored.assignment = assignment.unwrap_or_default();
        }
        self.phase = Phase::Stable;
        context.must_store = true;
        for id in self.ids_where(|member| member.syncing.is_some()) {
            self.send_assignment(context, &id);
        }
    }

    fn send_assignment(&mut self, context: &mut Context<'_>, id: &str) {
        let Some(member) = self.members.get_mut(id) else { return };
        let Some(ticket) = member.syncing.take() else { return };
        let response = SyncGroupResponse::default()
            .with_protocol_type(Some(text(&self.protocol_type)))
            .with_protocol_name(Some(text(&self.protocol)))
            .with_assignment(member.stored.assignment.clone());
        context.reply(ticket, Response::SyncGroup(response));
        self.renew_session(context, id);
    }

    pub(crate) fn heartbeat(&mut self, context: &Context<'_>, request: &HeartbeatRequest) -> Response {
        let (id, instance) = (request.member_id.as_str(), request.group_instance_id.as_deref());
        let result = self.check_generation(id, instance, request.generation_id).and_then(|()| {
            self.renew_session(context, id);
            if self.phase == Phase::Preparing { Err(ResponseError::RebalanceInProgress) } else { Ok(()) }
        });
        Response::Heartbeat(
            HeartbeatResponse::default().with_error_code(result.err().map_or(0, |error| error.code())),
        )
    }

    pub(crate) fn leave(
        &mut self,
        context: &mut Context<'_>,
        version: i16,
        request: &LeaveGroupRequest,
    ) -> Response {
        let before = self.members.len();
        let response = refusal::leave_each(request, version, |id, instance| {
            if self.drop_pending(id) {
                return Ok(());
            }
            // An administrator names a static member by its instance id alone.
            let by_instance =
                instance.filter(|_| id.is_empty()).and_then(|instance| self.instances.get(instance));
            let id = by_instance.map_or(id, String::as_str).to_owned();
            self.check_member(&id, instance)?;
            self.remove(context, &id, ResponseError::UnknownMemberId);
            Ok(())
        });
        self.after_departures(context, before);
        response
    }

    pub(crate) fn check_commit(
        &mut self,
        context: &Context<'_>,
        committer: &Committer<'_>,
    ) -> Result<(), ResponseError> {
        if committer.generation_or_epoch < 0 && self.phase == Phase::Empty {
            return Ok(());
        }
        self.check_generation(committer.member_id, committer.instance_id, committer.generation_or_epoch)?;
        if self.phase == Phase::Completing {
            return Err(ResponseError::RebalanceInProgress);
        }
        self.renew_session(context, committer.member_id);
        Ok(())
    }

    pub(crate) fn tick(&mut self, context: &mut Context<'_>) {
        while let Some(timer) = self.timers.pop_due(context.now_ms) {
            let before = self.members.len();
            match timer {
                // A member that waits for a reply cannot send heartbeats. The reply starts its session again.
                Timer::Session(id) if self.members.get(&id).is_some_and(Member::is_waiting) => continue,
                Timer::Session(id) => self.remove(context, &id, ResponseError::UnknownMemberId),
                Timer::Pending(id) => drop(self.pending.remove(&id)),
                Timer::Rebalance if self.phase == Phase::Preparing => {
                    self.start_generation(context);
                    continue;
                }
                Timer::Rebalance => {
                    for id in std::mem::take(&mut self.unsynced) {
                        self.remove(context, &id, ResponseError::UnknownMemberId);
                    }
                }
            }
            self.after_departures(context, before);
        }
    }

    pub(crate) fn abandon(&mut self, context: &mut Context<'_>, error: ResponseError) {
        for member in self.members.values_mut() {
            member.refuse_waiting(context, error);
        }
    }

    fn after_departures(&mut self, context: &mut Context<'_>, members_before: usize) {
        context.is_resized = true;
        if self.members.len() < members_before || self.phase == Phase::Preparing {
            self.rebalance(context);
        }
    }

    /// Begins a rebalance unless one is being prepared, and goes on with it if nobody is missing.
    fn rebalance(&mut self, context: &mut Context<'_>) {
        if self.phase != Phase::Preparing {
            self.refuse_syncs(context, ResponseError::RebalanceInProgress);
            self.phase = Phase::Preparing;
            self.unsynced.clear();
            self.start_rebalance_timer(context);
            context.must_store = true;
        }
        let expects_more = self.gathering_since_ms.is_some() || !self.pending.is_empty();
        if !self.has_members()
            || (!expects_more && self.members.values().all(|member| member.joining.is_some()))
        {
            self.start_generation(context);
        }
    }

    fn refuse_syncs(&mut self, context: &mut Context<'_>, error: ResponseError) {
        for id in self.ids_where(|member| member.syncing.is_some()) {
            if let Some(member) = self.members.get_mut(&id) {
                member.refuse_waiting(context, error);
            }
            self.renew_session(context, &id);
        }
    }

    /// Ends the wait for JoinGroup. Static members that are missing keep their places until their sessions end.
    fn start_generation(&mut self, context: &mut Context<'_>) {
        self.gathering_since_ms = None;
        for id in self.ids_where(|member| member.joining.is_none() && member.stored.instance_id.is_none()) {
            self.remove(context, &id, ResponseError::UnknownMemberId);
        }
        let joined = self.ids_where(|member| member.joining.is_some());
        if !joined.contains(&self.leader) {
            self.leader = joined.first().cloned().unwrap_or_default();
        }
        if joined.is_empty() && self.has_members() {
            let delay_ms = self.rebalance_timeout_ms().max(EXTENSION_MIN_MS);
            return self.timers.set(Timer::Rebalance, context.after(delay_ms));
        }
        self.generation = next_epoch(self.generation);
        self.protocol = self.choose_protocol();
        context.must_store = true;
        if joined.is_empty() {
            self.phase = Phase::Empty;
            return self.timers.cancel(&Timer::Rebalance);
        }
        self.phase = Phase::Completing;
        self.unsynced = self.members.keys().cloned().collect();
        self.start_rebalance_timer(context);
        for member in self.members.values_mut() {
            member.is_new = false;
            member.stored.assignment = Bytes::new();
        }
        for id in joined {
            if let Some(ticket) = self.members.get_mut(&id).and_then(|member| member.joining.take()) {
                context.reply(ticket, Response::JoinGroup(self.joined(&id)));
            }
            self.renew_session(context, &id);
        }
    }

    /// Each member votes for the first of its protocols that all support. The leader's order breaks ties.
    fn choose_protocol(&self) -> String {
        let Some(leader) = self.members.get(&self.leader) else { return String::new() };
        let is_shared = |name: &&str| self.members.values().all(|member| member.metadata(name).is_some());
        let mut votes: Vec<(&str, usize)> =
            leader.protocols().filter(is_shared).map(|name| (name, 0)).collect();
        for member in self.members.values() {
            let choice =
                member.protocols().find_map(|name| votes.iter().position(|(shared, _)| *shared == name));
            if let Some(choice) = choice {
                votes[choice].1 += 1;
            }
        }
        votes
            .iter()
            .rev()
            .max_by_key(|(_, count)| *count)
            .map(|(name, _)| (*name).to_owned())
            .unwrap_or_default()
    }

    fn joined(&self, id: &str) -> JoinGroupResponse {
        let shown = (id == self.leader).then_some(&self.members).into_iter().flatten().map(|(id, member)| {
            JoinGroupResponseMember::default()
                .with_member_id(text(id))
                .with_group_instance_id(member.stored.instance_id.as_deref().map(text))
                .with_metadata(member.metadata(&self.protocol).cloned().unwrap_or_default())
        });
        JoinGroupResponse::default()
            .with_generation_id(self.generation)
            .with_protocol_type(Some(text(&self.protocol_type)))
            .with_protocol_name(Some(text(&self.protocol)))
            .with_leader(text(&self.leader))
            .with_member_id(text(id))
            .with_members(shown.collect())
    }

    fn check_generation(
        &self,
        id: &str,
        instance: Option<&str>,
        generation: i32,
    ) -> Result<(), ResponseError> {
        self.check_member(id, instance)?;
        if generation == self.generation { Ok(()) } else { Err(ResponseError::IllegalGeneration) }
    }

    fn check_member(&self, id: &str, instance: Option<&str>) -> Result<(), ResponseError> {
        match instance.map(|instance| self.instances.get(instance)) {
            Some(Some(holder)) if holder != id => Err(ResponseError::FencedInstanceId),
            Some(Some(_)) | None if self.members.contains_key(id) => Ok(()),
            _ => Err(ResponseError::UnknownMemberId),
        }
    }

    fn insert(&mut self, member: Member) {
        if let Some(instance) = &member.stored.instance_id {
            self.instances.insert(instance.clone(), member.stored.id.clone());
        }
        self.members.insert(member.stored.id.clone(), member);
    }

    fn remove(&mut self, context: &mut Context<'_>, id: &str, error: ResponseError) {
        let Some(mut member) = self.members.remove(id) else { return };
        member.refuse_waiting(context, error);
        if let Some(instance) = &member.stored.instance_id {
            self.instances.remove(instance);
        }
        self.unsynced.remove(id);
        self.timers.cancel(&Timer::Session(member.stored.id));
        context.must_store |= !member.is_new;
    }

    fn drop_pending(&mut self, id: &str) -> bool {
        self.timers.cancel(&Timer::Pending(id.to_owned()));
        self.pending.remove(id)
    }

    fn ids_where(&self, predicate: impl Fn(&Member) -> bool) -> Vec<String> {
        self.members.iter().filter(|(_, member)| predicate(member)).map(|(id, _)| id.clone()).collect()
    }

    fn renew_session(&mut self, context: &Context<'_>, id: &str) {
        if let Some(member) = self.members.get(id) {
            self.timers.set(Timer::Session(id.to_owned()), context.after(member.stored.session_timeout_ms));
        }
    }

    fn start_rebalance_timer(&mut self, context: &Context<'_>) {
        self.timers.set(Timer::Rebalance, context.after(self.rebalance_timeout_ms()));
    }

    fn rebalance_timeout_ms(&self) -> u64 {
        self.members.values().map(|member| member.stored.rebalance_timeout_ms).fold(0, u64::max)
    }
}
