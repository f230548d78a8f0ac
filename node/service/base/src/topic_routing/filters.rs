//! Matches a message with a topic's filters. They are arranged so that most of them need not be looked at.

use std::collections::{BTreeMap, BTreeSet};

use skein_node_core::{batch::Fields, broker::Topic};
use skein_proto::ids::{QueueId, ShardId};

use crate::{
    filter::{self, Filter},
    wildcards::{self, PatternTree},
};

/// Returns the shard whose leader takes publishes to a topic. Any node could take them; this spreads them over the
/// nodes, and moves them when leaders move.
pub fn entry_shard(topic: &str, shard_count: u32) -> ShardId {
    ShardId::new(1 + crc32c::crc32c(topic.as_bytes()) % shard_count.max(1))
}

/// The bindings of a topic at one revision.
#[derive(Debug)]
pub struct RoutingTable {
    /// All queues that are bound.
    queues: BTreeSet<QueueId>,
    /// Queues that get every message.
    all: Vec<QueueId>,
    /// Bindings that want one key, by that key.
    by_key: BTreeMap<Vec<u8>, Vec<BoundQueue>>,
    /// Bindings that want a pattern of words, by its words.
    by_words: PatternIndex,
    /// All other bindings.
    others: Vec<(Filter, QueueId)>,
    /// The queue that gets the messages that no other queue gets.
    alternate: Option<QueueId>,
}

/// A binding that is found by a key or a pattern, with any additional filter.
#[derive(Debug)]
struct BoundQueue {
    queue: QueueId,
    more: Option<Filter>,
}

/// Bindings in a tree by the words of their patterns. The first node is the root.
#[derive(Debug)]
struct PatternIndex(Vec<PatternNode>);

#[derive(Debug, Default)]
struct PatternNode {
    /// The bindings whose patterns end here.
    bindings: Vec<BoundQueue>,
    literals: BTreeMap<Vec<u8>, usize>,
    star: Option<usize>,
    hash: Option<usize>,
    ends_with_hash: bool,
}

impl RoutingTable {
    pub fn new(topic: &Topic) -> Self {
        let mut table = Self {
            all: Vec::new(),
            by_key: BTreeMap::new(),
            by_words: PatternIndex::new(),
            others: Vec::new(),
            alternate: topic.alternate,
            queues: topic.bindings.iter().map(|binding| binding.queue).collect(),
        };
        for binding in &topic.bindings {
            if binding.filter.is_empty() {
                table.all.push(binding.queue);
            } else if let Some(filter) = filter::decode(&binding.filter).and_then(|f| Filter::new(&f).ok()) {
                table.add(filter, binding.queue);
            }
        }
        table
    }

    fn add(&mut self, filter: Filter, queue: QueueId) {
        // One part that all messages of the binding must match is enough to find it by.
        let parts = match &filter {
            Filter::All(parts) => parts.as_slice(),
            other => std::slice::from_ref(other),
        };
        let key = parts.iter().find_map(|part| match part {
            Filter::KeyEquals(key) => Some(key.clone()),
            _ => None,
        });
        let pattern = parts.iter().find_map(|part| match part {
            Filter::KeyMatches(words) => Some(words.clone()),
            _ => None,
        });
        let more = matches!(filter, Filter::All(_)).then(|| filter.clone());
        match (key, pattern) {
            (Some(key), _) => self.by_key.entry(key).or_default().push(BoundQueue { queue, more }),
            (None, Some(words)) => self.by_words.add(&words, BoundQueue { queue, more }),
            (None, None) => self.others.push((filter, queue)),
        }
    }

    /// Whether a queue gets any messages of the topic.
    pub fn names(&self, queue: QueueId) -> bool {
        self.queues.contains(&queue) || self.alternate == Some(queue)
    }

    /// Puts the queues that get a message into `queues`, each once, even if several of its bindings want the message.
    pub fn queues_of(&self, message: &Fields<'_>, queues: &mut Vec<QueueId>) {
        queues.clear();
        self.add_matches(message, queues);
        queues.sort_unstable();
        queues.dedup();
        if queues.is_empty() {
            queues.extend(self.alternate);
        }
    }

    /// Adds the queue of each binding that wants a message.
    pub(super) fn add_matches(&self, message: &Fields<'_>, queues: &mut Vec<QueueId>) {
        queues.extend(&self.all);
        let mut add = |bound: &BoundQueue| {
            if bound.more.as_ref().is_none_or(|filter| filter.matches(message)) {
                queues.push(bound.queue);
            }
        };
        self.by_key.get(message.key()).into_iter().flatten().for_each(&mut add);
        self.by_words.matching(message.key()).for_each(&mut add);
        let others = self.others.iter().filter(|(filter, _)| filter.matches(message));
        queues.extend(others.map(|(_, queue)| *queue));
    }
}

impl PatternIndex {
    fn new() -> Self {
        Self(vec![PatternNode::default()])
    }

