//! A member of a KIP-848 group, and the state that its heartbeats report.

use std::{collections::BTreeSet, mem};

use skein_kafka::{ResponseError, StrBytes, messages::ConsumerGroupHeartbeatRequest};

use super::{HeartbeatRefusal, Partitions, assignors::Assignor};
use crate::{
    Caller, NAME_BYTES_MAX,
    context::{Context, label},
    stored::{Profile, Protocol},
};

/// The epoch with which a member leaves.
pub(super) const LEAVE_EPOCH: i32 = -1;

/// The epoch of a static member that has stopped, and whose partitions wait for it until its session ends.
pub(super) const AWAY_EPOCH: i32 = -2;

/// Cover the tags, lengths and numbers of the stored form.
const MEMBER_BYTES: usize = 96;
pub(super) const NAME_OVERHEAD_BYTES: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Member {
    pub profile: Profile,
    pub epoch: i32,
    /// The epoch that it knew when it got `epoch`. It goes on sending that one for as long as replies are lost.
    pub previous_epoch: i32,
    pub target: Partitions,
    /// The partitions last assigned to it.
    pub assigned: Partitions,
    /// The partitions that it was told to revoke, and may still own.
    pub revoking: Partitions,
    /// The epoch in which a classic member has sent a heartbeat since it last joined. It is not stored.
    pub confirmed_epoch: Option<i32>,
}

impl Member {
    pub(super) const fn is_classic(&self) -> bool {
        self.profile.classic.is_some()
    }

    pub(super) fn check_epoch(&self, epoch: i32, owned: Option<&Partitions>) -> Result<(), HeartbeatRefusal> {
        let is_its_own = |partition| self.assigned.contains(partition) || self.revoking.contains(partition);
        let has_missed_reply = self.epoch != AWAY_EPOCH
            && epoch == self.previous_epoch
            && owned.is_some_and(|owned| owned.iter().all(is_its_own));
        if !self.is_classic() && (epoch == self.epoch || has_missed_reply) {
            return Ok(());
        }
        let message = format!(
            "the member's epoch is {}, not {epoch}; give up all partitions and join again",
            self.epoch
        );
        Err((ResponseError::FencedMemberEpoch, message))
    }

    /// Begins to revoke the partitions outside its target, and returns whether there are any.
    pub(super) fn revoke_surplus(&mut self) -> bool {
        let before = self.revoking.len();
        self.revoking.extend(self.assigned.extract_if(.., |partition| !self.target.contains(partition)));
        self.revoking.len() > before
    }

    pub(super) fn release_revoked(&mut self, claimed: &mut Partitions) {
        for partition in mem::take(&mut self.revoking) {
            claimed.remove(&partition);
        }
    }

    /// For a member that is away: it consumes nothing, so others need not wait for it.
    pub(super) fn release_surplus(&mut self, claimed: &mut Partitions) {
        self.revoke_surplus();
        self.release_revoked(claimed);
    }
}

pub(super) fn check_request(
    request: &ConsumerGroupHeartbeatRequest,
    version: i16,
) -> Result<(), HeartbeatRefusal> {
    let is_joining = request.member_epoch == 0;
    let topics = request.subscribed_topic_names.iter().flatten().map(|name| &name.0);
    let names = topics.chain([&request.member_id]).chain(&request.instance_id).chain(&request.rack_id);
    let is_too_long = |name: &StrBytes| name.len() > NAME_BYTES_MAX;
    let fault = if request.member_id.is_empty() && (version > 0 || !is_joining) {
        "the member id is empty"
    } else if request.instance_id.as_ref().is_some_and(|instance| instance.is_empty()) {
        "the instance id is empty"
    } else if names.chain(&request.subscribed_topic_regex).any(is_too_long) {
        "an id, a topic's name or the regular expression is longer than 1024 bytes"
    } else if request.member_epoch < AWAY_EPOCH {
        "the member epoch is below -2"
    } else if request.member_epoch == AWAY_EPOCH && request.instance_id.is_none() {
        "only a member with an instance id can leave with epoch -2"
    } else if is_joining && request.rebalance_timeout_ms < 0 {
        "a member that joins must give its rebalance timeout"
    } else if is_joining
        && request.topic_partitions.iter().flatten().any(|topic| !topic.partitions.is_empty())
    {
        "a member that joins must own no partitions"
    } else if is_joining
        && request.subscribed_topic_names.is_none()
        && request.subscribed_topic_regex.is_none()
    {
        "a member that joins must give topics or a regular expression"
    } else if request.server_assignor.as_deref().is_some_and(|name| Assignor::named(name).is_none()) {
        return Err((ResponseError::UnsupportedAssignor, "the assignors are uniform and range".into()));
    } else {
        return Ok(());
    };
    Err((ResponseError::InvalidRequest, fault.into()))
}

