//! A consumer group: which messages are acked, which came back how often, and which are dead: no longer delivered, but
//! dead-lettered, parked or dropped.

mod adoption;
mod annotations;
mod dead_letters;
mod errors;
mod invariants;
mod parked;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use skein_proto::{
    ids::{GroupId, Offset, Sequence},
    names::REDRIVE_GROUP,
};

use self::{annotations::Annotated, dead_letters::DeadLetters, errors::LastErrors, parked::ParkedMessages};
pub use self::{
    annotations::{ANNOTATIONS_COST_MAX, annotations_cost},
    dead_letters::{DeadLetter, DeadLetterInfo, DeadLetterReason, DeadLetterRun},
    errors::{ERRORS_COST_MAX, error_cost},
    parked::PARKED_RANGES_MAX,
};
use super::{DropCounts, DropReason, GroupRecord, Loss, Return, ReturnKind, rewind::Restamp};
use crate::offsets::{OffsetRange, OffsetRuns, OffsetSet};

/// A named reader of a queue.
#[derive(Debug)]
pub struct Group {
    id: GroupId,
    name: String,
    /// Everything before it is acked.
    acked_floor: Offset,
    /// The acked messages above the floor; never touches it.
    acked: OffsetSet,
    /// Messages that came back, and are neither acked nor dead.
    returned: OffsetRuns<Returned>,
    dead_letters: DeadLetters,
    /// Dead, and not acked, so that the queue keeps them.
    parked: ParkedMessages,
    dead_lettered_total: u64,
    dropped_total: u64,
    /// How often the group was moved.
    seek_count: u32,
    /// Which messages the group wants. Read by the code that delivers.
    filter: Option<Arc<[u8]>>,
    errors: LastErrors,
    annotated: Annotated,
    is_paused: bool,
}

/// The redelivery state of a returned message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Returned {
    /// How often it was delivered.
    pub attempts: u32,
    /// The earliest wall-clock time to deliver it; 0 for at once.
    pub not_before_ms: u64,
}

/// The outcome for messages that were returned, or that the group may not keep.
#[derive(Debug, Default)]
pub(super) struct ReturnOutcome {
    /// Messages to deliver again.
    pub(super) redeliver: Vec<(OffsetRange, Returned)>,
    /// Messages that are not delivered again.
    pub(super) dead: Vec<OffsetRange>,
    /// Whether some messages wait for the dead-letter queue.
    pub(super) has_dead_letters: bool,
    /// Messages that died without a dead-letter queue, and so acked.
    pub(super) dropped: Vec<OffsetRange>,
    /// Messages below this offset are not delivered any more, to any group.
    pub(super) dropped_below: Option<Offset>,
    /// The groups with messages that died because of `dropped_below`, and wait for the dead-letter queue.
    pub(super) dead_letter_groups: Vec<GroupId>,
    /// How many messages were dropped or parked.
    pub(super) loss: Loss,
}

/// When a message becomes dead, and how it is handled then.
#[derive(Debug, Clone, Copy)]
pub(super) struct DeadLetterPolicy {
    pub(super) max_deliveries: u32,
    pub(super) has_dead_letter_queue: bool,
    /// How long messages that exhaust their attempts are parked; `None` if they are dropped.
    pub(super) park_ms: Option<u64>,
    /// The core's time.
    pub(super) now_ms: u64,
}

impl Group {
    /// Creates a group that has everything before `start` behind it.
    pub(super) fn new(id: GroupId, name: String, start: Offset, filter: &[u8]) -> Self {
        Self {
            id,
            name,
            acked_floor: start,
            acked: OffsetSet::new(),
            returned: OffsetRuns::new(),
            dead_letters: DeadLetters::starting_at(Sequence::FIRST),
            parked: ParkedMessages::default(),
            dead_lettered_total: 0,
            dropped_total: 0,
            seek_count: 0,
            filter: shared(filter),
            errors: LastErrors::default(),
            annotated: Annotated::default(),
            is_paused: false,
        }
    }

    /// Returns its number in the queue.
    pub const fn id(&self) -> GroupId {
        self.id
    }

    /// Returns its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the offset before which everything is acked.
    pub const fn acked_floor(&self) -> Offset {
        self.acked_floor
    }

    /// Returns how many messages below `next_offset`, the end of the queue, are not acked.
    pub fn unacked_count(&self, next_offset: Offset) -> u64 {
        next_offset.since(self.acked_floor) - self.acked.len()
    }

