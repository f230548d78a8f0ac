//! Shows a KIP-848 group or a share group to administrators.

use std::collections::BTreeMap;

use skein_kafka::{
    Uuid,
    messages::{
        TopicName,
        consumer_group_describe_response::{Assignment, DescribedGroup, Member, TopicPartitions},
    },
};

use super::{ConsumerGroup, Partitions, by_topic, member};
use crate::{MemberSummary, Subscribed, Summary, consumer_protocol::NamedPartitions, context::text};

/// ConsumerGroupDescribe's codes for the protocol that a member speaks.
const CLASSIC_MEMBER_TYPE: i8 = 0;
const CONSUMER_MEMBER_TYPE: i8 = 1;

impl ConsumerGroup {
    pub(crate) fn summary(&self) -> Summary {
        let is_stable = self.members.values().all(|member| self.is_settled(member));
        let state = match (self.has_members(), is_stable) {
            (false, _) => "Empty",
            (true, false) => "Reconciling",
            (true, true) => "Stable",
        };
        let (group_type, assignor) =
            if self.is_share { ("share", "simple") } else { ("consumer", self.assignor().name()) };
        Summary {
            group_type,
            state,
            protocol_type: group_type.into(),
            assignor: assignor.into(),
            epoch: self.epoch,
            members: self.members.len(),
        }
    }

    pub(crate) fn describe(&self) -> DescribedGroup {
        let names = self.topic_names();
        let assignment = |partitions: &Partitions| {
            let topics = named(&names, partitions).map(|(id, name, list)| {
                TopicPartitions::default()
                    .with_topic_id(id)
                    .with_topic_name(TopicName(text(name)))
                    .with_partitions(list)
            });
            Assignment::default().with_topic_partitions(topics.collect())
        };
        let members = self.members.iter().map(|(id, member)| {
            let profile = &member.profile;
            Member::default()
                .with_member_id(text(id))
                .with_instance_id(profile.instance_id.as_deref().map(text))
                .with_rack_id(profile.rack_id.as_deref().map(text))
                .with_member_epoch(member.epoch)
                .with_client_id(text(&profile.client_id))
                .with_client_host(text(&profile.client_host))
                .with_subscribed_topic_names(
                    profile.topics.iter().map(|name| TopicName(text(name))).collect(),
                )
                .with_subscribed_topic_regex(profile.regex.as_deref().map(text))
                .with_assignment(assignment(&self.assignment(member)))
                .with_target_assignment(assignment(&member.target))
                .with_member_type(if member.is_classic() {
                    CLASSIC_MEMBER_TYPE
                } else {
                    CONSUMER_MEMBER_TYPE
                })
        });
        let summary = self.summary();
        DescribedGroup::default()
            .with_group_state(summary.state.into())
            .with_group_epoch(self.epoch)
            .with_assignment_epoch(self.epoch)
            .with_assignor_name(summary.assignor.into())
            .with_members(members.collect())
    }

    pub(crate) fn member_summaries(&self) -> Vec<MemberSummary> {
        let names = self.topic_names();
        let summaries = self.members.iter().map(|(id, member)| MemberSummary {
            member_id: id.clone(),
            instance_id: member.profile.instance_id.clone(),
            client_id: member.profile.client_id.clone(),
            client_host: member.profile.client_host.clone(),
            assignment: self.named_assignment(&names, member),
        });
        summaries.collect()
    }

    pub(crate) fn subscribed_topics(&self) -> Subscribed {
        let named = self.members.values().flat_map(|member| &member.profile.topics);
        Subscribed::To(named.chain(self.subscriptions.topics.keys()).cloned().collect())
    }

    pub(super) fn named_assignment(
        &self,
        names: &BTreeMap<Uuid, &str>,
        member: &member::Member,
    ) -> NamedPartitions {
        named(names, &self.assignment(member)).map(|(_, name, list)| (name.to_owned(), list)).collect()
    }

    pub(super) fn topic_names(&self) -> BTreeMap<Uuid, &str> {
        self.subscriptions.topics.iter().map(|(name, topic)| (topic.id, name.as_str())).collect()
    }
}

/// Leaves out the topics that the group no longer has.
fn named<'a>(
    names: &'a BTreeMap<Uuid, &str>,
    partitions: &Partitions,
) -> impl Iterator<Item = (Uuid, &'a str, Vec<i32>)> {
    by_topic(partitions).into_iter().filter_map(|(id, list)| Some((id, *names.get(&id)?, list)))
}
