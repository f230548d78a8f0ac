//! Tests that a catalog which is backed up and restored has the same definitions, and behaves the same.

use bytes::Bytes;
use skein_proto::ids::{NodeId, UserId};

use super::{super::access::any_command, *};
use crate::broker::{
    AccessCommand, ApiToken, Catalog, CatalogCommand, CatalogOutcome, ConnectionId, Destination,
    NamedBinding, PasswordVerifier, Policy, QueueDeclaration, Quota, RestoreStep, Role, Routing, SecretBytes,
    TopicDeclaration, TopologyCommand, TopologyRecord, restored_shard,
};

pub(super) fn step(catalog: &mut Catalog, backup: &str, step: RestoreStep) -> RestoreOutcome {
    match catalog.run(CatalogCommand::Restore { backup: backup.to_owned(), step }) {
        CatalogOutcome::Restore(outcome) => outcome,
        other => panic!("came out as {other:?}"),
    }
}

/// Finishes the attempt that the catalog has.
pub(super) fn finish(catalog: &mut Catalog, backup: &str, is_logged_in: bool) -> RestoreOutcome {
    let attempt = catalog.restore_head().map_or(0, |head| head.attempt);
    step(catalog, backup, RestoreStep::Finish { attempt, shard_count: 2, is_logged_in })
}

/// Begins a restore, and returns the outcome of the definitions.
fn define(target: &mut Catalog, backup: &str, items: Vec<BackupItem>) -> RestoreOutcome {
    assert_eq!(step(target, backup, RestoreStep::Begin), RestoreOutcome::Changed);
    let piece = BackupPiece { source: ShardId::CATALOG, number: 0, is_last: true, items };
    step(target, backup, RestoreStep::Define(piece))
}

fn restore(target: &mut Catalog, source: &Catalog, is_logged_in: bool) {
    let whole = RestoreOutcome::Reached { next_piece: 1, is_whole: true };
    assert_eq!(define(target, "b", export(source.all_records())), whole);
    assert_eq!(finish(target, "b", is_logged_in), RestoreOutcome::Changed);
}

pub(super) fn create(name: &str, settings: Settings) -> CatalogCommand {
    CatalogCommand::CreateQueue { name: name.to_owned(), settings, shard_count: 3, colocated_with: None }
}

/// Describes a catalog by names, without ids, shards and revisions.
pub(super) fn described(catalog: &Catalog) -> Vec<String> {
    let topic_name = |id| catalog.topic_by_id(id).map(|topic| topic.name.as_str());
    let mut lines: Vec<_> = catalog.access().users().map(|user| format!("{user:?}")).collect();
    for namespace in catalog.access().namespaces() {
        let policies: Vec<_> = catalog.policies(&namespace.name).collect();
        let count = catalog.queue_count_in(&namespace.name);
        lines.push(format!("{:?}", (&namespace.name, namespace.quota, count, policies)));
    }
    for (name, queue) in catalog.queues() {
        let (owner, is_needed) = (catalog.owner_of(queue.queue), catalog.is_needed(name));
        lines.push(format!("{:?}", (name, &queue.settings, queue.partitions_before, owner, is_needed)));
    }
    for topic in catalog.topics_after("") {
        let bound: Vec<_> =
            topic.bindings.iter().map(|it| (catalog.queue_name(it.queue), &it.filter)).collect();
        let alternate = topic.alternate.map(|queue| catalog.queue_name(queue));
        let declared = (catalog.is_declared_topic(topic.id), catalog.declaration_of(topic));
        lines.push(format!(
            "{:?}",
            (&topic.name, bound, alternate, declared, catalog.means_topic(&topic.name))
        ));
    }
    for (_, record) in catalog.all_records() {
        let Record::Topology(TopologyRecord::Binding(binding)) = record else { continue };
        let destination = match binding.destination {
            Destination::Queue(queue) => (catalog.queue_name(queue), None),
            Destination::Topic(topic) => (None, topic_name(topic)),
        };
        lines.push(format!("{:?}", (topic_name(binding.source), destination, binding.key)));
    }
    lines.push(catalog.access().is_authentication_required().to_string());
    lines
}

