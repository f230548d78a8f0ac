//! Finds the one policy that applies to a queue or a topic.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use skein_node_core::broker::{Catalog, Policy, QueueType};
use skein_node_raft::RaftGroups;
use skein_proto::{
    arguments::{ALTERNATE_EXCHANGE, ONLY_FOR_STREAMS, QUEUE_POLICY_KEYS, SEGMENT_BYTES},
    features::FeatureLevel,
    names,
    schema::node::{Arguments, Policy as PolicyInfo, value::Kind},
};

use crate::{
    Error, arguments, errors,
    regex::{self, Regex},
};

/// RabbitMQ passes over a policy that has a key which a type of queue does not know, and takes the next one.
const NOT_FOR_CLASSIC: [&str; 5] = [
    "delivery-limit",
    "dead-letter-strategy",
    "max-in-memory-length",
    "max-in-memory-bytes",
    "target-group-size",
];
const NOT_FOR_QUORUM: [&str; 7] = [
    "queue-mode",
    "queue-master-locator",
    "ha-mode",
    "ha-params",
    "ha-sync-mode",
    "ha-promote-on-shutdown",
    "ha-promote-on-failure",
];
const NOT_FOR_STREAMS: [&str; 6] =
    ["expires", "message-ttl", "dead-letter-exchange", "dead-letter-routing-key", "max-length", "overflow"];

/// The most steps for one name: a thousand ordinary patterns on the longest name, or a few that run away.
const STEPS_MAX: usize = 4 * regex::STEPS_MAX;

/// The most memory of a namespace's compiled patterns: a thousand that each have `\w`. Stored ones beyond it, which
/// have the lowest priorities, match nothing.
const COMPILED_BYTES_MAX: usize = 8 << 20;

/// The policies of one namespace, in the order in which they are tried.
pub struct Matcher(Vec<Candidate>);

struct Candidate {
    policy: Policy,
    pattern: Arc<Regex>,
    definition: Arguments,
}

impl Matcher {
    /// Of policies with the same priority, the last by name wins.
    pub(crate) fn new(mut policies: Vec<Policy>) -> Self {
        policies.sort_by_key(|policy| policy.priority);
        let (mut candidates, mut bytes) = (Vec::new(), 0);
        for policy in policies.into_iter().rev() {
            let Ok(pattern) = regex::compile(&policy.pattern) else { continue };
            bytes += pattern.bytes();
            if bytes > COMPILED_BYTES_MAX {
                break;
            }
            let definition = arguments::decode(&policy.definition);
            candidates.push(Candidate { policy, pattern, definition });
        }
        Self(candidates)
    }

    /// Reads the policies of the namespace of a qualified name. Matching does not hold the catalog's lock.
    pub fn beside(groups: &RaftGroups, name: &str) -> Self {
        Self::new(groups.catalog().replica().with_catalog(|catalog| policies_beside(catalog, name)))
    }

    pub fn of_queue(&self, name: &str, queue_type: QueueType) -> Option<&Policy> {
        self.find_for_queue(name, queue_type).map(|candidate| &candidate.policy)
    }

    /// Returns the part of its policy that a queue stores: the keys that decide its settings, encoded.
    pub fn queue_definition(&self, name: &str, queue_type: QueueType, level: FeatureLevel) -> Bytes {
        let Some(candidate) = self.find_for_queue(name, queue_type) else { return Bytes::new() };
        let mut definition = candidate.definition.clone();
        definition.values.retain(|key, _| {
            QUEUE_POLICY_KEYS.contains(&key.as_str())
                || key == SEGMENT_BYTES && level >= FeatureLevel::STREAM_SEGMENTS
        });
        definition.encode_to_vec().into()
    }

    fn find_for_queue(&self, name: &str, queue_type: QueueType) -> Option<&Candidate> {
        // A policy for all queues must neither limit the messages of a delayed exchange, nor send them elsewhere.
        if names::local(name).starts_with(names::DELAY_QUEUE_PREFIX) {
            return None;
        }
        let (own_kind, unknown_keys): (_, &[&[&str]]) = match queue_type {
            QueueType::Classic => ("classic_queues", &[&NOT_FOR_CLASSIC, &ONLY_FOR_STREAMS]),
            QueueType::Quorum => ("quorum_queues", &[&NOT_FOR_QUORUM, &ONLY_FOR_STREAMS]),
            QueueType::Stream => ("streams", &[&NOT_FOR_CLASSIC, &NOT_FOR_QUORUM, &NOT_FOR_STREAMS]),
        };
        let is_known = |key: &String| !unknown_keys.iter().any(|keys| keys.contains(&key.as_str()));
        self.matching(name, ["queues", own_kind])
            .find(|candidate| candidate.definition.values.keys().all(is_known))
    }

