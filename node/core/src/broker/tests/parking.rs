//! Tests what feature level 2 adds: parking, counts of drops, and the outcome for forgotten producers.

use skein_proto::features::FeatureLevel;

use super::*;
use crate::broker::{DropCounts, DropReason, Event, Group, PARKED_RANGES_MAX, QUEUE_PRODUCERS_MAX, Unpark};

const QUEUE: QueueId = QueueId::new(1);
const GROUP: GroupId = GroupId::new(1);
const RAISE: Command = Command::RaiseFeatureLevel { level: FeatureLevel::PARKING };
const PARK_MS: u64 = 64_000;

fn parks() -> Settings {
    Settings { park_ms: PARK_MS, ..settings(1, None) }
}

/// Opens a queue at the first level.
fn open(settings: Settings, group_count: u32) -> Shard {
    let mut shard = Shard::new();
    apply_one(
        &mut shard,
        1,
        0,
        Command::OpenQueue { queue: QUEUE, name: "orders".into(), settings, revision: 0 },
    );
    for name in (0..group_count).map(|number| number.to_string()) {
        let create = Command::CreateGroup { queue: QUEUE, name, start: Position::First, filter: Vec::new() };
        apply_one(&mut shard, 1, 0, create);
    }
    shard
}

fn raised(settings: Settings, group_count: u32) -> Shard {
    let mut shard = open(settings, group_count);
    apply_one(&mut shard, 1, 0, RAISE);
    shard
}

fn publish_as(producer: Option<(u64, u64)>, count: u32) -> Command {
    let producer = producer.map(|(id, sequence)| (ProducerId::new(id), Sequence::new(sequence)));
    let block = BlockSpan { position: 0, length: count };
    Command::Publish { queue: QUEUE, producer, count, block, runs: Vec::new(), partitions: 0 }
}

fn publish_singly(shard: &mut Shard, count: usize) -> Vec<Outcome> {
    shard.apply_entry(meta(2, 0), &vec![publish_as(None, 1); count])
}

fn returns(ranges: impl IntoIterator<Item = OffsetRange>, rejected: bool) -> Command {
    let kind = if rejected { ReturnKind::Rejected } else { ReturnKind::AT_ONCE };
    let returns = ranges.into_iter().map(|range| Return { range, attempt: 1, kind }).collect();
    Command::Settle {
        queue: QUEUE,
        group: GROUP,
        acks: Vec::new(),
        returns,
        expired: Vec::new(),
        seek_count: 0,
    }
}

fn exhaust(shard: &mut Shard, time_ms: u64, range: OffsetRange) {
    apply_one(shard, 3, time_ms, returns([range], false));
}

fn unpark(count_max: u64, discard: bool) -> Command {
    Command::Unpark {
        queue: QUEUE,
        unpark: Unpark { group: None, within: range_of(0, u64::MAX), count_max, discard },
    }
}

fn group(shard: &Shard) -> &Group {
    shard.queue(QUEUE).unwrap().group(GROUP).unwrap()
}

fn retained(shard: &Shard) -> u64 {
    shard.queue(QUEUE).unwrap().message_count()
}

fn drops(shard: &Shard) -> Vec<(DropReason, u64)> {
    assert_eq!(shard.drops(), shard.queue(QUEUE).unwrap().drops());
    shard.drops().by_reason().filter(|(_, count)| *count > 0).collect()
}

#[test]
fn the_first_level_drops_and_saves_nothing_new_and_the_same_queue_parks_after_the_raise() {
    let mut shard = open(parks(), 1);
    publish_singly(&mut shard, 2);
    exhaust(&mut shard, 0, range_of(0, 1));
    assert_eq!((group(&shard).dropped_total(), group(&shard).parked_count(), retained(&shard)), (1, 0, 1));
    assert_eq!(drops(&shard), [(DropReason::MaxDeliveries, 1)]);
    let mut restored = Shard::from_records(shard.all_records()).unwrap();
    assert_eq!(drops(&restored), [], "a node of the first release would not have saved them");
    for shard in [&mut shard, &mut restored] {
        apply_one(shard, 3, 0, RAISE);
        exhaust(shard, 0, range_of(1, 1));
        assert_eq!((group(shard).dropped_total(), group(shard).parked_count(), retained(shard)), (1, 1, 1));
    }
    assert_eq!(dump(&shard), dump(&restored));
}

