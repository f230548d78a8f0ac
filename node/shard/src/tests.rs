//! The broker core and the dispatcher together, against a plain model of a queue: while messages expire, groups are
//! moved, settings change and transactions end, and while leaders follow each other, each with a part of what the last
//! one had sent.

mod compacted;
mod model;
mod world;

use proptest::{collection::vec, prelude::*};
use skein_node_core::{
    broker::{Backoff, BatchRun, Overflow, Properties, Retention, Settings},
    offsets::OffsetRange,
};
use skein_proto::ids::Offset;

use self::world::World;

/// How long a delivery lasts, in milliseconds.
const LEASE_MS: u32 = 50;

#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "a test has few steps")]
enum Step {
    Publish(Vec<BatchRun>),
    /// Slots stand for consumers. One that was there before claims what it held.
    Join(usize),
    /// A consumer ends its stream, and its leader notices.
    Go(usize),
    /// A consumer settles its unacked messages in a range.
    Settle(usize, OffsetRange, End),
    /// Up to this many of the commands under way take effect.
    Replicate(usize),
    /// Up to this many of the commands under way take effect, and a new leader takes over. The others are lost.
    NewLeader(usize),
    Wait(u64),
    Change(Settings),
    Seek(usize, u64),
    Purge,
    MoveDeadLetters(usize),
    Deliver,
    /// One of two open transactions publishes.
    Stage(usize, Vec<BatchRun>),
    /// It acks up to this many of the messages that a consumer has, whether or not their leases have ended.
    Hold {
        transaction: usize,
        slot: usize,
        count_max: usize,
    },
    /// It ends, and another takes its place.
    Resolve {
        transaction: usize,
        is_commit: bool,
    },
}

/// How a consumer settles a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Ack,
    Nack { delay_ms: Option<u32> },
    Reject,
}

fn runs() -> impl Strategy<Value = Vec<BatchRun>> {
    let properties = (0..4_u64, 0..4_u8, 0..4_u16, 0..4_u64);
    let run = (1..5_u32, prop::bool::weighted(0.3), properties).prop_map(
        |(count, is_special, (ttl, priority, key_slot, delay))| {
            let special = |value: u64| if is_special { value } else { 0 };
            let priority = if is_special { priority / 2 } else { 0 };
            let properties = Properties { ttl_ms: special(40 * ttl), deliver_at_ms: 0, priority, key_slot };
            BatchRun { count, length: 10 * count, properties, delay_ms: special(30 * delay) }
        },
    );
    vec(run, 1..4)
}

/// The retention is the same for a whole test, so that it is clear what a group that is moved back finds.
fn settings(retention: Retention) -> impl Strategy<Value = Settings> {
    let choices = any::<(bool, bool, bool)>();
    let limits = (prop::option::of(1..12_u64), prop::option::of(30..200_u64));
    (choices, limits, 1..4_u32, 0..30_u32).prop_map(
        move |((by_key, single, moves), (max_messages, ttl_ms), max_deliveries, delay_ms)| Settings {
            retention,
            max_messages,
            max_deliveries,
            overflow: Overflow::DropOldest,
            message_ttl_ms: ttl_ms,
            dead_letter_queue: moves.then(|| "dead".to_owned()),
            lease_ms: LEASE_MS,
            redelivery: Backoff { delay_ms: delay_ms.saturating_sub(10), ..Backoff::default() },
            order_by_key: by_key,
            single_active_consumer: single,
            ..Settings::default()
        },
    )
}

