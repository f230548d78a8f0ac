//! Declared queues, limits that count ready messages, partial batches and dead-letter routes.

use skein_proto::{features::FeatureLevel, names::DEFAULT_GROUP};

use super::*;
use crate::broker::{
    ConsumerSummary, DeadLetterRoute, DropReason, FittedPublish, Group, Queue, QueueChange, QueueDeclaration,
};

const QUEUE: QueueId = QueueId::new(1);
const GROUP: GroupId = GroupId::new(1);

/// The bytes of each message besides its body.
const OVERHEAD: u32 = 40;

fn declared(settings: Settings) -> Settings {
    Settings { declaration: Some(QueueDeclaration::default()), limits_spare_leased: true, ..settings }
}

fn routed() -> Settings {
    let route = DeadLetterRoute { topic: "dead".to_owned(), key: None, hold_unroutable: false };
    declared(Settings { dead_letter_route: Some(route), ..Settings::default() })
}

fn change(change: QueueChange) -> Command {
    Command::Change { queue: QUEUE, change }
}

/// A shard with one queue, which is restored from its checkpoint after each command.
struct Core(CheckpointedShard, u64);

impl Core {
    fn new(settings: Settings) -> Self {
        let mut core = Self(CheckpointedShard::default(), 0);
        core.open(settings);
        core
    }

    fn open(&mut self, settings: Settings) {
        let open = Command::OpenQueue { queue: QUEUE, name: "a".into(), settings, revision: self.1 };
        assert_eq!(self.apply(open), Outcome::Opened);
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.1 += 1;
        let outcome = apply_one(&mut self.0.shard, self.1, 100, command);
        self.0.restart();
        outcome
    }

    /// Publishes the first messages with bodies of these sizes that fit, and returns how many are stored.
    fn publish(&mut self, sequence: u64, bodies: &[u32]) -> u32 {
        let properties = Properties::default();
        let message =
            |(place, body)| MessageMeta { place, length: body + OVERHEAD, properties, delay_ms: 0, id: None };
        let messages: Vec<_> = (0..).zip(bodies.iter().copied()).map(message).collect();
        let block = BlockSpan { position: 1, length: messages.iter().map(|message| message.length).sum() };
        let producer = Some((ProducerId::new(1), Sequence::new(sequence)));
        let body_lengths =
            if self.queue().settings().counts_body_bytes() { bodies.to_vec() } else { Vec::new() };
        let publish = FittedPublish {
            producer,
            block,
            messages,
            routed: None,
            partitions: 0,
            partial: true,
            body_lengths,
        };
        match self.apply(change(QueueChange::Publish(publish))) {
            Outcome::Published { count, .. } => count,
            refused => panic!("{refused:?}"),
        }
    }

    fn exempt(&mut self, exempt: u64) {
        let summary = ConsumerSummary { exempt, ..ConsumerSummary::default() };
        self.apply(change(QueueChange::Summarize { group: GROUP, summary }));
    }

    fn overflow(&mut self, first: u64, count: u64) {
        self.apply(change(QueueChange::Overflow {
            group: GROUP,
            ranges: vec![range_of(first, count)],
            seek_count: 0,
        }));
    }

    fn queue(&self) -> &Queue {
        self.0.shard.queue(QUEUE).unwrap()
    }

    fn group(&self) -> &Group {
        self.queue().group_by_name(DEFAULT_GROUP).unwrap()
    }
}

#[test]
fn a_partial_batch_has_the_same_length_when_it_is_sent_again() {
    let limited = Settings { max_messages: Some(3), ..Settings::default() };
    for settings in [declared(limited.clone()), limited] {
        let mut core = Core::new(settings);
        assert_eq!([core.publish(1, &[1, 1]), core.publish(2, &[1, 1]), core.publish(3, &[1])], [2, 1, 0]);
        assert_eq!(core.queue().kept_bytes(), 3 * u64::from(1 + OVERHEAD));
        assert_eq!(core.publish(1, &[1, 1]), 2, "while the queue is full");
        core.apply(Command::PurgeQueue { queue: QUEUE });
        assert_eq!([core.publish(2, &[1, 1]), core.publish(3, &[1])], [1, 0], "while it has room");
        assert_eq!((core.queue().message_count(), core.publish(4, &[1])), (0, 1));
    }
}

#[test]
fn exempt_messages_make_room_unless_the_limit_is_zero() {
    for (max, stored) in [(2, 5), (0, 0)] {
        let mut core = Core::new(declared(Settings { max_messages: Some(max), ..Settings::default() }));
        core.exempt(3);
        assert_eq!(core.publish(1, &[1; 9]), stored);
    }
}

