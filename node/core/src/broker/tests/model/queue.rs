//! A queue of the model: every message ever published, and which are kept.

mod each;
mod limits;

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::ids::{GroupId, Offset, ProducerId, QueueId, Sequence};

use super::group::{ModelGroup, State, UNTOUCHED};
use crate::{
    broker::{
        BatchRun, Block, BlockSlice, BlockSpan, Command, DeadLetterReason, IdHash, LogTime, Outcome,
        Overflow, Position, Properties, PublishPart, PublishedBatch, Retention, Settings, Shard, Waiting,
    },
    offsets::OffsetRange,
};

pub(super) struct ModelQueue {
    name: String,
    settings: Settings,
    revision: u64,
    /// The index of the entry that used it last.
    used_index: u64,
    pub(super) is_retired: bool,
    /// For each message ever published, the block it is in.
    messages: Vec<Block>,
    /// For each message ever published, whether its block is still there.
    retained: Vec<bool>,
    first: usize,
    /// Messages before it do not count towards the limits.
    length_floor: usize,
    groups: BTreeMap<GroupId, ModelGroup>,
    next_group: u32,
    /// For each producer, the offsets of all its batches.
    producers: BTreeMap<ProducerId, Vec<(Offset, u32)>>,
    /// For each producer, the places that were stored of each batch that was routed here.
    routed: BTreeMap<ProducerId, BTreeMap<Sequence, BTreeSet<u32>>>,
    /// When each id was stored for the last time.
    ids: BTreeMap<IdHash, u64>,
    /// For each partition that was added later, the offset of the next message at that time.
    partitions_since: BTreeMap<u32, Offset>,
}

impl ModelQueue {
    pub(super) fn new(name: &str, settings: &Settings, revision: u64, used_index: u64) -> Self {
        Self {
            name: name.to_owned(),
            settings: settings.clone(),
            revision,
            used_index,
            is_retired: false,
            messages: Vec::new(),
            retained: Vec::new(),
            first: 0,
            length_floor: 0,
            groups: BTreeMap::new(),
            next_group: 1,
            producers: BTreeMap::new(),
            routed: BTreeMap::new(),
            ids: BTreeMap::new(),
            partitions_since: BTreeMap::new(),
        }
    }

    pub(super) fn reopen(
        &mut self,
        name: &str,
        settings: &Settings,
        revision: u64,
        (index, time): (u64, LogTime),
    ) {
        if revision > self.revision {
            self.used_index = index;
        }
        if revision >= self.revision {
            name.clone_into(&mut self.name);
            let (from, to) = (self.settings.partitions, settings.partitions);
            for newer in (from..to).filter(|_| from > 0) {
                let at = Offset::new(self.messages.len() as u64);
                self.partitions_since.entry(newer).or_insert(at);
            }
            self.settings.clone_from(settings);
            self.revision = revision;
            self.forget_ids(time);
            if settings.dead_letter_queue.is_none() {
                self.groups.values_mut().for_each(ModelGroup::drop_dead_letters);
            }
            self.free();
            self.enforce_limits(time.highest_ms);
        }
    }

    pub(super) fn retire(&mut self, used_index: u64) -> Outcome {
        let is_unused = used_index == self.used_index && self.settings.expires_ms.is_some();
        self.is_retired |= is_unused && !self.groups.values().any(ModelGroup::has_dead_letters);
        if self.is_retired { Outcome::Retired } else { Outcome::StillUsed }
    }

    const fn note_use(&mut self, index: u64, command: &Command) {
        if let Command::Publish { .. } | Command::PublishEach { .. } | Command::Settle { .. } = command {
            self.used_index = index;
        }
    }

    fn purge(&mut self) -> Outcome {
        let messages = self.message_count();
        self.first = self.messages.len();
        self.retained.fill(false);
        self.groups.values_mut().for_each(|group| group.states.fill(State::Acked));
        Outcome::Purged { messages }
    }