fn step(retention: Retention) -> impl Strategy<Value = Step> {
    let slot = || 0..4_usize;
    let range = (0..60_u64, 1..15_u64).prop_map(|(first, count)| OffsetRange::new(Offset::new(first), count));
    let end = prop_oneof![
        5 => Just(End::Ack),
        2 => prop::option::of(0..60_u32).prop_map(|delay_ms| End::Nack { delay_ms }),
        1 => Just(End::Reject),
    ];
    prop_oneof![
        6 => runs().prop_map(Step::Publish),
        6 => slot().prop_map(Step::Join),
        1 => slot().prop_map(Step::Go),
        8 => (slot(), range, end).prop_map(|(slot, range, end)| Step::Settle(slot, range, end)),
        10 => (1..8_usize).prop_map(Step::Replicate),
        3 => (0..8_usize).prop_map(Step::NewLeader),
        4 => (0..60_u64).prop_map(Step::Wait),
        1 => settings(retention).prop_map(Step::Change),
        1 => (0..2_usize, 0..50_u64).prop_map(|(group, to)| Step::Seek(group, to)),
        1 => Just(Step::Purge),
        2 => (0..2_usize).prop_map(Step::MoveDeadLetters),
        12 => Just(Step::Deliver),
    ]
}

fn transaction_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        (0..2_usize, runs()).prop_map(|(transaction, runs)| Step::Stage(transaction, runs)),
        (0..2_usize, 0..4_usize, 1..5_usize).prop_map(|(transaction, slot, count_max)| Step::Hold {
            transaction,
            slot,
            count_max
        }),
        (0..2_usize, any::<bool>())
            .prop_map(|(transaction, is_commit)| Step::Resolve { transaction, is_commit }),
    ]
}

fn run_with_transactions() -> impl Strategy<Value = (Settings, Vec<Step>)> {
    prop_oneof![Just(Retention::UntilAcked), Just(Retention::Limits)].prop_flat_map(|retention| {
        (settings(retention), vec(prop_oneof![4 => step(retention), 1 => transaction_step()], 1..150))
    })
}

fn run() -> impl Strategy<Value = (Settings, Vec<Step>)> {
    prop_oneof![Just(Retention::UntilAcked), Just(Retention::Limits)]
        .prop_flat_map(|retention| (settings(retention), vec(step(retention), 1..120)))
}

proptest! {
    #[test]
    fn queues_do_what_their_model_does_through_every_change_of_leaders((settings, steps) in run()) {
        let mut world = World::new(settings);
        for step in steps {
            world.step(step);
        }
        world.drain();
    }

    #[test]
    fn queues_do_what_their_model_does_with_transactions((settings, steps) in run_with_transactions()) {
        let mut world = World::new(settings);
        steps.into_iter().for_each(|step| world.step(step));
        world.drain();
    }
}

#[test]
fn a_new_leader_withholds_a_message_whose_return_waits_for_a_transaction() {
    for (is_commit, order_by_key) in [(false, false), (false, true), (true, false), (true, true)] {
        let properties = Properties { key_slot: 1, ..Properties::default() };
        let run = BatchRun { count: 3, length: 30, properties, delay_ms: 0 };
        let mut world = World::new(Settings { order_by_key, lease_ms: LEASE_MS, ..Settings::default() });
        let steps = [
            [Step::Publish(vec![run]), Step::Join(0), Step::Deliver],
            [Step::Hold { transaction: 0, slot: 0, count_max: 1 }, Step::Go(0), Step::NewLeader(9)],
            [Step::Wait(1_000), Step::Join(2), Step::Deliver],
            [Step::Resolve { transaction: 0, is_commit }, Step::Replicate(9), Step::Deliver],
        ];
        steps.into_iter().flatten().for_each(|step| world.step(step));
        world.drain();
    }
}

#[test]
fn an_active_consumer_goes_on_when_messages_on_their_way_back_are_purged() {
    for (count, retention) in (1..4).flat_map(|n| [(n, Retention::UntilAcked), (n, Retention::Limits)]) {
        let run = BatchRun { count, length: 10 * count, properties: Properties::default(), delay_ms: 0 };
        let mut world = World::new(Settings {
            retention,
            max_deliveries: 1,
            lease_ms: LEASE_MS,
            single_active_consumer: true,
            ..Settings::default()
        });
        let publish = || Step::Publish(vec![run]);
        let held = [Step::Join(0), publish(), Step::Replicate(1), Step::Deliver];
        let returning = [Step::Purge, Step::Wait(u64::from(LEASE_MS)), publish(), Step::Deliver];
        for step in held.into_iter().chain(returning).chain([Step::Replicate(2), Step::Deliver]) {
            world.step(step);
        }
        world.drain();
    }
}
