//! Queue state for limits that count only ready messages, and for consumers that outlive a leader.
//!
//! Only the leader knows which messages are ready. So it drops the oldest ones itself, and tells a queue that rejects
//! publishes how many of the open messages are exempt.

use std::collections::BTreeMap;

use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, Offset, Sequence},
};

use super::Queue;
use crate::{
    broker::{
        ConsumerSummary, DeadLetterReason, DropCounts, Group, Loss, ReadyRecord, Retention, Settings,
        group::ReturnOutcome, restore::require,
    },
    offsets::{OffsetRange, OffsetRuns},
};

/// The most runs of messages with the same overhead that a queue remembers: a record of some 10 KiB. Further messages
/// are taken to have the overhead of the one before, which is mostly right within a few bytes.
const OVERHEAD_RUNS_MAX: usize = 1_024;

/// The overhead of messages that the leader has yet to measure. Until then they count as empty, so that none is dropped
/// for the size of its properties.
pub(in crate::broker) const UNMEASURED: u32 = u32::MAX;

/// The most separate ranges whose bytes are added up, which takes about a millisecond. More are estimated.
const SUMMED_RANGES_MAX: usize = 4_096;

/// The state behind a [`ReadyRecord`].
#[derive(Debug, Default)]
pub(super) struct ReadyState {
    summaries: BTreeMap<GroupId, ConsumerSummary>,
    /// How many bytes of each message are not its body.
    overheads: OffsetRuns<u32>,
    pub(super) is_changed: bool,
}

impl ReadyState {
    pub(super) fn record(&self) -> ReadyRecord {
        ReadyRecord {
            summaries: self.summaries.iter().map(|(&group, &summary)| (group, summary)).collect(),
            overheads: self.overheads.iter().map(|(range, &bytes)| (range, bytes)).collect(),
        }
    }

    pub(super) fn restore(record: ReadyRecord) -> Self {
        let ReadyRecord { summaries, overheads } = record;
        Self {
            summaries: summaries.into_iter().collect(),
            overheads: overheads.into_iter().collect(),
            is_changed: false,
        }
    }

    fn newest_overhead(&self) -> Option<u32> {
        let newest = Offset::new(self.overheads.end()?.get() - 1);
        self.overheads.get(newest).map(|(_, &bytes)| bytes)
    }
}

impl Queue {
    /// Returns a group's replicated consumer summary, if any.
    pub fn consumer_summary(&self, group: GroupId) -> Option<ConsumerSummary> {
        self.ready.as_ref()?.summaries.get(&group).copied()
    }

    /// Whether it has limits, and they count the messages that are ready for each group.
    pub fn limits_ready(&self) -> bool {
        self.settings.limits_spare_leased
            && self.settings.has_limits()
            && self.settings.retention == Retention::UntilAcked
            && !self.groups.is_empty()
    }

    /// Returns how many bytes `count` messages in these ranges count towards the limit: those of their bodies, where
    /// the queue was told them.
    pub fn counted_bytes(&self, mut ranges: impl Iterator<Item = OffsetRange>, count: u64) -> u64 {
        let overheads = self.ready.as_ref().map(|ready| &ready.overheads);
        let bytes_in = |range| {
            let runs = overheads.into_iter().flat_map(|overheads| overheads.overlapping(range));
            let overheads = runs.map(|(run, &bytes)| run.count.saturating_mul(bytes.into()));
            overheads.fold(self.blocks.bytes_in(range), u64::saturating_sub)
        };
        let bytes = ranges.by_ref().take(SUMMED_RANGES_MAX).map(bytes_in).sum();
        if ranges.next().is_none() {
            return bytes;
        }
        let overhead = self.ready.as_ref().and_then(|ready| ready.newest_overhead()).unwrap_or_default();
        let mean = self.kept_bytes() / self.blocks.sums().messages.max(1);
        count.saturating_mul(mean.saturating_sub(overhead.into()))
    }

