//! Retention: a queue drops messages that all groups have acked, or that exceed its limits.

use skein_node_planted::{Bug, is_planted};
use skein_proto::{arguments::StreamLimits, features::FeatureLevel};

use super::{
    super::{
        ActiveSegment, Block, DropCounts, DropReason, Overflow, Retention,
        group::{DeadLetterPolicy, ReturnOutcome},
        page::Sums,
    },
    Batch, DeadLetterReason, Group, Offset, OffsetRange, Queue,
};
use crate::offsets::OffsetSet;

/// With more ranges of acked, dead or redriven messages than this, whole blocks count towards the limit. Looking
/// at this many takes a few tenths of a millisecond, which a full queue would spend on each publish.
const SETTLED_RANGES_MAX: usize = 4_096;

/// The most messages in a block: the records of a Kafka batch. Other batches have fewer.
pub(super) const BLOCK_MESSAGES_MAX: usize = 1 << 18;

impl Queue {
    /// Whether another batch fits. It always does if the queue drops its oldest messages on overflow.
    pub(super) fn has_capacity(&self, batch: &Batch<'_>) -> bool {
        if !self.settings.rejects_when_full() || is_planted(Bug::LimitIgnored) {
            return true;
        }
        if self.limits_ready() {
            let count = batch.count as usize;
            let sizes = std::iter::repeat_n(batch.span.length / batch.count.max(1), count);
            return count <= BLOCK_MESSAGES_MAX
                && self.fitting_behind_ready(&sizes.collect::<Vec<_>>()) == count;
        }
        let Sums { messages, bytes, .. } = self.counted();
        let fits = |retained: u64, more: u32, max: Option<u64>| {
            max.is_none_or(|max| retained + u64::from(more) <= max)
        };
        let has_capacity_for = |messages: u64| fits(messages, batch.count, self.settings.max_messages);
        fits(bytes, batch.span.length, self.settings.max_bytes)
            && (has_capacity_for(messages) || self.exact_count().is_some_and(has_capacity_for))
    }

    /// Returns how many of the messages with these sizes fit, counting from the first.
    pub(super) fn fitting_count(&self, sizes: &[u32]) -> usize {
        if !self.settings.rejects_when_full() || is_planted(Bug::LimitIgnored) {
            return sizes.len();
        }
        if self.limits_ready() {
            return self.fitting_behind_ready(sizes);
        }
        let Sums { messages, mut bytes, .. } = self.counted();
        let is_tight = self.settings.max_messages.is_some_and(|max| messages + sizes.len() as u64 > max);
        let messages =
            is_tight.then(|| self.exact_count()).flatten().map_or(messages, |exact| exact.min(messages));
        let fitting = (messages + 1..).zip(sizes).take_while(|&(messages, &size)| {
            bytes += u64::from(size);
            self.settings.max_messages.is_none_or(|max| messages <= max)
                && self.settings.max_bytes.is_none_or(|max| bytes <= max)
        });
        fitting.count()
    }

    /// Whether anything is kept longer than allowed.
    pub(in crate::broker) fn is_trim_due(&self, now_ms: u64, passed_ms: u64) -> bool {
        let are_ids_due = |window_ms: u64| self.ids.is_long_due(window_ms, passed_ms);
        self.too_old(now_ms).max(self.too_large(now_ms)).min(self.droppable_end()) > self.length_floor
            || self.has_expired_hidden(now_ms)
            || self.settings.dedup_window_ms.is_some_and(are_ids_due)
    }

