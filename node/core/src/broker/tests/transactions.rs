//! Transactions in a participant, among all other commands.

use std::collections::BTreeSet;

use skein_proto::{features::FeatureLevel, ids::ShardId};

use super::*;
use crate::{
    broker::{
        CommittedOffset, Compaction, Coordination, Decision, Event, HiddenBatch, ProducerEpoch, Queue,
        QueueChange, RecordsPublish, SHARD_TRANSACTIONS_MAX, Ticket, TransactionCommand, TransactionId,
        TransactionOutcome,
    },
    offsets::OffsetSet,
};

const QUEUE: QueueId = QueueId::new(1);
const GROUP: GroupId = GroupId::new(1);

/// Even serials are Kafka's.
fn ticket(serial: u64) -> Ticket {
    let producer = serial.is_multiple_of(2).then_some(ProducerEpoch { id: serial, epoch: 0 });
    Ticket { id: TransactionId { home: ShardId::new(1), serial }, open_at: serial, producer }
}

fn stage(serial: u64, command: Command) -> Command {
    TransactionCommand::Stage { ticket: ticket(serial), command }.into()
}

fn resolve(serial: u64, is_commit: bool) -> Command {
    TransactionCommand::Resolve { id: ticket(serial).id, decision: Decision { is_commit, at: serial + 1 } }
        .into()
}

fn message(id: u8) -> Command {
    let message = MessageMeta {
        place: 0,
        length: 10,
        properties: Properties::default(),
        delay_ms: 0,
        id: Some(IdHash([id; 16])),
    };
    let block = BlockSpan { position: 0, length: 10 };
    Command::PublishEach {
        queue: QUEUE,
        producer: None,
        block,
        messages: vec![message],
        routed: None,
        partitions: 0,
    }
}

fn ack(offset: u64) -> Command {
    acks_of(QUEUE, GROUP, vec![range_of(offset, 1)])
}

/// A shard with a queue and a group. It restarts before each command.
struct Fixture(CheckpointedShard, u64);

impl Fixture {
    fn new(settings: Settings) -> Self {
        let mut fixture = Self(CheckpointedShard::default(), 0);
        fixture.run([
            Command::RaiseFeatureLevel { level: FeatureLevel::TRANSACTIONS },
            Command::OpenQueue { queue: QUEUE, name: "a".into(), settings, revision: 0 },
            Command::CreateGroup {
                queue: QUEUE,
                name: "a".into(),
                start: Position::First,
                filter: Vec::new(),
            },
        ]);
        fixture
    }

    /// Returns the last outcome.
    fn run(&mut self, commands: impl IntoIterator<Item = Command>) -> Outcome {
        let apply = |command| {
            let before = dump(&self.0.shard);
            self.0.restart();
            assert_eq!(dump(&self.0.shard), before);
            self.0.shard.observe(true);
            self.1 += 1;
            apply_one(&mut self.0.shard, self.1, 20 * self.1, command)
        };
        commands.into_iter().map(apply).collect::<Vec<_>>().pop().unwrap()
    }

    fn queue(&self) -> &Queue {
        self.0.shard.queue(QUEUE).unwrap()
    }

    fn deliverable(&self) -> Vec<u64> {
        let stable = OffsetRange::between(Offset::ZERO, self.queue().stable_offset());
        self.queue()
            .group(GROUP)
            .unwrap()
            .open_in(stable)
            .flat_map(|range| range.first.get()..range.end().get())
            .collect()
    }
}

#[test]
fn later_messages_wait_and_only_kafka_keeps_aborted_ones_and_markers() {
    let mut fixture = Fixture::new(Settings::default());
    fixture.run([message(0), stage(1, message(1)), stage(2, message(2)), message(3), resolve(2, false)]);
    assert_eq!(fixture.deliverable(), [0]);
    fixture.run([resolve(1, true), resolve(1, true), stage(3, message(5)), resolve(3, false)]);
    assert_eq!((fixture.deliverable(), fixture.queue().stable_offset().get()), (vec![0, 1, 3], 6));
    let hidden: Vec<_> =
        fixture.queue().hidden_batches().unwrap().iter().map(|(at, batch)| (at.get(), *batch)).collect();
    assert!(matches!(
        hidden[..],
        [(2, HiddenBatch::Aborted(_)), (4, HiddenBatch::Marker { is_commit: false, .. })]
    ));
    assert_eq!(fixture.0.shard.live_parts(0..99).len(), 4);
    fixture.run([Command::PurgeQueue { queue: QUEUE }]);
    assert_eq!(fixture.0.shard.next_live_index(0), None);
}

