//! Tests that a shard which is backed up and restored behaves as before, and that no piece can harm one.

mod catalog;
mod one_queue;
mod undecided;

use proptest::sample::Index;
use skein_proto::{features::FeatureLevel, ids::ShardId};

use super::{parking::parking_steps, *};
use crate::broker::{
    BackupItem, BackupPiece, Block, CommittedOffset, Compaction, Coordination, Event, Exporter,
    FittedPublish, GroupRecord, KafkaProducerRecord, KafkaStateRecord, Queue, QueueChange, QueueRecord,
    RecordProducer, RecordsPublish, RestoreOutcome, RestoreSurvey, Returned,
};

const SOURCE: ShardId = ShardId::new(2);
const QUEUE: QueueId = QueueId::new(1);
const RAISE: Command = Command::RaiseFeatureLevel { level: FeatureLevel::NEWEST };

/// The revision at which the catalog gets the restored queues. Later settings have this one or a higher one.
const REVISION: u64 = 10;

fn export(records: impl IntoIterator<Item = (RecordKey, Record)>) -> Vec<BackupItem> {
    let mut exporter = Exporter::default();
    let mut items: Vec<_> =
        records.into_iter().flat_map(|(key, record)| exporter.push(key, record)).collect();
    items.extend(exporter.flush());
    items
}

/// Cuts items into pieces, the last of which is empty.
fn pieces(source: ShardId, items: &[BackupItem], size: usize) -> Vec<BackupPiece> {
    let parts = items.chunks(size).map(<[_]>::to_vec).chain([Vec::new()]);
    let piece =
        |(number, items): (u64, Vec<_>)| BackupPiece { source, number, is_last: items.is_empty(), items };
    (0..).zip(parts).map(piece).collect()
}

fn stage(shard: &mut Shard, index: u64, time_ms: u64, attempt: u64, piece: &BackupPiece) -> RestoreOutcome {
    match apply_one(shard, index, time_ms, Command::Restore { attempt, piece: piece.clone() }) {
        Outcome::Restore(outcome) => outcome,
        other => panic!("came out as {other:?}"),
    }
}

fn reached(piece: &BackupPiece) -> RestoreOutcome {
    RestoreOutcome::Reached { next_piece: piece.number + 1, is_whole: piece.is_last }
}

/// Returns the commands that the controller proposes once the catalog has the queues of this shard.
fn openings(shard: &Shard) -> Vec<Command> {
    let open = |queue: &Queue| Command::OpenQueue {
        queue: queue.id(),
        name: queue.name().to_owned(),
        settings: queue.settings().clone(),
        revision: REVISION,
    };
    shard.queues().map(open).collect()
}

/// All that decides how the queues behave, apart from native producers and places in the log.
#[derive(Debug, PartialEq)]
struct Behaviour {
    records: Vec<(RecordKey, Record)>,
    blocks: Vec<Vec<Block>>,
    ids: Vec<(QueueId, (u64, IdHash))>,
}

fn behaviour(shard: &Shard) -> Behaviour {
    let (mut records, mut ids) = (Vec::new(), Vec::new());
    for (key, record) in shard.all_records() {
        let record = match (key, record) {
            (RecordKey::Queue { queue, .. }, Record::Ids(page)) => {
                ids.extend(page.ids.into_iter().map(|id| (queue, id)));
                continue;
            }
            (_, Record::Shard(_) | Record::Page(_) | Record::Producer(_) | Record::Restore(_)) => continue,
            (_, Record::Queue(head)) => Record::Queue(QueueRecord {
                next_block: 0,
                first_id: 0,
                used_index: 0,
                has_forgotten_producers: true,
                ..head
            }),
            (_, Record::Group(group)) => Record::Group(GroupRecord { seek_count: 0, ..group }),
            (_, Record::Kafka(KafkaStateRecord::Producer(producer))) => {
                Record::Kafka(KafkaStateRecord::Producer(KafkaProducerRecord { used_at_ms: 0, ..producer }))
            }
            (_, record) => record,
        };
        records.push((key, record));
    }
    let blocks =
        shard.queues().map(|queue| queue.blocks().map(|block| Block { index: 0, ..block }).collect());
    Behaviour { records, blocks: blocks.collect(), ids }
}

