//! Tests routing through declared topics, by examples that a RabbitMQ has confirmed and against a naive model.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::{collection::vec, option, prelude::*, sample::select};
use prost::Message as _;
use skein_amqp::{Properties, Table};
use skein_node_core::broker::{
    Catalog, CatalogCommand, NamedBinding, Routing, TopicDeclaration, TopologyCommand,
};
use skein_proto::{
    ids::QueueId,
    routing::CONSISTENT_HASH_MARKER,
    schema::{
        broker::Message,
        node::{Arguments, Value, value::Kind},
    },
};

use super::RoutingTables;

fn keyed(key: &str) -> Message {
    Message { key: key.to_owned().into(), ..Message::default() }
}

fn route(catalog: &Catalog, topic: &str, message: &Message) -> Vec<u64> {
    let mut queues = vec![QueueId::new(99)];
    assert!(RoutingTables::default().route(catalog, topic, &message.encode_to_vec(), &mut queues));
    queues.into_iter().map(QueueId::get).collect()
}

fn arguments(values: &[(&str, Option<Kind>)]) -> Bytes {
    let values = values.iter().map(|(name, kind)| ((*name).to_owned(), Value { kind: kind.clone() }));
    Arguments { values: values.collect() }.encode_to_vec().into()
}

fn text(text: &'static str) -> Option<Kind> {
    Some(Kind::Text(text.into()))
}

#[test]
fn only_whole_words_are_wildcards_and_the_empty_key_has_no_words() {
    let many = ["#.a"; 60].join(".");
    let (long, short) = (["a"; 128].join("."), ["a"; 59].join("."));
    let matching = [("", ""), ("#", ""), ("a.*", "a."), ("*.*", "."), ("#.", "."), ("a.#", "a"), ("*", "#")];
    let matching =
        matching.into_iter().chain([("a.*.b", "a..b"), ("a*", "a*"), (many.as_str(), long.as_str())]);
    let others = [("*", ""), ("", "."), ("#.", ""), ("a", "*"), ("a*", "ab"), ("#a", "a"), ("a..b", "a.b")];
    let others = others.into_iter().chain([(many.as_str(), short.as_str())]);
    for ((pattern, key), copies) in matching.map(|case| (case, 1)).chain(others.map(|case| (case, 0))) {
        let mut catalog = Catalog::with_queues(&["q"]);
        catalog.connect(NamedBinding::of_queue("amq.topic", "q", pattern));
        assert_eq!(route(&catalog, "amq.topic", &keyed(key)).len(), copies, "{pattern:?} and {key:?}");
    }
}

#[test]
fn headers_are_compared_with_their_types_unless_the_message_is_native() {
    // n: the integer 1, s: the text "1", x-a: true.
    let headers = Table::parse(b"\x01nI\0\0\0\x01\x01sS\0\0\0\x011\x03x-at\x01");
    let amqp_properties = Properties { headers, ..Properties::default() }.to_vec().into();
    let typed = Message { amqp_properties, ..Message::default() };
    let headers = [("n", "1"), ("s", "1"), ("x-a", "true")].map(|(name, value)| (name.into(), value.into()));
    let native = Message { headers: headers.into(), ..Message::default() };
    let (one, yes, no) = (Some(Kind::Integer(1)), Some(Kind::Boolean(true)), Some(Kind::Boolean(false)));
    let mode = |mode| ("x-match", text(mode));
    let cases = [
        (arguments(&[]), [1, 1]),
        (arguments(&[mode("any")]), [0, 0]),
        (arguments(&[("n", one.clone()), ("s", text("1"))]), [1, 1]),
        (arguments(&[("n", text("1"))]), [0, 1]),
        (arguments(&[("s", one.clone())]), [0, 1]),
        (arguments(&[("n", Some(Kind::Integer(0)))]), [0, 0]),
        (arguments(&[("s", text(""))]), [0, 0]),
        (arguments(&[("n", None)]), [1, 1]),
        (arguments(&[("n", one.clone()), ("missing", None)]), [0, 0]),
        (arguments(&[("n", one), ("missing", None), mode("any")]), [1, 1]),
        (arguments(&[("x-a", no.clone())]), [1, 1]),
        (arguments(&[("x-a", no), mode("all-with-x")]), [0, 0]),
        (arguments(&[("x-a", yes.clone()), mode("all-with-x")]), [1, 1]),
        (arguments(&[("x-a", yes.clone()), mode("any")]), [0, 0]),
        (arguments(&[("x-a", yes), mode("any-with-x")]), [1, 1]),
    ];
    for (number, (arguments, copies)) in cases.into_iter().enumerate() {
        let mut catalog = Catalog::with_queues(&["q"]);
        catalog.connect(NamedBinding { arguments, ..NamedBinding::of_queue("amq.match", "q", "ignored") });
        let routed = [&typed, &native].map(|message| route(&catalog, "amq.match", message).len());
        assert_eq!(routed, copies, "case {number}");
        assert_eq!(RoutingTables::default().route_by_key(&catalog, "amq.match", b"", &mut Vec::new()), None);
    }
}