#[test]
fn retention_leaves_a_reader_at_an_aborted_offset_in_range() {
    let (retention, overflow) = (Retention::Limits, Overflow::DropOldest);
    let mut fixture =
        Fixture::new(Settings { retention, overflow, max_messages: Some(1), ..Settings::default() });
    let block = BlockSpan { position: 0, length: 10 };
    let records = RecordsPublish { producer: None, count: 1, max_timestamp_ms: 0, block, messages: vec![] };
    let produce = Command::Change { queue: QUEUE, change: QueueChange::PublishRecords(records) };
    fixture.run([produce, stage(2, message(1)), resolve(2, false), message(3)]);
    assert_eq!([fixture.queue().log_start_offset(), fixture.queue().first_offset()].map(Offset::get), [1, 3]);
}

#[test]
fn ids_count_from_the_commit() {
    let mut fixture = Fixture::new(Settings { dedup_window_ms: Some(9_000), ..Settings::default() });
    fixture.run([1, 3, 5].map(|serial| stage(serial, message(7))));
    fixture.run([resolve(1, false), resolve(5, true), resolve(3, true), message(7)]);
    assert_eq!(fixture.deliverable(), [2]);
}

#[test]
fn undecided_messages_push_nothing_out_and_outlast_a_purge() {
    let limited = Settings { max_messages: Some(2), overflow: Overflow::DropOldest, ..Settings::default() };
    let mut fixture = Fixture::new(limited);
    fixture.run([message(0), message(1), stage(1, message(2)), stage(3, message(3)), resolve(1, false)]);
    assert_eq!(fixture.deliverable(), [0, 1]);
    fixture.run([resolve(3, true)]);
    assert_eq!(fixture.deliverable(), [1, 3]);
    fixture.run([stage(5, message(4)), message(5), Command::PurgeQueue { queue: QUEUE }, resolve(5, true)]);
    assert_eq!(fixture.deliverable(), [4]);
}

#[test]
fn one_transaction_acks_a_message_and_it_does_not_die_meanwhile() {
    for is_commit in [true, false] {
        let mut fixture = Fixture::new(settings(1, Some("dead")));
        assert_eq!(fixture.run([message(0), stage(1, ack(0))]), Outcome::Settled);
        assert_eq!(fixture.run([stage(3, ack(0))]), TransactionOutcome::AckHeld.into());
        let returns = vec![Return { range: range_of(0, 1), attempt: 1, kind: ReturnKind::AT_ONCE }];
        fixture.run([Command::Settle {
            queue: QUEUE,
            group: GROUP,
            acks: vec![],
            returns,
            expired: vec![],
            seek_count: 0,
        }]);
        assert!(!fixture.queue().has_dead_letters());
        assert_eq!(
            fixture.run([resolve(1, is_commit), stage(3, ack(0))]),
            TransactionOutcome::NotAckable.into()
        );
        assert_eq!(fixture.queue().has_dead_letters(), !is_commit);
    }
}

#[test]
fn the_offset_that_was_sent_last_wins() {
    let commit = |offset| {
        let offsets = vec![(QUEUE, CommittedOffset { offset, leader_epoch: -1, metadata: None, at_ms: 0 })];
        Command::Coordinate { term: 1, change: Coordination::Commit { group: "g".into(), offsets } }
    };
    let next_epoch = |serial, command| {
        let producer = Some(ProducerEpoch { id: serial - 1, epoch: 1 });
        TransactionCommand::Stage { ticket: Ticket { producer, ..ticket(serial) }, command }.into()
    };
    let mut fixture = Fixture::new(Settings::default());
    for (commands, expected) in [
        (vec![commit(1), stage(2, commit(2))], (1, 1)),
        (vec![resolve(2, false)], (1, 0)),
        (vec![stage(4, commit(4)), stage(6, commit(6)), resolve(6, true), resolve(4, true)], (6, 0)),
        (vec![next_epoch(11, commit(7)), stage(10, commit(5)), resolve(10, true), resolve(11, true)], (7, 0)),
        (vec![stage(8, commit(8)), commit(3), resolve(8, true)], (3, 0)),
    ] {
        fixture.run(commands);
        let shard = &fixture.0.shard;
        let offset = shard.coordinated_group("g").unwrap().offsets()[&QUEUE].offset;
        assert_eq!((offset, shard.participant().unstable_offsets("g").len()), expected);
    }
}