/// Fits a command to a shard after the restore: clients start anew, and know the groups as they are there.
fn adapted(shard: &Shard, mut command: Command) -> Option<Command> {
    match &mut command {
        Command::RetireQueue { .. } => return None,
        Command::OpenQueue { revision, .. } => *revision += REVISION - 1,
        Command::Publish { producer, .. }
        | Command::PublishEach { producer, .. }
        | Command::PublishTogether { producer, .. } => {
            // A first batch is judged alike whether or not a queue has forgotten producers.
            let anew =
                |(id, sequence): (ProducerId, Sequence)| ProducerId::new(100 * id.get() + sequence.get());
            *producer = producer.map(|old| (anew(old), Sequence::FIRST));
        }
        Command::Settle { queue, group, seek_count, .. } => {
            let group = shard.queue(*queue).and_then(|queue| queue.group(*group));
            *seek_count += group.map_or(0, |group| group.seek_count());
        }
        _ => {}
    }
    if let Command::PublishEach { routed: Some(routed), .. } = &mut command {
        routed.follows = None;
    }
    Some(command)
}

/// Generates the commands that the feature levels from the fourth on have added.
fn later_command() -> impl Strategy<Value = Command> {
    (0..8_u8, queue_id(), range(), 1..4_u32, 0..6_u32).prop_map(|(kind, queue, range, count, number)| {
        let block = BlockSpan { position: 3, length: 10 * count };
        let message = |place| MessageMeta {
            place,
            length: 10,
            properties: Properties::default(),
            delay_ms: 0,
            id: None,
        };
        let change = match kind {
            0 | 1 => QueueChange::PublishRecords(RecordsPublish {
                producer: Some(RecordProducer {
                    id: 1 + u64::from(kind),
                    epoch: 0,
                    first_sequence: number / 2,
                }),
                count,
                max_timestamp_ms: 200 * i64::from(number),
                block,
                messages: Vec::new(),
            }),
            2 => QueueChange::Publish(FittedPublish {
                producer: None,
                block,
                messages: (0..count).map(message).collect(),
                routed: None,
                partitions: 0,
                partial: true,
                body_lengths: vec![number; count as usize],
            }),
            3 => QueueChange::TrimBefore { offset: Offset::new(range.count) },
            4 => QueueChange::Compact { dead: vec![range], cleaned_below: range.first },
            5 | 6 => QueueChange::Redriven { ranges: vec![range] },
            _ => {
                let compaction = Some(Compaction { tombstone_ms: 1, min_lag_ms: 0 });
                let settings = Settings { retention: Retention::Limits, compaction, ..Settings::default() };
                return Command::OpenQueue { queue, name: "a".into(), settings, revision: 2 };
            }
        };
        Command::Change { queue, change }
    })
}

fn history() -> impl Strategy<Value = Vec<Step>> {
    (parking_steps(), vec(prop::option::weighted(0.4, later_command()), 40)).prop_map(|(mut steps, later)| {
        steps.iter_mut().zip(later).for_each(|(step, command)| step.commands.extend(command));
        steps
    })
}

/// Returns the state after these steps, with a checkpoint of it, and an empty shard that has seen the same clocks.
fn source_and_target(steps: &[Step]) -> (CheckpointedShard, CheckpointedShard) {
    let (mut source, mut target) = (CheckpointedShard::default(), CheckpointedShard::default());
    for (index, step) in (1..).zip(steps) {
        source.shard.apply_entry(meta(index, step.time_ms), &[&[RAISE][..], &step.commands[..]].concat());
        target.shard.apply_entry(meta(index, step.time_ms), &[RAISE]);
        if step.after != AfterEntry::Nothing {
            source.checkpoint();
        }
    }
    source.checkpoint();
    (source, target)
}

/// Makes an item say something else.
fn distort(item: &mut BackupItem, range: OffsetRange) {
    match item {
        BackupItem::Block(_, block) => (block.first, block.count) = (range.first, range.count as u32),
        BackupItem::Record(_, record) => match record.as_mut() {
            Record::Queue(head) if range.count < 4 => head.length_floor = range.first,
            Record::Queue(head) => (head.first_offset, head.next_offset) = (range.first, range.end()),
            Record::Group(group) => match range.count % 4 {
                0 => group.acked_floor = range.first,
                1 => group.acked.push(range),
                2 => group.parked.push((range, 0)),
                _ => group.returned.push((range, Returned { attempts: 1, not_before_ms: 0 })),
            },
            _ => {}
        },
        BackupItem::Offsets(..) | BackupItem::Ends(_) => {}
    }
}

