//! A group of the KIP-848 protocol: the coordinator assigns, and each member moves to its target by itself.
//!
//! Whatever changes a member's epoch or partitions is stored before the member is notified. A partition is assigned
//! only when nobody holds it, so it has one owner at most under every coordinator.
//!
//! A share group is such a group without targets or claims: each member gets all partitions of its topics.

mod assignors;
mod classic_members;
mod conversion;
mod member;
mod storage;
mod subscriptions;
mod view;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use skein_kafka::{
    ResponseError, Uuid,
    messages::{
        ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, LeaveGroupRequest,
        consumer_group_heartbeat_response::{Assignment, TopicPartitions},
    },
};

use self::{
    assignors::{Assignor, Candidate},
    member::{AWAY_EPOCH, LEAVE_EPOCH, Member},
    subscriptions::Subscriptions,
};
use crate::{
    Caller, Committer, NAME_BYTES_MAX, RegexToMatch, Response,
    context::{Context, next_epoch, text},
    refusal,
    stored::Profile,
    timers::Timers,
};

/// Up to this size, every member follows every group epoch, as in Kafka. In a larger group a member's epoch rises only
/// when its partitions change, or one join would store the whole group once for each member.
const FOLLOWING_MEMBERS_MAX: usize = 64;

/// The first version of OffsetCommit that carries a member epoch.
const COMMIT_EPOCH_VERSION: i16 = 9;

/// The weight of a partition that a member holds of a topic that the group no longer has, with that topic's id.
const LEFTOVER_BYTES: usize = 32;

/// The most members times partitions of a share group. Its description takes 4 bytes for each.
const SHARED_PARTITIONS_MAX: usize = 1 << 20;

/// A topic's id and a partition's index.
type Partition = (Uuid, u32);
type Partitions = BTreeSet<Partition>;

/// An error with its message.
pub(crate) type HeartbeatRefusal = (ResponseError, String);

#[derive(Debug, Default)]
pub(crate) struct ConsumerGroup {
    is_share: bool,
    /// The topics in which a share group may have state.
    share_topics: BTreeSet<String>,
    /// From the group's configuration. It is stored, since the next coordinator starts the sessions without a request.
    session_timeout_ms: Option<u64>,
    /// Also the epoch of the members' targets, which are computed at once.
    epoch: i32,
    members: BTreeMap<String, Member>,
    /// Member ids by instance id.
    instances: BTreeMap<String, String>,
    subscriptions: Subscriptions,
    /// The partitions that a member has been assigned and has not revoked.
    claimed: Partitions,
    timers: Timers<Timer>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Session(String),
    Revocation(String),
}

impl ConsumerGroup {
    pub(crate) fn new(is_share: bool) -> Self {
        Self { is_share, ..Self::default() }
    }

    pub(crate) const fn is_share(&self) -> bool {
        self.is_share
    }

    pub(crate) fn share_topics(&self) -> Vec<String> {
        self.share_topics.iter().cloned().collect()
    }

    pub(crate) fn awaited_topics(&self, id: &str) -> Vec<String> {
        let named = self.members.get(id).into_iter().flat_map(|member| &member.profile.topics);
        named.filter(|topic| !self.share_topics.contains(*topic)).cloned().collect()
    }

    pub(crate) fn change_share_topics(
        &mut self,
        context: &mut Context<'_>,
        added: &[String],
        removed: &[String],
    ) -> Result<(), ResponseError> {
        if self.weight() + member::weight_of_names(added.iter()) > context.bytes_max {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        self.share_topics.extend(added.iter().cloned());
        for topic in removed {
            self.share_topics.remove(topic);
        }
        context.must_store = true;
        Ok(())
    }

    pub(crate) fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.timers.next()
    }

    pub(crate) fn weight(&self) -> usize {
        self.weight_with(&self.subscriptions)
    }

    fn weight_with(&self, subscriptions: &Subscriptions) -> usize {
        let ids: BTreeSet<Uuid> = subscriptions.topics.values().map(|topic| topic.id).collect();
        let leftovers = self.claimed.iter().filter(|(topic, _)| !ids.contains(topic)).count();
        let members = self.members.iter().map(|(id, member)| member::weight(id, &member.profile));
        let added =
            subscriptions.topics.keys().filter(|name| self.is_share && !self.share_topics.contains(*name));
        let share_topics = member::weight_of_names(added.chain(&self.share_topics));
        members.sum::<usize>() + share_topics + subscriptions.weight() + leftovers * LEFTOVER_BYTES
    }