#[test]
fn nothing_is_staged_after_its_transaction_however_late_or_beyond_the_limit() {
    let mut fixture = Fixture::new(Settings::default());
    assert_eq!(fixture.run([resolve(2, false), stage(2, message(0))]), TransactionOutcome::NotOpen.into());
    fixture
        .0
        .shard
        .apply_entry(meta(4, 0), &(3..2_000).map(|serial| resolve(serial, true)).collect::<Vec<_>>());
    assert_eq!(fixture.run([stage(2, message(0))]), TransactionOutcome::NotOpen.into());
    let renewed =
        TransactionCommand::Stage { ticket: Ticket { open_at: 2_000, ..ticket(1) }, command: message(0) };
    assert!(matches!(fixture.run([renewed.into()]), Outcome::Published { .. }));
    let many: Vec<_> =
        (3_000..).take(SHARD_TRANSACTIONS_MAX).map(|serial| stage(serial, message(0))).collect();
    assert_eq!(
        fixture.0.shard.apply_entry(meta(9, 0), &many).pop(),
        Some(TransactionOutcome::TooMany.into())
    );
    assert_eq!(fixture.queue().message_count(), SHARD_TRANSACTIONS_MAX as u64);
}

/// A command for one of three concurrent transactions, or for none.
#[derive(Debug, Clone)]
enum Action {
    Plain(Command),
    Stage(usize, Command),
    Resolve(usize, bool),
}

fn action() -> impl Strategy<Value = Action> {
    let change = range().prop_flat_map(|range| {
        prop::sample::select(vec![
            QueueChange::TrimBefore { offset: range.first },
            QueueChange::Compact { dead: vec![range], cleaned_below: range.end() },
            QueueChange::Overflow { group: GROUP, ranges: vec![range], seek_count: 0 },
        ])
    });
    let staged = prop_oneof![publish(), publish_each(), (0..12_u64).prop_map(ack)];
    prop_oneof![
        8 => command().prop_map(Action::Plain),
        1 => change.prop_map(|change| Action::Plain(Command::Change { queue: QUEUE, change })),
        6 => (0..3_usize, staged).prop_map(|(slot, command)| Action::Stage(slot, command)),
        3 => (0..3_usize, any::<bool>()).prop_map(|(slot, is_commit)| Action::Resolve(slot, is_commit)),
    ]
}

fn kept(queue: &Queue) -> BTreeSet<u64> {
    let ranges: OffsetSet = queue
        .blocks()
        .map(|block| OffsetRange::between(block.first.max(queue.first_offset()), block.end()))
        .collect();
    ranges.iter().flat_map(|range| range.first.get()..range.end().get()).collect()
}

proptest! {
    #[test]
    fn undecided_messages_are_kept_and_hidden_whatever_else_happens(
        settings in any_settings(),
        compacts: bool,
        actions in vec(action(), 1..70),
    ) {
        let compaction = compacts.then_some(Compaction { tombstone_ms: 0, min_lag_ms: 0 });
        let mut fixture = Fixture::new(Settings { compaction, ..settings });
        let (mut open, mut announced) = ([1, 2, 3].map(|serial| (serial, BTreeSet::new())), Offset::ZERO);
        for action in actions {
            let before = kept(fixture.queue());
            fixture.run([match action.clone() {
                Action::Plain(command) => command,
                Action::Stage(slot, command) => stage(open[slot].0, command),
                Action::Resolve(slot, is_commit) => resolve(open[slot].0, is_commit),
            }]);
            for event in fixture.0.shard.take_events() {
                if let Event::Appended { queue: QUEUE, next_offset } = event {
                    prop_assert!(std::mem::replace(&mut announced, next_offset) <= next_offset);
                }
            }
            let Some(queue) = fixture.0.shard.queue(QUEUE) else { break };
            let after = kept(queue);
            match action {
                Action::Plain(_) => {}
                Action::Stage(slot, _) => open[slot].1.extend(after.difference(&before)),
                Action::Resolve(slot, is_commit) => {
                    open[slot].0 += 3;
                    let messages = std::mem::take(&mut open[slot].1);
                    let Settings { dedup_window_ms, max_age_ms, message_ttl_ms, .. } = *queue.settings();
                    let may_drop = dedup_window_ms.or(max_age_ms).or(message_ttl_ms).is_some()
                        || queue.settings().has_limits();
                    prop_assert!(is_commit || messages.is_disjoint(&after));
                    prop_assert!(!is_commit || may_drop || messages.is_subset(&after));
                }
            }
            let undecided: BTreeSet<u64> = open.iter().flat_map(|(_, messages)| messages).copied().collect();
            prop_assert!(undecided.is_subset(&after));
            let stable = undecided.first().map_or(queue.next_offset(), |first| Offset::new(*first));
            prop_assert_eq!((queue.stable_offset(), announced), (stable, stable));
        }
    }
}