    /// Returns how many messages below `next_offset`, the end of the queue, are neither acked nor parked.
    pub fn backlog_count(&self, next_offset: Offset) -> u64 {
        self.unacked_count(next_offset) - self.parked_count()
    }

    /// Returns the offset of the first message that is neither acked nor parked, which may be one yet to come.
    pub(super) fn backlog_start(&self) -> Offset {
        let unacked = self.unacked_in(OffsetRange::between(self.acked_floor, Offset::new(u64::MAX)));
        let mut backlog = unacked.flat_map(|part| self.parked.0.gaps(part));
        backlog.next().map_or(self.acked_floor, |range| range.first)
    }

    /// Returns how many messages below `next_offset`, the end of the queue, are neither acked nor dead letters.
    pub(super) fn droppable_count(&self, next_offset: Offset) -> u64 {
        self.unacked_count(next_offset) - self.dead_letter_count()
    }

    /// Returns how many ranges [`Group::open_in`] may have to look at.
    pub fn settled_range_count(&self) -> usize {
        self.acked.range_count() + self.dead_letters.offsets.range_count() + self.parked_range_count()
    }

    /// Returns how many messages are parked.
    pub const fn parked_count(&self) -> u64 {
        self.parked.0.len()
    }

    /// Returns how many separate ranges of messages are parked.
    pub fn parked_range_count(&self) -> usize {
        self.parked.0.run_count()
    }

    /// Returns the parts of `range` that are parked, lowest first, each with the time when it was parked.
    pub fn parked_in(&self, range: OffsetRange) -> impl Iterator<Item = (OffsetRange, u64)> {
        self.parked.0.overlapping(range).map(|(part, at_ms)| (part, *at_ms))
    }

    /// Returns when the message that has been parked longest was parked.
    pub fn oldest_parked_at_ms(&self) -> Option<u64> {
        self.parked.0.iter().map(|(_, at_ms)| *at_ms).min()
    }

    /// Returns how many messages came back and must be delivered again.
    pub const fn returned_count(&self) -> u64 {
        self.returned.len()
    }

    /// Returns the parts of `range` that came back, with or without spending an attempt, lowest first.
    #[doc(hidden)]
    pub fn returned_in(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        self.returned.overlapping(range).map(|(part, _)| part)
    }

    /// Returns how many messages went to the dead-letter queue.
    pub const fn dead_lettered_total(&self) -> u64 {
        self.dead_lettered_total
    }

    /// Returns how many messages were dropped.
    pub const fn dropped_total(&self) -> u64 {
        self.dropped_total
    }

    /// Returns how often the group was moved: deliveries from before the last move are void.
    pub const fn seek_count(&self) -> u32 {
        self.seek_count
    }

    /// Returns which messages the group wants, as the command that set it said; `None` for all.
    pub const fn filter(&self) -> Option<&Arc<[u8]>> {
        self.filter.as_ref()
    }

    /// Whether an operator has stopped its deliveries.
    #[doc(hidden)]
    pub const fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Returns the encoded annotations of unacked messages.
    #[doc(hidden)]
    pub const fn annotations(&self) -> &BTreeMap<Offset, Bytes> {
        &self.annotated.by_offset
    }

    /// Returns the cost of all annotations.
    #[doc(hidden)]
    pub const fn annotations_cost(&self) -> usize {
        self.annotated.cost
    }

    /// Returns the last error that a consumer has reported for an unacked message.
    #[doc(hidden)]
    pub fn last_error(&self, offset: Offset) -> Option<&str> {
        self.errors.all().get(&offset).map(String::as_str)
    }

    /// Returns how many deliveries of a message that is neither acked nor dead have failed.
    #[doc(hidden)]
    pub fn failed_attempts(&self, offset: Offset) -> u32 {
        self.returned
            .overlapping(OffsetRange::new(offset, 1))
            .next()
            .map_or(0, |(_, returned)| returned.attempts)
    }

    /// Returns its oldest unacked message, which may only be scheduled, and its oldest returned one. `known` is the
    /// former as of an earlier call, which spares a walk over all parked messages.
    pub(super) fn oldest_pending(&self, known: Option<Offset>) -> [Option<Offset>; 2] {
        let from = known.filter(|_| self.parked_count() > 0).unwrap_or(self.acked_floor);
        let unacked = self.unacked_in(OffsetRange::between(from, Offset::new(u64::MAX)));
        let oldest = unacked.flat_map(|part| self.parked.0.gaps(part)).next();
        [oldest.map(|range| range.first), self.returned.iter().next().map(|(range, _)| range.first)]
    }