    pub(super) fn apply(&mut self, index: u64, time: LogTime, command: &Command) -> Outcome {
        let now_ms = time.highest_ms;
        self.note_use(index, command);
        let outcome = match command {
            Command::OpenQueue { .. }
            | Command::CloseQueue { .. }
            | Command::RetireQueue { .. }
            | Command::ReviveQueue { .. }
            | Command::RaiseFeatureLevel { .. }
            | Command::Unpark { .. }
            | Command::CorrectTime
            | Command::Offload(_)
            | Command::BeginEpoch { .. }
            | Command::Change { .. }
            | Command::Coordinate { .. }
            | Command::Transaction(_)
            | Command::Restore { .. }
            | Command::PublishTogether { .. } => unreachable!("done by the model"),
            Command::PurgeQueue { .. } => self.purge(),
            Command::Publish { producer, count, block, runs, partitions, .. } => {
                self.publish((*producer, *partitions), *count, *block, runs, (index, time))
            }
            Command::PublishEach { producer, block, messages, routed, partitions, .. } => {
                self.publish_each((*producer, *partitions), *routed, *block, messages, (index, time))
            }
            Command::CreateGroup { name, start, filter, .. } => self.create_group(name, *start, filter),
            Command::UpdateGroup { group, filter, .. } => self.update_group(*group, filter),
            Command::SeekGroup { group, to, .. } => self.seek_group(*group, *to),
            Command::DeleteGroup { group, .. } => match self.groups.get(group) {
                None => Outcome::GroupNotFound,
                Some(waiting) if waiting.has_dead_letters() => Outcome::DeadLettersPending,
                Some(_) => {
                    self.groups.remove(group);
                    Outcome::GroupDeleted
                }
            },
            Command::Settle { group, acks, returns, expired, seek_count, .. } => {
                let Some(group) = self.groups.get_mut(group) else {
                    return Outcome::GroupNotFound;
                };
                if group.seek_count == *seek_count {
                    acks.iter().for_each(|range| group.ack(*range));
                    returns.iter().for_each(|back| group.take_back(*back, &self.settings, now_ms));
                    for range in expired.iter() {
                        group.declare_dead(*range, DeadLetterReason::Expired, &self.settings, now_ms);
                    }
                }
                Outcome::Settled
            }
            Command::Trim { .. } => {
                self.forget_ids(time);
                self.enforce_limits(now_ms);
                Outcome::Trimmed
            }
            Command::DeadLettersMoved { group, up_to, .. } => {
                let Some(group) = self.groups.get_mut(group) else {
                    return Outcome::GroupNotFound;
                };
                group.dead_letters_moved(*up_to);
                Outcome::DeadLettersMoved
            }
        };
        self.free();
        outcome
    }

    fn publish(
        &mut self,
        (producer, partitions): (Option<(ProducerId, Sequence)>, u32),
        count: u32,
        span: BlockSpan,
        runs: &[BatchRun],
        at: (u64, LogTime),
    ) -> Outcome {
        let first = Offset::new(self.messages.len() as u64);
        if let Some(outcome) = self.not_next(producer) {
            return outcome;
        }
        if ![0, self.settings.partitions].contains(&partitions) {
            return Outcome::PartitionsChanged;
        }
        if !self.has_capacity(count.into(), span.length.into()) {
            return Outcome::QueueFull;
        }
        if let Some((id, _)) = producer {
            self.producers.entry(id).or_default().push((first, count));
        }
        let whole = [BatchRun { count, length: span.length, properties: Properties::default(), delay_ms: 0 }];
        let mut position = span.position;
        let mut spans = Vec::new();
        for &run in if runs.is_empty() { &whole } else { runs } {
            spans.push((position, run));
            position += run.length;
        }
        self.append(&spans, at);
        Outcome::Published { first_offset: first, count, duplicate: false }
    }

    /// Returns where a batch is that was published before, `None` if it can be published now, or why it is refused.
    pub(super) fn check_publish(
        &mut self,
        producer: Option<(ProducerId, Sequence)>,
        part: &PublishPart,
    ) -> Result<Option<PublishedBatch>, Outcome> {
        match self.not_next(producer) {
            Some(Outcome::Published { first_offset: first, count, .. }) => {
                Ok(Some(PublishedBatch { first, count }))
            }
            Some(refused) => Err(refused),
            None if self.has_capacity(part.count.into(), part.block.length.into()) => Ok(None),
            None => Err(Outcome::QueueFull),
        }
    }

    fn not_next(&mut self, producer: Option<(ProducerId, Sequence)>) -> Option<Outcome> {
        let (id, sequence) = producer?;
        let batches = self.producers.entry(id).or_default();
        let expected = Sequence::new(batches.len() as u64 + 1);
        if sequence > expected {
            return Some(Outcome::SequenceGap { expected });
        }
        let &(first_offset, count) = batches.get(sequence.get() as usize - 1)?;
        Some(Outcome::Published { first_offset, count, duplicate: true })
    }

    /// Appends blocks, each with the position at which it begins.
    fn append(&mut self, spans: &[(u32, BatchRun)], at: (u64, LogTime)) {
        self.append_with_holes(spans, &[], at);
    }

