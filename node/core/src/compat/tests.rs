//! Tests that released programs see the values that the live model has moved where they were.

use std::fmt::Debug;

use skein_proto::ids::{NodeId, Offset, QueueId, ShardId};

use super::*;
use crate::{
    broker::{
        self as live, Catalog, Decision, EntryMeta, Layout, Quota, ReturnKind, Settings, Shard,
        TransactionCommand, TransactionId, TransactionKey, TransactionOutcome,
    },
    offsets::OffsetRange,
};

const ENTRY: EntryMeta = EntryMeta { index: 1, leader_time_ms: 1, replicated_index: 0 };

#[track_caller]
fn assert_pair<Released, Live>(released: Released, live: Live)
where
    Released: Convert<Live, Frozen> + Clone + PartialEq + Debug,
    Live: Convert<Released, Frozen> + PartialEq + Debug,
{
    assert_eq!(thaw::<Live>(released.clone()), live);
    assert_eq!(freeze(live), Some(released));
}

#[test]
fn a_step_of_a_transaction_is_a_coordination_and_its_outcome_that_of_a_restore() {
    let id = TransactionId { home: ShardId::new(1), serial: 1 };
    let step = Box::new(TransactionCommand::Resolve { id, decision: Decision { is_commit: false, at: 1 } });
    let command = Command::Coordinate { term: 0, change: Coordination::Transaction(step.clone()) };
    assert_pair(command.clone(), live::Command::Transaction(step));
    let done = Outcome::Restore(RestoreOutcome::Transaction(TransactionOutcome::Done));
    assert_eq!(Shard::new().apply(ENTRY, &[command]), [done]);
}

#[test]
fn the_layout_is_a_change_of_access() {
    let command = CatalogCommand::Access(AccessCommand::SetLayout(Layout::default()));
    assert_pair(command.clone(), live::CatalogCommand::SetLayout(Layout::default()));
    assert_eq!(Catalog::new().apply(ENTRY, &[command]), [CatalogOutcome::Access(AccessOutcome::Unchanged)]);
    assert_eq!(freeze(live::CatalogOutcome::LayoutSet), Some(CatalogOutcome::Access(AccessOutcome::Changed)));
    assert_pair(
        Record::Access(AccessRecord::Layout(Layout::default())),
        live::Record::Layout(Layout::default()),
    );
}

#[test]
fn keys_have_their_released_variants_and_order() {
    let node = NodeId::new(2);
    let keys = [
        (RecordKey::Access(AccessKey::DecoySecret), live::RecordKey::Access(live::AccessKey::DecoySecret)),
        (RecordKey::Access(AccessKey::Invitation(node)), live::RecordKey::Invitation { node }),
        (RecordKey::Access(AccessKey::Layout), live::RecordKey::Layout),
        (RecordKey::Access(AccessKey::Acl(1)), live::RecordKey::Access(live::AccessKey::Acl(1))),
        (RecordKey::Kafka(KafkaKey::Transaction(TransactionKey::Clock)), TransactionKey::Clock.into()),
        (RecordKey::Restore(RestoreKey::Head), live::RecordKey::Restore(live::RestoreKey::Head)),
    ];
    assert!(keys.is_sorted_by(|before, after| before.0 < after.0 && before.1 < after.1));
    for (released, live) in keys {
        assert_pair(released, live);
    }
}

#[test]
fn returns_and_namespaces_have_their_released_forms() {
    let (range, attempt) = (OffsetRange::new(Offset::ZERO, 1), 2);
    for (not_before_ms, rejected, kind) in [
        (7, false, ReturnKind::Redeliver { not_before_ms: 7 }),
        (0, true, ReturnKind::Rejected),
        (u64::MAX, true, ReturnKind::Exhausted),
    ] {
        assert_pair(
            Return { range, attempt, not_before_ms, rejected },
            live::Return { range, attempt, kind },
        );
    }
    let (name, quota) = (String::from, Quota::default());
    let live =
        |defaults_to_quorum| live::AccessRecord::Namespace { name: name("a"), quota, defaults_to_quorum };
    assert_pair(AccessRecord::Namespace { name: name("a"), quota }, live(false));
    assert_pair(AccessRecord::QuorumNamespace { name: name("a"), quota }, live(true));
}

#[test]
fn a_shard_is_restored_from_its_released_records() {
    let (mut shard, queue) = (Shard::new(), QueueId::new(1));
    let open = Command::OpenQueue { queue, name: "a".to_owned(), settings: Settings::default(), revision: 1 };
    assert_eq!(shard.apply(ENTRY, &[open]), [Outcome::Opened]);
    let changes = shard.take_changes().into_iter().map(|(key, record)| (key, record.unwrap()));
    assert!(Shard::restore(changes).unwrap().records().eq(shard.records()));
    let misplaced = Catalog::restore(shard.records()).unwrap_err();
    assert_eq!(misplaced, RestoreError::Misplaced(RecordKey::Shard));
    assert_eq!(misplaced.to_string(), "record Shard does not belong here");
}
