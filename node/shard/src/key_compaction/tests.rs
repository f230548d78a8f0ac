//! Runs passes and their schedule against a model of a queue.

use std::collections::BTreeMap;

use skein_node_core::offsets::OffsetRange;
use skein_node_env::random::Random;
use skein_proto::ids::Offset;

use super::{
    pass::{Block, Limits, Pass, Record},
    schedule::{QueueView, Schedule},
};

const TOMBSTONE_MS: u64 = 20_000;
const ROOMY: Limits = Limits { keys: 1 << 20, shared_keys: 1 << 20, ranges: 512, blocks: 16_384 };

/// A queue with its leader.
struct Model {
    limits: Limits,
    /// How many ranges a pass may erase.
    erasures: usize,
    lag_ms: u64,
    tombstone_ms: u64,
    /// Whether the newest message stays, as in a Kafka topic.
    spares_newest: bool,
    now_ms: u64,
    /// The kept blocks, each with the time of its publishing.
    blocks: Vec<(Block, u64)>,
    /// All that was published, by offset.
    published: Vec<Record>,
    /// When the queue became clean beyond each offset.
    cleaned_at_ms: Vec<u64>,
    schedule: Option<Schedule>,
    swept_count: u64,
}

impl Model {
    fn new(limits: Limits, lag_ms: u64) -> Self {
        let (blocks, published, cleaned_at_ms) = Default::default();
        Self {
            limits,
            erasures: 0,
            lag_ms,
            tombstone_ms: TOMBSTONE_MS,
            spares_newest: false,
            now_ms: 0,
            blocks,
            published,
            cleaned_at_ms,
            schedule: None,
            swept_count: 0,
        }
    }

    fn publish(&mut self, records: Vec<Record>) {
        let range = OffsetRange::new(Offset::new(self.published.len() as u64), records.len() as u64);
        self.published.extend(&records);
        let records = (range.first.get()..).map(Offset::new).zip(records).collect();
        self.blocks.push((Block { range, bytes: 1_000 * range.count, records: Some(records) }, self.now_ms));
    }

    fn view(&self) -> QueueView {
        let cleaned_below = Offset::new(self.cleaned_at_ms.len() as u64);
        let next = Offset::new(self.published.len() as u64);
        let young = self.blocks.iter().find(|(_, at_ms)| at_ms + self.lag_ms > self.now_ms);
        let message_count = self.blocks.iter().map(|(block, _)| block.range.count).sum();
        QueueView {
            cleaned_below,
            old: OffsetRange::between(cleaned_below, young.map_or(next, |(block, _)| block.range.first)),
            next,
            next_old_in_ms: young.map(|(_, at_ms)| at_ms + self.lag_ms - self.now_ms),
            spared_from: Offset::new(next.get().saturating_sub(self.spares_newest.into())),
            message_count,
            bytes: 1_000 * message_count,
            tombstone_ms: self.tombstone_ms,
        }
    }

    /// Looks at the queue, and makes a pass if one is due. The leader fails after `commands_max` commands. Returns when
    /// to look again.
    fn look(&mut self, commands_max: usize) -> Option<u64> {
        let view = self.view();
        let schedule = self.schedule.get_or_insert_with(|| Schedule::new(&view));
        let due_ms = schedule.due_at_ms(&view, self.now_ms)?;
        if due_ms > self.now_ms {
            return Some(due_ms);
        }
        let mut pass = Pass::new(
            self.limits,
            self.erasures,
            view.cleaned_below,
            schedule.tombstones_due_below(&view, self.now_ms),
        );
        let blocks = || self.blocks.iter().map(|(block, _)| block);
        let tombstones = schedule.unmapped_tombstones(&view, self.now_ms);
        blocks()
            .filter(|block| !block.range.intersect(tombstones).is_empty())
            .for_each(|block| pass.map_tombstones(block));
        blocks()
            .filter(|block| !block.range.intersect(view.old).is_empty())
            .for_each(|block| pass.map(block));
        let (end, mut commands) = (pass.end(), Vec::new());
        for block in blocks().filter(|block| block.range.first < end) {
            self.swept_count += 1;
            pass.sweep(block);
            commands.extend(std::iter::from_fn(|| pass.take_full()));
        }
        commands.push(pass.take_rest());
        schedule.passed(pass.summary());
        commands.iter().take(commands_max).for_each(|dead| self.drop_blocks(dead));
        if commands.len() > commands_max {
            self.schedule = None;
        } else {
            self.cleaned_at_ms.resize(end.get() as usize, self.now_ms);
        }
        Some(self.now_ms)
    }

