//! Tests what the catalog keeps of declarations, and that it survives restarts.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::{collection::vec, prelude::*, sample::select};
use skein_proto::{
    ids::{NodeId, QueueId},
    names,
};

use super::{TopologyOutcome::*, *};
use crate::broker::{
    AccessCommand, AccessOutcome, Catalog, CatalogCommand, CatalogOutcome, ConnectionId, QueueDeclaration,
    Quota, Record, Settings,
};

const FANOUT: TopicDeclaration = TopicDeclaration::plain(Routing::Fanout);

fn auto_delete() -> TopicDeclaration {
    TopicDeclaration { auto_delete: true, ..FANOUT }
}

fn remove(name: &str, if_unused: bool) -> TopologyCommand {
    TopologyCommand::RemoveTopic { name: name.to_owned(), if_unused }
}

fn delete_queue(name: &str) -> CatalogCommand {
    CatalogCommand::DeleteQueue { name: name.to_owned(), queue: None }
}

fn set_policy(namespace: &str, name: &str, definition: Bytes) -> TopologyCommand {
    let (name, pattern, apply_to) = (name.to_owned(), String::new(), String::new());
    let policy = Policy { name, pattern, apply_to, priority: 0, definition };
    TopologyCommand::SetPolicy { namespace: namespace.to_owned(), policy }
}

fn topics(catalog: &Catalog) -> Vec<&str> {
    catalog.topics_after("").map(|topic| topic.name.as_str()).collect()
}

#[test]
fn a_bare_name_means_the_older_of_queue_and_topic() {
    let mut catalog = Catalog::with_queues(&["a"]);
    assert_eq!(catalog.declare("a", FANOUT), Changed);
    assert_eq!(catalog.declare("a", auto_delete()), TopicExists(FANOUT));
    assert!(!catalog.means_topic("a"));
    catalog.run(delete_queue("a"));
    assert!(catalog.means_topic("a"));
    let (name, settings) = ("a".to_owned(), Settings::default());
    let create = CatalogCommand::CreateQueue { name, settings, shard_count: 1, colocated_with: None };
    assert_eq!(catalog.run(create), CatalogOutcome::NameTaken, "only a declaration may share a name");
    assert!(matches!(catalog.declare_queue("a", Settings::default()), CatalogOutcome::Created { .. }));
    assert!(catalog.means_topic("a"));
    assert_eq!(catalog.change(remove("a", false)), Changed);
    assert!(!catalog.means_topic("a"));
}

#[test]
fn a_binding_needs_both_its_ends_and_goes_with_either() {
    let mut catalog = Catalog::with_queues(&["q"]);
    let (to_queue, to_topic) = (NamedBinding::of_queue("a", "q", "k"), NamedBinding::of_topic("a", "q", "k"));
    assert_eq!(catalog.connect(to_queue.clone()), SourceNotFound);
    catalog.declare("a", FANOUT);
    assert_eq!(catalog.connect(to_topic.clone()), DestinationNotFound);
    catalog.declare("q", FANOUT);
    for binding in [&to_queue, &to_topic] {
        assert_eq!([(); 2].map(|()| catalog.connect(binding.clone())), [Changed, Unchanged]);
    }
    assert!(catalog.is_bound("q"));
    assert_eq!(catalog.change(remove("a", true)), TopicInUse);
    assert_eq!(catalog.change(remove("q", true)), Changed, "being a destination is no use");
    catalog.declare("q", FANOUT);
    assert_eq!((catalog.has_binding(&to_queue), catalog.has_binding(&to_topic)), (true, false));
    catalog.run(delete_queue("q"));
    assert_eq!([(); 2].map(|()| catalog.change(remove("a", true))), [Changed, Unchanged]);
}