#[test]
fn only_the_bodies_of_ready_messages_count_towards_a_limit_of_bytes() {
    let mut core = Core::new(declared(Settings { max_bytes: Some(10), ..Settings::default() }));
    assert_eq!(core.publish(1, &[7, 2, 2]), 2);
    assert_eq!(core.publish(2, &[1, 1]), 1);
    assert_eq!(core.queue().counted_bytes([range_of(1, 2)].into_iter(), 2), 3);
    core.exempt(1);
    assert_eq!(core.publish(3, &[7, 1]), 1);
    core.exempt(100);
    assert_eq!(core.publish(4, &[10, 10, 11]), 2, "no message may be larger than the limit");
}

#[test]
fn a_backlog_counts_towards_a_new_limit_of_bytes_as_far_as_it_is_measured() {
    let mut core = Core::new(declared(Settings::default()));
    core.apply(Command::RaiseFeatureLevel { level: FeatureLevel::MEASURED_BACKLOGS });
    core.publish(1, &[3, 3, 3, 3]);
    core.open(declared(Settings { max_bytes: Some(14), ..Settings::default() }));
    let counted = |core: &Core, count| core.queue().counted_bytes([range_of(0, count)].into_iter(), count);
    assert_eq!((core.queue().unmeasured(), counted(&core, 4)), (Some(range_of(0, 4)), 0));
    core.apply(change(QueueChange::Measured { range: range_of(0, 1), overhead_bytes: OVERHEAD }));
    assert_eq!((core.queue().unmeasured(), counted(&core, 1)), (Some(range_of(1, 3)), 3));
    // A repeated command changes nothing.
    for overhead_bytes in [OVERHEAD, 0] {
        core.apply(change(QueueChange::Measured { range: range_of(1, 9), overhead_bytes }));
    }
    assert_eq!((core.queue().unmeasured(), counted(&core, 4)), (None, 12));
    assert_eq!(core.publish(2, &[2, 1]), 1);
}

#[test]
fn the_sizes_that_a_queue_remembers_are_bounded() {
    let mut core = Core::new(declared(Settings { max_bytes: Some(u64::MAX), ..Settings::default() }));
    let properties = Properties::default();
    let messages: Vec<_> = (0..3_000)
        .map(|place| MessageMeta { place, length: 50, properties, delay_ms: 0, id: None })
        .collect();
    let (block, body_lengths) =
        (BlockSpan { position: 1, length: 150_000 }, (0..3_000).map(|place| 10 + place % 2).collect());
    let publish = FittedPublish {
        producer: None,
        block,
        messages,
        routed: None,
        partitions: 0,
        partial: false,
        body_lengths,
    };
    core.apply(change(QueueChange::Publish(publish)));
    let record = &core.0.store[&RecordKey::Ready { queue: QUEUE }];
    assert!(matches!(record, Record::Ready(ready) if ready.overheads.len() == 1_024));
    let bytes = core.queue().counted_bytes([range_of(0, 3_000)].into_iter(), 3_000);
    assert_eq!(bytes, 512 * 10 + (3_000 - 512) * 11);
}

#[test]
fn the_core_leaves_it_to_the_leader_to_drop_ready_messages() {
    let mut core = Core::new(Settings { max_messages: Some(1), overflow: Overflow::DropOldest, ..routed() });
    assert_eq!(core.publish(1, &[1; 3]), 3);
    assert_eq!(core.group().dead_letter_count(), 0);
    core.overflow(1, 1);
    let reasons: Vec<_> = core
        .group()
        .dead_letters()
        .map(|letter| (letter.offset.get(), letter.given_up.reason.into()))
        .collect();
    assert_eq!(reasons, [(1, DropReason::Overflow)]);
}

#[test]
fn routed_dead_letters_are_moved_dropped_or_postponed_once() {
    let mut core = Core::new(routed());
    core.publish(1, &[1; 4]);
    core.overflow(0, 4);
    let [lost, held, up_to] = [1, 2, 3].map(Sequence::new);
    let moved =
        QueueChange::DeadLettersRouted { group: GROUP, up_to, unroutable: vec![lost], postponed: vec![held] };
    for _ in 0..2 {
        assert_eq!(core.apply(change(moved.clone())), Outcome::DeadLettersMoved);
        let waiting: Vec<_> =
            core.group().dead_letters().map(|letter| (letter.sequence.get(), letter.offset.get())).collect();
        assert_eq!(waiting, [(4, 3), (5, 1)]);
        assert_eq!((core.group().dead_lettered_total(), core.group().dropped_total()), (1, 1));
    }
}

#[test]
fn dead_letters_wait_for_whichever_setting_there_is_and_go_with_the_last() {
    let mut core = Core::new(routed());
    core.publish(1, &[1; 2]);
    core.overflow(0, 2);
    for settings in [declared(settings(1, Some("dead"))), routed()] {
        core.open(settings);
        assert_eq!(core.group().dead_letter_count(), 2);
    }
    core.open(declared(Settings::default()));
    assert_eq!((core.group().dropped_total(), core.queue().message_count()), (2, 0));
}