    /// Applies a command, and checks that a reader loses nothing by it.
    fn drop_blocks(&mut self, dead: &[OffsetRange]) {
        assert!(dead.len() <= self.limits.ranges && dead.is_sorted_by(|one, next| one.end() <= next.first));
        let is_dead = |offset: Offset| dead.iter().any(|range| range.contains(offset));
        let mut dropped = Vec::new();
        for (block, at_ms) in &mut self.blocks {
            let Some(records) = &mut block.records else { continue };
            if self.erasures > 0 || records.iter().all(|(offset, _)| is_dead(*offset)) {
                let gone = records.extract_if(.., |(offset, _)| is_dead(*offset));
                dropped.extend(gone.map(|(offset, _)| (offset.get() as usize, *at_ms)));
            }
        }
        let emptied =
            self.blocks.extract_if(.., |(block, _)| block.records.as_ref().is_some_and(Vec::is_empty));
        assert!(emptied.count() < 2 * self.limits.blocks);
        for (offset, at_ms) in dropped {
            assert!(at_ms + self.lag_ms <= self.now_ms, "dropped within the lag");
            let Record { key, is_tombstone } = self.published[offset];
            assert!(key.is_some(), "a message without a key was dropped");
            if !self.published[offset + 1..].iter().any(|later| later.key == key) {
                assert!(is_tombstone, "the newest message of a key was dropped");
                assert!(
                    self.cleaned_at_ms[offset] + self.tombstone_ms <= self.now_ms,
                    "a tombstone went early"
                );
            }
        }
        assert_eq!(table(self.kept()), table((0..).zip(self.published.iter().copied())));
    }

    fn kept(&self) -> impl Iterator<Item = (u64, Record)> {
        let offsets = self.blocks.iter().flat_map(|(block, _)| match &block.records {
            Some(records) => records.iter().map(|(offset, _)| offset.get()).collect::<Vec<_>>(),
            None => (block.range.first.get()..block.range.end().get()).collect(),
        });
        offsets.map(|offset| (offset, self.published[offset as usize]))
    }

    /// Lets time pass until the cleaner sleeps for good.
    fn rest(&mut self) {
        for _ in 0..10_000 {
            let Some(at_ms) = self.look(usize::MAX) else { return };
            self.now_ms = at_ms;
        }
        panic!("the cleaner never rests");
    }
}

/// Returns the offset of each key's value, for a reader of these messages.
fn table(records: impl Iterator<Item = (u64, Record)>) -> BTreeMap<u128, u64> {
    let mut table = BTreeMap::new();
    for (offset, Record { key, is_tombstone }) in records {
        let Some(key) = key else { continue };
        if is_tombstone {
            table.remove(&key);
        } else {
            table.insert(key, offset);
        }
    }
    table
}

fn value(key: u128) -> Record {
    Record { key: Some(key), is_tombstone: false }
}

fn tombstone(key: u128) -> Record {
    Record { is_tombstone: true, ..value(key) }
}

#[test]
fn readers_lose_nothing_and_at_rest_nothing_dead_is_left() {
    for seed in 0..300 {
        let random = Random::seeded(seed);
        let below = |bound: u64| random.u64() % bound;
        let small = || 1 + below(5) as usize;
        let shared_keys = if seed % 4 == 0 { small() } else { ROOMY.shared_keys };
        let limits = Limits { keys: small(), shared_keys, ranges: small(), blocks: small() };
        let (mut model, key_count) = (Model::new(limits, below(2) * 5_000), 2 + below(12));
        let record =
            || Record { key: (below(30) > 0).then(|| below(key_count).into()), is_tombstone: below(3) == 0 };
        // The feature level is raised at this step, if at all.
        let raised_at = [0, below(120), 120][seed as usize % 3];
        for step in 0..120 {
            if step == raised_at {
                (model.erasures, model.schedule) = (if seed % 5 == 0 { 1 } else { usize::MAX }, None);
            }
            match below(20) {
                0 => model.schedule = None,
                1 => drop(model.look(below(3) as usize)),
                2..=4 => model.now_ms += below(12_000),
                5..=9 => drop(model.look(usize::MAX)),
                10..=11 if seed % 2 == 0 => model.publish((0..2 + below(3)).map(|_| record()).collect()),
                _ => model.publish(vec![record()]),
            }
        }
        model.rest();
        assert_eq!(model.cleaned_at_ms.len(), model.published.len(), "seed {seed}");
        let kept: Vec<_> = model.kept().collect();
        for (block, _) in model.blocks.iter().filter(|_| shared_keys == ROOMY.shared_keys) {
            let is_needed = |offset: u64| {
                let Record { key, is_tombstone } = model.published[offset as usize];
                let mut same = kept.iter().filter(|(_, other)| other.key == key).map(|(offset, _)| *offset);
                let hides = same.clone().any(|other| other < block.range.first.get());
                key.is_none() || (same.next_back() == Some(offset) && (!is_tombstone || hides))
            };
            let mut needed = block.records.iter().flatten().map(|(offset, _)| is_needed(offset.get()));
            let is_clean =
                if model.erasures == usize::MAX { needed.all(|it| it) } else { needed.any(|it| it) };
            assert!(is_clean, "seed {seed}: {block:?}");
        }
    }
}

