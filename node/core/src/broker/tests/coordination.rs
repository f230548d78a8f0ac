//! The Kafka groups that a shard stores, and the ids of producers.

use bytes::Bytes;

use super::*;
use crate::broker::{
    COMMITTED_OFFSETS_MAX, COORDINATED_BYTES_MAX, COORDINATED_GROUPS_MAX, Catalog, CatalogCommand,
    CatalogOutcome, CommittedOffset, Coordination,
};

fn store(group: &str, state: impl Into<Bytes>) -> Coordination {
    Coordination::Store { group: group.into(), state: state.into() }
}

fn commit(group: &str, queues: impl IntoIterator<Item = u64>, metadata: Option<&str>) -> Coordination {
    let offset =
        CommittedOffset { offset: 5, leader_epoch: -1, metadata: metadata.map(Into::into), at_ms: 0 };
    let offsets = queues.into_iter().map(|queue| (QueueId::new(queue), offset.clone())).collect();
    Coordination::Commit { group: group.into(), offsets }
}

fn delete_offset(group: &str, queue: u64) -> Coordination {
    Coordination::DeleteOffsets { group: group.into(), queues: vec![QueueId::new(queue)] }
}

fn delete(group: &str) -> Coordination {
    Coordination::DeleteGroup { group: group.into() }
}

fn apply(shard: &mut Shard, change: Coordination) -> Outcome {
    apply_one(shard, 1, 0, Command::Coordinate { term: 1, change })
}

#[test]
fn groups_and_offsets_are_bounded_and_deleting_makes_room() {
    let mut shard = Shard::new();
    for number in 0..COORDINATED_GROUPS_MAX {
        assert_eq!(apply(&mut shard, store(&number.to_string(), "")), Outcome::Coordinated);
    }
    assert_eq!(apply(&mut shard, commit("new", [1], None)), Outcome::TooManyGroups);
    assert_eq!(apply(&mut shard, delete("1")), Outcome::Coordinated);
    let most = COMMITTED_OFFSETS_MAX as u64;
    assert_eq!(apply(&mut shard, commit("new", 1..most, None)), Outcome::Coordinated);
    assert_eq!(apply(&mut shard, commit("0", [1, 2], None)), Outcome::TooManyGroups);
    assert!(shard.coordinated_group("0").unwrap().offsets().is_empty());
    assert_eq!(apply(&mut shard, commit("0", [1, 1], None)), Outcome::Coordinated);
    assert_eq!(apply(&mut shard, commit("new", [1], None)), Outcome::Coordinated);
    assert_eq!(apply(&mut shard, commit("0", [2], None)), Outcome::TooManyGroups);
    apply(&mut shard, delete_offset("new", 1));
    assert_eq!(apply(&mut shard, commit("0", [2], None)), Outcome::Coordinated);
}

#[test]
fn names_states_and_metadata_count_as_bytes_also_after_a_restart() {
    let mut core = CheckpointedShard::default();
    assert_eq!(apply(&mut core.shard, store("a", vec![0; COORDINATED_BYTES_MAX - 6])), Outcome::Coordinated);
    assert_eq!(apply(&mut core.shard, commit("b", [1], Some("four"))), Outcome::Coordinated);
    core.restart();
    let shard = &mut core.shard;
    for refused in [store("c", ""), store("b", "1"), commit("b", [1], Some("five!"))] {
        assert_eq!(apply(shard, refused), Outcome::TooManyGroups);
    }
    assert!(shard.coordinated_group("c").is_none());
    for accepted in [commit("b", [1], Some("two")), store("b", "1"), delete("b"), store("c", "four")] {
        assert_eq!(apply(shard, accepted), Outcome::Coordinated);
    }
}

#[test]
fn producer_ids_rise_across_restarts() {
    let mut catalog = Catalog::new();
    assert_eq!(catalog.all_records().len(), 1);
    for first in [1, 1_001, 2_001] {
        let outcomes =
            catalog.apply_entry(meta(first, 0), &[CatalogCommand::AllocateProducerIds { count: 1_000 }]);
        assert_eq!(outcomes, [CatalogOutcome::ProducerIds { first }]);
        let saved: Vec<_> =
            catalog.take_changed_records().into_iter().map(|(key, record)| (key, record.unwrap())).collect();
        assert_eq!(saved, catalog.all_records());
        catalog = Catalog::from_records(saved.into_iter()).unwrap();
    }
}

fn coordination() -> impl Strategy<Value = Coordination> {
    let metadata = prop::option::of("[xy]{0,2}");
    prop_oneof![
        1 => Just(Coordination::Fence),
        3 => ("[abc]", "[xy]{0,2}").prop_map(|(group, state)| store(&group, state)),
        4 => ("[abc]", vec(1..5_u64, 0..4), metadata)
            .prop_map(|(group, queues, metadata)| commit(&group, queues, metadata.as_deref())),
        2 => ("[abc]", 1..5_u64).prop_map(|(group, queue)| delete_offset(&group, queue)),
        1 => "[abc]".prop_map(|group| delete(&group)),
    ]
}

/// The state, its time and the offsets of each group.
type Groups = BTreeMap<String, (Bytes, u64, BTreeMap<QueueId, CommittedOffset>)>;

fn apply_plainly(groups: &mut Groups, change: Coordination, at_ms: u64) {
    let new = (Bytes::new(), at_ms, BTreeMap::new());
    match change {
        Coordination::Fence => {}
        Coordination::Store { group, state } => {
            let known = groups.entry(group).or_insert(new);
            (known.0, known.1) = (state, at_ms);
        }
        Coordination::Commit { group, offsets } => {
            let offsets =
                offsets.into_iter().map(|(queue, offset)| (queue, CommittedOffset { at_ms, ..offset }));
            groups.entry(group).or_insert(new).2.extend(offsets);
        }
        Coordination::DeleteOffsets { group, queues } => {
            groups.entry(group).and_modify(|known| known.2.retain(|queue, _| !queues.contains(queue)));
        }
        Coordination::DeleteGroup { group } => {
            groups.remove(&group);
        }
    }
}

proptest! {
    #[test]
    fn groups_match_a_plain_model_through_restarts(steps in vec((0..12_u64, coordination(), 0..4_u8), 1..40)) {
        let (mut steady, mut restarted) = (Shard::new(), CheckpointedShard::default());
        let (mut model, mut highest_term) = (Groups::new(), 0);
        for (index, (term, change, after)) in (1..).zip(steps) {
            let term = index / 4 + u64::from(term > 0);
            let command = Command::Coordinate { term, change: change.clone() };
            let expected = if term < highest_term { Outcome::CoordinatorFenced } else { Outcome::Coordinated };
            prop_assert_eq!(&apply_one(&mut steady, index, index, command.clone()), &expected);
            prop_assert_eq!(&apply_one(&mut restarted.shard, index, index, command), &expected);
            if term >= highest_term {
                highest_term = term;
                apply_plainly(&mut model, change, index);
            }
            match after {
                0 => restarted.checkpoint(),
                1 => restarted.restart(),
                _ => {}
            }
            prop_assert_eq!(dump(&steady), dump(&restarted.shard));
            let groups = restarted.shard.coordinated_groups().map(|group| {
                (group.name().to_owned(), (group.state().clone(), group.stored_at_ms(), group.offsets().clone()))
            });
            prop_assert_eq!(&groups.collect::<Groups>(), &model);
        }
    }
}