    /// Drops messages that are too old or exceed the limits.
    pub(in crate::broker) fn enforce_limits(&mut self, now_ms: u64) -> ReturnOutcome {
        self.drop_expired_hidden(now_ms);
        let too_old = self.too_old(now_ms);
        let mut floor = too_old.max(self.too_much()).max(self.too_large(now_ms));
        if floor > self.length_floor {
            floor = floor.min(self.droppable_end());
        }
        if floor <= self.length_floor {
            return ReturnOutcome::default();
        }
        let dropped = OffsetRange::between(self.length_floor, floor);
        let mut taken = ReturnOutcome { dropped_below: Some(floor), ..ReturnOutcome::default() };
        if self.groups.is_empty() {
            taken.loss.dropped = self.drops_without_groups(too_old.clamp(self.length_floor, floor), floor);
        }
        self.length_floor = floor;
        let (policy, next_offset) = (self.dead_letter_policy(now_ms), self.next_offset);
        for group in self.groups.values_mut() {
            match self.settings.retention {
                Retention::Limits => group.drop_below(floor, next_offset, &mut taken.loss.dropped),
                Retention::UntilAcked => {
                    taken.has_dead_letters = false;
                    // Parked messages are evicted like all others.
                    group.unpark(dropped, u64::MAX);
                    group.declare_dead(dropped, DeadLetterReason::Overflow, next_offset, policy, &mut taken);
                    if taken.has_dead_letters {
                        taken.dead_letter_groups.push(group.id());
                    }
                }
            }
            self.changed_groups.insert(group.id());
        }
        if self.groups.is_empty() || self.settings.retention == Retention::Limits {
            // There may be a hole here: begin at the next message that is kept.
            self.first_offset = self.next_listed(floor).map_or(self.next_offset, |listed| listed.first);
            self.length_floor = self.first_offset;
            // A reader in a hole that compaction or an abort left behind the dropped messages has missed nothing.
            if self.settings.compaction.is_some() || self.feature_level >= FeatureLevel::TRANSACTIONS {
                self.start_log_at(self.blocks.end_before(floor).unwrap_or(floor));
            }
            self.blocks.drop_below(self.first_offset);
        } else {
            self.free_acked();
            self.free_holes([dropped]);
        }
        taken
    }

    /// Counts the messages from the length floor up to `floor`, of which those below `too_old` go for their age.
    fn drops_without_groups(&self, too_old: Offset, floor: Offset) -> DropCounts {
        let [all, young, left] =
            [self.length_floor, too_old, floor].map(|from| self.sums_from(from).messages);
        let mut drops = DropCounts::default();
        if self.settings.retention == Retention::Limits {
            drops.add(DropReason::Retention, all - left);
        } else {
            let hidden = |from, to| self.hidden_count_in(OffsetRange::between(from, to));
            drops.add(DropReason::Expired, all - young - hidden(self.length_floor, too_old));
            drops.add(DropReason::Overflow, young - left - hidden(too_old, floor));
        }
        drops
    }

    /// Drops the dead letters that still wait, if there is no queue any more that they could be moved to.
    pub(super) fn drop_unmovable(&mut self) -> DropCounts {
        let mut drops = DropCounts::default();
        if !self.settings.moves_dead_letters() {
            for group in self.groups.values_mut().filter(|group| group.dead_letter_count() > 0) {
                group.drop_dead_letters(self.next_offset, &mut drops);
                self.changed_groups.insert(group.id());
            }
        }
        drops
    }

    pub(super) fn dead_letter_policy(&self, now_ms: u64) -> DeadLetterPolicy {
        let parks = self.feature_level >= FeatureLevel::PARKING && !self.settings.drop_exhausted;
        DeadLetterPolicy {
            park_ms: parks.then_some(self.settings.park_ms),
            max_deliveries: self.settings.max_deliveries,
            has_dead_letter_queue: self.settings.moves_dead_letters(),
            now_ms,
        }
    }

    /// Returns the usage against the limits, by whole blocks. Fewer messages may count: see [`Queue::exact_count`].
    fn counted(&self) -> Sums {
        self.sums_from(self.length_floor)
    }

    /// Returns the kept messages from `from` on, and the bytes of their blocks.
    pub(super) fn sums_from(&self, from: Offset) -> Sums {
        let mut sums = self.blocks.sums_from(from);
        if self.blocks.front().is_some_and(|front| front.first < from)
            && let Some(block) = self.blocks.find(from)
        {
            sums.messages -= from.since(block.first);
        }
        sums
    }