/// Celery writes a delay as 28 binary digits, and has a topic for each.
#[test]
fn a_message_passes_the_levels_of_celerys_delays() {
    let mut catalog = Catalog::with_queues(&["due"]);
    catalog.declare("level 0", TopicDeclaration::plain(Routing::Topic));
    catalog.connect(NamedBinding::of_queue("level 0", "due", "#.tasks"));
    for level in 1..=28 {
        let (name, below) = (format!("level {level}"), format!("level {}", level - 1));
        catalog.declare(&name, TopicDeclaration::plain(Routing::Topic));
        catalog.declare_queue(&name, skein_node_core::broker::Settings::default());
        let higher = "*.".repeat(28 - level);
        catalog.connect(NamedBinding::of_queue(&name, &name, &format!("{higher}1.#")));
        catalog.connect(NamedBinding::of_topic(&name, &below, &format!("{higher}0.#")));
    }
    assert_eq!(route(&catalog, "level 28", &keyed(&format!("{}tasks", "0.".repeat(28)))), [1]);
    assert_eq!(route(&catalog, "level 28", &keyed(&format!("{}1.0.1.tasks", "0.".repeat(25)))), [4]);
}

#[test]
fn filters_and_an_alternate_queue_work_beside_declared_bindings() {
    let mut catalog = Catalog::with_queues(&["declared", "rest", "all"]);
    let name = || "t".to_owned();
    catalog.run(CatalogCommand::CreateTopic { name: name(), alternate: Some("rest".to_owned()) });
    catalog.connect(NamedBinding::of_queue("t", "declared", "a.*"));
    catalog.connect(NamedBinding::of_topic("amq.fanout", "t", ""));
    assert_eq!(["a.b", "b"].map(|key| route(&catalog, "amq.fanout", &keyed(key))), [[1], [2]]);
    catalog.run(CatalogCommand::Bind { topic: name(), queue: "all".to_owned(), filter: Vec::new() });
    assert_eq!(["a.b", "b"].map(|key| route(&catalog, "amq.fanout", &keyed(key))), [vec![1, 3], vec![3]]);
    assert!(route(&catalog, "amq.direct", &keyed("a.b")).is_empty());
    assert!(!RoutingTables::default().route(&catalog, "missing", &[], &mut Vec::new()));
}

#[test]
fn hashed_keys_spread_by_weight_and_move_only_from_or_to_a_changed_binding() {
    let placement = |weights: &[(&str, &str)]| -> Vec<u64> {
        let mut catalog = Catalog::with_queues(&["a", "b", "c"]);
        let arguments = arguments(&[(CONSISTENT_HASH_MARKER, None)]);
        catalog.declare("hash", TopicDeclaration { arguments, ..TopicDeclaration::plain(Routing::Direct) });
        for (queue, weight) in weights {
            catalog.connect(NamedBinding::of_queue("hash", queue, weight));
        }
        (0..6_000).flat_map(|key| route(&catalog, "hash", &keyed(&key.to_string()))).collect()
    };
    let all = placement(&[("a", "1"), ("b", "2"), ("c", "3")]);
    // Exact, because no version may choose differently.
    assert_eq!([1, 2, 3].map(|queue| all.iter().filter(|it| **it == queue).count()), [988, 2_046, 2_966]);
    let without_b = placement(&[("c", "3"), ("a", "1")]);
    assert!(all.iter().zip(without_b).all(|(&before, after)| (before == after) == (before != 2)));
    let heavier_a = placement(&[("a", "1"), ("a", "9"), ("b", "2"), ("c", "3")]);
    assert!(
        all != heavier_a && all.iter().zip(heavier_a).all(|(&before, after)| before == after || after == 1)
    );
}

