//! Tests that one queue is restored into a catalog that is in use, and that nothing else changes.

use skein_proto::{names, partitions};

use super::{
    catalog::{create, described, finish, restarted, step},
    *,
};
use crate::broker::{
    AccessCommand, Catalog, CatalogCommand, CatalogOutcome, NamedBinding, QueueDeclaration, QueueSelection,
    Quota, RestoreObstacle, RestoreStep, Routing, TopicDeclaration,
};

const WHOLE: RestoreOutcome = RestoreOutcome::Reached { next_piece: 1, is_whole: true };

/// Has the partitions of `p` in shards 1 to 3, and `jobs`, whose dead letters go to `dead`.
fn backed_up() -> Catalog {
    let mut source = Catalog::with_queues(&[]);
    source.run(create("p", Settings { partitions: 3, ..Settings::default() }));
    source.run(create("dead", Settings::default()));
    source.run(create("jobs", settings(1, Some("dead"))));
    source
}

fn select(queue: &str, name: &str) -> QueueSelection {
    let sections = (0..=3).map(ShardId::new).collect();
    QueueSelection { queue: queue.to_owned(), name: name.to_owned(), sections, shard_count: 3 }
}

/// Begins a restore, and sends the definitions unless it is refused or continued.
fn define(target: &mut Catalog, source: &Catalog, selection: QueueSelection) -> RestoreOutcome {
    let begun = step(target, "b", RestoreStep::BeginQueue(selection));
    if begun != RestoreOutcome::Changed {
        return begun;
    }
    let (id, items) = (target.restore_head().unwrap().backup.clone(), export(source.all_records()));
    step(
        target,
        &id,
        RestoreStep::Define(BackupPiece { source: ShardId::CATALOG, number: 0, is_last: true, items }),
    )
}

fn end(target: &mut Catalog) -> RestoreOutcome {
    let id = target.restore_head().map(|head| head.backup.clone()).unwrap_or_default();
    finish(target, &id, true)
}

/// Returns the notes.
fn restore(target: &mut Catalog, source: &Catalog, selection: QueueSelection) -> String {
    assert_eq!(define(target, source, selection), WHOLE);
    assert_eq!(end(target), RestoreOutcome::Changed);
    target.queue_restore().unwrap().notes.join("\n")
}

#[track_caller]
fn assert_refused(outcome: &RestoreOutcome, obstacle: RestoreObstacle, words: &str) {
    assert!(
        matches!(outcome, RestoreOutcome::Refused(it, why) if *it == obstacle && why.contains(words)),
        "{outcome:?}"
    );
}

#[test]
fn the_catalog_goes_on_while_a_queue_is_staged_in_available_shards() {
    let (source, mut target, mut store) = (backed_up(), Catalog::with_queues(&["p"]), BTreeMap::new());
    target.run(CatalogCommand::SetUnavailableShards([SOURCE].into()));
    let before = described(&target);
    assert_eq!(define(&mut target, &source, select("p", "copy")), WHOLE);
    target = restarted(&mut target, &mut store);
    assert!(described(&target) == before && !target.is_restoring());
    target.run(create("new", Settings::default()));
    assert!((1..9).filter(|id| target.has_created(QueueId::new(*id))).eq([1, 5]));
    assert!(target.restored_queue_ids().eq((2..5).map(QueueId::new)));
    assert_eq!(define(&mut target, &source, select("p", "copy")), RestoreOutcome::Unchanged);
    assert_refused(
        &define(&mut target, &source, select("dead", "dead")),
        RestoreObstacle::OtherRestore,
        "--abort",
    );
    assert_eq!(
        finish(&mut target, "b", true),
        RestoreOutcome::OutOfOrder,
        "that is the id of a whole restore"
    );
    assert_eq!((end(&mut target), end(&mut target)), (RestoreOutcome::Changed, RestoreOutcome::Unchanged));
    target = restarted(&mut target, &mut store);
    let parts = (0..3).map(|number| target.queue(&partitions::name("copy", number)).unwrap());
    assert!(parts.map(|part| (part.queue.get(), part.shard.get())).eq([(2, 1), (3, 1), (4, 3)]));
    assert_eq!(
        (target.queues().count(), target.next_queue().get(), target.reserved_queues().count()),
        (5, 6, 0)
    );
    assert_eq!(
        target.run(CatalogCommand::AllocateProducerIds { count: 1 }),
        CatalogOutcome::ProducerIds { first: 1 }
    );
    target.run(CatalogCommand::DeleteQueue { name: "copy".to_owned(), queue: None });
    assert_eq!(restore(&mut target, &source, select("p", "copy")), "");
}