fn declaration() -> impl Strategy<Value = CatalogCommand> {
    let name = || prop::sample::select(&["a", "b", "x", "amq.direct"][..]);
    (0..10_u8, name(), name(), any::<bool>()).prop_map(|(kind, name, other, flag)| {
        let (topic, queue) = (name.to_owned(), other.to_owned());
        CatalogCommand::Topology(match kind {
            0 => return CatalogCommand::CreateTopic { name: topic, alternate: flag.then_some(queue) },
            1 => return CatalogCommand::Bind { topic, queue, filter: vec![flag.into()] },
            2 => return CatalogCommand::DeleteQueue { name: queue, queue: None },
            3 => return create(name, settings(1, flag.then_some(other))),
            4 => TopologyCommand::DeclareQueue {
                name: queue,
                settings: settings(2, None),
                shard_count: 3,
                owner: None,
            },
            5 => {
                let declaration =
                    TopicDeclaration { auto_delete: flag, ..TopicDeclaration::plain(Routing::Fanout) };
                TopologyCommand::DeclareTopic { name: topic, declaration }
            }
            6 => {
                let (apply_to, definition) = ("all".to_owned(), Bytes::new());
                let policy = Policy { name: topic, pattern: queue, apply_to, priority: 0, definition };
                TopologyCommand::SetPolicy { namespace: "default".to_owned(), policy }
            }
            7 => TopologyCommand::RemoveBinding(NamedBinding {
                to_topic: flag,
                ..NamedBinding::of_queue(name, other, "k")
            }),
            _ => TopologyCommand::DeclareBinding(NamedBinding {
                to_topic: flag,
                ..NamedBinding::of_queue(name, other, "k")
            }),
        })
    })
}

/// Takes the changes into the store, and returns the catalog that this holds.
pub(super) fn restarted(catalog: &mut Catalog, store: &mut BTreeMap<RecordKey, Option<Record>>) -> Catalog {
    store.extend(catalog.take_changed_records());
    let loaded =
        Catalog::from_records(store.iter().filter_map(|(key, record)| Some((*key, record.clone()?))));
    let loaded = loaded.expect("a checkpoint can be restored");
    assert_eq!(loaded.all_records(), catalog.all_records());
    loaded
}

proptest! {
    #[test]
    fn a_restored_catalog_behaves_like_the_one_that_was_backed_up(
        before in vec(prop_oneof![any_command(), declaration()], 0..60),
        after in vec(declaration(), 0..20),
        piece_size in 1..9_usize,
    ) {
        let mut source = Catalog::with_queues(&[]);
        before.into_iter().for_each(|command| drop(source.run(command)));
        // It has used an id, so all ids differ.
        let (mut target, mut store) = (Catalog::with_queues(&["gone"]), BTreeMap::new());
        target.run(CatalogCommand::DeleteQueue { name: "gone".to_owned(), queue: None });
        let empty = described(&target);
        prop_assert_eq!(step(&mut target, "b", RestoreStep::Begin), RestoreOutcome::Changed);
        for piece in pieces(ShardId::CATALOG, &export(source.all_records()), piece_size) {
            prop_assert_eq!(finish(&mut target, "b", true), RestoreOutcome::OutOfOrder);
            for _ in 0..2 {
                prop_assert_eq!(step(&mut target, "b", RestoreStep::Define(piece.clone())), reached(&piece));
            }
            target = restarted(&mut target, &mut store);
            prop_assert_eq!(step(&mut target, "b", RestoreStep::Begin), RestoreOutcome::Unchanged);
            prop_assert_eq!(&described(&target), &empty);
        }
        let staged: Vec<_> = source.queues().map(|(_, queue)| target.restored_queue(queue.queue)).collect();
        prop_assert_eq!(finish(&mut target, "b", true), RestoreOutcome::Changed);
        prop_assert_eq!(finish(&mut target, "b", true), RestoreOutcome::Unchanged);
        target = restarted(&mut target, &mut store);
        prop_assert_eq!(described(&target), described(&source));
        for ((_, queue), staged) in target.queues().zip(staged) {
            let placed = staged.map(|(id, source)| (id, restored_shard(source, 2)));
            prop_assert_eq!(Some((queue.queue, queue.shard)), placed);
            prop_assert!(QUEUE < queue.queue && queue.queue < target.next_queue());
        }
        for command in after {
            source.run(command.clone());
            target.run(command);
            prop_assert_eq!(described(&target), described(&source));
        }
    }
}

#[test]
fn only_an_empty_cluster_takes_a_restore_and_it_stays_empty_until_that_ends() {
    let mut source = Catalog::with_queues(&["a", "b"]);
    let before = source.all_records();
    assert_eq!(step(&mut source, "b", RestoreStep::Begin), RestoreOutcome::NotEmpty);
    assert_eq!(source.all_records(), before);

    let mut target = Catalog::with_queues(&[]);
    define(&mut target, "first", export(before));
    let refused = CatalogOutcome::Restore(RestoreOutcome::InProgress);
    assert_eq!(target.run(create("c", Settings::default())), refused);
    assert_eq!(target.next_queue(), QUEUE, "shards would close the staged queues");
    assert_eq!(finish(&mut target, "other", true), RestoreOutcome::OutOfOrder);
    assert_eq!(step(&mut target, "", RestoreStep::Abort), RestoreOutcome::Changed);
    assert_eq!(finish(&mut target, "first", true), RestoreOutcome::OutOfOrder);
    let created = target.run(create("c", Settings::default()));
    assert_eq!(created, CatalogOutcome::Created { queue: QueueId::new(3), shard: ShardId::new(1) });
}