    /// The patterns share their steps, so that their number does not multiply the cost of a name.
    fn matching<'a>(&'a self, name: &str, kinds: [&'static str; 2]) -> impl Iterator<Item = &'a Candidate> {
        let mut steps_left = STEPS_MAX;
        self.0.iter().filter(move |Candidate { policy, pattern, .. }| {
            (policy.apply_to == "all" || kinds.contains(&policy.apply_to.as_str()))
                && pattern.is_match_within(names::local(name), &mut steps_left) == Some(true)
        })
    }

    fn alternate_topic(&self, topic: &str) -> Option<String> {
        match &self.matching(topic, ["exchanges"; 2]).next()?.definition.values.get(ALTERNATE_EXCHANGE)?.kind
        {
            Some(Kind::Text(name)) => String::from_utf8(name.to_vec()).ok(),
            _ => None,
        }
    }
}

/// Refuses a pattern for the policy of this qualified name if those of its namespace would be too large with it.
pub fn check_room(groups: &RaftGroups, name: &str, pattern: &str) -> Result<(), Error> {
    let Matcher(others) = Matcher::beside(groups, name);
    let others = others.iter().filter(|other| other.policy.name != names::local(name));
    if others.map(|other| other.pattern.bytes()).sum::<usize>() + regex::compile(pattern)?.bytes()
        > COMPILED_BYTES_MAX
    {
        return Err(errors::invalid_setting(format!(
            "the patterns of a namespace's policies take at most {COMPILED_BYTES_MAX} bytes when they are compiled; \
             write * or + instead of long counted repetitions"
        )));
    }
    Ok(())
}

/// Returns the local name of the alternate topic that a policy gives the topic of this qualified name. The topic's own
/// argument has precedence. The answer holds for as long as [`Catalog::policy_revision`] stays.
pub(crate) fn alternate_topic(catalog: &Catalog, topic: &str) -> Option<String> {
    Matcher::new(policies_beside(catalog, topic)).alternate_topic(topic)
}

fn policies_beside(catalog: &Catalog, name: &str) -> Vec<Policy> {
    catalog.policies(names::split(name).0).cloned().collect()
}

pub fn to_wire(policy: &Policy) -> PolicyInfo {
    PolicyInfo {
        name: policy.name.clone(),
        pattern: policy.pattern.clone(),
        apply_to: policy.apply_to.clone(),
        priority: policy.priority,
        definition: Some(arguments::decode(&policy.definition)),
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::schema::node::Value;

    use super::*;

    fn policy(name: &str, pattern: &str, apply_to: &str, priority: i32, key: &str) -> Policy {
        let values = [(key.to_owned(), Value { kind: Some(Kind::Text(name.to_owned().into())) })].into();
        let definition = Arguments { values }.encode_to_vec().into();
        Policy { name: name.into(), pattern: pattern.into(), apply_to: apply_to.into(), priority, definition }
    }

    #[test]
    fn stored_patterns_beyond_the_memory_of_a_namespace_are_passed_over() {
        let large = |priority: i32| policy(&priority.to_string(), "a{1,16000}", "all", priority, "expires");
        let matcher = Matcher::new((0..1_000).map(large).collect());
        assert_eq!(matcher.of_queue("a", QueueType::Classic).unwrap().name, "999");
        assert!(matcher.0.iter().map(|it| it.pattern.bytes()).sum::<usize>() <= COMPILED_BYTES_MAX);
    }

    #[test]
    fn the_matching_policy_with_the_highest_priority_applies_alone() {
        let matcher = Matcher::new(vec![
            policy("a", "", "all", 0, ALTERNATE_EXCHANGE),
            policy("b", "rder", "queues", 0, "dead-letter-exchange"),
            policy("c", "^orders$", "all", 5, "delivery-limit"),
            policy("d", "^logs", "quorum_queues", 9, "expires"),
            policy("e", "^logs", "exchanges", -1, ALTERNATE_EXCHANGE),
        ]);
        let of = |name, queue_type| {
            matcher.of_queue(&names::qualify("shop", name), queue_type).unwrap().name.clone()
        };
        assert_eq!(["orders", "logs"].map(|name| of(name, QueueType::Classic)), ["b", "a"]);
        assert_eq!(["orders", "logs"].map(|name| of(name, QueueType::Quorum)), ["c", "d"]);
        assert_eq!(
            ["orders", "logs"].map(|name| matcher.alternate_topic(name)),
            [None, Some("a".to_owned())]
        );
        assert_eq!(
            matcher.queue_definition("logs", QueueType::Classic, FeatureLevel::NEWEST),
            "",
            "it has nothing for queues"
        );
    }
}
