//! Redriven messages: which may be moved, what removing them frees, and which groups get them.

use skein_proto::names::{DEFAULT_GROUP, REDRIVE_GROUP};

use super::*;
use crate::broker::{Compaction, FittedPublish, Overflow, Queue, QueueChange};

const QUEUE: QueueId = QueueId::new(1);

/// A shard with one queue, which is restored from its checkpoint after each command.
struct Core(CheckpointedShard, u64);

impl Core {
    /// The queue has three blocks of three messages.
    fn new(settings: Settings, groups: &[&str]) -> Self {
        let mut core = Self(CheckpointedShard::default(), 0);
        core.apply(Command::OpenQueue { queue: QUEUE, name: "a".into(), settings, revision: 1 });
        groups.iter().for_each(|name| core.create_group(name));
        let block = BlockSpan { position: 1, length: 30 };
        for _ in 0..3 {
            core.apply(Command::Publish {
                queue: QUEUE,
                producer: None,
                count: 3,
                block,
                runs: Vec::new(),
                partitions: 0,
            });
        }
        core
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.1 += 1;
        let outcome = apply_one(&mut self.0.shard, self.1, 100, command);
        self.0.restart();
        outcome
    }

    fn create_group(&mut self, name: &str) {
        self.apply(Command::CreateGroup {
            queue: QUEUE,
            name: name.into(),
            start: Position::First,
            filter: Vec::new(),
        });
    }

    fn mark(&mut self, first: u64, count: u64) {
        self.apply(Command::Change {
            queue: QUEUE,
            change: QueueChange::Redriven { ranges: vec![range_of(first, count)] },
        });
    }

    fn publish_to(&mut self, group: &str) -> Outcome {
        let message =
            MessageMeta { place: 0, length: 10, properties: Properties::default(), delay_ms: 0, id: None };
        let publish = FittedPublish {
            producer: None,
            block: BlockSpan { position: 1, length: 10 },
            messages: vec![message],
            routed: None,
            partitions: 0,
            partial: false,
            body_lengths: Vec::new(),
        };
        self.apply(Command::Change {
            queue: QUEUE,
            change: QueueChange::PublishToGroup { publish, group: group.into() },
        })
    }

    fn queue(&self) -> &Queue {
        self.0.shard.queue(QUEUE).unwrap()
    }

    fn redrivable(&self) -> Vec<OffsetRange> {
        self.queue().redrivable_in(range_of(0, u64::MAX)).iter().collect()
    }

    fn unacked(&self) -> Vec<u64> {
        self.queue().groups().map(|group| group.unacked_count(self.queue().next_offset())).collect()
    }
}

#[test]
fn a_queue_without_groups_frees_what_is_redriven_and_keeps_it_from_later_groups() {
    let mut core = Core::new(Settings::default(), &[]);
    core.mark(2, 5);
    assert_eq!((core.redrivable(), core.queue().listed_count()), (vec![range_of(0, 2), range_of(7, 2)], 4));
    assert_eq!(core.queue().next_listed(Offset::new(2)), Some(range_of(7, 2)));
    core.mark(0, 2);
    core.mark(8, u64::MAX);
    assert_eq!((core.queue().first_offset(), core.redrivable()), (Offset::new(7), vec![range_of(7, 1)]));
    core.create_group("later");
    assert_eq!(core.unacked(), [1]);
}

#[test]
fn a_watching_group_keeps_a_redriven_message_unless_it_could_dead_letter_it() {
    for (dead_letter_queue, unacked) in [(None, [5, 9]), (Some("dead"), [5, 5])] {
        let mut core = Core::new(settings(20, dead_letter_queue), &[DEFAULT_GROUP, "audit"]);
        core.mark(1, 4);
        assert_eq!(
            (core.unacked(), core.redrivable()),
            (unacked.to_vec(), vec![range_of(0, 1), range_of(5, 4)])
        );
    }
}

#[test]
fn a_message_for_one_group_does_not_look_moved_to_the_legacy_group() {
    let mut core = Core::new(Settings::default(), &["charge", "receipt", REDRIVE_GROUP]);
    assert_eq!(
        [core.publish_to("gone"), core.publish_to(REDRIVE_GROUP)],
        [Outcome::GroupNotFound, Outcome::GroupNotFound]
    );
    core.publish_to("receipt");
    assert_eq!(core.unacked(), [9, 10, 10]);
    assert!(core.queue().legacy_moves().is_empty());
}