    /// Returns the messages that wait to be moved to the dead-letter queue, in order of sequence.
    pub fn dead_letters(&self) -> impl Iterator<Item = DeadLetter> {
        self.dead_letters.runs().flat_map(DeadLetterRun::messages)
    }

    /// Returns how many messages wait to be moved to the dead-letter queue.
    pub const fn dead_letter_count(&self) -> u64 {
        self.dead_letters.offsets.len()
    }

    /// Returns the offset from which on nothing was ever acked or returned. As far as the group knows, every message
    /// from there on is deliverable for the first time.
    pub fn untouched_from(&self) -> Offset {
        let ends =
            [self.acked.end(), self.returned.end(), self.dead_letters.offsets.end(), self.parked.0.end()];
        ends.into_iter().flatten().fold(self.acked_floor, Offset::max)
    }

    /// Returns the messages below [`Group::untouched_from`] that are neither acked nor dead, with their redelivery
    /// state. Messages that never came back have 0 attempts.
    pub fn deliverable(&self) -> OffsetRuns<Returned> {
        let touched = OffsetRange::between(self.acked_floor, self.untouched_from());
        let unacked = self.acked.gaps(touched);
        let mut deliverable: OffsetRuns<_> =
            unacked.map(|range| (range, Returned { attempts: 0, not_before_ms: 0 })).collect();
        for range in self.dead_in(touched) {
            deliverable.remove(range);
        }
        for (range, &returned) in self.returned.iter() {
            deliverable.insert(range, returned);
        }
        deliverable
    }

    /// Returns the offset from which on nothing is acked.
    pub(super) fn acked_end(&self) -> Offset {
        self.acked.end().unwrap_or(self.acked_floor)
    }

    /// Returns the parts of `range` that are acked, lowest first.
    pub fn acked_in(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        let (below, above) = range.split_at(self.acked_floor);
        (!below.is_empty()).then_some(below).into_iter().chain(self.acked.overlapping(above))
    }

    /// Returns the parts of `range` that are dead and not acked: dead letters that wait, then parked messages.
    pub fn dead_in(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        self.dead_letters.offsets.overlapping(range).chain(self.parked_in(range).map(|(part, _)| part))
    }

    /// Deprecated name of [`dead_in`](Self::dead_in).
    #[deprecated(note = "use `dead_in`")]
    pub fn given_up_in(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        self.dead_in(range)
    }

    /// Whether the floor is where it belongs: at the first message that is not acked.
    pub(super) fn has_true_floor(&self) -> bool {
        self.acked.iter().next().is_none_or(|range| range.first > self.acked_floor)
    }

    /// Whether the parked messages are nothing else besides.
    pub(super) fn has_true_parked(&self) -> bool {
        self.parked.0.iter().all(|(range, _)| {
            self.acked_in(range).next().is_none() && !self.dead_letters.offsets.intersects(range)
        })
    }

    /// Whether all of `range` is acked.
    pub(super) fn has_acked(&self, range: OffsetRange) -> bool {
        let (_, above) = range.split_at(self.acked_floor);
        above.is_empty() || self.acked.first_gap(above.first) >= above.end()
    }

    pub(super) fn ack(&mut self, range: OffsetRange, next_offset: Offset) {
        let range = range.intersect(OffsetRange::between(self.acked_floor, next_offset));
        if range.is_empty() {
            return;
        }
        self.returned.remove(range);
        self.dead_letters.remove(range);
        self.parked.0.remove(range);
        self.errors.remove(range);
        self.annotated.remove(range);
        if range.first == self.acked_floor {
            self.acked_floor = range.end();
            self.acked.remove(range);
        } else {
            self.acked.insert(range);
        }
        let floor = self.acked.first_gap(self.acked_floor);
        self.acked.remove(OffsetRange::between(self.acked_floor, floor));
        self.acked_floor = floor;
    }