#[test]
fn a_parked_message_is_kept_alone_and_comes_back_with_all_its_attempts() {
    let mut shard = raised(parks(), 1);
    publish_singly(&mut shard, 5);
    exhaust(&mut shard, 0, range_of(0, 2));
    apply_one(&mut shard, 3, 0, acks_of(QUEUE, GROUP, vec![range_of(2, 3)]));
    let mut shard = Shard::from_records(shard.all_records()).unwrap();
    let queue = shard.queue(QUEUE).unwrap();
    assert_eq!((retained(&shard), group(&shard).backlog_count(queue.next_offset())), (2, 0));
    assert_eq!((group(&shard).deliverable().len(), queue.oldest_unacked_at_ms(group(&shard))), (0, None));

    shard.observe(true);
    assert_eq!(apply_one(&mut shard, 4, 0, unpark(1, false)), Outcome::Unparked { messages: 1 });
    let returned =
        Event::Returned { queue: QUEUE, group: GROUP, range: range_of(0, 1), attempts: 0, not_before_ms: 0 };
    assert_eq!(shard.take_events(), [returned]);
    assert_eq!(apply_one(&mut shard, 4, 0, unpark(9, true)), Outcome::Unparked { messages: 1 });
    assert_eq!((shard.take_events(), retained(&shard), group(&shard).deliverable().len()), (vec![], 1, 1));
    assert_eq!(drops(&shard), []);
}

#[test]
fn neighbours_share_a_range_and_none_is_dropped_before_its_time() {
    let mut shard = raised(parks(), 1);
    publish_singly(&mut shard, 4);
    for (offset, time_ms) in [(0, 10), (2, 20), (1, 999), (3, 1_000)] {
        exhaust(&mut shard, time_ms, range_of(offset, 1));
    }
    assert_eq!(group(&shard).parked_range_count(), 2);
    let mut shard = Shard::from_records(shard.all_records()).unwrap();
    assert_eq!((shard.parking_due(PARK_MS + 998), shard.parking_due(PARK_MS + 999)), (vec![], vec![QUEUE]));
    apply_one(&mut shard, 4, PARK_MS + 999, Command::Trim { queue: QUEUE });
    assert_eq!((drops(&shard), retained(&shard)), (vec![(DropReason::ParkingExpired, 3)], 1));
    assert_eq!(shard.take_losses().by_source[&(QUEUE, Some(GROUP))].dropped, shard.drops());
}

#[test]
fn a_group_parks_a_bounded_number_of_ranges() {
    let mut shard = raised(parks(), 1);
    let count = PARKED_RANGES_MAX as u64 + 2;
    apply_one(&mut shard, 2, 0, publish_as(None, u32::try_from(2 * count).unwrap()));
    apply_one(&mut shard, 3, 0, returns((0..count).map(|number| range_of(2 * number, 1)), false));
    assert_eq!(group(&shard).parked_range_count(), PARKED_RANGES_MAX);
    assert_eq!(drops(&shard), [(DropReason::ParkingFull, 2)]);
    assert_eq!(shard.queue(QUEUE).unwrap().next_parked(None, Offset::ZERO), Some((range_of(4, 1), 0)));
}

#[test]
fn parked_messages_count_towards_the_limits() {
    for (overflow, group_count) in
        [(Overflow::RejectPublish, 1), (Overflow::DropOldest, 1), (Overflow::DropOldest, 2)]
    {
        let mut shard = raised(Settings { max_messages: Some(2), overflow, ..parks() }, group_count);
        publish_singly(&mut shard, 2);
        exhaust(&mut shard, 0, range_of(0, 2));
        let is_refused = publish_singly(&mut shard, 1) == [Outcome::QueueFull];
        assert_eq!((is_refused, retained(&shard)), (overflow == Overflow::RejectPublish, 2));
        let dropped = if is_refused { vec![] } else { vec![(DropReason::Overflow, group_count.into())] };
        assert_eq!((drops(&shard), group(&shard).parked_count()), (dropped, 1 + u64::from(is_refused)));
    }
}

#[test]
fn a_purge_and_a_seek_end_the_parking() {
    let seek = Command::SeekGroup { queue: QUEUE, group: GROUP, to: Position::Offset(Offset::new(1)) };
    for (command, left) in [(Command::PurgeQueue { queue: QUEUE }, 0), (seek, 2)] {
        let mut shard = raised(parks(), 1);
        publish_singly(&mut shard, 3);
        exhaust(&mut shard, 0, range_of(0, 3));
        apply_one(&mut shard, 4, 0, command);
        let backlog = group(&shard).backlog_count(Offset::new(3));
        assert_eq!((group(&shard).parked_count(), backlog, retained(&shard)), (0, left, left));
    }
}