#[test]
fn the_last_step_of_a_discarded_attempt_does_not_finish_the_next_one() {
    let (items, mut target) = (export(Catalog::with_queues(&["a"]).all_records()), Catalog::with_queues(&[]));
    define(&mut target, "b", items.clone());
    let attempt = target.restore_head().unwrap().attempt;
    assert!(target.restored_queue_ids().eq([QUEUE]));
    assert_eq!(step(&mut target, "", RestoreStep::Abort), RestoreOutcome::Changed);
    define(&mut target, "b", items);
    assert!(target.restored_queue_ids().eq([QueueId::new(2)]));
    let late = RestoreStep::Finish { attempt, shard_count: 2, is_logged_in: true };
    assert_eq!(step(&mut target, "b", late), RestoreOutcome::OutOfOrder);
    assert!(target.queue("a").is_none());
    assert_eq!(finish(&mut target, "b", true), RestoreOutcome::Changed);
}

#[test]
fn definitions_that_no_catalog_could_have_are_refused() {
    let mut source = Catalog::with_queues(&["a"]);
    source.run(create("b", settings(1, Some("a"))));
    source.run(create("p", Settings { partitions: 2, ..Settings::default() }));
    let refusal = |change: fn(&mut Vec<(RecordKey, Record)>)| {
        // The head is followed by the queues.
        let mut records = source.all_records();
        change(&mut records);
        match define(&mut Catalog::new(), "b", export(records)) {
            RestoreOutcome::Invalid(what) => what,
            other => panic!("came out as {other:?}"),
        }
    };
    assert_eq!(refusal(|records| drop(records.remove(1))), "queue \"b\": its dead-letter queue is missing");
    assert!(refusal(|records| drop(records.remove(4))).ends_with("its partitions do not agree"));
    assert_eq!(refusal(|records| records.swap(1, 2)), "its definitions are not in order");
    let cycle = refusal(|records| {
        if let Record::CatalogQueue(queue) = &mut records[1].1 {
            queue.settings.dead_letter_queue = Some("b".to_owned());
        }
    });
    assert_eq!(cycle, "queue \"a\": its dead-letter queues form a cycle");
}

#[test]
fn exclusive_queues_stay_behind_and_no_producer_id_is_given_out_again() {
    let mut source = Catalog::with_queues(&["kept"]);
    let exclusive_to = Some(ConnectionId { node: NodeId::new(1), boot: 1, number: 1 });
    let declaration = Some(QueueDeclaration { exclusive_to, ..QueueDeclaration::default() });
    source.declare_queue("mine", Settings { declaration, ..Settings::default() });
    source.connect(NamedBinding::of_queue("amq.direct", "mine", "k"));
    source.run(CatalogCommand::AllocateProducerIds { count: 1_000 });
    let mut target = Catalog::with_queues(&[]);
    restore(&mut target, &source, false);
    assert!(target.queues().map(|(name, _)| name).eq(["kept"]));
    assert!(target.declared_bindings(target.topic("amq.direct").unwrap().id).is_none());
    let allocated = target.run(CatalogCommand::AllocateProducerIds { count: 1 });
    assert_eq!(allocated, CatalogOutcome::ProducerIds { first: (1 << 32) + 1_001 });
}

#[test]
fn the_restoring_user_is_not_locked_out() {
    let password = |byte| Some(PasswordVerifier::imported(vec![byte], vec![byte]));
    let with_users = |users: &[(&str, Role)], byte| {
        let mut catalog = Catalog::new();
        for (id, &(name, role)) in (1..).zip(users) {
            let (name, password, quota) = (name.to_owned(), password(byte), Quota::default());
            catalog.run(CatalogCommand::Access(AccessCommand::CreateUser { name, role, password, quota }));
            let token = ApiToken { digest: SecretBytes(vec![byte]), created_at_ms: 0, expires_at_ms: None };
            let (user, name) = (UserId::new(id), format!("token {byte}"));
            catalog.run(CatalogCommand::Access(AccessCommand::CreateToken { user, name, token }));
        }
        catalog
    };
    let mut source = with_users(&[("root", Role::None), ("ann", Role::Admin), ("bob", Role::None)], 1);
    source.run(CatalogCommand::Access(AccessCommand::RequireAuthentication { is_required: true }));

    let mut target = with_users(&[("root", Role::Admin), ("ops", Role::Monitor)], 2);
    restore(&mut target, &source, true);
    let users = target.access().users();
    let users: Vec<_> = users.map(|user| (user.name.as_str(), user.id.get(), user.tokens.len())).collect();
    assert_eq!(users, [("ann", 4, 0), ("bob", 3, 1), ("ops", 2, 1), ("root", 1, 2)]);
    let root = target.access().user("root").unwrap();
    assert_eq!((root.role, &root.password), (Role::Admin, &password(2)));
    assert_eq!(target.restore_head().unwrap().users_without_tokens, ["ann"]);
    assert!(target.access().is_authentication_required());

    let mut open = Catalog::new();
    restore(&mut open, &source, false);
    assert!(!open.access().is_authentication_required() && open.restore_head().unwrap().is_left_open);
}