    /// Takes messages back, to deliver them again or to declare them dead.
    pub(super) fn take_back(
        &mut self,
        back: Return,
        next_offset: Offset,
        policy: DeadLetterPolicy,
        taken: &mut ReturnOutcome,
    ) {
        // Some may have been dropped while their return was pending. Report them, so that nothing waits for them.
        let open: OffsetSet = self.open_in(back.range).collect();
        taken.dead.extend(open.gaps(back.range));
        let range = back.range.intersect(OffsetRange::between(self.acked_floor, next_offset));
        let (not_before_ms, reason) = match back.kind {
            ReturnKind::Redeliver { not_before_ms } => (not_before_ms, None),
            ReturnKind::Rejected => (0, Some(DeadLetterReason::Rejected)),
            ReturnKind::Exhausted => (0, Some(DeadLetterReason::MaxDeliveries)),
        };
        for (range, returned) in
            self.merge_attempts(Returned { attempts: back.attempt, not_before_ms }, range)
        {
            let is_exhausted = returned.attempts >= policy.max_deliveries;
            if let Some(reason) = reason.or(is_exhausted.then_some(DeadLetterReason::MaxDeliveries)) {
                self.declare_part_dead(range, returned.attempts, reason, next_offset, policy, taken);
            } else {
                self.returned.insert(range, returned);
                taken.redeliver.push((range, returned));
            }
        }
    }

    /// Declares dead the messages of a range that are neither acked nor dead.
    pub(super) fn declare_dead(
        &mut self,
        range: OffsetRange,
        reason: DeadLetterReason,
        next_offset: Offset,
        policy: DeadLetterPolicy,
        taken: &mut ReturnOutcome,
    ) {
        let range = range.intersect(OffsetRange::between(self.acked_floor, next_offset));
        // Attempt 0 means no delivery, so the attempt count of earlier deliveries applies.
        for (range, returned) in self.merge_attempts(Returned { attempts: 0, not_before_ms: 0 }, range) {
            self.declare_part_dead(range, returned.attempts, reason, next_offset, policy, taken);
        }
    }

    fn declare_part_dead(
        &mut self,
        range: OffsetRange,
        attempts: u32,
        reason: DeadLetterReason,
        next_offset: Offset,
        policy: DeadLetterPolicy,
        taken: &mut ReturnOutcome,
    ) {
        taken.dead.push(range);
        if policy.has_dead_letter_queue {
            self.returned.remove(range);
            self.dead_letters.push(range, DeadLetterInfo { attempts, reason, at_ms: policy.now_ms });
            taken.has_dead_letters = true;
        } else if let Some(park_ms) = policy.park_ms.filter(|_| reason == DeadLetterReason::MaxDeliveries) {
            self.returned.remove(range);
            self.errors.remove(range);
            self.annotated.remove(range);
            self.parked.push(range, policy.now_ms, park_ms);
            taken.loss.parked += range.count;
            while let Some(excess) = self.parked.excess() {
                self.drop_part(excess, DropReason::ParkingFull, next_offset, taken);
            }
        } else {
            self.drop_part(range, reason.into(), next_offset, taken);
        }
    }

    fn drop_part(
        &mut self,
        range: OffsetRange,
        reason: DropReason,
        next_offset: Offset,
        taken: &mut ReturnOutcome,
    ) {
        self.ack(range, next_offset);
        self.dropped_total += range.count;
        taken.dropped.push(range);
        taken.loss.dropped.add(reason, range.count);
    }

    /// Makes up to `count_max` parked messages of a range count as never delivered, and returns which.
    pub(super) fn unpark(&mut self, within: OffsetRange, count_max: u64) -> Vec<OffsetRange> {
        self.parked.take(within, count_max)
    }

    pub(super) fn restamp_parked(&mut self, restamp: &Restamp) -> bool {
        self.parked.restamp(restamp)
    }

    /// Makes the redeliveries that are due after `after_ms` earlier, and returns them.
    pub(super) fn hasten_redeliveries(&mut self, after_ms: u64, by_ms: u64) -> Vec<(OffsetRange, Returned)> {
        let late = self.returned.iter().filter(|(_, returned)| returned.not_before_ms > after_ms);
        let hasten =
            |it: &Returned| Returned { not_before_ms: it.not_before_ms.saturating_sub(by_ms), ..*it };
        let hastened: Vec<_> = late.map(|(range, returned)| (range, hasten(returned))).collect();
        hastened.iter().for_each(|(range, returned)| self.returned.insert(*range, *returned));
        hastened
    }

    pub(super) fn has_expired_parked(&self, now_ms: u64, park_ms: u64) -> bool {
        self.parked.expired(now_ms, park_ms).next().is_some()
    }