#[test]
fn drops_are_counted_by_reason_with_and_without_groups() {
    let mut shard = raised(Settings { drop_exhausted: true, ..parks() }, 1);
    publish_singly(&mut shard, 3);
    exhaust(&mut shard, 0, range_of(0, 1));
    apply_one(&mut shard, 3, 0, returns([range_of(1, 2)], true));
    assert_eq!(drops(&shard), [(DropReason::MaxDeliveries, 1), (DropReason::Rejected, 2)]);

    let full = Settings { max_messages: Some(2), overflow: Overflow::DropOldest, ..parks() };
    let mut shard = raised(Settings { message_ttl_ms: Some(50), ..full.clone() }, 0);
    apply_one(&mut shard, 2, 0, publish_as(None, 5));
    apply_one(&mut shard, 3, 50, Command::Trim { queue: QUEUE });
    assert_eq!(drops(&shard), [(DropReason::Expired, 2), (DropReason::Overflow, 3)]);
    for group_count in [0, 1] {
        let mut shard = raised(Settings { retention: Retention::Limits, ..full.clone() }, group_count);
        publish_singly(&mut shard, 5);
        assert_eq!(drops(&shard), [(DropReason::Retention, 3)]);
    }
}

#[test]
fn a_forgotten_producer_is_told_from_one_that_skips_a_batch() {
    let gap = |expected| Outcome::SequenceGap { expected: Sequence::new(expected) };
    let others: Vec<_> = (2..).take(QUEUE_PRODUCERS_MAX).map(|id| publish_as(Some((id, 1)), 1)).collect();
    for (mut shard, forgotten) in
        [(open(parks(), 0), gap(1)), (raised(parks(), 0), Outcome::ProducerForgotten)]
    {
        assert_eq!(apply_one(&mut shard, 2, 0, publish_as(Some((1, 2)), 1)), gap(1));
        apply_one(&mut shard, 2, 0, publish_as(Some((1, 1)), 1));
        shard.apply_entry(meta(3, 1), &others);
        let mut shard = Shard::from_records(shard.all_records()).unwrap();
        assert_eq!(apply_one(&mut shard, 4, 2, publish_as(Some((1, 2)), 1)), forgotten);
        assert_eq!(apply_one(&mut shard, 4, 2, publish_as(Some((2, 3)), 1)), gap(2));
    }
}

/// Returns [`steps`] in which the level is raised early, queues mostly park, and parking ends now and then.
pub(super) fn parking_steps() -> impl Strategy<Value = Vec<Step>> {
    let unpark = (queue_id(), prop::option::of(group_id()), range(), 0..9_u64, any::<bool>()).prop_map(
        |(queue, group, within, count_max, discard)| Command::Unpark {
            queue,
            unpark: Unpark { group, within, count_max, discard },
        },
    );
    (steps(), vec(prop::option::weighted(0.3, unpark), 40), 0..6_usize).prop_map(
        |(mut steps, unparks, raised_at)| {
            for (place, (step, unpark)) in steps.iter_mut().zip(unparks).enumerate() {
                for command in &mut step.commands {
                    if let Command::OpenQueue { settings, revision, .. } = command {
                        settings.dead_letter_queue.take_if(|_| *revision < 2);
                        settings.park_ms = 400;
                    }
                }
                step.commands.extend(unpark.into_iter().chain((place == raised_at).then_some(RAISE)));
            }
            steps
        },
    )
}

proptest! {
    #[test]
    fn parked_messages_stay_stored_and_restarts_change_nothing(steps in parking_steps()) {
        let (mut steady, mut restarted) = (Shard::new(), CheckpointedShard::default());
        for (index, step) in (1..).zip(&steps) {
            let outcomes = steady.apply_entry(meta(index, step.time_ms), &step.commands);
            prop_assert_eq!(restarted.shard.apply_entry(meta(index, step.time_ms), &step.commands), outcomes);
            match step.after {
                AfterEntry::Nothing => {}
                AfterEntry::Checkpoint => restarted.checkpoint(),
                AfterEntry::Restart => restarted.restart(),
            }
            prop_assert_eq!(dump(&steady), dump(&restarted.shard));
            prop_assert_eq!(steady.parking_due(step.time_ms), restarted.shard.parking_due(step.time_ms));
            let mut drops = DropCounts::default();
            for queue in steady.queues() {
                drops += queue.drops();
                for group in queue.groups() {
                    let deliverable = group.deliverable();
                    for (range, _) in group.parked_in(range_of(0, u64::MAX)) {
                        let stored: u64 = queue.locate_kept(range).iter().map(|slice| u64::from(slice.take)).sum();
                        prop_assert_eq!(stored, range.count);
                        prop_assert_eq!(deliverable.overlapping(range).count() + group.open_in(range).count(), 0);
                    }
                }
            }
            prop_assert!(drops.0.iter().zip(steady.drops().0).all(|(of_queues, of_shard)| *of_queues <= of_shard));
        }
    }
}