#[test]
fn a_tombstone_stays_for_a_block_that_cannot_be_read_or_is_shared() {
    let mut model = Model::new(ROOMY, 0);
    model.publish(vec![value(1), value(2)]);
    model.publish(vec![tombstone(1)]);
    model.rest();
    assert_eq!(model.blocks.len(), 2);
    model.publish(vec![value(2)]);
    model.rest();
    assert_eq!(model.kept().map(|(offset, _)| offset).collect::<Vec<_>>(), [3]);

    model.blocks[0].0.records = None;
    model.publish(vec![tombstone(2)]);
    model.rest();
    assert_eq!(model.blocks.len(), 2);
}

#[test]
fn tombstones_erase_values_in_shared_blocks_and_then_expire() {
    // Without erasures at first, as below feature level 11.
    for (shared_keys, erasures) in [(ROOMY.shared_keys, usize::MAX), (0, usize::MAX), (0, 0)] {
        let mut model = Model { erasures, ..Model::new(Limits { keys: 2, shared_keys, ..ROOMY }, 0) };
        model.publish((0..5).map(value).collect());
        [0, 1, 3].into_iter().for_each(|key| model.publish(vec![tombstone(key)]));
        model.rest();
        (model.erasures, model.schedule) = (usize::MAX, None);
        model.rest();
        assert_eq!(model.kept().map(|(offset, _)| offset).collect::<Vec<_>>(), [2, 4]);
    }
}

#[test]
fn the_tombstone_that_ends_a_topic_stays_until_a_message_follows_it() {
    let mut model = Model { spares_newest: true, ..Model::new(ROOMY, 0) };
    for record in [value(1), value(2), tombstone(1), tombstone(2)] {
        model.publish(vec![record]);
    }
    model.rest();
    assert_eq!(model.kept().map(|(offset, _)| offset).collect::<Vec<_>>(), [3]);
    model.publish(vec![value(3)]);
    model.rest();
    assert_eq!(model.kept().map(|(offset, _)| offset).collect::<Vec<_>>(), [4]);
}

#[test]
fn a_lowered_tombstone_retention_applies_to_the_tombstones_that_wait() {
    let mut model = Model { tombstone_ms: 86_400_000, ..Model::new(ROOMY, 0) };
    model.publish(vec![tombstone(1)]);
    while model.now_ms < 10_000 {
        model.look(usize::MAX);
        model.now_ms += 1_000;
    }
    model.tombstone_ms = 1_000;
    model.rest();
    assert!(model.blocks.is_empty() && model.now_ms < 13_000, "{}", model.now_ms);
}

#[test]
fn a_tombstone_stays_for_the_last_message_of_a_block_whose_others_were_deleted() {
    let (shared, clean) = (OffsetRange::new(Offset::ZERO, 2), Offset::new(3));
    for (shared_keys, dead) in [(9, vec![shared]), (0, Vec::new())] {
        let mut pass = Pass::new(Limits { shared_keys, ..ROOMY }, 0, clean, clean);
        for (range, record) in [(shared, value(1)), (OffsetRange::new(shared.end(), 1), tombstone(1))] {
            pass.sweep(&Block {
                range,
                bytes: 1,
                records: Some(vec![(Offset::new(range.end().get() - 1), record)]),
            });
        }
        assert_eq!(pass.take_rest(), dead);
    }
}

#[test]
fn a_small_queue_is_clean_within_seconds_and_a_large_one_is_seldom_read_for_a_trickle() {
    let mut model = Model::new(ROOMY, 0);
    for count in [50, 1] {
        let began_ms = model.now_ms;
        (0..count).for_each(|key| model.publish(vec![value(key)]));
        model.rest();
        assert!(model.blocks.len() == 50 && model.now_ms - began_ms < 3_000);
    }
    (0..5_000).for_each(|key| model.publish(vec![value(key)]));
    model.rest();
    model.swept_count = 0;
    for _ in 0..60 {
        model.publish(vec![value(7)]);
        model.now_ms += 1_000;
        model.look(usize::MAX);
    }
    assert!((5_000..35_000).contains(&model.swept_count), "{}", model.swept_count);
}