    pub(super) fn drop_expired_parked(
        &mut self,
        now_ms: u64,
        park_ms: u64,
        next_offset: Offset,
    ) -> ReturnOutcome {
        let mut taken = ReturnOutcome::default();
        let expired: Vec<_> = self.parked.expired(now_ms, park_ms).collect();
        for range in expired {
            self.drop_part(range, DropReason::ParkingExpired, next_offset, &mut taken);
        }
        taken
    }

    /// Acks the dead letters up to a sequence, and returns which messages they are.
    pub(super) fn dead_letters_moved(&mut self, up_to: Sequence, next_offset: Offset) -> Vec<OffsetRange> {
        let moved = self.dead_letters.take_up_to(up_to);
        for run in &moved {
            self.dead_lettered_total += run.range.count;
            self.ack(run.range, next_offset);
        }
        moved.into_iter().map(|run| run.range).collect()
    }

    /// Returns the waiting dead letters whose sequence is in `sequences` and at most `up_to`.
    pub(super) fn dead_letters_among(&self, up_to: Sequence, sequences: &[Sequence]) -> Vec<DeadLetter> {
        let sequences: BTreeSet<_> =
            sequences.iter().copied().filter(|sequence| *sequence <= up_to).collect();
        sequences.into_iter().filter_map(|sequence| self.dead_letters.get(sequence)).collect()
    }

    /// Puts some of the dead letters up to a sequence behind all others, with new sequences.
    pub(super) fn postpone_dead_letters(&mut self, up_to: Sequence, sequences: &[Sequence]) {
        for DeadLetter { offset, given_up, .. } in self.dead_letters_among(up_to, sequences) {
            self.dead_letters.remove(OffsetRange::new(offset, 1));
            self.dead_letters.push(OffsetRange::new(offset, 1), given_up);
        }
    }

    /// Counts messages as dropped that were counted as dead-lettered.
    pub(super) const fn recount_as_dropped(&mut self, count: u64) {
        self.dead_lettered_total -= count;
        self.dropped_total += count;
    }

    /// Drops messages that wait to be moved to a dead-letter queue that the settings no longer name.
    pub(super) fn drop_dead_letters(&mut self, next_offset: Offset, drops: &mut DropCounts) {
        self.dead_letters.runs().for_each(|run| drops.add(run.given_up.reason.into(), run.range.count));
        let waiting: Vec<_> = self.dead_letters.offsets.iter().collect();
        // All at once: each ack would otherwise look for its messages among all others.
        self.dead_letters.clear();
        for range in waiting {
            self.dropped_total += range.count;
            self.ack(range, next_offset);
        }
    }

    /// Continues at `next_offset`, and forgets everything about the messages before it.
    pub(super) fn skip_to(&mut self, next_offset: Offset) {
        self.acked_floor = next_offset;
        self.acked.clear();
        self.returned.clear();
        self.parked.0.clear();
        self.errors = LastErrors::default();
        self.annotated = Annotated::default();
        self.dead_letters.clear();
    }

    pub(super) const fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    /// Keeps the errors of messages that are neither acked nor dead, unless the group was moved since their delivery.
    pub(super) fn note_errors(&mut self, errors: &BTreeMap<Offset, String>, seek_count: u32) {
        let mut errors = errors.clone();
        errors.retain(|offset, _| {
            seek_count == self.seek_count && self.open_in(OffsetRange::new(*offset, 1)).next().is_some()
        });
        self.errors.add(&errors, &self.dead_letters.offsets);
    }

    /// Replaces the annotations of messages, under the conditions of [`Self::note_errors`].
    pub(super) fn annotate(&mut self, annotations: &BTreeMap<Offset, Bytes>, seek_count: u32) {
        for (offset, encoded) in annotations {
            if seek_count == self.seek_count && self.open_in(OffsetRange::new(*offset, 1)).next().is_some() {
                self.annotated.set(*offset, encoded);
            }
        }
    }

    pub(super) fn set_filter(&mut self, filter: &[u8]) {
        self.filter = shared(filter);
    }

    /// Moves the group, as if nothing from there on had ever been delivered.
    pub(super) fn seek(&mut self, to: Offset) {
        self.skip_to(to);
        self.seek_count = self.seek_count.wrapping_add(1);
    }