    pub(crate) fn regex_to_match(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
        version: u64,
    ) -> Option<RegexToMatch> {
        let earlier = || self.members.get(request.member_id.as_str())?.profile.regex.as_deref();
        let regex = match request.member_epoch {
            ..0 => None,
            0 => request.subscribed_topic_regex.as_deref(),
            1.. => request.subscribed_topic_regex.as_deref().or_else(earlier),
        }?;
        let needs_match =
            (1..=NAME_BYTES_MAX).contains(&regex.len()) && self.subscriptions.must_match(regex, version);
        needs_match.then(|| RegexToMatch {
            regex: regex.to_owned(),
            is_in_use: self.subscriptions.regexes.contains_key(regex),
        })
    }

    pub(crate) fn heartbeat(
        &mut self,
        context: &mut Context<'_>,
        caller: &Caller<'_>,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> Result<ConsumerGroupHeartbeatResponse, HeartbeatRefusal> {
        member::check_request(request, caller.version)?;
        match request.member_epoch {
            LEAVE_EPOCH | AWAY_EPOCH => self.depart(context, request),
            _ => self.stay(context, caller, request),
        }
    }

    fn stay(
        &mut self,
        context: &mut Context<'_>,
        caller: &Caller<'_>,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> Result<ConsumerGroupHeartbeatResponse, HeartbeatRefusal> {
        let (is_joining, owned) = (request.member_epoch == 0, member::owned(request));
        let id = match request.member_id.as_str() {
            "" => context.new_member_id(caller.client_id),
            id => id.to_owned(),
        };
        let instance = request.instance_id.as_deref();
        let place = if is_joining {
            self.place_of_joiner(context, &id, instance)?
        } else {
            let member = self.member(&id, instance)?;
            // A member of a share group owns nothing, so any earlier epoch only shows that it needs its assignment.
            if !self.is_share || request.member_epoch > self.epoch {
                member.check_epoch(request.member_epoch, owned.as_ref())?;
            }
            Some(id.clone())
        };
        let earlier = place.as_ref().and_then(|place| self.members.get(place)).map(|member| &member.profile);
        let said = member::profile(context, caller, request, earlier);
        self.update(context, caller, said.as_ref(), &id, place.as_deref())?;
        context.must_store |= self.session_timeout_ms != context.options.session_timeout_ms;
        self.session_timeout_ms = context.options.session_timeout_ms;
        let has_changed = self.reconcile(context, &id, request.member_epoch, owned.as_ref());
        self.renew_session(context, &id);

        let member = self.member(&id, None)?;
        // After any failure a client sends all fields, and may have missed an assignment.
        let is_full = request.rebalance_timeout_ms >= 0 && (self.is_share || owned.is_some());
        let is_behind =
            request.member_epoch != member.epoch || owned.is_some_and(|owned| owned != member.assigned);
        let assignment = (has_changed || is_full || is_behind).then(|| {
            let topics = by_topic(&self.assignment(member)).into_iter();
            let topics =
                topics.map(|(id, list)| TopicPartitions::default().with_topic_id(id).with_partitions(list));
            Assignment::default().with_topic_partitions(topics.collect())
        });
        let interval_ms = if self.is_settled(member) {
            context.options.heartbeat_interval_ms.unwrap_or(context.settings.consumer_heartbeat_interval_ms)
        } else {
            context.settings.reconciling_heartbeat_interval_ms
        };
        Ok(ConsumerGroupHeartbeatResponse::default()
            .with_member_id(Some(text(&id)))
            .with_member_epoch(member.epoch)
            .with_heartbeat_interval_ms(i32::try_from(interval_ms).unwrap_or(i32::MAX))
            .with_assignment(assignment))
    }

