//! Kafka's batches and producers, the time index, trimming, and compaction by key.

use skein_proto::{features::FeatureLevel, ids::ShardId};

use super::*;
use crate::broker::{
    Compaction, DropReason, Event, HomeCommand, PAGE_BLOCKS, ProducerEpoch, QUEUE_PRODUCERS_MAX, Queue,
    QueueChange, RecordProducer, RecordsPublish, Scope, TransactionCommand, TransactionOutcome,
};

const QUEUE: QueueId = QueueId::new(1);
const GROUP: GroupId = GroupId::new(1);
const COMPACTION: Option<Compaction> = Some(Compaction { tombstone_ms: 1, min_lag_ms: 0 });

fn topic() -> Settings {
    Settings { retention: Retention::Limits, overflow: Overflow::DropOldest, ..Settings::default() }
}

fn compacted() -> Settings {
    Settings { compaction: COMPACTION, ..topic() }
}

fn change(change: QueueChange) -> Command {
    Command::Change { queue: QUEUE, change }
}

fn as_sent(count: u32, max_timestamp_ms: i64) -> RecordsPublish {
    let block = BlockSpan { position: 1, length: 100_000 };
    RecordsPublish { producer: None, count, max_timestamp_ms, block, messages: Vec::new() }
}

fn converted(count: u32) -> RecordsPublish {
    let properties = Properties::default();
    let messages =
        (0..count).map(|place| MessageMeta { place, length: 10, properties, delay_ms: 0, id: None });
    let block = BlockSpan { position: 1, length: 10 * count };
    RecordsPublish { block, messages: messages.collect(), ..as_sent(count, 0) }
}

fn sent_by(id: u64, epoch: u16, first_sequence: u32, count: u32) -> Command {
    let producer = Some(RecordProducer { id, epoch, first_sequence });
    change(QueueChange::PublishRecords(RecordsPublish { producer, ..as_sent(count, 0) }))
}

const fn published(first: u64, count: u32, duplicate: bool) -> Outcome {
    Outcome::Published { first_offset: Offset::new(first), count, duplicate }
}

const fn gap(expected: u64) -> Outcome {
    Outcome::SequenceGap { expected: Sequence::new(expected) }
}

/// A shard with one queue, which is restored from its checkpoint before each entry.
#[derive(Default)]
struct Core {
    saved: CheckpointedShard,
    index: u64,
    time_ms: u64,
}

impl Core {
    fn new(settings: Settings) -> Self {
        let mut core = Self::default();
        core.open(settings);
        core
    }

    fn open(&mut self, settings: Settings) {
        self.apply(Command::OpenQueue { queue: QUEUE, name: "a".into(), settings, revision: self.index });
    }

    fn apply_all(&mut self, commands: &[Command]) -> Vec<Outcome> {
        self.saved.restart();
        self.saved.shard.observe(true);
        self.index += 1;
        self.saved.shard.apply_entry(meta(self.index, self.time_ms), commands)
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.apply_all(&[command]).remove(0)
    }

    fn publish(&mut self, records: RecordsPublish) -> Outcome {
        self.apply(change(QueueChange::PublishRecords(records)))
    }

    fn create_group(&mut self, name: &str, start: Position) {
        self.apply(Command::CreateGroup { queue: QUEUE, name: name.into(), start, filter: Vec::new() });
    }

    fn trim_before(&mut self, offset: u64) -> Outcome {
        self.apply(change(QueueChange::TrimBefore { offset: Offset::new(offset) }))
    }

    fn compact(&mut self, dead: &[(u64, u64)], cleaned_below: u64) {
        let dead = dead.iter().map(|&(first, count)| range_of(first, count)).collect();
        let compact = QueueChange::Compact { dead, cleaned_below: Offset::new(cleaned_below) };
        assert_eq!(self.apply(change(compact)), Outcome::Trimmed);
    }

    fn queue(&self) -> &Queue {
        self.saved.shard.queue(QUEUE).unwrap()
    }

    /// Returns where the log starts, and the first offset.
    fn starts(&self) -> (u64, u64) {
        (self.queue().log_start_offset().get(), self.queue().first_offset().get())
    }

    fn open_for(&self, group: &str) -> Vec<u64> {
        let all = OffsetRange::between(Offset::ZERO, self.queue().next_offset());
        let open = self.queue().group_by_name(group).unwrap().open_in(all);
        open.flat_map(|range| range.first.get()..range.end().get()).collect()
    }
}