    /// Returns how many messages count towards the limit, while a block is kept until its last message is acked. `None`
    /// if everything that is kept counts, or if it would take too long to tell.
    fn exact_count(&self) -> Option<u64> {
        if self.settings.retention == Retention::Limits {
            return None;
        }
        let all = OffsetRange::between(self.length_floor, self.next_offset);
        if self.groups.is_empty() {
            let range_count = self.redriven.overlapping(all).take(SETTLED_RANGES_MAX + 1).count();
            let is_countable = (1..=SETTLED_RANGES_MAX).contains(&range_count);
            return is_countable.then(|| self.counted().messages - self.hidden_count_in(all));
        }
        let drops = self.settings.overflow == Overflow::DropOldest;
        let mut groups = self.groups();
        match (groups.next()?, groups.len()) {
            (only, 0) if drops => Some(only.droppable_count(self.next_offset)),
            (only, 0) if only.acked_floor() >= self.length_floor => {
                Some(only.unacked_count(self.next_offset))
            }
            _ => {
                let range_count: usize = self.groups().map(Group::settled_range_count).sum();
                (range_count <= SETTLED_RANGES_MAX).then(|| self.counting_in(all).len())
            }
        }
    }

    /// Returns the parts of `range` that count towards the limit: messages that some group has not acked. A dead
    /// message counts until it is in the dead-letter queue, but only if the queue refuses publishes: dropping others
    /// instead would free no space. Parked messages always count. Without groups, all but redriven messages count.
    fn counting_in(&self, range: OffsetRange) -> OffsetSet {
        if self.groups.is_empty() {
            return self.redriven.gaps(range).collect();
        }
        match self.settings.overflow {
            Overflow::RejectPublish => {
                self.groups.values().flat_map(|group| group.unacked_in(range)).collect()
            }
            Overflow::DropOldest => {
                self.groups.values().flat_map(|group| group.droppable_in(range)).collect()
            }
        }
    }

    /// Returns the offset below which everything is too old to be kept.
    fn too_old(&self, now_ms: u64) -> Offset {
        if self.settings.retention == Retention::Limits {
            // However long messages may wait for a consumer, only their age counts here.
            let Some(max_age_ms) = self.settings.max_age_ms else { return self.length_floor };
            let oldest_ms = now_ms.saturating_sub(max_age_ms).saturating_add(1);
            // The usual case, in which no page is read.
            if let Some(front) = self.blocks.front().filter(|front| front.published_at_ms >= oldest_ms) {
                return front.first;
            }
            return match self.segment_for_max_age(oldest_ms) {
                Some(segment) => {
                    self.end_of_due(segment, now_ms, |block, _| block.published_at_ms < oldest_ms)
                }
                None => self.published_from(oldest_ms),
            };
        }
        // Groups declare expired messages dead themselves, unless a consumer holds them.
        if !self.groups.is_empty() || !self.has_ttl() {
            return self.length_floor;
        }
        let is_expired = |block: &Block| self.expires_at_ms(block).is_some_and(|at_ms| at_ms <= now_ms);
        let expired = self.droppable_blocks().take_while(is_expired);
        expired.last().map_or(self.length_floor, |block| block.end())
    }

    /// Returns the offset below which everything exceeds the limits. The newest block may exceed the limit of bytes.
    fn too_much(&self) -> Offset {
        if self.settings.overflow == Overflow::RejectPublish
            || !self.settings.has_limits()
            || self.limits_ready()
        {
            return self.length_floor;
        }
        let Sums { messages, bytes, .. } = self.counted();
        let over = |retained: u64, max: Option<u64>| max.map_or(0, |max| retained.saturating_sub(max));
        let unstable = self.unstable_sums();
        let mut messages = over(messages - unstable.messages, self.settings.max_messages);
        let mut bytes = over(bytes - unstable.bytes, self.settings.max_bytes);
        if bytes > 0 && self.segment_for_max_bytes().is_some() {
            bytes = 0;
        }
        let exact_count = if messages > 0 { self.exact_count() } else { None };
        if let Some(exact_count) = exact_count {
            messages = over(exact_count.saturating_sub(unstable.messages), self.settings.max_messages);
        }
        let mut floor = self.length_floor;
        if messages == 0 && bytes == 0 {
            return floor;
        }
        let newest_end = self.stable_blocks_end();
        for block in self.droppable_blocks() {
            let rest = OffsetRange::between(block.first.max(floor), block.end());
            let counting =
                if exact_count.is_some() { self.counting_in(rest) } else { [rest].into_iter().collect() };
            if bytes > 0 && Some(block.end()) < newest_end {
                messages = messages.saturating_sub(counting.len());
                bytes = bytes.saturating_sub(block.span.length.into());
                floor = block.end();
                continue;
            }
            for part in counting.iter() {
                let gone = messages.min(part.count);
                if gone > 0 {
                    messages -= gone;
                    floor = part.first.plus(gone);
                }
            }
            if messages == 0 {
                break;
            }
        }
        floor
    }