    /// Appends blocks, and leaves the offsets in `holes` without a message.
    fn append_with_holes(
        &mut self,
        spans: &[(u32, BatchRun)],
        holes: &[usize],
        (index, time): (u64, LogTime),
    ) {
        let now_ms = time.highest_ms;
        let nothing = |offset: usize| Block {
            index,
            first: Offset::new(offset as u64),
            published_at_ms: now_ms,
            span: BlockSpan { position: 0, length: 0 },
            count: 1,
            properties: Properties::default(),
        };
        let is_hole = |offset: usize| holes.contains(&offset);
        for &(position, run) in spans {
            while is_hole(self.messages.len()) {
                self.messages.push(nothing(self.messages.len()));
            }
            let first = Offset::new(self.messages.len() as u64);
            let mut properties = run.properties;
            if run.delay_ms > 0 {
                properties.deliver_at_ms = properties.deliver_at_ms.max(time.leader_ms + run.delay_ms);
            }
            let span = BlockSpan { position, length: run.length };
            let block = Block { index, first, published_at_ms: now_ms, span, count: run.count, properties };
            self.messages.extend(vec![block; run.count as usize]);
        }
        while is_hole(self.messages.len()) {
            self.messages.push(nothing(self.messages.len()));
        }
        for offset in self.retained.len()..self.messages.len() {
            self.retained.push(!is_hole(offset));
            for group in self.groups.values_mut() {
                group.states.push(if is_hole(offset) { State::Acked } else { UNTOUCHED });
            }
        }
        if !holes.is_empty() && (self.groups.is_empty() || self.settings.retention == Retention::Limits) {
            self.first = self.next_kept(self.first).unwrap_or(self.messages.len());
            self.length_floor = self.length_floor.max(self.first);
        }
        self.enforce_limits(now_ms);
    }

    fn resolve(&self, position: Position) -> Result<usize, Outcome> {
        let end = self.messages.len();
        let place = match position {
            Position::First => self.length_floor,
            Position::Last => (0..end).rfind(|&offset| self.is_retained(offset)).unwrap_or(end),
            Position::Next => end,
            Position::Offset(offset) if offset.get() > end as u64 => {
                return Err(Outcome::PositionAfterEnd { next_offset: Offset::new(end as u64) });
            }
            Position::Offset(offset) => offset.get() as usize,
            Position::Time(time_ms) => (0..end)
                .filter(|&offset| self.retained[offset])
                .find(|&offset| self.messages[offset].published_at_ms >= time_ms)
                .unwrap_or(end),
        };
        Ok(place.max(self.length_floor))
    }

    fn create_group(&mut self, name: &str, start: Position, filter: &[u8]) -> Outcome {
        if let Some((&group, _)) = self.groups.iter().find(|(_, group)| group.name == name) {
            return Outcome::GroupCreated { group, created: false };
        }
        let start = match self.resolve(start) {
            Ok(start) => start,
            Err(refused) => return refused,
        };
        let mut created = ModelGroup::new(name, filter);
        created.begin(start, &self.retained);
        let group = GroupId::new(self.next_group);
        self.next_group += 1;
        self.groups.insert(group, created);
        Outcome::GroupCreated { group, created: true }
    }

    fn update_group(&mut self, id: GroupId, filter: &[u8]) -> Outcome {
        match self.groups.get_mut(&id) {
            None => Outcome::GroupNotFound,
            Some(group) if group.has_dead_letters() && group.filter != filter => Outcome::DeadLettersPending,
            Some(group) => {
                group.filter = filter.to_vec();
                Outcome::GroupUpdated
            }
        }
    }

    fn seek_group(&mut self, id: GroupId, to: Position) -> Outcome {
        let to = match self.resolve(to) {
            Ok(to) => to,
            Err(refused) => return refused,
        };
        let Some(group) = self.groups.get_mut(&id) else {
            return Outcome::GroupNotFound;
        };
        if group.has_dead_letters() {
            return Outcome::DeadLettersPending;
        }
        group.begin(to, &self.retained);
        group.seek_count += 1;
        Outcome::GroupMoved { offset: Offset::new(group.floor() as u64) }
    }

    /// Drops the blocks of which no group needs any message.
    fn free(&mut self) {
        if self.settings.retention == Retention::UntilAcked && !self.groups.is_empty() {
            let floors = self.groups.values().map(ModelGroup::floor);
            self.first = floors.min().map_or(self.first, |floor| floor.max(self.first));
            for (retained, block) in self.retained.iter_mut().zip(&self.messages) {
                let mut messages = block.first.get() as usize..block.end().get() as usize;
                let is_needed =
                    |message: usize| self.groups.values().any(|group| group.states[message] != State::Acked);
                *retained &= messages.any(is_needed);
            }
        }
        self.length_floor = self.length_floor.max(self.first);
    }

