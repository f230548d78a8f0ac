//! Keeps the groups of a shard within their limits, and collects their deadlines and effects.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::Bound,
};

use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        ListGroupsRequest, consumer_group_describe_response, describe_groups_response,
        list_groups_response::ListedGroup,
    },
};

use crate::{
    Caller, Committer, Effect, GROUP_BYTES_MAX, GroupOptions, MemberSummary, NAME_BYTES_MAX, RegexToMatch,
    Request, RestoreError, Settings, Subscribed, Summary,
    consumer::ConsumerGroup,
    context::{Context, Random, text},
    group::Group,
    refusal,
    timers::Timers,
};

/// The bytes that a group's weight leaves out: its protocol type, protocol and leader, and a few numbers.
const UNWEIGHED_BYTES_MAX: usize = 4 * NAME_BYTES_MAX;

/// The versions from which OffsetCommit and DescribeGroups know GROUP_ID_NOT_FOUND.
const COMMIT_NOT_FOUND_VERSION: i16 = 9;
const DESCRIBE_NOT_FOUND_VERSION: i16 = 6;

/// The groups of one shard, during one term of its leader. Group names are qualified, and opaque to it.
///
/// Call [`Self::take_effects`] after each method that takes `&mut self`.
#[derive(Debug)]
pub struct Coordinator {
    settings: Settings,
    random: Random,
    groups: BTreeMap<String, GroupSlot>,
    /// The earliest deadline of each group.
    timers: Timers<String>,
    /// Of all groups.
    weight: usize,
    unstored: BTreeSet<String>,
    replies: Vec<Effect>,
}

#[derive(Debug, Default)]
struct GroupSlot {
    group: Group,
    weight: usize,
    /// The shard knows the group. Any other is dropped as soon as it is unused.
    is_retained: bool,
}

impl Coordinator {
    /// Member ids come from `seed`, so it must differ from that of every earlier coordinator.
    pub fn new(settings: Settings, seed: u64) -> Self {
        Self {
            settings,
            random: Random(seed),
            groups: BTreeMap::new(),
            timers: Timers::default(),
            weight: 0,
            unstored: BTreeSet::new(),
            replies: Vec::new(),
        }
    }

    /// Takes over a group as it was stored, with fresh timers and whatever the limits. An empty `state` stands for a
    /// group that only has offsets. If the group is known, its waiting requests get COORDINATOR_NOT_AVAILABLE.
    pub fn restore(&mut self, group: &str, state: &[u8], now_ms: u64) -> Result<(), RestoreError> {
        self.step(group, now_ms, |slot, context| {
            let restored = Group::restore(state, context)?;
            mem::replace(&mut slot.group, restored).abandon(context);
            slot.is_retained = true;
            context.is_resized = true;
            Ok(())
        })?;
        self.unstored.remove(group);
        Ok(())
    }

    /// Returns the only expression that [`Self::handle`] may match for this request, if its topics have this version.
    /// Matching can take long, so a caller does it beforehand.
    pub fn regex_to_match(&self, group: &str, request: &Request, version: u64) -> Option<RegexToMatch> {
        let Request::ConsumerGroupHeartbeat(heartbeat) = request else { return None };
        match self.group(group) {
            Some(Group::Consumer(group)) => group.regex_to_match(heartbeat, version),
            _ => ConsumerGroup::default().regex_to_match(heartbeat, version),
        }
    }

    /// Takes a request. The reply to JoinGroup or SyncGroup may come with a later call.
    pub fn handle(&mut self, group: &str, caller: &Caller<'_>, request: Request) {
        self.handle_with(group, caller, request, GroupOptions::default());
    }