    /// Returns how many of the messages with these sizes fit behind those that are ready, in every group.
    pub(super) fn fitting_behind_ready(&self, sizes: &[u32]) -> usize {
        self.groups().map(|group| self.fitting_for(group, sizes)).min().unwrap_or(sizes.len())
    }

    fn fitting_for(&self, group: &Group, sizes: &[u32]) -> usize {
        let messages_max = self.settings.max_messages.unwrap_or(u64::MAX);
        let bytes_max = self.settings.max_bytes.unwrap_or(u64::MAX);
        let exempt = self.consumer_summary(group.id()).map_or(0, |summary| summary.exempt);
        // Dead letters that may wait for ever must not pile up.
        let may_wait = self.settings.dead_letter_route.as_ref().is_none_or(|route| route.hold_unroutable);
        let open =
            group.backlog_count(self.next_offset) - if may_wait { 0 } else { group.dead_letter_count() };
        let (mut messages, mut passing) = (open.saturating_sub(exempt), exempt.saturating_sub(open));
        let has_capacity = self.kept_bytes() + sizes.iter().copied().map(u64::from).sum::<u64>() <= bytes_max;
        let mut bytes = if has_capacity { 0 } else { self.bytes_behind(group, exempt, messages) };
        let fitting = sizes.iter().take_while(|&&size| {
            let fits = messages < messages_max && bytes.saturating_add(size.into()) <= bytes_max;
            if passing > 0 {
                passing -= 1;
            } else {
                messages += 1;
                bytes += u64::from(size);
            }
            fits
        });
        fitting.count()
    }

    /// Returns the bytes of a group's `count` open messages behind the `skipped` oldest, which consumers got first.
    fn bytes_behind(&self, group: &Group, mut skipped: u64, count: u64) -> u64 {
        let ranges = group.open_in(OffsetRange::between(self.first_offset, self.next_offset)).map(|range| {
            let passed = skipped.min(range.count);
            skipped -= passed;
            range.split_at(range.first.plus(passed)).1
        });
        self.counted_bytes(ranges.filter(|range| !range.is_empty()), count)
    }

    /// Notes how many bytes of the next message are not its body.
    pub(super) fn note_overhead(&mut self, bytes: u32) {
        let (gone, next) = (OffsetRange::between(Offset::ZERO, self.first_offset), self.next_offset);
        let ready = self.change_ready();
        ready.overheads.remove(gone);
        let (first, bytes) = match ready.overheads.end().zip(ready.newest_overhead()) {
            Some(newest) if ready.overheads.run_count() >= OVERHEAD_RUNS_MAX => newest,
            _ => (next, bytes),
        };
        ready.overheads.insert(OffsetRange::between(first, next.plus(1)), bytes);
    }

    /// Marks the backlog for measuring if these settings begin to count bodies, whose sizes only such a queue is told.
    pub(super) fn note_byte_limit(&mut self, new: &Settings) {
        let backlog = OffsetRange::between(self.first_offset, self.next_offset);
        let begins = new.counts_body_bytes() && !self.settings.counts_body_bytes();
        if begins && !backlog.is_empty() && self.feature_level >= FeatureLevel::MEASURED_BACKLOGS {
            self.change_ready().overheads = [(backlog, UNMEASURED)].into_iter().collect();
        }
    }

    /// Returns the first messages whose sizes the limit of bytes needs, and that are not measured yet.
    pub fn unmeasured(&self) -> Option<OffsetRange> {
        let ready = self.ready.as_ref().filter(|_| self.settings.counts_body_bytes())?;
        let mut runs = ready.overheads.overlapping(OffsetRange::between(self.first_offset, self.next_offset));
        runs.find(|(_, bytes)| **bytes == UNMEASURED).map(|(range, _)| range)
    }