fn retained(queue: &Queue) -> Vec<u64> {
    queue.blocks().flat_map(|block| block.first.max(queue.first_offset()).get()..block.end().get()).collect()
}

#[test]
fn a_resent_batch_gets_its_old_offset_and_others_must_follow_in_sequence() {
    let mut core = Core::new(topic());
    core.publish(as_sent(10, 0));
    assert_eq!(core.apply(sent_by(7, 0, 3, 3)), Outcome::ProducerForgotten);
    for batch in 0..7 {
        assert_eq!(core.apply(sent_by(7, 0, 3 * batch, 3)), published(10 + 3 * u64::from(batch), 3, false));
    }
    assert_eq!(core.apply(sent_by(7, 0, 18, 3)), published(28, 3, true));
    assert_eq!(core.apply(sent_by(7, 0, 6, 3)), published(16, 3, true));
    assert_eq!(core.apply(sent_by(7, 0, 3, 3)), Outcome::SequenceTooOld);
    for (first_sequence, count) in [(22, 1), (18, 4), (19, 2), (3, 4)] {
        assert_eq!(core.apply(sent_by(7, 0, first_sequence, count)), gap(21));
    }
    assert_eq!(core.queue().next_offset().get(), 31);
}

#[test]
fn a_higher_epoch_begins_at_zero_and_fences_the_lower_ones() {
    let mut core = Core::new(topic());
    assert_eq!(core.apply(sent_by(7, 2, 0, 3)), published(0, 3, false));
    assert_eq!(core.apply(sent_by(7, 3, 3, 3)), gap(0));
    assert_eq!(core.apply(sent_by(7, 3, 0, 3)), published(3, 3, false));
    assert_eq!(core.apply(sent_by(7, 3, 0, 3)), published(3, 3, true));
    assert_eq!(core.apply(sent_by(7, 2, 3, 3)), Outcome::ProducerFenced);
}

#[test]
fn a_refused_batch_keeps_its_sequence_and_a_full_queue_still_knows_duplicates() {
    let mut core = Core::new(Settings { max_messages: Some(4), ..Settings::default() });
    assert_eq!(core.apply(sent_by(7, 0, 0, 3)), published(0, 3, false));
    assert_eq!(core.apply(sent_by(7, 0, 3, 2)), Outcome::QueueFull);
    assert_eq!(core.apply(sent_by(7, 0, 5, 1)), gap(3));
    assert_eq!(core.apply(sent_by(7, 0, 0, 3)), published(0, 3, true));
    core.trim_before(1);
    assert_eq!(core.apply(sent_by(7, 0, 3, 2)), published(3, 2, false));
}

#[test]
fn forgotten_producers_continue_anywhere_and_sequences_wrap() {
    let mut core = Core::new(topic());
    core.apply(sent_by(7, 0, 0, 1));
    for index in 0..=PRODUCER_IDLE_MAX_MS / 60_000 {
        core.saved.shard.apply_entry(meta(core.index, 60_000 * index), &[]);
    }
    assert_eq!(core.apply(sent_by(8, 0, 5, 1)), Outcome::ProducerForgotten);
    let last = i32::MAX as u32;
    assert_eq!(core.apply(sent_by(7, 0, last - 1, 4)), published(1, 4, false));
    assert_eq!(core.apply(sent_by(7, 0, 2, 1)), published(5, 1, false));
    assert_eq!(core.apply(sent_by(7, 0, last - 1, 4)), published(1, 4, true));
    // It was overtaken, and never stored.
    assert_eq!(core.apply(sent_by(7, 0, last - 2, 1)), gap(3));
}

#[test]
fn only_a_producer_that_has_stored_nothing_is_resumed() {
    let resume = |epoch, first_sequence| {
        change(QueueChange::ResumeProducer(RecordProducer { id: 7, epoch, first_sequence }))
    };
    let mut core = Core::new(topic());
    core.apply(resume(1, 20));
    // Neither back, nor into a fenced epoch.
    core.apply_all(&[resume(1, 10), resume(0, 30)]);
    assert_eq!(core.apply(sent_by(7, 1, 10, 2)), gap(20));
    core.apply(resume(1, 30));
    assert_eq!(core.apply(sent_by(7, 1, 30, 2)), published(0, 2, false));
    core.apply_all(&[resume(1, 40), resume(2, 40)]);
    assert_eq!(core.apply(sent_by(7, 1, 40, 2)), gap(32));
    assert_eq!(core.apply(sent_by(7, 1, 30, 2)), published(0, 2, true));
    assert_eq!(core.apply(sent_by(7, 1, 28, 2)), gap(32), "it is not known to be stored");
}