/// Returns the partitions that a member says it owns, unless it leaves them out as unchanged.
pub(super) fn owned(request: &ConsumerGroupHeartbeatRequest) -> Option<Partitions> {
    if request.member_epoch == 0 {
        return Some(Partitions::new());
    }
    let topics = request.topic_partitions.as_ref()?.iter();
    Some(
        topics
            .flat_map(|topic| topic.partitions.iter().map(|index| (topic.topic_id, index.cast_unsigned())))
            .collect(),
    )
}

/// Returns a member's profile after a heartbeat, unless that leaves out all fields as unchanged.
pub(super) fn profile(
    context: &Context<'_>,
    caller: &Caller<'_>,
    request: &ConsumerGroupHeartbeatRequest,
    earlier: Option<&Profile>,
) -> Option<Profile> {
    let texts = [&request.rack_id, &request.subscribed_topic_regex, &request.server_assignor];
    let has_texts = texts.iter().any(|text| text.is_some());
    if !has_texts && request.rebalance_timeout_ms < 0 && request.subscribed_topic_names.is_none() {
        return None;
    }
    let mut profile = earlier.filter(|_| request.member_epoch != 0).cloned().unwrap_or_else(|| Profile {
        instance_id: request.instance_id.as_deref().map(str::to_owned),
        client_id: label(caller.client_id),
        client_host: label(caller.client_host),
        ..Profile::default()
    });
    for (field, said) in
        [&mut profile.rack_id, &mut profile.regex, &mut profile.assignor].into_iter().zip(texts)
    {
        if let Some(said) = said {
            *field = (!said.is_empty()).then(|| said.to_string());
        }
    }
    if request.rebalance_timeout_ms >= 0 {
        profile.rebalance_timeout_ms = context.rebalance_timeout_ms(request.rebalance_timeout_ms);
    }
    if let Some(names) = &request.subscribed_topic_names {
        let names: BTreeSet<&str> = names.iter().map(|name| name.as_str()).collect();
        profile.topics = names.into_iter().map(str::to_owned).collect();
    }
    Some(profile)
}

/// Whether two profiles lead to the same targets.
pub(super) fn asks_the_same(one: &Profile, other: &Profile) -> bool {
    one.topics == other.topics && one.regex == other.regex && one.assignor == other.assignor
}

/// Returns the weight of a member without its partitions.
pub(super) fn weight(id: &str, profile: &Profile) -> usize {
    let optional =
        [&profile.instance_id, &profile.rack_id, &profile.regex, &profile.assignor].into_iter().flatten();
    let names = optional.chain([&profile.client_id, &profile.client_host]).chain(&profile.topics);
    let protocols = profile.classic.iter().flat_map(|classic| &classic.protocols);
    MEMBER_BYTES + id.len() + protocols.map(Protocol::weight).sum::<usize>() + weight_of_names(names)
}

pub(super) fn weight_of_names<'a>(names: impl Iterator<Item = &'a String>) -> usize {
    names.map(|name| NAME_OVERHEAD_BYTES + name.len()).sum()
}