    fn add(&mut self, pattern: &[Vec<u8>], bound: BoundQueue) {
        let mut node = 0;
        for word in pattern {
            let new = self.0.len();
            node = *match word.as_slice() {
                b"*" => self.0[node].star.get_or_insert(new),
                b"#" => self.0[node].hash.get_or_insert(new),
                _ => self.0[node].literals.entry(word.clone()).or_insert(new),
            };
            if node == new {
                self.0.push(PatternNode { ends_with_hash: word == b"#", ..PatternNode::default() });
            }
        }
        self.0[node].bindings.push(bound);
    }

    /// Returns the bindings whose patterns a key matches, each once.
    fn matching(&self, key: &[u8]) -> impl Iterator<Item = &BoundQueue> {
        let nodes =
            if self.0.len() > 1 { wildcards::matching(self, wildcards::words(key)) } else { Vec::new() };
        nodes.into_iter().flat_map(|node| &self.0[node].bindings)
    }
}

impl PatternTree for &PatternIndex {
    type Node = usize;
    const ROOT: usize = 0;

    fn child(&mut self, node: usize, word: &[u8]) -> Option<usize> {
        match word {
            b"*" => self.0[node].star,
            b"#" => self.0[node].hash,
            _ => self.0[node].literals.get(word).copied(),
        }
    }

    fn ends_with_hash(&self, node: usize) -> bool {
        self.0[node].ends_with_hash
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use prost::Message as _;
    use skein_node_core::broker::Binding;
    use skein_proto::{
        ids::TopicId,
        schema::{
            broker::Message,
            node::{self as wire, filter::Filter as Choice},
        },
    };

    use super::*;

    fn part() -> impl Strategy<Value = wire::Filter> {
        let choice = prop_oneof![
            vec(prop_oneof!["[ab]", Just("*".to_owned()), Just("#".to_owned())], 1..4)
                .prop_map(|words| Choice::KeyMatches(words.join("."))),
            "[ab]\\.[ab]".prop_map(|key| Choice::KeyEquals(key.into())),
            "[ab]".prop_map(|prefix| Choice::KeyPrefix(prefix.into())),
            "[ab]".prop_map(Choice::HeaderExists),
        ];
        choice.prop_map(|choice| wire::Filter { filter: Some(choice) })
    }

    fn filter() -> impl Strategy<Value = Option<wire::Filter>> {
        let list = |filters| wire::FilterList { filters };
        prop_oneof![
            1 => Just(None),
            4 => part().prop_map(Some),
            2 => vec(part(), 0..3)
                .prop_map(move |parts| Some(wire::Filter { filter: Some(Choice::All(list(parts))) })),
            1 => part().prop_map(|part| Some(wire::Filter { filter: Some(Choice::Not(Box::new(part))) })),
        ]
    }

    #[test]
    fn many_wildcards_take_no_longer_than_few() {
        let mut words = PatternIndex::new();
        let part = [b"#".to_vec(), b"a".to_vec()];
        let pattern: Vec<_> = part.iter().cycle().take(24).cloned().collect();
        words.add(&pattern, BoundQueue { queue: QueueId::new(7), more: None });
        let found: Vec<_> =
            words.matching(["a"; 400].join(".").as_bytes()).map(|bound| bound.queue).collect();
        assert_eq!(found, [QueueId::new(7)]);
    }

    proptest! {
        #[test]
        fn a_message_is_routed_by_the_bindings_that_match(
            bindings in vec((1..5_u64, filter()), 0..12),
            alternate in prop::option::of(9..10_u64),
            messages in vec((vec("[ab]", 0..4), prop::option::of("[ab]")), 1..20),
        ) {
            let topic = Topic {
                id: TopicId::new(1),
                name: "t".into(),
                bindings: bindings
                    .iter()
                    .map(|(queue, filter)| Binding {
                        queue: QueueId::new(*queue),
                        filter: filter.as_ref().map(|filter| filter.encode_to_vec()).unwrap_or_default(),
                    })
                    .collect(),
                alternate: alternate.map(QueueId::new),
                revision: 1,
            };
            let table = RoutingTable::new(&topic);
            let mut queues = Vec::new();
            for (words, header) in messages {
                let headers = header.into_iter().map(|name| (name, "".into())).collect();
                let message = Message { key: words.join(".").into(), headers, ..Message::default() };
                let encoded = message.encode_to_vec();
                let fields = Fields::of(&encoded);
                let wants = |filter: &Option<wire::Filter>| {
                    filter.as_ref().is_none_or(|filter| Filter::new(filter).unwrap().matches(&fields))
                };
                let wanted = bindings.iter().filter(|(_, filter)| wants(filter));
                let mut expected: BTreeSet<_> = wanted.map(|(queue, _)| QueueId::new(*queue)).collect();
                if expected.is_empty() {
                    expected.extend(topic.alternate);
                }
                table.queues_of(&fields, &mut queues);
                prop_assert_eq!(&queues, &expected.into_iter().collect::<Vec<_>>());
            }
        }
    }
}