const fn loss_before(term: u64) -> Command {
    Command::BeginEpoch { epoch_min: 0, is_prefix: true, term }
}

#[test]
fn after_a_loss_a_producer_skips_ahead_once() {
    let resume = |first_sequence| {
        change(QueueChange::ResumeProducer(RecordProducer { id: 7, epoch: 0, first_sequence }))
    };
    let mut core = Core::new(topic());
    core.apply(sent_by(7, 0, 0, 2));
    core.apply(loss_before(1_000));
    assert_eq!(core.apply(sent_by(7, 0, 0, 2)), published(0, 2, true));
    assert_eq!(core.apply_all(&[resume(10), sent_by(7, 0, 10, 2)])[1], published(2, 2, false));
    assert_eq!(core.apply_all(&[resume(20), sent_by(7, 0, 20, 2)])[1], gap(12));
}

#[test]
fn a_term_ends_no_later_than_at_the_next_loss() {
    let mut core = Core::new(topic());
    for number in 1..=5 {
        core.apply_all(&[sent_by(number, 0, 0, 2), loss_before(number * 1_000)]);
    }
    core.saved.restart();
    let end = |queue, term| core.saved.shard.epoch().truncated_at(queue, term).map(Offset::get);
    // The first two losses are merged.
    let ends = [0, 1_000, 2_000, 4_999, 5_000].map(|term| end(QUEUE, term));
    assert_eq!(ends, [Some(2), Some(2), Some(6), Some(10), None]);
    assert_eq!(end(QueueId::new(2), 4_000), Some(0), "only lost entries have opened it");
}

#[test]
fn acks_from_before_a_loss_are_void_even_if_their_group_was_lost() {
    let create = || Command::CreateGroup {
        queue: QUEUE,
        name: "a".into(),
        start: Position::First,
        filter: Vec::new(),
    };
    for (commands, floor) in
        [([create(), create()], 2), ([create(), loss_before(1_000)], 0), ([loss_before(1_000), create()], 0)]
    {
        let mut core = Core::new(topic());
        for command in commands {
            core.apply(command);
        }
        core.apply_all(&[sent_by(7, 0, 0, 2), acks_of(QUEUE, GROUP, vec![range_of(0, 2)])]);
        assert_eq!(core.saved.shard.queue(QUEUE).unwrap().group(GROUP).unwrap().acked_floor().get(), floor);
    }
}

#[test]
fn after_a_loss_a_transactional_producer_must_abort_and_goes_on() {
    let at = |epoch| ProducerEpoch { id: 7, epoch };
    let step = |command| Command::from(TransactionCommand::Home { home: ShardId::new(1), command });
    let init = |producer, id| {
        step(HomeCommand::Init { name: "a".into(), producer, timeout_ms: 9, fresh_id: Some(id) })
    };
    let enlist = |producer| step(HomeCommand::Enlist { name: "a".into(), producer, scope: Scope::default() });
    let end = |producer, is_commit, bumps_epoch| {
        step(HomeCommand::End { name: "a".into(), producer, is_commit, bumps_epoch, fresh_id: Some(8) })
    };
    let fresh = ProducerEpoch { id: 8, epoch: 0 };
    let [fenced, continues] =
        [TransactionOutcome::Fenced, TransactionOutcome::Continues(fresh)].map(Outcome::from);
    let history =
        [init(None, 7), enlist(at(0)), end(at(0), true, false), enlist(at(0)), end(at(0), true, true)];
    for (surviving, epoch) in [(1, 0), (2, 0), (2, 1), (2, 5), (3, 0), (5, 1), (5, 2)] {
        let old = at(epoch);
        for way_out in [end(old, false, true), init(Some(old), 8), init(None, 8)] {
            let mut core = Core::new(topic());
            core.apply_all(&history[..surviving]);
            core.apply(loss_before(1_000));
            core.saved.restart();
            for refused in [enlist(old), end(old, true, false), end(old, true, true)] {
                assert_eq!(core.apply(refused), fenced);
            }
            assert_eq!(core.apply(way_out), continues);
            assert_eq!(core.apply(init(Some(at(9)), 9)), fenced, "an older instance has taken over");
            assert_eq!(core.apply_all(&[enlist(fresh), end(fresh, true, false)])[1], continues);
        }
    }
    let mut core = Core::new(topic());
    core.apply_all(&history);
    core.apply(loss_before(1_000));
    assert_eq!(core.apply(end(at(0), true, true)), continues, "this commit has survived");
}