proptest! {
    #[test]
    fn a_restored_shard_behaves_like_the_one_that_was_backed_up(
        before in history(),
        after in history(),
        piece_size in 1..9_usize,
        interruptions in vec(0..4_u8, 1..9),
    ) {
        let (mut source, mut target) = source_and_target(&before);
        let (mut index, time_ms) = (100, before[before.len() - 1].time_ms);
        // From the checkpoint, whose pages may begin with what is gone.
        let pieces = pieces(SOURCE, &export(source.store.clone()), piece_size);
        for (piece, interruption) in pieces.iter().zip(interruptions.iter().cycle()) {
            index += 2;
            prop_assert_eq!(stage(&mut target.shard, index, time_ms, 1, piece), reached(piece));
            match interruption {
                0 => target.restart(),
                1 => prop_assert_eq!(stage(&mut target.shard, index + 1, time_ms, 1, &pieces[0]), reached(piece)),
                _ => {}
            }
            prop_assert_eq!(target.shard.queues().count() + target.shard.aging_queues().count(), 0);
            prop_assert!(target.shard.parking_due(u64::MAX).is_empty());
        }
        let kept_bytes: u64 = source.shard.queues().map(Queue::kept_bytes).sum();
        let live = target.shard.live_parts(0..u64::MAX);
        prop_assert_eq!(live.iter().map(|part| u64::from(part.length)).sum::<u64>(), kept_bytes);

        let ids = || (1..4).map(QueueId::new);
        let absent = ids().filter(|id| source.shard.queue(*id).is_none());
        let mut commands: Vec<_> = absent.map(|queue| Command::CloseQueue { queue }).collect();
        commands.extend(ids().map(|queue| Command::ReviveQueue { queue }).chain(openings(&source.shard)));
        source.shard.apply_entry(meta(index + 2, time_ms), &commands);
        target.shard.apply_entry(meta(index + 2, time_ms), &commands);
        prop_assert_eq!(behaviour(&target.shard), behaviour(&source.shard));

        for (index, step) in (index + 3..).zip(after) {
            for command in step.commands {
                let [expected, outcome] = [&mut source.shard, &mut target.shard].map(|shard| {
                    let command = adapted(shard, command.clone())?;
                    Some(apply_one(shard, index, step.time_ms, command))
                });
                prop_assert_eq!(outcome, expected, "{:?}", command);
            }
            if step.after == AfterEntry::Restart {
                target.restart();
            }
            prop_assert_eq!(behaviour(&target.shard), behaviour(&source.shard));
            prop_assert_eq!(target.shard.parking_due(step.time_ms), source.shard.parking_due(step.time_ms));
            prop_assert!(target.shard.trims_due(step.time_ms).eq(source.shard.trims_due(step.time_ms)));
        }
    }

    #[test]
    fn any_piece_leaves_a_state_that_can_be_saved_and_served(
        before in history(),
        after in steps(),
        faults in vec((0..4_u8, any::<Index>(), any::<Index>(), range()), 1..3),
    ) {
        let (source, mut target) = source_and_target(&before);
        let mut items = export(source.shard.all_records());
        for (kind, one, other, range) in faults {
            if items.is_empty() {
                break;
            }
            let (one, other) = (one.index(items.len()), other.index(items.len()));
            match kind {
                0 => drop(items.remove(one)),
                1 => items.swap(one, other),
                2 => items.insert(other, items[one].clone()),
                _ => distort(&mut items[one], range),
            }
        }
        let mut is_whole = false;
        for piece in pieces(SOURCE, &items, 4) {
            is_whole = stage(&mut target.shard, 100 + piece.number, 0, 1, &piece) == reached(&piece);
            target.restart();
        }
        target.shard.apply_entry(meta(1_000, 0), &openings(&source.shard));
        prop_assert!(is_whole || target.shard.queues().all(|queue| queue.next_offset() == Offset::ZERO));
        for (index, step) in (1_001..).zip(after) {
            target.shard.apply_entry(meta(index, step.time_ms), &step.commands);
        }
        target.restart();
    }
}