fn words(key: &str) -> Vec<&str> {
    if key.is_empty() { Vec::new() } else { key.split('.').collect() }
}

fn words_match(pattern: &[&str], key: &[&str]) -> bool {
    match (pattern, key) {
        (["#", rest @ ..], _) => (0..=key.len()).any(|skipped| words_match(rest, &key[skipped..])),
        ([first, rest @ ..], [word, later @ ..]) => {
            (*first == "*" || first == word) && words_match(rest, later)
        }
        _ => pattern.is_empty() && key.is_empty(),
    }
}

/// Topics and queues are named by their numbers.
#[derive(Debug)]
struct Model {
    topics: Vec<(Routing, Option<usize>)>,
    /// Source, destination, whether that is a topic, and key.
    bindings: BTreeSet<(usize, usize, bool, String)>,
}

impl Model {
    fn route(&self, topic: usize, keys: &[String], seen: &mut BTreeSet<usize>, queues: &mut BTreeSet<u64>) {
        let Some(&(routing, alternate)) = self.topics.get(topic).filter(|_| seen.insert(topic)) else {
            return;
        };
        let matches = |bound: &str, key: &str| match routing {
            Routing::Topic => words_match(&words(bound), &words(key)),
            Routing::Direct => bound == key,
            Routing::Fanout | Routing::Headers => true,
        };
        let own = self.bindings.iter().filter(|binding| binding.0 == topic);
        let matched: Vec<_> = own.filter(|binding| keys.iter().any(|key| matches(&binding.3, key))).collect();
        if let Some(alternate) = alternate.filter(|_| matched.is_empty()) {
            self.route(alternate, keys, seen, queues);
        }
        for &(_, destination, to_topic, _) in matched {
            if to_topic {
                self.route(destination, keys, seen, queues);
            } else {
                queues.insert(destination as u64 + 1);
            }
        }
    }
}

fn key() -> impl Strategy<Value = String> {
    vec(select(&["a", "a", "b", "*", "#", "#", "", "a*", "#a", "a!"][..]), 0..4)
        .prop_map(|words| words.join("."))
}

proptest! {
    #[test]
    fn a_message_reaches_the_queues_that_the_model_says(
        topics in vec((select(&[Routing::Topic, Routing::Topic, Routing::Direct, Routing::Fanout][..]),
            option::of(0..5_usize)), 4),
        bindings in vec(((0..4_usize, 0..4_usize, prop::bool::weighted(0.3), key()), 0..5), 0..30),
        messages in vec((0..4_usize, vec(key(), 1..3)), 1..30),
    ) {
        let mut catalog = Catalog::with_queues(&["0", "1", "2", "3"]);
        for (number, &(routing, alternate)) in topics.iter().enumerate() {
            let alternate = alternate.map(|number| number.to_string());
            catalog.declare(&number.to_string(), TopicDeclaration { alternate, ..TopicDeclaration::plain(routing) });
        }
        let mut model = Model { topics, bindings: BTreeSet::new() };
        for (binding, stays) in bindings {
            let named = NamedBinding::of_queue(&binding.0.to_string(), &binding.1.to_string(), &binding.3);
            let named = NamedBinding { to_topic: binding.2, ..named };
            catalog.connect(named.clone());
            model.bindings.insert(binding.clone());
            if stays == 0 {
                catalog.change(TopologyCommand::RemoveBinding(named));
                model.bindings.remove(&binding);
            }
        }
        for (topic, keys) in messages {
            let mut expected = BTreeSet::new();
            model.route(topic, &keys, &mut BTreeSet::new(), &mut expected);
            let extra_keys = keys[1..].iter().map(|key| key.clone().into()).collect();
            let routed = route(&catalog, &topic.to_string(), &Message { extra_keys, ..keyed(&keys[0]) });
            prop_assert_eq!(&routed, &expected.into_iter().collect::<Vec<_>>());
            if let [key] = keys.as_slice() {
                let (tables, mut queues) = (RoutingTables::default(), Vec::new());
                let exists = tables.route_by_key(&catalog, &topic.to_string(), key.as_bytes(), &mut queues);
                prop_assert!(exists == Some(true) && queues.into_iter().map(QueueId::get).eq(routed));
            }
        }
    }
}