#[test]
fn the_producer_that_was_idle_longest_makes_room() {
    let mut core = Core::new(Settings { max_messages: Some(1), ..topic() });
    core.apply(sent_by(20_000, 0, 0, 1));
    core.time_ms = 1;
    core.apply_all(&(1..=QUEUE_PRODUCERS_MAX as u64).map(|id| sent_by(id, 0, 0, 1)).collect::<Vec<_>>());
    let outcomes = core.apply_all(&[sent_by(1, 0, 9, 1), sent_by(20_001, 0, 9, 1), sent_by(20_000, 0, 9, 1)]);
    assert_eq!(outcomes, [gap(1), Outcome::ProducerForgotten, published(10_001, 1, false)]);
    assert_eq!(core.queue().kafka_records().count(), 1 + QUEUE_PRODUCERS_MAX);
}

#[test]
fn limits_cut_into_the_largest_batches() {
    const COUNT: u32 = 1 << 18;
    let mut core = Core::new(Settings { max_messages: Some(1_000), max_age_ms: Some(50), ..topic() });
    core.time_ms = 1_000;
    core.publish(as_sent(COUNT, 0));
    assert_eq!((core.queue().message_count(), core.starts().0), (1_000, u64::from(COUNT) - 1_000));
    core.time_ms = 1_050;
    core.apply(Command::Trim { queue: QUEUE });
    assert_eq!((core.queue().kept_bytes(), core.starts().0), (0, COUNT.into()));

    let max_messages = Some(u64::from(COUNT));
    core.open(Settings { max_messages, limits_spare_leased: true, ..Settings::default() });
    core.create_group("a", Position::First);
    assert_eq!(core.publish(as_sent(COUNT, 0)), published(COUNT.into(), COUNT, false));
    assert_eq!(core.publish(as_sent(1, 0)), Outcome::QueueFull);
}

#[test]
fn a_converted_batch_is_cut_into_blocks_of_the_usual_size() {
    let mut core = Core::new(topic());
    assert_eq!(core.publish(converted(20_000)), published(0, 20_000, false));
    let blocks: Vec<_> = core.queue().blocks().map(|block| (block.count, block.span.position)).collect();
    assert_eq!(blocks, [(16_384, 1), (3_616, 163_841)]);
}

#[test]
fn trimming_cuts_within_a_block_for_all_groups() {
    for settings in [topic(), Settings::default()] {
        let mut core = Core::new(settings);
        core.create_group("a", Position::First);
        core.publish(as_sent(4, 0));
        core.publish(as_sent(4, 0));
        assert_eq!(core.trim_before(9), Outcome::PositionAfterEnd { next_offset: Offset::new(8) });
        assert_eq!(core.trim_before(6), Outcome::Trimmed);
        assert_eq!(core.saved.shard.take_events(), [Event::Purged { queue: QUEUE, below: Offset::new(6) }]);
        assert_eq!(core.trim_before(2), Outcome::Trimmed);
        assert_eq!((core.starts(), core.open_for("a")), ((6, 6), vec![6, 7]));
        assert_eq!((core.queue().message_count(), core.queue().blocks().count()), (2, 1));
        core.trim_before(8);
        assert_eq!((core.starts(), core.queue().kept_bytes()), ((8, 8), 0));
    }
}

