//! Converts a classic group with members to a KIP-848 group, and back.

use skein_kafka::ResponseError;

use super::{ConsumerGroup, HeartbeatRefusal, Partitions, classic_members::profile_of, member::Member};
use crate::{
    Topics,
    consumer_protocol::{self, NamedPartitions, PROTOCOL_TYPE},
    context::Context,
    stored::{ClassicGroup, ClassicMember, Phase},
};

impl ConsumerGroup {
    /// Each member holds all that it may be consuming: its assignment, and what it owned when it last joined, which a
    /// cooperative member keeps through a rebalance. The first heartbeat computes the targets.
    pub(crate) fn from_classic(
        classic: &ClassicGroup,
        context: &Context<'_>,
        topics: &dyn Topics,
    ) -> Result<Self, HeartbeatRefusal> {
        let unsupported = || {
            let message = "the group's classic members have an assignor of their own; stop them all, or set \
                           group.protocol=classic";
            (ResponseError::GroupIdNotFound, message.to_owned())
        };
        // Clients retry this. The next generation, or a newer catalog, settles it.
        let unclear = || (ResponseError::CoordinatorLoadInProgress, "the group is rebalancing".to_owned());
        if classic.protocol_type != PROTOCOL_TYPE {
            return Err(unsupported());
        }
        let (mut members, mut all_assigned) = (Vec::new(), Partitions::new());
        for member in &classic.members {
            let (profile, owned) = profile_of(member).ok_or_else(unsupported)?;
            let assigned = match &member.assignment[..] {
                [] => Vec::new(),
                bytes => consumer_protocol::assignment(bytes).ok_or_else(unsupported)?,
            };
            let (assigned, owned) =
                resolve(&assigned, topics).zip(resolve(&owned, topics)).ok_or_else(unclear)?;
            if !assigned.iter().all(|partition| all_assigned.insert(*partition)) {
                return Err(unsupported());
            }
            members.push((&member.id, profile, assigned, owned));
        }
        let mut group = Self { epoch: classic.generation, ..Self::default() };
        for (id, profile, mut assigned, owned) in members {
            assigned.extend(owned.difference(&all_assigned));
            let target = assigned.clone();
            let member = Member { profile, epoch: group.epoch, target, assigned, ..Member::default() };
            group.adopt(context, id, member).ok_or_else(unclear)?;
        }
        Ok(group)
    }

    /// Returns the classic group that this becomes once all members are classic and consume in its epoch. Any earlier,
    /// some would lose their commits, and sticky assignors would ignore what they own. It rebalances, to get a leader.
    pub(crate) fn to_classic(&self) -> Option<ClassicGroup> {
        if self.members.values().any(|member| member.confirmed_epoch != Some(self.epoch)) {
            return None;
        }
        let names = self.topic_names();
        let members = self.members.iter().map(|(id, member)| {
            let profile = member.profile.clone();
            let classic = profile.classic?;
            Some(ClassicMember {
                id: id.clone(),
                instance_id: profile.instance_id,
                client_id: profile.client_id,
                client_host: profile.client_host,
                session_timeout_ms: classic.session_timeout_ms,
                rebalance_timeout_ms: profile.rebalance_timeout_ms,
                protocols: classic.protocols,
                assignment: consumer_protocol::write_assignment(&self.named_assignment(&names, member)),
            })
        });
        let members: Vec<_> = members.collect::<Option<_>>()?;
        Some(ClassicGroup {
            phase: Phase::Preparing.into(),
            generation: self.epoch,
            protocol_type: PROTOCOL_TYPE.to_owned(),
            protocol: members.first()?.protocols.first()?.name.clone(),
            leader: String::new(),
            members,
        })
    }
}

/// `None` if a partition is unknown.
fn resolve(named: &NamedPartitions, topics: &dyn Topics) -> Option<Partitions> {
    let partitions = named.iter().flat_map(|(name, indexes)| {
        let topic = topics.find(name);
        let indexes = indexes.iter().map(|index| index.cast_unsigned());
        indexes
            .map(move |index| topic.filter(|topic| index < topic.partitions).map(|topic| (topic.id, index)))
    });
    partitions.collect()
}