#[test]
fn a_queue_is_retired_only_at_the_end_that_its_leader_knows_and_still_moves_its_dead_letters() {
    let mut core = Core::new(routed());
    core.publish(1, &[1; 2]);
    core.overflow(0, 1);
    let retire = |end| change(QueueChange::Retire { if_ends_at: Some(Offset::new(end)) });
    assert_eq!([core.apply(retire(1)), core.apply(retire(2))], [Outcome::StillUsed, Outcome::Retired]);
    let moved = Command::DeadLettersMoved { queue: QUEUE, group: GROUP, up_to: Sequence::FIRST };
    assert_eq!(core.apply(moved), Outcome::DeadLettersMoved);
    assert!(core.queue().is_retired() && !core.queue().has_dead_letters());
}

#[test]
fn priorities_are_clamped_and_times_may_be_years_away() {
    const YEARS_MS: u64 = 10 * 366 * 24 * 3_600 * 1_000;
    let mut core = Core::new(declared(Settings { priority_max: Some(200), ..Settings::default() }));
    let run = |priority, ttl_ms, delay_ms| BatchRun {
        count: 1,
        length: 1,
        properties: Properties { priority, ttl_ms, ..Properties::default() },
        delay_ms,
    };
    let (block, runs) =
        (BlockSpan { position: 1, length: 2 }, vec![run(255, YEARS_MS, YEARS_MS), run(199, 1, 0)]);
    core.apply(Command::Publish { queue: QUEUE, producer: None, count: 2, block, runs, partitions: 0 });
    let waiting: Vec<_> =
        core.queue().waiting(Offset::ZERO).map(|part| (part.priority, part.expires_at_ms)).collect();
    assert_eq!(waiting, [(200, Some(100 + 2 * YEARS_MS)), (199, Some(100))]);
}

/// Turns some commands of the other levels into those of the fourth.
fn with_amqp_features(command: Command, choice: u8) -> Command {
    let (queue, change) = match command {
        Command::OpenQueue { queue, name, settings, revision } => {
            let dead_letter_route =
                routed().dead_letter_route.filter(|_| settings.dead_letter_queue.is_none() && choice > 0);
            let settings = declared(Settings { dead_letter_route, ..settings });
            return Command::OpenQueue { queue, name, settings, revision };
        }
        Command::PublishEach { queue, producer, block, messages, routed, partitions } => {
            let body_lengths =
                messages.iter().filter(|_| choice > 0).map(|message| message.length / 2).collect();
            let partial = choice < 2;
            let publish =
                FittedPublish { producer, block, messages, routed, partitions, partial, body_lengths };
            (queue, QueueChange::Publish(publish))
        }
        Command::Settle { queue, group, acks: ranges, seek_count, .. } if choice == 0 => {
            (queue, QueueChange::Overflow { group, ranges, seek_count })
        }
        Command::Settle { queue, group, acks, .. } if choice == 1 => {
            let summary = ConsumerSummary { exempt: acks.len() as u64, ..ConsumerSummary::default() };
            (queue, QueueChange::Summarize { group, summary })
        }
        Command::DeadLettersMoved { queue, group, up_to } => {
            let (unroutable, postponed) = (vec![Sequence::new(choice.into()), up_to], vec![Sequence::new(2)]);
            (queue, QueueChange::DeadLettersRouted { group, up_to, unroutable, postponed })
        }
        Command::RetireQueue { queue, used_index } => {
            (queue, QueueChange::Retire { if_ends_at: (choice > 0).then_some(Offset::new(used_index)) })
        }
        other => return other,
    };
    Command::Change { queue, change }
}

proptest! {
    #[test]
    fn restarts_change_nothing_at_level_4(steps in steps(), choices in vec(0..4_u8, 7)) {
        let (mut steady, mut restarted) = (Shard::new(), CheckpointedShard::default());
        let mut choices = choices.into_iter().cycle();
        for (index, step) in (1..).zip(steps) {
            let commands = step.commands.into_iter().zip(&mut choices);
            let commands: Vec<_> = commands.map(|(command, choice)| with_amqp_features(command, choice)).collect();
            let outcomes = steady.apply_entry(meta(index, step.time_ms), &commands);
            prop_assert_eq!(restarted.shard.apply_entry(meta(index, step.time_ms), &commands), outcomes);
            match step.after {
                AfterEntry::Nothing => {}
                AfterEntry::Checkpoint => restarted.checkpoint(),
                AfterEntry::Restart => restarted.restart(),
            }
            prop_assert_eq!(dump(&steady), dump(&restarted.shard));
        }
    }
}