#[test]
fn compaction_drops_only_whole_blocks_and_groups_never_wait_for_them() {
    let mut core = Core::new(topic());
    core.create_group("early", Position::First);
    core.publish(converted(3));
    core.publish(converted(3));
    core.compact(&[(0, 6)], 6);
    assert_eq!((core.queue().message_count(), core.queue().cleaned_below()), (6, Offset::ZERO));

    core.open(compacted());
    core.publish(converted(4));
    core.compact(&[(7, 1), (1, 3), (4, 2), (9, u64::MAX)], 99);
    let ranges = vec![range_of(3, 3), range_of(7, 1), range_of(9, 1)];
    assert_eq!(core.saved.shard.take_events(), [Event::Compacted { queue: QUEUE, ranges }]);
    assert_eq!((retained(core.queue()), core.queue().message_count()), (vec![0, 1, 2, 6, 8], 5));
    assert_eq!(core.open_for("early"), [0, 1, 2, 6, 8]);
    core.create_group("late", Position::Offset(Offset::new(4)));
    core.apply(Command::SeekGroup { queue: QUEUE, group: GROUP, to: Position::Offset(Offset::new(7)) });
    assert_eq!((core.open_for("late"), core.open_for("early")), (vec![6, 8], vec![8]));

    core.trim_before(2);
    core.compact(&[(2, 1)], 3);
    assert_eq!((retained(core.queue()), core.starts()), (vec![6, 8], (2, 6)));
    assert_eq!((core.queue().cleaned_below().get(), core.queue().drops().0), (10, [0; 7]));
}

#[test]
fn compaction_erases_single_messages_of_a_block_for_every_reader() {
    let mut core = Core::new(topic());
    core.apply(Command::RaiseFeatureLevel { level: FeatureLevel::ERASED_MESSAGES });
    core.create_group("early", Position::First);
    (0..3).for_each(|_| _ = core.publish(as_sent(4, 0)));
    core.open(compacted());
    core.compact(&[(0, 1), (2, 3), (7, 1), (11, 1)], 12);
    core.create_group("late", Position::First);
    let expected = vec![1, 5, 6, 8, 9, 10];
    assert_eq!((core.open_for("early"), core.open_for("late")), (expected.clone(), expected));
    let queue = core.queue();
    assert_eq!((queue.listed_count(), core.starts(), queue.newest().get()), (6, (0, 1), 10));
    assert_eq!(queue.next_listed(Offset::new(2)), Some(range_of(5, 2)));

    // A block goes with its last message, and then needs no record of its erased ones.
    core.compact(&[(1, 1), (5, 1)], 12);
    assert_eq!((core.queue().blocks().count(), core.queue().erased().len()), (2, 4));
    core.trim_before(7);
    assert_eq!((core.queue().blocks().count(), core.starts()), (1, (7, 8)));
    core.compact(&[(8, 3)], 12);
    core.apply(Command::Trim { queue: QUEUE });
    assert!(core.queue().erased().is_empty() && core.queue().blocks().next().is_none());
}

#[test]
fn only_what_deletes_a_readers_messages_raises_the_start_of_the_log() {
    let mut core = Core::new(Settings { max_age_ms: Some(50), ..compacted() });
    core.time_ms = 1_000;
    core.publish(converted(5));
    core.time_ms = 1_040;
    core.publish(converted(5));
    core.compact(&[(0, 2), (3, 4)], 10);
    assert_eq!(core.starts(), (0, 2));
    core.trim_before(1);
    assert_eq!(core.starts(), (1, 2));
    core.time_ms = 1_060;
    core.apply(Command::Trim { queue: QUEUE });
    assert_eq!(core.starts(), (3, 7));
    core.compact(&[(0, 10)], 10);
    assert_eq!(core.starts(), (3, 10));
    core.apply(Command::PurgeQueue { queue: QUEUE });
    assert_eq!(core.starts(), (10, 10));
}

#[test]
fn dead_letters_and_parked_messages_that_are_compacted_count_as_dropped() {
    for dead_letter_queue in [None, Some("dead".to_owned())] {
        let mut core = Core::new(Settings { max_deliveries: 1, dead_letter_queue, ..compacted() });
        core.apply(Command::RaiseFeatureLevel { level: FeatureLevel::KAFKA });
        core.create_group("a", Position::First);
        core.publish(converted(4));
        let returns = vec![Return { range: range_of(1, 2), attempt: 1, kind: ReturnKind::AT_ONCE }];
        let (acks, expired) = (Vec::new(), Vec::new());
        core.apply(Command::Settle { queue: QUEUE, group: GROUP, acks, returns, expired, seek_count: 0 });
        core.compact(&[(0, 2)], 4);
        let group = core.queue().group(GROUP).unwrap();
        assert_eq!(group.dead_in(range_of(0, 4)).collect::<Vec<_>>(), [range_of(2, 1)]);
        assert_eq!((group.dropped_total(), core.queue().drops().0[DropReason::Retention as usize]), (1, 1));
    }
}