#[test]
fn an_abort_or_lost_entries_let_the_shards_close_what_was_staged() {
    for command in
        [CatalogCommand::SkipIds, CatalogCommand::Restore { backup: String::new(), step: RestoreStep::Abort }]
    {
        let (mut target, mut store) = (Catalog::with_queues(&[]), BTreeMap::new());
        assert_eq!(define(&mut target, &backed_up(), select("dead", "dead")), WHOLE);
        target = restarted(&mut target, &mut store);
        target.run(command.clone());
        target = restarted(&mut target, &mut store);
        assert!(target.has_created(QUEUE) && target.queue_restore().is_none());
        assert_eq!(target.next_queue().get() > 2, command == CatalogCommand::SkipIds);
        assert_eq!(end(&mut target), RestoreOutcome::OutOfOrder);
    }
}

#[test]
fn each_obstacle_is_named_and_leaves_nothing_behind() {
    let (source, mut target) = (backed_up(), Catalog::with_queues(&["taken", &partitions::name("q", 1)]));
    target.run(CatalogCommand::CreateTopic { name: "topic".to_owned(), alternate: None });
    let quota = Quota { queues: 2, ..Quota::default() };
    target.change_users([AccessCommand::CreateNamespace { name: "small".to_owned(), quota }]);
    for (selection, obstacle, words) in [
        (select("p", "taken"), RestoreObstacle::NameTaken, "--as"),
        (select("p", "topic"), RestoreObstacle::NameTaken, "--as"),
        (select("p", "q"), RestoreObstacle::NameTaken, "--as"),
        (select("typo", "a"), RestoreObstacle::NotInBackup, "no queue \"typo\""),
        (select(&names::qualify("small", "p"), "a"), RestoreObstacle::NotInBackup, "--namespace"),
        (select(&partitions::name("p", 0), "a"), RestoreObstacle::NotInBackup, "is a partition"),
        (
            QueueSelection { sections: [].into(), ..select("p", "a") },
            RestoreObstacle::NotInBackup,
            "lacks shard",
        ),
        (select("p", &names::qualify("gone", "p")), RestoreObstacle::NoNamespace, "gone"),
        (select("p", &names::qualify("small", "p")), RestoreObstacle::Quota, "0 of 2"),
        (select("jobs", "jobs"), RestoreObstacle::Settings, "\"dead\" is missing"),
        (select("jobs", "dead"), RestoreObstacle::Settings, "its own dead letters"),
    ] {
        assert_refused(&define(&mut target, &source, selection), obstacle, words);
        assert_eq!((target.restore_head(), target.next_queue().get()), (None, 3));
    }
    assert_eq!(define(&mut target, &source, select("p", "p")), WHOLE);
    target.run(create("p", Settings::default()));
    assert_refused(&end(&mut target), RestoreObstacle::NameTaken, "--as");
    assert_eq!(target.restore_head(), None);
    let partial = QueueSelection { sections: [SOURCE].into(), ..select("p", "other") };
    assert!(restore(&mut target, &source, partial).ends_with("lacks their shards: 0, 2"));
}

#[test]
fn a_restored_queue_does_not_expire_and_a_copy_is_neither_declared_nor_bound() {
    let (mut source, mut target) = (Catalog::with_queues(&[]), Catalog::with_queues(&[]));
    let declaration = Some(QueueDeclaration { auto_delete: true, ..QueueDeclaration::default() });
    let lasting = Settings { declaration, ..Settings::default() };
    source.declare_queue("q", Settings { expires_ms: Some(1), ..lasting.clone() });
    source.declare("gone", TopicDeclaration::plain(Routing::Fanout));
    source.connect(NamedBinding::of_queue("gone", "q", ""));
    source.connect(NamedBinding::of_queue("amq.direct", "q", "k"));
    let notes = restore(&mut target, &source, select("q", "copy"));
    assert!(notes.contains("no longer expires") && notes.ends_with(": \"amq.direct\", \"gone\""), "{notes}");
    assert!(*target.queue("copy").unwrap().settings == Settings::default() && !target.is_bound("copy"));
    let notes = restore(&mut target, &source, select("q", "q"));
    assert!(notes.contains("last consumer") && notes.ends_with(": \"gone\""), "{notes}");
    assert_eq!(*target.queue("q").unwrap().settings, lasting);
    assert!(target.has_binding(&NamedBinding::of_queue("amq.direct", "q", "k")));
    restarted(&mut target, &mut BTreeMap::new());
}

#[test]
fn the_next_restore_spares_a_queue_that_has_yet_to_open() {
    let (source, mut target) = (shard_with(3, 0), CheckpointedShard::default());
    apply_one(&mut target.shard, 1, 0, RAISE);
    for piece in pieces(SOURCE, &export(source.all_records()), 9) {
        stage(&mut target.shard, 2 + piece.number, 0, 1, &piece);
    }
    assert_eq!(stage(&mut target.shard, 4, 0, 2, &pieces(SOURCE, &[], 1)[0]), WHOLE);
    target.restart();
    target.shard.apply_entry(meta(5, 0), &openings(&source));
    assert_eq!(target.shard.queue(QUEUE).map(Queue::message_count), Some(3));
}