/// Returns a shard with one queue and one group, and this many messages in one block.
fn shard_with(count: u32, time_ms: u64) -> Shard {
    let mut shard = Shard::new();
    let open =
        Command::OpenQueue { queue: QUEUE, name: "a".into(), settings: Settings::default(), revision: 1 };
    let group =
        Command::CreateGroup { queue: QUEUE, name: "g".into(), start: Position::First, filter: vec![1] };
    let block = BlockSpan { position: 0, length: count };
    let publish =
        Command::Publish { queue: QUEUE, producer: None, count, block, runs: Vec::new(), partitions: 0 };
    shard.apply_entry(meta(1, time_ms), &[open, group, publish]);
    shard
}

#[test]
fn a_group_with_many_ranges_comes_in_parts_and_delivery_learns_of_it_only_when_it_opens() {
    let mut source = shard_with(20_000, 0);
    let odd = (0..10_000).map(|half| range_of(2 * half + 1, 1)).collect();
    apply_one(&mut source, 2, 0, acks_of(QUEUE, GroupId::new(1), odd));
    let items = export(source.all_records());
    assert_eq!(items.len(), 1 + 3 + 1, "the head, the group's parts, and a block");

    let mut target = Shard::new();
    target.observe(true);
    for piece in pieces(SOURCE, &items, 1) {
        assert_eq!(stage(&mut target, 1 + piece.number, 0, 1, &piece), reached(&piece));
    }
    assert_eq!(apply_one(&mut target, 8, 0, Command::PurgeQueue { queue: QUEUE }), Outcome::QueueNotFound);
    assert_eq!(target.take_events(), []);
    let open = openings(&source);
    source.apply_entry(meta(9, 0), &open);
    target.apply_entry(meta(9, 0), &open);
    assert_eq!(behaviour(&target), behaviour(&source));
    let created = Event::GroupCreated { queue: QUEUE, group: GroupId::new(1) };
    assert_eq!(target.take_events(), [Event::QueueOpened { queue: QUEUE }, created]);
}

#[test]
fn a_group_whose_parked_ranges_were_split_beyond_their_limit_keeps_all_of_them() {
    let range_count = crate::broker::PARKED_RANGES_MAX as u64 + 1;
    let source = shard_with(2 * range_count as u32, 0);
    let mut records: Vec<_> = source.all_records().collect();
    for (_, record) in &mut records {
        if let Record::Group(group) = record {
            group.parked = (0..range_count).map(|half| (range_of(2 * half, 1), 0)).collect();
        }
    }
    let mut target = Shard::new();
    for piece in pieces(SOURCE, &export(records), 100) {
        assert_eq!(stage(&mut target, 1 + piece.number, 0, 1, &piece), reached(&piece));
    }
    target.apply_entry(meta(9, 0), &openings(&source));
    assert_eq!(target.queue(QUEUE).unwrap().group(GroupId::new(1)).unwrap().parked_count(), range_count);
}

#[test]
fn a_later_restore_discards_what_an_earlier_one_has_staged_and_fences_it() {
    let pieces = pieces(SOURCE, &export(shard_with(3, 0).all_records()), 9);
    let mut target = CheckpointedShard::default();
    let nothing = RestoreOutcome::Reached { next_piece: 0, is_whole: false };
    assert_eq!(stage(&mut target.shard, 1, 0, 1, &pieces[1]), nothing, "the first piece is missing");
    assert_eq!(stage(&mut target.shard, 2, 0, 1, &pieces[0]), reached(&pieces[0]));
    target.restart();
    assert_eq!(target.shard.next_live_index(0), Some(2));
    assert_eq!(stage(&mut target.shard, 3, 0, 2, &pieces[1]), nothing);
    assert_eq!(stage(&mut target.shard, 4, 0, 1, &pieces[1]), RestoreOutcome::OutOfOrder);
    target.restart();
    assert_eq!((target.shard.next_live_index(0), target.shard.stored_queues().count()), (None, 0));
}