#[test]
fn compaction_thins_out_spilled_pages() {
    let count = 8 * PAGE_BLOCKS;
    let mut core = Core::new(compacted());
    core.create_group("a", Position::First);
    core.publish(converted(count as u32));
    core.compact(&(0..count).step_by(2).map(|first| (first, 1)).collect::<Vec<_>>(), count);
    core.compact(&[(300, 1_000)], count);
    core.create_group("b", Position::First);
    let left: Vec<_> = (1..300).chain(1_300..count).filter(|offset| offset % 2 == 1).collect();
    assert_eq!(
        [retained(core.queue()), core.open_for("a"), core.open_for("b")],
        [(); 3].map(|()| left.clone())
    );
    assert_eq!(core.queue().kept_bytes(), 10 * left.len() as u64);
}

#[test]
fn timestamps_that_follow_a_clock_are_found_at_once_in_a_long_log() {
    let mut core = Core::new(topic());
    let (block, runs) = (BlockSpan { position: 1, length: 1 }, Vec::new());
    core.time_ms = 5;
    core.apply(Command::Publish { queue: QUEUE, producer: None, count: 1, block, runs, partitions: 0 });
    assert_eq!([-1, 5, 6].map(|at_ms| core.queue().time_floor(at_ms).get()), [0, 0, 1]);
    // Batch n has the offset n and the timestamp 10 n. Its producer's clock is a second behind.
    for n in 1..=3_000 {
        let publish = change(QueueChange::PublishRecords(as_sent(1, 10 * n)));
        core.saved.shard.apply_entry(meta(core.index, 1_000 + 10 * n as u64), &[publish]);
    }
    core.saved.restart();
    let floors = [5, 12_340, 12_341, 30_000, 30_001].map(|at_ms| core.queue().time_floor(at_ms).get());
    assert_eq!(floors, [0, 1_234, 1_235, 3_000, 3_001]);
    assert_eq!(core.queue().max_timestamp_floor().get(), 3_000);
}

#[test]
fn a_wrong_timestamp_is_forgotten_with_its_batch() {
    let mut core = Core::new(topic());
    for timestamp_ms in [i64::MAX, 1, 2, 30, 4, 5, 6, 7, 8] {
        core.publish(as_sent(1, timestamp_ms));
    }
    assert_eq!((core.queue().time_floor(31).get(), core.queue().max_timestamp_floor().get()), (0, 0));
    core.trim_before(3);
    assert_eq!((core.queue().time_floor(31).get(), core.queue().max_timestamp_floor().get()), (9, 3));
}

/// Turns some commands of the other levels into those of the fifth.
fn with_kafka_features(command: Command, choice: u8) -> Command {
    let producer_of = |producer: Option<(ProducerId, Sequence)>| {
        producer.map(|(id, sequence)| RecordProducer {
            id: id.get(),
            epoch: u16::from(choice == 0),
            first_sequence: sequence.get() as u32 / 3,
        })
    };
    let (queue, change) = match command {
        Command::OpenQueue { queue, name, settings, revision } => {
            let settings = Settings { compaction: COMPACTION.filter(|_| choice > 0), ..settings };
            return Command::OpenQueue { queue, name, settings, revision };
        }
        Command::Publish { queue, producer, count, block, .. } if choice < 3 => {
            let records =
                RecordsPublish { producer: producer_of(producer), ..as_sent(count, block.position.into()) };
            (queue, QueueChange::PublishRecords(records))
        }
        Command::PublishEach { queue, producer, block, messages, .. } if choice < 3 => {
            let (producer, count) = (producer_of(producer), messages.len() as u32);
            let records =
                RecordsPublish { producer, count, max_timestamp_ms: block.position.into(), block, messages };
            (queue, QueueChange::PublishRecords(records))
        }
        Command::Settle { queue, acks: dead, seek_count, .. } if choice < 2 => {
            (queue, QueueChange::Compact { dead, cleaned_below: Offset::new(9 * u64::from(seek_count)) })
        }
        Command::DeadLettersMoved { queue, up_to, .. } if choice < 2 => {
            (queue, QueueChange::TrimBefore { offset: Offset::new(up_to.get()) })
        }
        other => return other,
    };
    Command::Change { queue, change }
}

