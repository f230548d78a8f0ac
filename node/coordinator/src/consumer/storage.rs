//! Converts a KIP-848 group to and from its stored form.

use std::collections::BTreeMap;

use skein_kafka::Uuid;

use super::{
    ConsumerGroup, Partitions, Timer,
    member::Member,
    subscriptions::{Matches, Subscriptions},
};
use crate::{RestoreError, Topic, context::Context, stored};

impl ConsumerGroup {
    pub(crate) fn restore(
        stored: stored::ConsumerGroup,
        context: &Context<'_>,
    ) -> Result<Self, RestoreError> {
        // The state may have been stored before every expression was matched in the newest view, so all are again.
        let seen_version = 0;
        let mut subscriptions =
            Subscriptions { newest_version: stored.topics_version, seen_version, ..Subscriptions::default() };
        let mut ids = Vec::new();
        for topic in stored.topics {
            let id = Uuid::from_slice(&topic.id).map_err(|_| RestoreError::Damaged)?;
            ids.push(id);
            if !topic.name.is_empty() {
                subscriptions.topics.insert(topic.name, Topic { id, partitions: topic.partitions });
            }
        }
        for stored::Regex { regex, topics } in stored.regexes {
            subscriptions
                .regexes
                .insert(regex, Matches { topics: topics.into_iter().collect(), seen_version });
        }
        let mut group = Self {
            epoch: stored.epoch,
            subscriptions,
            session_timeout_ms: stored.session_timeout_ms,
            share_topics: stored.share_topics.into_iter().collect(),
            ..Self::new(stored.is_share)
        };
        for stored in stored.members {
            let member = Member {
                profile: stored.profile.ok_or(RestoreError::Damaged)?,
                epoch: stored.epoch,
                previous_epoch: stored.previous_epoch,
                target: read_partitions(&stored.target, &ids)?,
                assigned: read_partitions(&stored.assigned, &ids)?,
                revoking: read_partitions(&stored.revoking, &ids)?,
                confirmed_epoch: None,
            };
            group.adopt(context, &stored.id, member).ok_or(RestoreError::Damaged)?;
        }
        Ok(group)
    }

    /// Adds a member with its partitions, and starts its timers. `None` if another holds one of them.
    pub(super) fn adopt(&mut self, context: &Context<'_>, id: &str, member: Member) -> Option<()> {
        if !member.assigned.iter().chain(&member.revoking).all(|partition| self.claimed.insert(*partition)) {
            return None;
        }
        if !member.revoking.is_empty() {
            self.timers
                .set(Timer::Revocation(id.to_owned()), context.after(member.profile.rebalance_timeout_ms));
        }
        if let Some(instance) = &member.profile.instance_id {
            self.instances.insert(instance.clone(), id.to_owned());
        }
        self.members.insert(id.to_owned(), member);
        self.renew_session(context, id);
        Some(())
    }

    pub(crate) fn to_stored(&self) -> stored::ConsumerGroup {
        let mut table = TopicTable::default();
        for (name, topic) in &self.subscriptions.topics {
            table.place_of(topic.id, name, topic.partitions);
        }
        let members = self.members.iter().map(|(id, member)| stored::ConsumerMember {
            id: id.clone(),
            profile: Some(member.profile.clone()),
            epoch: member.epoch,
            previous_epoch: member.previous_epoch,
            target: table.pairs(&member.target),
            assigned: table.pairs(&member.assigned),
            revoking: table.pairs(&member.revoking),
        });
        let members = members.collect();
        let regexes = self.subscriptions.regexes.iter().map(|(regex, matches)| stored::Regex {
            regex: regex.clone(),
            topics: matches.topics.iter().cloned().collect(),
        });
        stored::ConsumerGroup {
            epoch: self.epoch,
            topics_version: self.subscriptions.newest_version,
            topics: table.topics,
            regexes: regexes.collect(),
            members,
            is_share: self.is_share,
            share_topics: self.share_topics(),
            session_timeout_ms: self.session_timeout_ms,
        }
    }
}

/// Numbers topics, so that each id is stored once.
#[derive(Default)]
struct TopicTable {
    topics: Vec<stored::Topic>,
    places: BTreeMap<Uuid, u32>,
}

impl TopicTable {
    fn pairs(&mut self, partitions: &Partitions) -> Vec<u32> {
        partitions.iter().flat_map(|(topic, index)| [self.place_of(*topic, "", 0), *index]).collect()
    }

    fn place_of(&mut self, id: Uuid, name: &str, partitions: u32) -> u32 {
        *self.places.entry(id).or_insert_with(|| {
            self.topics.push(stored::Topic { id: id.as_bytes().to_vec(), name: name.to_owned(), partitions });
            self.topics.len() as u32 - 1
        })
    }
}

fn read_partitions(pairs: &[u32], ids: &[Uuid]) -> Result<Partitions, RestoreError> {
    let partitions = pairs.chunks(2).map(|pair| Some((*ids.get(pair[0] as usize)?, *pair.get(1)?)));
    partitions.collect::<Option<_>>().ok_or(RestoreError::Damaged)
}
