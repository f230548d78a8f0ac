//! Matches a message with a topic's filters. They are arranged so that most of them need not be looked at.

use std::collections::{BTreeMap, BTreeSet};

use skein_node_core::{batch::Fields, broker::Topic};
use skein_proto::ids::{QueueId, ShardId};

use crate::filter::{self, Filter, Word};

/// Returns the shard whose leader takes publishes to a topic. Any node could take them; this spreads them over the
/// nodes, and moves them when leaders move.
pub(crate) fn entry_shard(topic: &str, shard_count: u32) -> ShardId {
    ShardId::new(1 + crc32c::crc32c(topic.as_bytes()) % shard_count.max(1))
}

/// The bindings of a topic at one revision.
#[derive(Debug)]
pub(super) struct RoutingTable {
    /// All queues that are bound.
    queues: BTreeSet<QueueId>,
    /// Queues that get every message.
    all: Vec<QueueId>,
    /// Bindings that want one key, by that key.
    by_key: BTreeMap<Vec<u8>, Vec<BoundQueue>>,
    /// Bindings that want a pattern of words, by its words.
    by_words: Words,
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

/// A node in the tree of bindings by the words of their patterns.
#[derive(Debug, Default)]
struct Words {
    here: Vec<BoundQueue>,
    exactly: BTreeMap<Vec<u8>, Self>,
    any: Option<Box<Self>>,
    any_number: Option<Box<Self>>,
    /// Whether this node comes after a `#`, and so stays reached whatever words come.
    stays: bool,
}

impl RoutingTable {
    pub(super) fn new(topic: &Topic) -> Self {
        let mut table = Self {
            all: Vec::new(),
            by_key: BTreeMap::new(),
            by_words: Words::default(),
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
    pub(super) fn names(&self, queue: QueueId) -> bool {
        self.queues.contains(&queue) || self.alternate == Some(queue)
    }

    /// Puts the queues that get a message into `queues`, each once, even if several of its bindings want the message.
    pub(super) fn queues_of(&self, message: &Fields<'_>, queues: &mut Vec<QueueId>) {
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
        if !self.by_words.is_empty() {
            self.by_words.visit(message.key().split(|&byte| byte == b'.'), &mut add);
        }
        let others = self.others.iter().filter(|(filter, _)| filter.matches(message));
        queues.extend(others.map(|(_, queue)| *queue));
    }
}

impl Words {
    fn is_empty(&self) -> bool {
        self.here.is_empty() && self.exactly.is_empty() && self.any.is_none() && self.any_number.is_none()
    }

    fn add(&mut self, pattern: &[Word], bound: BoundQueue) {
        match pattern.split_first() {
            None => self.here.push(bound),
            Some((Word::Exactly(word), rest)) => {
                self.exactly.entry(word.clone()).or_default().add(rest, bound);
            }
            Some((Word::Any, rest)) => self.any.get_or_insert_default().add(rest, bound),
            Some((Word::AnyNumber, rest)) => {
                let after = self.any_number.get_or_insert_default();
                after.stays = true;
                after.add(rest, bound);
            }
        }
    }

    /// Visits the bindings whose patterns these words match, each once. Follows all patterns side by side, so that the
    /// work for a word is bounded by the number of patterns, however many `#` they have.
    fn visit<'a>(&self, words: impl IntoIterator<Item = &'a [u8]>, visit: &mut impl FnMut(&BoundQueue)) {
        let (mut reached, mut next) = (Vec::new(), Vec::new());
        self.reach(&mut reached);
        for word in words {
            for place in reached.drain(..) {
                if place.stays {
                    place.reach(&mut next);
                }
                place.exactly.get(word).into_iter().for_each(|after| after.reach(&mut next));
                place.any.iter().for_each(|after| after.reach(&mut next));
            }
            // A place after a `#` may be reached again from one before it.
            next.sort_unstable_by_key(|place| std::ptr::from_ref(*place));
            next.dedup_by_key(|place| std::ptr::from_ref(*place));
            std::mem::swap(&mut reached, &mut next);
        }
        reached.into_iter().flat_map(|place| &place.here).for_each(visit);
    }

    /// Adds this node, and the nodes after a `#` that stands for no word.
    fn reach<'a>(&'a self, reached: &mut Vec<&'a Self>) {
        reached.push(self);
        if let Some(after) = &self.any_number {
            after.reach(reached);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use prost::Message as _;
    use skein_node_core::broker::Binding;
    use skein_proto::{
        broker::Message,
        ids::TopicId,
        node::{self as wire, filter::Filter as Choice},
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
        let mut words = Words::default();
        let part = [Word::AnyNumber, Word::Exactly(b"a".to_vec())];
        let pattern: Vec<_> = part.iter().cycle().take(24).cloned().collect();
        words.add(&pattern, BoundQueue { queue: QueueId::new(7), more: None });
        let mut found = Vec::new();
        words.visit([&b"a"[..]; 400], &mut |bound| found.push(bound.queue));
        assert_eq!(found, [QueueId::new(7)]);
    }

    proptest! {
        #[test]
        fn a_message_goes_where_a_binding_wants_it(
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