    /// Like [`Self::handle`], with options.
    #[allow(
        clippy::needless_pass_by_value,
        reason = "the request is used up, and its frame must not outlive it"
    )]
    pub fn handle_with(&mut self, group: &str, caller: &Caller<'_>, request: Request, options: GroupOptions) {
        let is_new = !self.groups.contains_key(group);
        let (id, may_create) = match &request {
            Request::JoinGroup(join) => (&join.group_id, join.member_id.is_empty()),
            Request::SyncGroup(sync) => (&sync.group_id, false),
            Request::Heartbeat(heartbeat) => (&heartbeat.group_id, false),
            Request::LeaveGroup(leave) => (&leave.group_id, false),
            Request::ConsumerGroupHeartbeat(heartbeat) => (&heartbeat.group_id, heartbeat.member_epoch == 0),
        };
        let (error, message) = if id.is_empty() || group.len() > NAME_BYTES_MAX {
            (ResponseError::InvalidGroupId, "the group id is empty or too long")
        } else if may_create && !self.has_capacity_for(group) {
            (ResponseError::GroupMaxSizeReached, "the coordinator has too many groups; delete some")
        } else if !is_new && options.is_share != self.is_share_group(group) {
            let error = match request {
                Request::ConsumerGroupHeartbeat(_) => ResponseError::GroupIdNotFound,
                Request::JoinGroup(_) => ResponseError::InconsistentGroupProtocol,
                _ => ResponseError::UnknownMemberId,
            };
            (
                error,
                "a share group and a consumer group cannot have the same id; use another, or delete the group",
            )
        } else {
            return self.step(group, caller.now_ms, |slot, context| {
                context.options = options;
                slot.group.handle(context, caller, &request);
            });
        };
        let response = match (&request, error) {
            (Request::ConsumerGroupHeartbeat(_), ResponseError::InvalidGroupId) => {
                refusal::consumer_heartbeat(ResponseError::InvalidRequest, message)
            }
            (Request::ConsumerGroupHeartbeat(_), _) => refusal::consumer_heartbeat(error, message),
            _ => request.refusal(error),
        };
        self.replies.push(Effect::Reply { ticket: caller.ticket, group: group.to_owned(), response });
    }

    /// Acts on the deadlines that have passed.
    pub fn tick(&mut self, now_ms: u64) {
        while let Some(group) = self.timers.pop_due(now_ms) {
            self.step(&group, now_ms, |slot, context| slot.group.tick(context));
        }
    }

    /// Returns when [`Self::tick`] has something to do.
    pub fn next_deadline(&self) -> Option<u64> {
        self.timers.next()
    }

    /// Returns the pending effects, in order: at most one store for each group, then the replies.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        let stores = mem::take(&mut self.unstored).into_iter().filter_map(|group| {
            let state = self.groups.get(&group)?.group.state();
            Some(Effect::Store { group, state })
        });
        stores.chain(self.replies.drain(..)).collect()
    }

    /// Checks whether offsets may be committed. For a classic member, this counts as a heartbeat.
    pub fn check_commit(
        &mut self,
        group: &str,
        committer: &Committer<'_>,
        now_ms: u64,
    ) -> Result<(), ResponseError> {
        if !self.groups.contains_key(group) && committer.generation_or_epoch >= 0 {
            let is_known = committer.version >= COMMIT_NOT_FOUND_VERSION;
            return Err(if is_known {
                ResponseError::GroupIdNotFound
            } else {
                ResponseError::IllegalGeneration
            });
        }
        self.step(group, now_ms, |slot, context| match &mut slot.group {
            Group::Classic(group) => group.check_commit(context, committer),
            Group::Consumer(group) => group.check_commit(committer),
        })
    }

    /// Makes a group known until it is forgotten, because it is about to have offsets.
    pub fn keep(&mut self, group: &str) -> Result<(), ResponseError> {
        if group.len() > NAME_BYTES_MAX {
            return Err(ResponseError::InvalidGroupId);
        }
        if self.is_share_group(group) {
            return Err(ResponseError::GroupIdNotFound);
        }
        if !self.has_capacity_for(group) {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        self.groups.entry(group.to_owned()).or_default().is_retained = true;
        Ok(())
    }

    /// Returns the topics that a share group has been assigned or given, also after its members have left.
    pub fn share_topics(&self, group: &str) -> Option<Vec<String>> {
        match self.group(group)? {
            Group::Consumer(group) if group.is_share() => Some(group.share_topics()),
            _ => None,
        }
    }

    /// Returns the topics that a member of a share group subscribes to, and that are not among those yet.
    pub fn awaited_share_topics(&self, group: &str, member: &str) -> Vec<String> {
        match self.group(group) {
            Some(Group::Consumer(group)) if group.is_share() => group.awaited_topics(member),
            _ => Vec::new(),
        }
    }

    /// Changes those topics while the group has no members. Creates the group if there is none.
    pub fn change_share_topics(
        &mut self,
        group: &str,
        added: &[String],
        removed: &[String],
    ) -> Result<(), ResponseError> {
        if self.is_share_group(group) {
            self.check_delete(group)?;
        }
        self.store_share_topics(group, added, removed)
    }

    /// Adds one of those topics, also while the group has members. Creates the group if there is none.
    pub fn add_share_topic(&mut self, group: &str, topic: &str) -> Result<(), ResponseError> {
        self.store_share_topics(group, &[topic.to_owned()], &[])
    }

    fn store_share_topics(
        &mut self,
        group: &str,
        added: &[String],
        removed: &[String],
    ) -> Result<(), ResponseError> {
        if !self.has_capacity_for(group) {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        let is_new = !self.groups.contains_key(group);
        self.step(group, 0, |slot, context| {
            if is_new {
                slot.group = Group::Consumer(ConsumerGroup::new(true));
            }
            match &mut slot.group {
                Group::Consumer(group) if group.is_share() => {
                    group.change_share_topics(context, added, removed)
                }
                _ => Err(ResponseError::GroupIdNotFound),
            }
        })
    }

    /// Whether the group exists, and is a share group.
    pub fn is_share_group(&self, group: &str) -> bool {
        matches!(self.group(group), Some(Group::Consumer(group)) if group.is_share())
    }

    /// Checks whether offsets may be fetched. Only KIP-848 members say who they are.
    pub fn check_fetch(
        &self,
        group: &str,
        member_id: Option<&str>,
        member_epoch: i32,
    ) -> Result<(), ResponseError> {
        match self.group(group) {
            Some(Group::Consumer(group)) => group.check_fetch(member_id.unwrap_or_default(), member_epoch),
            _ => Ok(()),
        }
    }

    /// Checks whether a group may be deleted.
    pub fn check_delete(&self, group: &str) -> Result<(), ResponseError> {
        let group = self.group(group).ok_or(ResponseError::GroupIdNotFound)?;
        if group.has_members() { Err(ResponseError::NonEmptyGroup) } else { Ok(()) }
    }

    /// Returns the topics whose offsets OffsetDelete must keep, or its error as a whole.
    pub fn subscribed_topics(&self, group: &str) -> Result<Subscribed, ResponseError> {
        match self.group(group).ok_or(ResponseError::GroupIdNotFound)? {
            Group::Classic(group) => group.subscribed_topics(),
            Group::Consumer(group) => Ok(group.subscribed_topics()),
        }
    }

    /// Drops a group without storing anything. Its waiting requests get COORDINATOR_NOT_AVAILABLE.
    pub fn forget(&mut self, group: &str) {
        self.step(group, 0, |slot, context| {
            mem::take(&mut slot.group).abandon(context);
            slot.is_retained = false;
        });
        self.unstored.remove(group);
    }

    /// Answers DescribeGroups, but for the group's id and the authorized operations. Any but a classic group is dead.
    pub fn describe(&self, group: &str, version: i16) -> describe_groups_response::DescribedGroup {
        let message = match self.group(group) {
            Some(Group::Classic(group)) => return group.describe(),
            Some(Group::Consumer(_)) => "the group is not a classic group",
            None => "the group does not exist",
        };
        let dead = describe_groups_response::DescribedGroup::default().with_group_state("Dead".into());
        if version < DESCRIBE_NOT_FOUND_VERSION {
            return dead;
        }
        dead.with_error_code(ResponseError::GroupIdNotFound.code()).with_error_message(Some(message.into()))
    }

    /// Answers ConsumerGroupDescribe likewise. GROUP_ID_NOT_FOUND makes clients try DescribeGroups.
    pub fn describe_consumer(&self, group: &str) -> consumer_group_describe_response::DescribedGroup {
        self.describe_as(group, false)
    }

    /// Describes a share group in the same form.
    pub fn describe_share(&self, group: &str) -> consumer_group_describe_response::DescribedGroup {
        self.describe_as(group, true)
    }

    fn describe_as(&self, group: &str, is_share: bool) -> consumer_group_describe_response::DescribedGroup {
        let message = match self.group(group) {
            Some(Group::Consumer(group)) if group.is_share() == is_share => return group.describe(),
            Some(_) if is_share => "the group is not a share group",
            Some(_) => "the group is not a consumer group",
            None => "the group does not exist",
        };
        consumer_group_describe_response::DescribedGroup::default()
            .with_error_code(ResponseError::GroupIdNotFound.code())
            .with_error_message(Some(message.into()))
    }

    /// Returns the groups whose names begin with `prefix` and that pass the request's filters, without their ids.
    pub fn list<'a>(
        &'a self,
        prefix: &'a str,
        request: &'a ListGroupsRequest,
    ) -> impl Iterator<Item = (&'a str, ListedGroup)> {
        let lowered = |filter: &[StrBytes]| -> BTreeSet<String> {
            filter.iter().map(|word| word.trim().to_ascii_lowercase()).collect()
        };
        let (states, types) = (lowered(&request.states_filter), lowered(&request.types_filter));
        let passes = |filter: &BTreeSet<String>, word: &str| {
            filter.is_empty() || filter.contains(&word.to_ascii_lowercase())
        };
        let groups = self.groups.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        groups.take_while(move |(name, _)| name.starts_with(prefix)).filter_map(move |(name, slot)| {
            let summary = slot.group.summary();
            let listed = ListedGroup::default()
                .with_protocol_type(text(&summary.protocol_type))
                .with_group_state(summary.state.into())
                .with_group_type(summary.group_type.into());
            (passes(&states, summary.state) && passes(&types, summary.group_type))
                .then_some((name.as_str(), listed))
        })
    }

    /// Returns a group of either type in brief.
    pub fn summary(&self, group: &str) -> Option<Summary> {
        self.group(group).map(Group::summary)
    }

    /// Returns the members of a group of either type.
    pub fn members(&self, group: &str) -> Vec<MemberSummary> {
        match self.group(group) {
            Some(Group::Classic(group)) => group.member_summaries(),
            Some(Group::Consumer(group)) => group.member_summaries(),
            None => Vec::new(),
        }
    }

    fn group(&self, name: &str) -> Option<&Group> {
        self.groups.get(name).map(|slot| &slot.group)
    }

    fn has_capacity_for(&self, group: &str) -> bool {
        self.groups.len() < self.settings.groups_max || self.groups.contains_key(group)
    }

    /// Runs `act` on a group, or on an empty one if it is unknown, and records the effects.
    fn step<T>(
        &mut self,
        name: &str,
        now_ms: u64,
        act: impl FnOnce(&mut GroupSlot, &mut Context<'_>) -> T,
    ) -> T {
        let name = name.to_owned();
        let slot = self.groups.entry(name.clone()).or_default();
        let free = self.settings.bytes_max.saturating_sub(self.weight);
        let mut context = Context {
            settings: &self.settings,
            options: GroupOptions::default(),
            now_ms,
            random: &mut self.random,
            bytes_max: slot.weight.saturating_add(free).min(GROUP_BYTES_MAX - UNWEIGHED_BYTES_MAX),
            replies: Vec::new(),
            must_store: false,
            is_resized: false,
        };
        let result = act(slot, &mut context);

        if context.must_store {
            slot.is_retained = true;
            self.unstored.insert(name.clone());
        }
        let is_dropped = !slot.is_retained && slot.group.is_unused();
        if context.must_store || context.is_resized || is_dropped {
            let weight = slot.group.weight();
            self.weight = self.weight - mem::replace(&mut slot.weight, weight) + weight;
        }
        let replies = context.replies.into_iter();
        self.replies.extend(replies.map(|(ticket, response)| Effect::Reply {
            ticket,
            group: name.clone(),
            response,
        }));
        let deadline = slot.group.next_deadline();
        if is_dropped {
            self.groups.remove(&name);
        }
        match deadline {
            Some(at_ms) => self.timers.set(name, at_ms),
            None => self.timers.cancel(&name),
        }
        result
    }
}