#[test]
fn auto_delete_topics_go_with_their_last_binding_of_either_kind() {
    let mut catalog = Catalog::with_queues(&["q", "r"]);
    for name in ["a", "b", "c", "never bound"] {
        catalog.declare(name, auto_delete());
    }
    catalog.connect(NamedBinding::of_topic("a", "b", ""));
    catalog.connect(NamedBinding::of_topic("b", "c", ""));
    catalog.connect(NamedBinding::of_queue("c", "q", ""));
    let (topic, queue) = ("a".to_owned(), "r".to_owned());
    catalog.run(CatalogCommand::Bind { topic: topic.clone(), queue: queue.clone(), filter: Vec::new() });
    let absent = TopologyCommand::RemoveBinding(NamedBinding::of_queue("never bound", "q", ""));
    assert_eq!(catalog.change(absent), Unchanged);
    catalog.run(delete_queue("q"));
    assert_eq!(topics(&catalog), ["a", "never bound"]);
    catalog.run(CatalogCommand::Unbind { topic, queue, filter: Vec::new() });
    assert_eq!(topics(&catalog), ["never bound"]);
}

#[test]
fn implicit_topics_and_policies_go_with_their_namespace() {
    assert_eq!(Catalog::new().topic_declaration("amq.fanout"), None, "below level 4");
    let mut catalog = Catalog::with_queues(&[]);
    let [fanout, direct, own] = ["amq.fanout", "amq.direct", "own"].map(|name| names::qualify("shop", name));
    assert_eq!(catalog.topic_declaration(&fanout), None);
    let name = || "shop".to_owned();
    catalog.run(CatalogCommand::Access(AccessCommand::CreateNamespace {
        name: name(),
        quota: Quota::default(),
    }));
    assert_eq!((catalog.topic_declaration(&fanout), catalog.topic(&fanout)), (Some(&FANOUT), None));
    assert_eq!(catalog.connect(NamedBinding::of_topic(&fanout, &direct, "")), Changed);
    assert_eq!(topics(&catalog), [&direct, &fanout]);
    assert_eq!(catalog.change(set_policy("shop", "p", Bytes::new())), Changed);
    catalog.declare(&own, FANOUT);
    let delete = || CatalogCommand::Access(AccessCommand::DeleteNamespace { name: name() });
    assert_eq!(catalog.run(delete()), CatalogOutcome::Access(AccessOutcome::NamespaceInUse));
    catalog.change(remove(&own, false));
    assert_eq!(catalog.run(delete()), CatalogOutcome::Access(AccessOutcome::Changed));
    let is_left = |record: &Record| matches!(record, Record::Topology(_) | Record::CatalogTopic(_));
    assert!(!catalog.all_records().iter().any(|(_, record)| is_left(record)));
    assert_eq!(catalog.change(set_policy("shop", "p", Bytes::new())), NamespaceNotFound);
}

#[test]
fn limits_refuse_only_what_would_add_to_them() {
    let mut catalog = Catalog::with_queues(&["q"]);
    for number in 0..TopologyLimit::Policies.max() {
        assert_eq!(catalog.change(set_policy("default", &number.to_string(), Bytes::new())), Changed);
    }
    assert_eq!(catalog.change(set_policy("default", "more", Bytes::new())), TooMany(TopologyLimit::Policies));
    // The names of the policies take less than 4 KiB. Zeroed memory that is not read costs nothing.
    let most = Bytes::from(vec![0; TopologyLimit::Bytes.max() - 4_096]);
    assert_eq!(catalog.change(set_policy("default", "0", most)), Changed);
    let arguments = Bytes::from(vec![0; 4_096]);
    let binding =
        NamedBinding { arguments: arguments.clone(), ..NamedBinding::of_queue("amq.direct", "q", "") };
    assert_eq!(catalog.connect(binding.clone()), TooMany(TopologyLimit::Bytes));
    assert_eq!(catalog.declare("a", TopicDeclaration { arguments, ..FANOUT }), TooMany(TopologyLimit::Bytes));
    assert!(topics(&catalog).is_empty());
    assert_eq!(catalog.change(set_policy("default", "0", Bytes::new())), Changed);
    assert_eq!(catalog.connect(binding), Changed);
}