    /// Voids its earlier deliveries as so many moves would, and stays where it is.
    pub(super) fn skip_seeks(&mut self, count: u32) {
        // That group has no consumers, and its acks count only if it was never moved.
        if self.name() != REDRIVE_GROUP {
            self.seek_count = self.seek_count.wrapping_add(count);
        }
    }

    /// Acks the messages below `below` that are not acked yet, and counts them as dropped.
    pub(super) fn drop_below(&mut self, below: Offset, next_offset: Offset, drops: &mut DropCounts) {
        let range = OffsetRange::between(self.acked_floor, below);
        let count: u64 = self.acked.gaps(range).map(|gap| gap.count).sum();
        self.dropped_total += count;
        drops.add(DropReason::Retention, count);
        self.ack(range, next_offset);
    }

    /// Counts the dead letters and parked messages in ranges that are about to be acked as dropped. The others were
    /// replaced by newer messages, which the group gets instead.
    pub(super) fn count_dead_as_dropped(&mut self, ranges: &[OffsetRange]) -> DropCounts {
        let count: u64 = ranges.iter().flat_map(|range| self.dead_in(*range)).map(|part| part.count).sum();
        self.dropped_total += count;
        let mut drops = DropCounts::default();
        drops.add(DropReason::Retention, count);
        drops
    }

    pub(super) fn record(&self) -> GroupRecord {
        GroupRecord {
            name: self.name.clone(),
            acked_floor: self.acked_floor,
            acked: self.acked.iter().collect(),
            returned: self.returned.iter().map(|(range, &returned)| (range, returned)).collect(),
            dead_letters: self.dead_letters.runs().collect(),
            next_dead_letter: self.dead_letters.next,
            dead_lettered_total: self.dead_lettered_total,
            dropped_total: self.dropped_total,
            seek_count: self.seek_count,
            filter: self.filter.as_deref().unwrap_or_default().to_vec(),
            parked: self.parked.0.iter().map(|(range, at_ms)| (range, *at_ms)).collect(),
            errors: self.errors.all().clone(),
            annotations: self.annotations().clone(),
            is_paused: self.is_paused,
        }
    }

    pub(super) fn restore(id: GroupId, record: GroupRecord) -> Self {
        let mut dead_letters = DeadLetters::starting_at(record.next_dead_letter);
        for run in record.dead_letters {
            dead_letters.put(run);
        }
        Self {
            id,
            name: record.name,
            acked_floor: record.acked_floor,
            acked: record.acked.into_iter().collect(),
            returned: record.returned.into_iter().collect(),
            dead_letters,
            parked: ParkedMessages(record.parked.into_iter().collect()),
            dead_lettered_total: record.dead_lettered_total,
            dropped_total: record.dropped_total,
            seek_count: record.seek_count,
            filter: shared(&record.filter),
            errors: LastErrors::restore(record.errors),
            annotated: Annotated::restore(&record.annotations),
            is_paused: record.is_paused,
        }
    }

    /// Returns the parts of `range` that are neither acked nor dead.
    pub fn open_in(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        self.droppable_in(range).flat_map(|part| self.parked.0.gaps(part))
    }

    /// Returns the parts of `range` that are neither acked nor dead letters.
    pub(super) fn droppable_in(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        self.unacked_in(range).flat_map(|part| self.dead_letters.offsets.gaps(part))
    }

    /// Returns the parts of `range` that are not acked.
    pub(super) fn unacked_in(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        let (_, range) = range.split_at(self.acked_floor);
        self.acked.gaps(range)
    }

    /// Returns the parts of `range` that are neither acked nor dead, with their redelivery state after a return
    /// with the state `new`. An older return that arrives late changes nothing.
    fn merge_attempts(&self, new: Returned, range: OffsetRange) -> Vec<(OffsetRange, Returned)> {
        let mut merged = Vec::new();
        for part in self.open_in(range) {
            let mut reached = part.first;
            for (known_part, &known) in self.returned.overlapping(part) {
                let returned = if known.attempts > new.attempts { known } else { new };
                merged.push((OffsetRange::between(reached, known_part.first), new));
                merged.push((known_part, returned));
                reached = known_part.end();
            }
            merged.push((OffsetRange::between(reached, part.end()), new));
        }
        merged.retain(|(part, _)| !part.is_empty());
        merged
    }
}

fn shared(filter: &[u8]) -> Option<Arc<[u8]>> {
    (!filter.is_empty()).then(|| filter.into())
}