    /// Returns the offset below which a byte limit with an active segment drops everything. At least that many remain.
    fn too_large(&self, now_ms: u64) -> Offset {
        let exceeded = self.settings.max_bytes.filter(|max_bytes| self.kept_bytes() > *max_bytes);
        let floor = exceeded.and_then(|max_bytes| {
            let segment = self.segment_for_max_bytes()?;
            Some(self.end_of_due(segment, now_ms, |_, later_bytes| later_bytes >= max_bytes))
        });
        floor.unwrap_or(self.length_floor)
    }

    /// Returns the end of the oldest blocks that are due, given the bytes after each, and not in the active segment.
    fn end_of_due(
        &self,
        segment: ActiveSegment,
        now_ms: u64,
        is_due: impl Fn(&Block, u64) -> bool,
    ) -> Offset {
        let mut later_bytes = self.counted().bytes - self.unstable_sums().bytes;
        let due = self.droppable_blocks().take_while(|block| {
            later_bytes -= u64::from(block.span.length);
            is_due(block, later_bytes) && !segment.contains(block, later_bytes, now_ms)
        });
        due.last().map_or(self.length_floor, |block| block.end())
    }

    /// Returns the blocks that limits may drop, oldest first. Any number may be overdue behind an open transaction.
    fn droppable_blocks(&self) -> impl Iterator<Item = Block> {
        let end = self.droppable_end();
        self.blocks.ending_after(self.length_floor).take_while(move |block| block.first < end)
    }

    fn segment_for_max_age(&self, oldest_ms: u64) -> Option<ActiveSegment> {
        // As in Kafka, a topic's active segment expires as a whole, with its newest message.
        let has_young = self.blocks.back().is_some_and(|newest| newest.published_at_ms >= oldest_ms);
        let of_topic =
            ActiveSegment::for_max_age(&self.settings).filter(|_| has_young && self.spares_segment());
        of_topic
            .or_else(|| self.segment_of_stream(|declared| declared.max_age_ms == self.settings.max_age_ms))
    }

    fn segment_for_max_bytes(&self) -> Option<ActiveSegment> {
        let of_topic = ActiveSegment::for_max_bytes(&self.settings).filter(|_| self.spares_segment());
        of_topic.or_else(|| self.segment_of_stream(|declared| declared.max_bytes == self.settings.max_bytes))
    }

    fn segment_of_stream(&self, is_declared: impl Fn(StreamLimits) -> bool) -> Option<ActiveSegment> {
        if self.feature_level < FeatureLevel::STREAM_SEGMENTS || !self.spares_segment() {
            return None;
        }
        ActiveSegment::of_stream(&self.settings, is_declared)
    }

    /// Whether retention spares the active segment, if the queue has one.
    fn spares_segment(&self) -> bool {
        self.feature_level >= FeatureLevel::KAFKA_SEGMENTS
            && self.settings.retention == Retention::Limits
            && self.settings.overflow == Overflow::DropOldest
            && !self.settings.limits_spare_leased
    }

    /// Frees everything that no group needs, wherever it lies.
    pub(super) fn free_all_acked(&mut self) {
        self.free_acked();
        let retained = OffsetRange::between(self.first_offset, self.next_offset);
        self.free_holes([retained]);
        self.free_redriven([retained]);
    }