    pub(super) fn blocks(&self) -> impl Iterator<Item = Block> {
        let retained = self.messages.iter().zip(&self.retained).filter(|(_, retained)| **retained);
        let mut blocks: Vec<_> = retained.map(|(block, _)| *block).collect();
        blocks.dedup();
        blocks.into_iter()
    }

    fn is_retained(&self, offset: usize) -> bool {
        offset >= self.first && self.retained.get(offset).is_some_and(|retained| *retained)
    }

    fn next_kept(&self, from: usize) -> Option<usize> {
        (from..self.messages.len()).find(|&offset| self.is_retained(offset))
    }

    fn message_count(&self) -> u64 {
        (0..self.messages.len()).filter(|&offset| self.is_retained(offset)).count() as u64
    }

    pub(super) fn check(&self, id: QueueId, shard: &Shard) {
        let queue = shard.queue(id).unwrap();
        assert_eq!((queue.name(), queue.settings()), (self.name.as_str(), &self.settings));
        assert_eq!(queue.settings_revision(), self.revision);
        for newer in 0..4 {
            let since = self.partitions_since.get(&newer).copied().unwrap_or(Offset::ZERO);
            assert_eq!(queue.moved_before(newer), (newer < self.settings.partitions).then_some(since));
        }
        assert_eq!(queue.first_offset().get(), self.first as u64);
        assert_eq!(queue.next_offset().get(), self.messages.len() as u64);
        for offset in 0..=self.messages.len() {
            self.check_message(id, shard, offset);
        }
        assert_eq!(queue.message_count(), self.message_count());
        let retained: Vec<_> = self.blocks().collect();
        assert_eq!(
            queue.kept_bytes(),
            retained.iter().map(|block| u64::from(block.span.length)).sum::<u64>()
        );
        let is_ordinary = retained.iter().all(|block| block.properties.are_ordinary());
        assert_eq!(queue.is_ordinary(), is_ordinary && self.settings.message_ttl_ms.is_none());
        assert_eq!(queue.blocks().collect::<Vec<_>>(), retained);
        let groups: Vec<_> = queue.groups().map(|group| group.id()).collect();
        assert_eq!(groups, self.groups.keys().copied().collect::<Vec<_>>());
        for (&id, model) in &self.groups {
            assert_eq!(queue.group_by_name(&model.name).map(|group| group.id()), Some(id));
            let group = queue.group(id).unwrap();
            model.check(group);
            let before_it: Vec<_> =
                retained.iter().filter(|block| block.end().get() > model.floor() as u64).collect();
            let bytes: u64 = before_it.iter().map(|block| u64::from(block.span.length)).sum();
            assert_eq!(queue.unacked_bytes(group), bytes);
            let oldest_at_ms = before_it.first().map(|block| block.published_at_ms);
            assert_eq!(queue.oldest_unacked_at_ms(group), oldest_at_ms);
        }
    }

    fn check_message(&self, id: QueueId, shard: &Shard, offset: usize) {
        let queue = shard.queue(id).unwrap();
        let retained = self.messages.get(offset).filter(|_| self.is_retained(offset));
        let expected = retained.map(|block| {
            let skip = offset as u32 - block.first.get() as u32;
            BlockSlice {
                index: block.index,
                position: block.span.position,
                length: block.span.length,
                block_first: block.first,
                block_count: block.count,
                published_at_ms: block.published_at_ms,
                skip,
                take: (block.count - skip).min(2),
            }
        });
        assert_eq!(shard.locate(id, Offset::new(offset as u64), 2), expected);
        let next = self.next_kept(offset);
        assert_eq!(
            queue.next_kept(Offset::new(offset as u64)),
            next.map(|offset| Offset::new(offset as u64))
        );
        let waiting = next.map(|next| {
            let block = self.messages[next];
            let ttl_ms = self.settings.message_ttl_ms;
            let is_transient =
                block.properties.deliver_at_ms == 0 && (ttl_ms == Some(1) || block.properties.ttl_ms == 1);
            let expires_at_ms = block.properties.expires_at_ms(block.published_at_ms, ttl_ms);
            Waiting {
                range: OffsetRange::between(Offset::new(next as u64), block.end()),
                deliver_at_ms: block.properties.deliver_at_ms,
                expires_at_ms: if is_transient { Some(block.published_at_ms) } else { expires_at_ms },
                priority: block.properties.priority,
                key_slot: block.properties.key_slot,
            }
        });
        assert_eq!(queue.waiting(Offset::new(offset as u64)).next(), waiting);
    }
}