    /// Returns the member whose place a joiner takes: itself, or an earlier incarnation of a static member.
    fn place_of_joiner(
        &self,
        context: &Context<'_>,
        id: &str,
        instance: Option<&str>,
    ) -> Result<Option<String>, HeartbeatRefusal> {
        if let Some(member) = self.members.get(id) {
            if member.profile.instance_id.as_deref() != instance {
                return Err((
                    ResponseError::FencedInstanceId,
                    "the member id has another instance id".into(),
                ));
            }
            return Ok(Some(id.to_owned()));
        }
        match instance.and_then(|instance| self.instances.get(instance)) {
            Some(holder) if self.member(holder, None)?.epoch == AWAY_EPOCH => Ok(Some(holder.clone())),
            // A classic static member does not say that it stops.
            Some(holder) if self.member(holder, None)?.is_classic() => Ok(Some(holder.clone())),
            Some(_) => Err((
                ResponseError::UnreleasedInstanceId,
                "another member has this instance id; stop it, or wait until its session ends".into(),
            )),
            None if self.members.len() >= context.settings.members_max => Err((
                ResponseError::GroupMaxSizeReached,
                format!("the group has reached its limit of {} members", context.settings.members_max),
            )),
            None => Ok(None),
        }
    }

    /// Applies changes to the member and to the topics, or refuses and changes nothing.
    fn update(
        &mut self,
        context: &mut Context<'_>,
        caller: &Caller<'_>,
        said: Option<&Profile>,
        id: &str,
        place: Option<&str>,
    ) -> Result<(), HeartbeatRefusal> {
        let earlier = place.and_then(|place| self.members.get(place)).map(|member| &member.profile);
        let Some(profile) = said.or(earlier) else { return Ok(()) };
        let is_same = place == Some(id) && earlier == Some(profile);
        if is_same && !self.subscriptions.is_stale(caller.topics.version(), profile) {
            return Ok(());
        }
        let others = self.members.iter().filter(|(other, _)| Some(other.as_str()) != place);
        let others = others.map(|(_, member)| &member.profile);
        let subscriptions = self.subscriptions.look_up(caller.topics, profile, others)?;
        let freed = place.zip(earlier).map_or(0, |(place, earlier)| member::weight(place, earlier));
        let partitions: usize = subscriptions.topics.values().map(|topic| topic.partitions as usize).sum();
        let is_too_wide =
            self.is_share && !is_same && self.members.len() * partitions > SHARED_PARTITIONS_MAX;
        if is_too_wide
            || self.weight_with(&subscriptions) - freed + member::weight(id, profile) > context.bytes_max
        {
            let message =
                "the group has too many members and partitions, or the coordinator has no room for it";
            return Err((ResponseError::GroupMaxSizeReached, message.into()));
        }
        let needs_targets = !subscriptions.has_same_topics(&self.subscriptions)
            || earlier.is_none_or(|earlier| !member::asks_the_same(earlier, profile));
        let profile = profile.clone();
        self.subscriptions = subscriptions;
        if !is_same {
            self.upsert_member(id, place, profile);
            context.must_store = true;
        }
        if needs_targets {
            let is_behind = caller.topics.version() < self.subscriptions.newest_version;
            self.share_topics.retain(|name| is_behind || caller.topics.find(name).is_some());
            self.start_epoch(context);
        }
        Ok(())
    }

    fn upsert_member(&mut self, id: &str, place: Option<&str>, profile: Profile) {
        let mut member = place.and_then(|place| self.members.remove(place)).unwrap_or_default();
        if let Some(place) = place.filter(|place| *place != id) {
            self.timers.cancel(&Timer::Session(place.to_owned()));
            self.timers.cancel(&Timer::Revocation(place.to_owned()));
        }
        if let Some(instance) = &profile.instance_id {
            self.instances.insert(instance.clone(), id.to_owned());
        }
        member.profile = profile;
        self.members.insert(id.to_owned(), member);
    }