    /// Frees redriven messages of a queue without groups, among the blocks that these ranges touch.
    pub(super) fn free_redriven(&mut self, touched: impl IntoIterator<Item = OffsetRange>) {
        if self.redriven.is_empty() || !self.groups.is_empty() || self.settings.retention == Retention::Limits
        {
            return;
        }
        for range in touched.into_iter().filter(|range| !range.is_empty()) {
            for redriven in self.redriven.overlapping(self.whole_blocks(range)) {
                self.blocks.drop_inside(redriven);
            }
        }
        self.first_offset =
            self.next_listed(self.first_offset).map_or(self.next_offset, |listed| listed.first);
        self.length_floor = self.length_floor.max(self.first_offset);
        self.blocks.drop_below(self.first_offset);
    }

    /// Frees messages below all groups' floors. Without groups, all are retained for the first one that is created.
    pub(super) fn free_acked(&mut self) {
        if self.settings.retention == Retention::UntilAcked
            && let Some(floor) = self.groups().map(Group::acked_floor).min()
            && floor > self.first_offset
        {
            self.first_offset = floor;
            self.length_floor = self.length_floor.max(floor);
            self.blocks.drop_below(floor);
        }
    }

    /// Frees blocks between others if all groups have acked them, among those that these ranges touch.
    pub(super) fn free_holes(&mut self, acked: impl IntoIterator<Item = OffsetRange>) {
        if self.groups.is_empty() || self.settings.retention == Retention::Limits {
            return;
        }
        let retained = OffsetRange::between(self.first_offset, self.next_offset);
        // Usually no range is left here, since acks come in order: what lies below all groups' floors is free already.
        let acked = acked.into_iter().map(|range| range.intersect(retained));
        let mut acked: Vec<_> = acked.filter(|range| !range.is_empty()).collect();
        acked.sort_unstable_by_key(|range| range.first);
        // Look at whole blocks, each once: many acks of single messages fall into one block.
        let mut touched: Vec<OffsetRange> = Vec::new();
        for range in acked {
            let is_touched = touched.last().is_some_and(|last| range.end() <= last.end());
            if is_touched || self.groups.values().any(|group| group.acked_end() <= range.first) {
                continue;
            }
            let whole = self.whole_blocks(range);
            match touched.last_mut() {
                Some(last) if whole.first <= last.end() => {
                    *last = OffsetRange::between(last.first, whole.end());
                }
                _ => touched.push(whole),
            }
        }
        for range in touched {
            if self.groups.values().all(|group| group.has_acked(range)) {
                self.blocks.drop_inside(range);
                continue;
            }
            for free in self.free_blocks(range) {
                self.blocks.drop_inside(free);
            }
        }
    }

    /// Returns the blocks in a range that every group has acked completely, with adjacent blocks joined.
    fn free_blocks(&self, range: OffsetRange) -> Vec<OffsetRange> {
        let mut free: Vec<OffsetRange> = Vec::new();
        let mut acked = self.acked_by_all(range).into_iter().peekable();
        for block in self.blocks.ending_after(range.first).take_while(|block| block.end() <= range.end()) {
            while acked.next_if(|part| part.end() < block.end()).is_some() {}
            let Some(part) = acked.peek() else { break };
            if part.first > block.first {
                continue;
            }
            match free.last_mut() {
                Some(last) if last.end() == block.first => last.count += u64::from(block.count),
                _ => free.push(OffsetRange::between(block.first, block.end())),
            }
        }
        free
    }

    /// Returns the range, extended to whole blocks at both ends.
    fn whole_blocks(&self, range: OffsetRange) -> OffsetRange {
        let first = self.blocks.find(range.first);
        // Most acks are within one block.
        let last = first.filter(|block| block.end() >= range.end());
        let last = last.or_else(|| self.blocks.find(Offset::new(range.end().get() - 1)));
        OffsetRange::between(
            first.map_or(range.first, |block| block.first),
            last.map_or(range.end(), |block| block.end()),
        )
    }

    /// Returns the parts of `range` that every group has acked.
    fn acked_by_all(&self, range: OffsetRange) -> Vec<OffsetRange> {
        let mut parts = vec![range];
        for group in self.groups.values() {
            parts = parts.into_iter().flat_map(|part| group.acked_in(part)).collect();
            if parts.is_empty() {
                break;
            }
        }
        parts
    }
}