/// Checks a queue's searches against the timestamp of each of its offsets.
fn check_searches(queue: &Queue, timestamps_ms: &[i64]) {
    let retained = retained(queue);
    assert_eq!(queue.message_count(), retained.len() as u64);
    let is_kept = |offset: &&u64| !queue.erased().contains(Offset::new(**offset));
    let kept = std::iter::successors(queue.next_kept(Offset::ZERO), |offset| queue.next_kept(offset.plus(1)));
    assert!(kept.map(Offset::get).eq(retained.iter().filter(is_kept).copied()));
    assert!(queue.blocks().all(|block| queue.next_kept(block.first).is_some_and(|kept| kept < block.end())));
    let first_from = |at_ms| retained.iter().copied().find(|offset| timestamps_ms[*offset as usize] >= at_ms);
    let is_floor = |floor: Offset, at_ms| {
        (queue.first_offset().get()..=first_from(at_ms).unwrap_or(queue.next_offset().get()))
            .contains(&floor.get())
    };
    let retained_ms = || retained.iter().map(|offset| timestamps_ms[*offset as usize]);
    for at_ms in retained_ms().chain([i64::MIN, i64::MAX]) {
        assert!(is_floor(queue.time_floor(at_ms), at_ms), "at {at_ms}");
    }
    assert!(is_floor(queue.max_timestamp_floor(), retained_ms().max().unwrap_or(0)));
}

proptest! {
    #[test]
    fn restarts_change_nothing_in_a_partition(steps in steps(), choices in vec(0..4_u8, 7), erases: bool) {
        let (mut steady, mut restarted) = (Shard::new(), CheckpointedShard::default());
        for shard in [&mut steady, &mut restarted.shard].into_iter().filter(|_| erases) {
            apply_one(shard, 1, 0, Command::RaiseFeatureLevel { level: FeatureLevel::ERASED_MESSAGES });
        }
        let mut choices = choices.into_iter().cycle();
        let (mut timestamps_ms, mut log_start) = (Vec::new(), Offset::ZERO);
        for (index, step) in (2..).zip(steps) {
            for (command, choice) in step.commands.into_iter().zip(&mut choices) {
                let command = with_kafka_features(command, choice);
                let outcome = apply_one(&mut steady, index, step.time_ms, command.clone());
                prop_assert_eq!(apply_one(&mut restarted.shard, index, step.time_ms, command.clone()), outcome);
                let Some(queue) = steady.queue(QUEUE) else { continue };
                let (before, next) = (timestamps_ms.len() as i64, queue.next_offset().get() as i64);
                timestamps_ms.extend((before..next).map(|offset| match &command {
                    Command::Change { change: QueueChange::PublishRecords(records), .. } => {
                        records.max_timestamp_ms - (offset - before)
                    }
                    _ => steady.time_ms() as i64,
                }));
                check_searches(queue, &timestamps_ms);
                prop_assert!((log_start..=queue.first_offset()).contains(&queue.log_start_offset()));
                if matches!(command, Command::Change { change: QueueChange::Compact { .. }, .. }) {
                    prop_assert_eq!(queue.log_start_offset(), log_start);
                }
                log_start = queue.log_start_offset();
            }
            match step.after {
                AfterEntry::Nothing => {}
                AfterEntry::Checkpoint => restarted.checkpoint(),
                AfterEntry::Restart => restarted.restart(),
            }
            prop_assert_eq!(dump(&steady), dump(&restarted.shard));
        }
        prop_assert_eq!(dump(&Shard::from_records(steady.all_records()).unwrap()), dump(&steady));
    }

    #[test]
    fn earlier_levels_write_no_new_records(steps in steps()) {
        let mut shard = Shard::new();
        for (index, step) in (1..).zip(steps) {
            shard.apply_entry(meta(index, step.time_ms), &step.commands);
            prop_assert!(shard.take_changed_records().iter().all(|(key, _)| !matches!(key, RecordKey::Kafka(_))));
        }
    }
}

