//! Shows a classic group to administrators.

use std::collections::BTreeSet;

use skein_kafka::{
    ResponseError,
    messages::describe_groups_response::{DescribedGroup, DescribedGroupMember},
};

use super::ClassicGroup;
use crate::{MemberSummary, Subscribed, Summary, consumer_protocol, context::text, stored::Phase};

impl ClassicGroup {
    pub(crate) fn summary(&self) -> Summary {
        Summary {
            group_type: "classic",
            state: state_name(self.phase),
            protocol_type: self.protocol_type.clone(),
            assignor: self.protocol.clone(),
            epoch: self.generation,
            members: self.members.len(),
        }
    }

    /// As in Kafka, only a stable group shows its protocol, metadata and assignments.
    pub(crate) fn describe(&self) -> DescribedGroup {
        let is_stable = self.phase == Phase::Stable;
        let members = self.members.values().map(|member| {
            let described = DescribedGroupMember::default()
                .with_member_id(text(&member.stored.id))
                .with_group_instance_id(member.stored.instance_id.as_deref().map(text))
                .with_client_id(text(&member.stored.client_id))
                .with_client_host(text(&member.stored.client_host));
            match member.metadata(&self.protocol).filter(|_| is_stable) {
                Some(metadata) => described
                    .with_member_metadata(metadata.clone())
                    .with_member_assignment(member.stored.assignment.clone()),
                None => described,
            }
        });
        DescribedGroup::default()
            .with_group_state(state_name(self.phase).into())
            .with_protocol_type(text(&self.protocol_type))
            .with_protocol_data(text(if is_stable { &self.protocol } else { "" }))
            .with_members(members.collect())
    }

    pub(crate) fn member_summaries(&self) -> Vec<MemberSummary> {
        let is_readable = self.protocol_type == consumer_protocol::PROTOCOL_TYPE;
        let summaries = self.members.values().map(|member| &member.stored).map(|member| MemberSummary {
            member_id: member.id.clone(),
            instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            assignment: consumer_protocol::assignment(&member.assignment)
                .filter(|_| is_readable)
                .unwrap_or_default(),
        });
        summaries.collect()
    }

    pub(crate) fn subscribed_topics(&self) -> Result<Subscribed, ResponseError> {
        if self.has_members() && self.protocol_type != consumer_protocol::PROTOCOL_TYPE {
            return Err(ResponseError::NonEmptyGroup);
        }
        let mut topics = BTreeSet::new();
        for protocol in self.members.values().flat_map(|member| &member.stored.protocols) {
            let Some(more) = consumer_protocol::subscription(&protocol.metadata) else {
                return Ok(Subscribed::Unknown);
            };
            topics.extend(more);
        }
        Ok(Subscribed::To(topics))
    }
}

const fn state_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Empty => "Empty",
        Phase::Preparing => "PreparingRebalance",
        Phase::Completing => "CompletingRebalance",
        Phase::Stable => "Stable",
    }
}