    /// Notes the overhead of the first unmeasured messages in a range.
    pub(in crate::broker) fn note_measured(&mut self, range: OffsetRange, overhead_bytes: u32) {
        let gone = OffsetRange::between(Offset::ZERO, self.first_offset);
        let Some(unmeasured) = self.unmeasured().filter(|run| !run.intersect(range).is_empty()) else {
            return;
        };
        let overheads = &mut self.change_ready().overheads;
        overheads.remove(gone);
        // Without room for another run, these stand for the rest.
        let end = if overheads.run_count() < OVERHEAD_RUNS_MAX { range.end() } else { unmeasured.end() };
        let measured = OffsetRange::between(unmeasured.first, end.min(unmeasured.end()));
        overheads.insert(measured, overhead_bytes.min(UNMEASURED - 1));
    }

    /// Takes the overheads of a backup.
    pub(in crate::broker) fn adopt_overheads(&mut self, record: &ReadyRecord) -> Result<(), &'static str> {
        let are_inside = record.overheads.iter().all(|(range, _)| range.end() <= self.next_offset);
        require(are_inside && record.overheads.len() <= OVERHEAD_RUNS_MAX, "its overheads are impossible")?;
        self.change_ready().overheads = record.overheads.iter().copied().collect();
        Ok(())
    }

    /// Replaces the summary of a group's consumers. Returns false if there is no such group.
    pub(in crate::broker) fn summarize(&mut self, group: GroupId, summary: ConsumerSummary) -> bool {
        let is_known = self.groups.contains_key(&group);
        if is_known {
            self.change_ready().summaries.insert(group, summary);
        }
        is_known
    }

    pub(super) fn forget_summary(&mut self, group: GroupId) {
        if self.consumer_summary(group).is_some() {
            self.change_ready().summaries.remove(&group);
        }
    }

    /// Declares messages dead because a group is over its limit; `None` if there is no such group.
    pub(in crate::broker) fn overflow(
        &mut self,
        id: GroupId,
        ranges: &[OffsetRange],
        seek_count: u32,
        now_ms: u64,
    ) -> Option<ReturnOutcome> {
        let (policy, stable) = (self.dead_letter_policy(now_ms), self.stable_offset());
        let ranges =
            if self.group(id)?.seek_count() == seek_count { self.spare_held(id, ranges) } else { Vec::new() };
        let mut taken = ReturnOutcome::default();
        self.change_group(id, |group| {
            for range in ranges {
                group.declare_dead(range, DeadLetterReason::Overflow, stable, policy, &mut taken);
            }
        })?;
        self.free_holes(taken.dropped.iter().copied());
        Some(taken)
    }

    /// Acks a group's dead letters up to a sequence, and returns those that were lost; `None` for an unknown group.
    pub(in crate::broker) fn dead_letters_routed(
        &mut self,
        id: GroupId,
        up_to: Sequence,
        unroutable: &[Sequence],
        postponed: &[Sequence],
    ) -> Option<Loss> {
        let dropped = self.change_group(id, |group| {
            group.postpone_dead_letters(up_to, postponed);
            let mut dropped = DropCounts::default();
            let lost = group.dead_letters_among(up_to, unroutable);
            lost.iter().for_each(|letter| dropped.add(letter.given_up.reason.into(), 1));
            dropped
        })?;
        self.dead_letters_moved(id, up_to);
        self.change_group(id, |group| group.recount_as_dropped(dropped.0.iter().sum()));
        Some(Loss { dropped, parked: 0 })
    }

    /// Retires the queue, unless it ends elsewhere than the caller knows. Returns whether it is retired.
    pub(in crate::broker) fn retire_at(&mut self, end: Option<Offset>) -> bool {
        self.is_retired |= end.is_none_or(|end| end == self.next_offset && self.staged_count() == 0);
        self.is_retired
    }

    fn change_ready(&mut self) -> &mut ReadyState {
        let ready = self.ready.get_or_insert_default();
        ready.is_changed = true;
        ready
    }
}