/// Returns the settings of a topic that a Kafka client has configured.
fn configured(config: &[(&str, u64)]) -> Settings {
    let limit = |wanted: &str| config.iter().find(|(name, _)| *name == wanted).map(|(_, value)| *value);
    Settings {
        max_age_ms: limit("retention.ms"),
        max_bytes: limit("retention.bytes"),
        murmur2: true,
        kafka_config: config.iter().map(|(name, value)| ((*name).to_owned(), value.to_string())).collect(),
        ..topic()
    }
}

/// Publishes ten batches of 100,000 bytes, one each second from 1,000 ms on.
fn ten_batches(settings: Settings, level: FeatureLevel) -> Core {
    let mut core = Core::new(settings);
    core.apply(Command::RaiseFeatureLevel { level });
    for second in 1..=10 {
        core.time_ms = second * 1_000;
        core.publish(as_sent(1, 0));
    }
    core
}

/// Lets the leader trim at a time, and returns the first offset.
fn first_at(core: &mut Core, time_ms: u64) -> u64 {
    core.time_ms = time_ms;
    if core.saved.shard.trims_due(time_ms).next().is_some() {
        core.apply(Command::Trim { queue: QUEUE });
    }
    assert_eq!(core.saved.shard.trims_due(time_ms).next(), None);
    core.starts().1
}

#[test]
fn retention_bytes_spares_the_active_segment_and_leaves_at_least_its_bytes() {
    let limit = ("retention.bytes", 250_000);
    let first = |settings, level| ten_batches(settings, level).starts().1;
    assert_eq!(first(configured(&[limit]), FeatureLevel::KAFKA_SEGMENTS), 0);
    assert_eq!(first(configured(&[limit, ("segment.bytes", 600_000)]), FeatureLevel::KAFKA_SEGMENTS), 4);
    assert_eq!(first(configured(&[limit, ("segment.bytes", 1_000)]), FeatureLevel::KAFKA_SEGMENTS), 7);

    let mut core = ten_batches(configured(&[limit, ("segment.ms", 20_000)]), FeatureLevel::KAFKA_SEGMENTS);
    assert_eq!([20_999, 22_000, 99_000].map(|time_ms| first_at(&mut core, time_ms)), [0, 2, 7]);

    assert_eq!(first(configured(&[limit]), FeatureLevel::BACKUPS), 8, "as older nodes apply it");
    for native in [
        Settings { max_bytes: Some(200_000), ..configured(&[limit]) },
        Settings { max_messages: Some(2), ..configured(&[limit]) },
        Settings { murmur2: false, ..configured(&[limit]) },
        Settings { max_bytes: Some(250_000), ..configured(&[]) },
    ] {
        assert_eq!(first(native, FeatureLevel::KAFKA_SEGMENTS), 8);
    }
}

#[test]
fn retention_ms_drops_the_active_segment_only_with_its_newest_message() {
    let limit = ("retention.ms", 2_500);
    let mut core = ten_batches(configured(&[limit]), FeatureLevel::KAFKA_SEGMENTS);
    assert_eq!([12_499, 12_500].map(|time_ms| first_at(&mut core, time_ms)), [0, 10]);
    for (settings, level, first) in [
        (configured(&[limit, ("segment.ms", 5_000)]), FeatureLevel::KAFKA_SEGMENTS, 5),
        (configured(&[limit, ("segment.bytes", 1_000)]), FeatureLevel::KAFKA_SEGMENTS, 7),
        (
            Settings { max_age_ms: Some(1), ..configured(&[("retention.ms", 0)]) },
            FeatureLevel::KAFKA_SEGMENTS,
            0,
        ),
        (configured(&[limit]), FeatureLevel::BACKUPS, 7),
        (Settings { max_age_ms: Some(2_000), ..configured(&[limit]) }, FeatureLevel::KAFKA_SEGMENTS, 8),
    ] {
        assert_eq!(ten_batches(settings, level).starts().1, first);
    }
}

#[test]
fn the_newest_bytes_are_found_across_pages_and_holes() {
    let mut core = Core::new(compacted());
    core.publish(converted(1_000));
    core.compact(&[(500, 100)], 0);
    let starts = [0, 19, 4_000, 4_010, 8_999, 9_000].map(|bytes| core.queue().start_of_newest(bytes).get());
    assert_eq!(starts, [1_000, 999, 600, 499, 1, 0]);
}