    /// Moves a member towards its target: it revokes first, and then gets released partitions. Returns whether its
    /// assignment has changed.
    fn reconcile(
        &mut self,
        context: &mut Context<'_>,
        id: &str,
        known_epoch: i32,
        owned: Option<&Partitions>,
    ) -> bool {
        let is_small = self.members.len() <= FOLLOWING_MEMBERS_MAX;
        let Some(member) = self.members.get_mut(id) else { return false };
        if self.is_share {
            member.epoch = self.epoch;
            // Only a member's own heartbeat adds its topics, because only then are its rights known.
            for topic in &member.profile.topics {
                if self.subscriptions.topics.contains_key(topic) && !self.share_topics.contains(topic) {
                    self.share_topics.insert(topic.clone());
                    context.must_store = true;
                }
            }
            return false;
        }
        let must_follow = is_small || member.is_classic();
        let has_released = |partitions: &Partitions| owned.is_some_and(|owned| owned.is_disjoint(partitions));
        let mut has_revoked = false;
        if !member.revoking.is_empty() {
            if !has_released(&member.revoking) {
                return false;
            }
            self.timers.cancel(&Timer::Revocation(id.to_owned()));
            has_revoked = true;
        }
        let has_shrunk = member.revoke_surplus();
        if has_shrunk && !has_released(&member.revoking) {
            self.timers
                .set(Timer::Revocation(id.to_owned()), context.after(member.profile.rebalance_timeout_ms));
            context.must_store = true;
            return true;
        }
        // Only together with a new epoch, which fences the member's delayed commits of these partitions.
        member.release_revoked(&mut self.claimed);
        let free: Vec<Partition> =
            member.target.iter().filter(|desired| !self.claimed.contains(desired)).copied().collect();
        self.claimed.extend(&free);
        member.assigned.extend(&free);
        let has_changed = has_shrunk || !free.is_empty();
        if member.epoch != self.epoch && (must_follow || has_changed || has_revoked || member.epoch <= 0) {
            (member.previous_epoch, member.epoch) = (known_epoch, self.epoch);
            context.must_store = true;
        }
        context.must_store |= has_changed || has_revoked;
        has_changed
    }

    fn depart(
        &mut self,
        context: &mut Context<'_>,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> Result<ConsumerGroupHeartbeatResponse, HeartbeatRefusal> {
        let id = request.member_id.as_str();
        self.member(id, request.instance_id.as_deref())?;
        match self.members.get_mut(id).filter(|_| request.member_epoch == AWAY_EPOCH) {
            Some(member) => {
                member.epoch = AWAY_EPOCH;
                member.release_surplus(&mut self.claimed);
                self.timers.cancel(&Timer::Revocation(id.to_owned()));
                self.renew_session(context, id);
                context.must_store = true;
            }
            None => {
                self.remove(id);
                self.start_epoch(context);
            }
        }
        let response = ConsumerGroupHeartbeatResponse::default().with_member_epoch(request.member_epoch);
        Ok(response.with_member_id(Some(text(id))))
    }

    /// Removes classic members that leave, or any for an administrator.
    pub(crate) fn leave(
        &mut self,
        context: &mut Context<'_>,
        version: i16,
        request: &LeaveGroupRequest,
    ) -> Response {
        let before = self.members.len();
        let response = refusal::leave_each(request, version, |id, instance| {
            let by_instance =
                instance.filter(|_| id.is_empty()).and_then(|instance| self.instances.get(instance));
            let id = by_instance.map_or(id, String::as_str).to_owned();
            self.member(&id, instance).map_err(|(error, _)| error)?;
            self.remove(&id);
            Ok(())
        });
        if self.members.len() < before {
            self.start_epoch(context);
        }
        response
    }

    pub(crate) fn tick(&mut self, context: &mut Context<'_>) {
        let before = self.members.len();
        while let Some(Timer::Session(id) | Timer::Revocation(id)) = self.timers.pop_due(context.now_ms) {
            self.remove(&id);
        }
        if self.members.len() < before {
            self.start_epoch(context);
        }
    }

    pub(crate) fn check_commit(&self, committer: &Committer<'_>) -> Result<(), ResponseError> {
        if self.is_share {
            return Err(ResponseError::GroupIdNotFound);
        }
        if committer.generation_or_epoch < 0 && !self.has_members() {
            return Ok(());
        }
        if self.members.get(committer.member_id).is_some_and(Member::is_classic) {
            let Committer { member_id, instance_id, generation_or_epoch, .. } = *committer;
            return self.check_generation(member_id, instance_id, generation_or_epoch).map(drop);
        }
        if committer.version < COMMIT_EPOCH_VERSION && self.members.contains_key(committer.member_id) {
            return Err(ResponseError::UnsupportedVersion);
        }
        self.check_current(committer.member_id, committer.generation_or_epoch)
    }