#[test]
fn messages_from_a_clock_that_was_ahead_are_not_newer_than_those_that_follow() {
    let (source, mut target) = (shard_with(3, 9_000), Shard::new());
    for piece in pieces(SOURCE, &export(source.all_records()), 9) {
        stage(&mut target, 1 + piece.number, 500, 1, &piece);
    }
    target.apply_entry(meta(3, 500), &openings(&source));
    let times: Vec<_> = target.queue(QUEUE).unwrap().blocks().map(|block| block.published_at_ms).collect();
    assert_eq!(times, [500]);
}

#[test]
fn kafka_offsets_come_without_members_and_epochs_and_never_replace_newer_ones() {
    let commit = |offset| {
        let committed = CommittedOffset { offset, leader_epoch: 7, metadata: Some("note".into()), at_ms: 0 };
        let change = Coordination::Commit { group: "readers".into(), offsets: vec![(QUEUE, committed)] };
        Command::Coordinate { term: 1, change }
    };
    let store = Coordination::Store { group: "readers".into(), state: "members".into() };
    let mut source = Shard::new();
    source.apply_entry(meta(1, 5), &[commit(4), Command::Coordinate { term: 1, change: store }]);
    let piece = pieces(SOURCE, &export(source.all_records()), 9).remove(0);

    let mut target = CheckpointedShard::default();
    assert_eq!(stage(&mut target.shard, 1, 60, 0, &piece), RestoreOutcome::Changed);
    target.restart();
    let group = target.shard.coordinated_group("readers").unwrap();
    let restored = CommittedOffset { offset: 4, leader_epoch: -1, metadata: Some("note".into()), at_ms: 60 };
    assert_eq!((group.state().len(), &group.offsets()[&QUEUE]), (0, &restored));
    assert_eq!(apply_one(&mut target.shard, 2, 60, commit(9)), Outcome::Coordinated);
    stage(&mut target.shard, 3, 60, 0, &piece);
    assert_eq!(target.shard.coordinated_group("readers").unwrap().offsets()[&QUEUE].offset, 9);
}

#[test]
fn kafka_offsets_are_lowered_to_the_ends_of_their_restored_queues_only_once() {
    let queues = [1, 2, 3, 4].map(QueueId::new);
    let at_five = CommittedOffset { offset: 5, leader_epoch: -1, metadata: None, at_ms: 0 };
    let offsets = queues.map(|queue| (queue, at_five.clone())).to_vec();
    let items = [BackupItem::Offsets("readers".into(), offsets.clone())];
    let mut target = CheckpointedShard::default();
    stage(&mut target.shard, 1, 0, 0, &pieces(SOURCE, &items, 9)[0]);

    let probe = BackupPiece { source: ShardId::CATALOG, number: u64::MAX, is_last: false, items: Vec::new() };
    let survey = |ends| RestoreOutcome::Surveyed(Box::new(RestoreSurvey { ends, committed: queues.into() }));
    for piece in pieces(SOURCE, &export(shard_with(3, 0).all_records()), 9) {
        assert_eq!(stage(&mut target.shard, 2 + 2 * piece.number, 0, 1, &probe), survey(Vec::new()));
        stage(&mut target.shard, 3 + 2 * piece.number, 0, 1, &piece);
    }
    assert_eq!(stage(&mut target.shard, 6, 0, 1, &probe), survey(vec![(QUEUE, Offset::new(3))]));
    target.restart();

    let ends = BackupItem::Ends(queues.into_iter().zip([3, 0, 8].map(Offset::new)).collect());
    let ends = BackupPiece { number: 0, is_last: true, items: vec![ends], ..probe };
    let committed = |shard: &Shard| -> Vec<i64> {
        shard.coordinated_group("readers").unwrap().offsets().values().map(|it| it.offset).collect()
    };
    assert_eq!(stage(&mut target.shard, 7, 0, 1, &ends), reached(&ends));
    target.restart();
    assert_eq!(committed(&target.shard), [3, 0, 5, 5]);

    let change = Coordination::Commit { group: "readers".into(), offsets };
    apply_one(&mut target.shard, 8, 0, Command::Coordinate { term: 1, change });
    assert_eq!(stage(&mut target.shard, 9, 0, 1, &ends), reached(&ends));
    assert_eq!(committed(&target.shard), [5; 4]);
}