#[test]
fn exclusive_queues_are_found_by_their_connections() {
    let connection = |number| ConnectionId { node: NodeId::new(1), boot: 7, number };
    let mut catalog = Catalog::with_queues(&["shared"]);
    for (name, number) in [("a", 2), ("b", 1), ("c", 2), ("d", 2)] {
        let declaration = QueueDeclaration { exclusive_to: Some(connection(number)), ..Default::default() };
        catalog.declare_queue(name, Settings { declaration: Some(declaration), ..Settings::default() });
    }
    catalog.run(delete_queue("c"));
    let catalog = Catalog::from_records(catalog.all_records().into_iter()).unwrap();
    let owned = |number, queue| (connection(number), QueueId::new(queue));
    assert!(catalog.exclusive_queues(..).eq([owned(1, 3), owned(2, 2), owned(2, 5)]));
    assert!(catalog.exclusive_queues(..connection(2)).eq([owned(1, 3)]));
    assert!(catalog.exclusive_queues(connection(2)..=connection(2)).eq([owned(2, 2), owned(2, 5)]));
}

fn command() -> impl Strategy<Value = CatalogCommand> {
    let name = || select(&["a", "b", "c", "amq.direct"][..]);
    (0..14, name(), name(), any::<[bool; 2]>()).prop_map(|(kind, name, other, [flag, second])| {
        let binding = NamedBinding {
            to_topic: flag,
            ..NamedBinding::of_queue(name, other, ["", "k"][usize::from(second)])
        };
        let (topic, queue, settings) = (name.to_owned(), other.to_owned(), Settings::default());
        CatalogCommand::Topology(match kind {
            0 => return CatalogCommand::CreateTopic { name: topic, alternate: None },
            1 => return delete_queue(name),
            2 if flag => return CatalogCommand::Bind { topic, queue, filter: Vec::new() },
            2 => return CatalogCommand::Unbind { topic, queue, filter: Vec::new() },
            3 if flag => return CatalogCommand::DeleteTopic { name: topic },
            3 => remove(name, second),
            4 if flag => set_policy("default", name, queue.into()),
            4 => TopologyCommand::DeletePolicy { namespace: "default".to_owned(), name: topic },
            5 | 6 => TopologyCommand::DeclareQueue { name: queue, settings, shard_count: 1, owner: None },
            7 | 8 => {
                let declaration = TopicDeclaration { auto_delete: flag, ..FANOUT };
                TopologyCommand::DeclareTopic { name: topic, declaration }
            }
            9 => TopologyCommand::RemoveBinding(binding),
            _ => TopologyCommand::DeclareBinding(binding),
        })
    })
}

proptest! {
    #[test]
    fn a_catalog_continues_from_its_checkpoints_as_if_it_had_not_stopped(
        steps in vec((command(), 0..6), 0..60),
    ) {
        let (mut steady, mut restarted) = (Catalog::with_queues(&[]), Catalog::with_queues(&[]));
        let mut saved = BTreeMap::new();
        for (command, stops) in steps {
            let (revision, before) = (steady.revision(), steady.all_records());
            prop_assert_eq!(steady.run(command.clone()), restarted.run(command));
            prop_assert_eq!(steady.revision() == revision, steady.all_records() == before);
            if stops == 0 {
                let changes = restarted.take_changed_records();
                prop_assert!(changes.is_sorted_by_key(|(key, _)| *key));
                saved.extend(changes);
                let records = saved.iter().rev().filter_map(|(key, record)| Some((*key, record.clone()?)));
                restarted = Catalog::from_records(records).unwrap();
            }
            prop_assert_eq!(steady.all_records(), restarted.all_records());
        }
        for (_, record) in steady.all_records() {
            let Record::Topology(TopologyRecord::Binding(binding)) = record else { continue };
            let leads_somewhere = match binding.destination {
                Destination::Queue(queue) => steady.queue_name(queue).is_some(),
                Destination::Topic(topic) => steady.topic_by_id(topic).is_some(),
            };
            prop_assert!(leads_somewhere && steady.topic_by_id(binding.source).is_some(), "{:?}", binding);
        }
    }
}