    pub(crate) fn check_fetch(&self, id: &str, epoch: i32) -> Result<(), ResponseError> {
        if id.is_empty() && epoch < 0 { Ok(()) } else { self.check_current(id, epoch) }
    }

    fn check_current(&self, id: &str, epoch: i32) -> Result<(), ResponseError> {
        let member = self.members.get(id).ok_or(ResponseError::UnknownMemberId)?;
        if member.epoch == epoch { Ok(()) } else { Err(ResponseError::StaleMemberEpoch) }
    }

    /// Computes new targets.
    fn start_epoch(&mut self, context: &mut Context<'_>) {
        self.epoch = next_epoch(self.epoch);
        context.must_store = true;
        self.subscriptions.retain_used(self.members.values().map(|member| &member.profile));
        if self.is_share {
            return;
        }
        let candidates = self.members.iter().map(|(id, member)| Candidate {
            id,
            profile: &member.profile,
            previous: &member.target,
        });
        let targets = self.assignor().assign(&candidates.collect::<Vec<_>>(), &self.subscriptions);
        for (member, target) in self.members.values_mut().zip(targets) {
            member.target = target;
            if member.epoch == AWAY_EPOCH {
                member.release_surplus(&mut self.claimed);
            }
        }
    }

    fn assignment<'a>(&self, member: &'a Member) -> Cow<'a, Partitions> {
        if !self.is_share {
            return Cow::Borrowed(&member.assigned);
        }
        let topics = member.profile.topics.iter().filter_map(|name| self.subscriptions.topics.get(name));
        Cow::Owned(topics.flat_map(|topic| (0..topic.partitions).map(|index| (topic.id, index))).collect())
    }

    fn assignor(&self) -> Assignor {
        Assignor::elect(self.members.values().filter_map(|member| member.profile.assignor.as_deref()))
    }

    fn is_settled(&self, member: &Member) -> bool {
        let may_lag = self.is_share
            || member.is_classic()
            || member.epoch == AWAY_EPOCH
            || self.members.len() > FOLLOWING_MEMBERS_MAX;
        (may_lag || member.epoch == self.epoch)
            && member.revoking.is_empty()
            && member.assigned == member.target
    }

    fn member(&self, id: &str, instance: Option<&str>) -> Result<&Member, HeartbeatRefusal> {
        let unknown = || (ResponseError::UnknownMemberId, "the group has no such member; join again".into());
        if let Some(instance) = instance
            && self.instances.get(instance).ok_or_else(unknown)? != id
        {
            return Err((
                ResponseError::FencedInstanceId,
                "another member has taken this instance id".into(),
            ));
        }
        self.members.get(id).ok_or_else(unknown)
    }

    fn remove(&mut self, id: &str) {
        let Some(member) = self.members.remove(id) else { return };
        for partition in member.assigned.iter().chain(&member.revoking) {
            self.claimed.remove(partition);
        }
        if let Some(instance) = &member.profile.instance_id {
            self.instances.remove(instance);
        }
        self.timers.cancel(&Timer::Session(id.to_owned()));
        self.timers.cancel(&Timer::Revocation(id.to_owned()));
    }

    fn renew_session(&mut self, context: &Context<'_>, id: &str) {
        let classic = self.members.get(id).and_then(|member| member.profile.classic.as_ref());
        let timeout_ms = classic.map(|classic| classic.session_timeout_ms).or(self.session_timeout_ms);
        let timeout_ms = timeout_ms.unwrap_or(context.settings.consumer_session_timeout_ms);
        self.timers.set(Timer::Session(id.to_owned()), context.after(timeout_ms));
    }
}

fn by_topic(partitions: &Partitions) -> Vec<(Uuid, Vec<i32>)> {
    let mut topics: Vec<(Uuid, Vec<i32>)> = Vec::new();
    for (topic, index) in partitions {
        match topics.last_mut() {
            Some((last, list)) if last == topic => list.push(index.cast_signed()),
            _ => topics.push((*topic, vec![index.cast_signed()])),
        }
    }
    topics
}