#[test]
fn a_legacy_group_that_was_moved_proves_nothing() {
    let mut core = Core::new(Settings::default(), &[REDRIVE_GROUP, DEFAULT_GROUP]);
    let group = GroupId::new(1);
    core.apply(acks_of(QUEUE, group, vec![range_of(1, 1)]));
    assert_eq!(core.queue().legacy_moves().len(), 1);
    core.apply(Command::SeekGroup { queue: QUEUE, group, to: Position::Next });
    assert_eq!((core.queue().legacy_moves().len(), core.redrivable()), (0, vec![range_of(0, 9)]));
}

#[test]
fn a_group_that_lags_in_a_compacted_queue_gets_the_message_that_replaces_what_it_lacks() {
    let compaction = Some(Compaction { tombstone_ms: 1, min_lag_ms: 0 });
    let settings = Settings { retention: Retention::Limits, compaction, ..Settings::default() };
    let mut core = Core::new(settings, &["current", "lagging", "receipt"]);
    core.apply(acks_of(QUEUE, GroupId::new(1), vec![range_of(0, 9)]));
    core.publish_to("receipt");
    assert_eq!(core.unacked(), [0, 10, 10]);
}

#[test]
fn what_the_default_group_has_handled_stays_although_the_legacy_group_keeps_it() {
    let mut core = Core::new(Settings::default(), &[DEFAULT_GROUP, REDRIVE_GROUP]);
    core.apply(acks_of(QUEUE, GroupId::new(1), vec![range_of(0, 2)]));
    assert_eq!(core.redrivable(), [range_of(2, 7)]);
}

#[test]
fn a_group_that_starts_after_what_the_legacy_group_keeps_loses_none_of_it() {
    let expiring = Settings { message_ttl_ms: Some(3_600_000), ..settings(20, Some("dead")) };
    let declared = Settings { declaration: Some(Default::default()), ..Settings::default() };
    for (settings, name) in
        [(Settings::default(), DEFAULT_GROUP), (declared, DEFAULT_GROUP), (expiring, "workers")]
    {
        let mut core = Core::new(settings, &[DEFAULT_GROUP, REDRIVE_GROUP]);
        core.apply(Command::DeleteGroup { queue: QUEUE, group: GroupId::new(1) });
        core.apply(Command::CreateGroup {
            queue: QUEUE,
            name: name.into(),
            start: Position::Next,
            filter: Vec::new(),
        });
        assert_eq!(core.redrivable(), [range_of(0, 9)], "{name}");
        assert!(core.queue().is_legacy_group_sole_keeper(), "{name}");
    }
}

#[test]
fn a_redriven_message_makes_room_although_its_block_is_kept() {
    let mut core = Core::new(Settings { max_messages: Some(9), ..Settings::default() }, &[]);
    core.mark(1, 1);
    for _ in 0..2 {
        core.publish_to("any");
        assert_eq!(core.queue().next_offset(), Offset::new(10));
    }
}

#[test]
fn a_redriven_message_pushes_out_no_other() {
    let settings = Settings { max_messages: Some(9), overflow: Overflow::DropOldest, ..Settings::default() };
    let mut core = Core::new(settings, &[]);
    core.mark(1, 1);
    core.mark(4, 1);
    for (first_offset, listed_count) in [(0, 8), (0, 9), (2, 9), (3, 9), (5, 9)] {
        core.publish_to("any");
        assert_eq!(
            (core.queue().first_offset().get(), core.queue().listed_count()),
            (first_offset, listed_count)
        );
    }
}

#[test]
fn only_messages_that_have_certainly_kept_their_numbers_keep_their_producers_in_a_new_epoch() {
    for is_prefix in [false, true] {
        let (mut core, group) = (Core::new(settings(20, Some("dead")), &["charge"]), GroupId::new(1));
        let returns = vec![Return { range: range_of(0, 2), attempt: 1, kind: ReturnKind::Rejected }];
        core.apply(Command::Settle {
            queue: QUEUE,
            group,
            acks: Vec::new(),
            returns,
            expired: Vec::new(),
            seek_count: 0,
        });
        let last_index = core.1;
        let producers = |core: &Core| {
            let epoch = core.0.shard.epoch();
            let of_letter = |sequence| epoch.dead_letter_producer(QUEUE, group, Sequence::new(sequence));
            let of_entry = |index| epoch.redrive_producer(ProducerId::mixed([1]), index);
            [of_letter(2), of_entry(last_index), of_letter(3), of_entry(last_index + 2)]
        };
        let before = producers(&core);
        core.apply(Command::BeginEpoch { epoch_min: 50, is_prefix, term: 1_000 });
        let kept: Vec<_> = producers(&core).into_iter().zip(before).map(|(new, old)| new == old).collect();
        assert_eq!(kept, [is_prefix, is_prefix, false, false]);
    }
}
