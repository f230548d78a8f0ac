//! The consumer summary that a leader replicates for a group, and how its successor uses it.
//!
//! Leases are not replicated. The leader keeps a [`ConsumerSummary`] ahead of its deliveries instead: which streams
//! there are, and a *window* of the oldest open messages, beyond which nothing is delivered. If all streams resume, the
//! next leader knows all leases. If one does not, any message in the window may have been delivered.

use std::collections::VecDeque;

use skein_node_core::{
    broker::{ConsumerSummary, Queue},
    dispatch::{ConsumerId, Occupancy},
    offsets::OffsetRange,
};
use skein_proto::ids::{GroupId, Offset};

/// How long a consumer may take to come back before it no longer keeps an auto-delete queue.
const RETURN_WAIT_MS: u64 = 30_000;

/// A window shrinks once it is this many times what is needed, and more than that many times [`SMALL_NEED`]. Acks come
/// in bursts, and the window must not follow each.
const SHRINK_FACTOR: u64 = 16;
const SMALL_NEED: u64 = 64;

/// A group waits for requeued messages unless they have kept coming for this long. It would otherwise stand still for
/// as long as one consumer requeues all that it has.
const REQUEUE_STREAK_MAX_MS: u64 = 100;

/// A group whose consumers are summarized: one of a declared queue, one whose ready messages are limited, or one that
/// has had a consumer with options or a release.
#[derive(Debug)]
pub(super) struct TrackedGroup {
    /// The newest summary, which may still be on its way.
    proposed: ConsumerSummary,
    in_flight: InFlightCounts,
    /// When the first and the last requeue were proposed, since there was none in flight.
    requeue_streak_ms: (u64, u64),
    /// How many streams were lost and have not resumed, and until when they may, by the steady clock.
    missing: u32,
    missing_until_ms: u64,
    /// During the grace period: where the earlier leader's window ended.
    window_end: Option<Offset>,
    /// During the grace period: the fingerprint of the streams that have yet to resume. Their number would not do,
    /// because a stream that the summary does not count may resume too.
    awaited: u64,
    /// The fingerprint and the newest stream of each summary that joining consumers wait for, oldest first.
    counting: VecDeque<(u64, ConsumerId)>,
    delivered_below: Offset,
    had_consumer: bool,
}

/// Messages whose end is proposed, and not applied yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct InFlightCounts {
    pub(super) messages: u64,
    /// How many of them are to be delivered again at once.
    pub(super) requeued: u64,
}

/// A group's consumers as they are now.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConsumerCounts {
    pub(super) streams: u32,
    pub(super) newest: ConsumerId,
    pub(super) fingerprint: u64,
    pub(super) occupancy: Occupancy,
    /// How many of the streams wait to be counted before they begin, and the credit that they will have.
    pub(super) joining: u32,
    pub(super) joining_credit: u64,
}

impl TrackedGroup {
    /// Begins with a group that has this summary, and none of the consumers in it.
    pub(super) fn new(stored: ConsumerSummary) -> Self {
        let ConsumerSummary { delivered_below, had_consumer, .. } = stored;
        Self {
            proposed: stored,
            delivered_below,
            had_consumer,
            in_flight: InFlightCounts::default(),
            requeue_streak_ms: (0, 0),
            missing: 0,
            missing_until_ms: 0,
            window_end: None,
            awaited: 0,
            counting: VecDeque::new(),
        }
    }

    /// Takes a group over from an earlier leader.
    pub(super) fn take_over(queue: &Queue, group: GroupId, stored: ConsumerSummary, now_ms: u64) -> Self {
        Self {
            // The earlier leader may have been waiting for one.
            missing: stored.streams.max(stored.had_consumer.into()),
            missing_until_ms: now_ms + RETURN_WAIT_MS,
            window_end: (stored.streams > 0).then(|| window_end(queue, group, stored.window)),
            awaited: stored.newest,
            ..Self::new(stored)
        }
    }

    /// Notes that the group was moved: nothing counts as delivered, and its consumers subscribe again.
    pub(super) fn on_moved(&mut self, now_ms: u64) {
        (self.window_end, self.delivered_below) = (None, Offset::ZERO);
        self.on_lost(now_ms);
    }

    /// Notes that a consumer has come to a queue that goes with its last one.
    pub(super) const fn on_consumer(&mut self) {
        self.had_consumer = true;
    }

    /// Notes that a stream has resumed which this leader did not know, or not any more.
    pub(super) fn on_resumed(&mut self, before: ConsumerId) {
        if self.awaited != 0 {
            self.awaited ^= fingerprint(before);
        }
        self.missing = self.missing.saturating_sub(1);
    }

    /// Notes that a consumer's stream has ended without a word.
    pub(super) fn on_lost(&mut self, now_ms: u64) {
        let before = if now_ms < self.missing_until_ms { self.missing } else { 0 };
        self.missing = before.saturating_add(1);
        self.missing_until_ms = now_ms + RETURN_WAIT_MS;
    }

    pub(super) const fn on_proposed(&mut self, ended: InFlightCounts, now_ms: u64) {
        if ended.requeued > 0 {
            let first_ms = if self.in_flight.requeued > 0 { self.requeue_streak_ms.0 } else { now_ms };
            self.requeue_streak_ms = (first_ms, now_ms);
        }
        self.in_flight.messages += ended.messages;
        self.in_flight.requeued += ended.requeued;
    }

    pub(super) const fn on_applied(&mut self, ended: InFlightCounts) {
        self.in_flight.messages = self.in_flight.messages.saturating_sub(ended.messages);
        self.in_flight.requeued = self.in_flight.requeued.saturating_sub(ended.requeued);
    }

    /// Whether an exclusive consumer of the earlier leader may yet come back.
    pub(super) const fn awaits_exclusive(&self) -> bool {
        self.window_end.is_some() && self.proposed.is_exclusive
    }

    pub(super) const fn had_consumer(&self) -> bool {
        self.had_consumer
    }

    /// Returns until when a lost consumer may come back, if there is one.
    pub(super) fn missing_until_ms(&self, now_ms: u64) -> Option<u64> {
        (self.missing > 0 && now_ms < self.missing_until_ms).then_some(self.missing_until_ms)
    }

    /// Returns the offset below which a consumer may have got messages that has not come back by now.
    pub(super) fn delivered_below(&self) -> Offset {
        let window_end = self.window_end.filter(|_| self.missing > 0 || self.awaited != 0);
        self.delivered_below.max(window_end.unwrap_or(Offset::ZERO))
    }

    /// Whether deliveries wait, so that no message overtakes one that is on its way back to its place.
    pub(super) const fn awaits_requeued(&self) -> bool {
        let (first_ms, last_ms) = self.requeue_streak_ms;
        self.in_flight.requeued > 0 && last_ms.saturating_sub(first_ms) < REQUEUE_STREAK_MAX_MS
    }

    /// Whether the next leader would know of all that the consumers may be handed now.
    pub(super) fn is_covered(&self, census: &ConsumerCounts, stored: ConsumerSummary) -> bool {
        let ConsumerCounts { streams, occupancy, joining, .. } = census;
        occupancy.counting == 0
            || (stored.streams >= streams.saturating_sub(*joining) && stored.window >= self.need(occupancy))
    }

    /// Returns the summary to replicate, unless it is the last one. `exempt` is that of the summary.
    pub(super) fn next_summary(&mut self, census: &ConsumerCounts, exempt: u64) -> Option<ConsumerSummary> {
        let ConsumerCounts { streams, newest, fingerprint, occupancy, joining, joining_credit } = *census;
        if !occupancy.is_in_grace {
            (self.delivered_below, self.window_end) = (self.delivered_below(), None);
        }
        let last = self.proposed;
        let mut summary = ConsumerSummary {
            // A consumer that has left may still hold messages.
            streams: streams.max(occupancy.counting),
            newest: fingerprint,
            active: occupancy.active.map_or(0, ConsumerId::get),
            is_exclusive: occupancy.is_exclusive,
            had_consumer: self.had_consumer,
            window: self.window(&occupancy, joining_credit),
            delivered_below: self.delivered_below,
            exempt,
        };
        if self.window_end.is_some() {
            // This leader may fail before the others have come back.
            summary.streams = summary.streams.saturating_add(self.missing).max(last.streams);
            summary.newest ^= self.awaited;
            summary.is_exclusive |= last.is_exclusive;
            summary.window = summary.window.max(last.window);
            summary.exempt = last.exempt;
        }
        if joining == 0 {
            self.counting = VecDeque::new();
        } else if summary.newest != last.newest {
            self.counting.push_back((summary.newest, newest));
        }
        self.proposed = summary;
        (summary != last).then_some(summary)
    }

    /// Returns the newest stream that the stored summary counts, if a joining consumer has waited for that summary.
    pub(super) fn newest_counted(&mut self, stored: ConsumerSummary) -> Option<ConsumerId> {
        let place = self.counting.iter().position(|(fingerprint, _)| *fingerprint == stored.newest)?;
        self.counting.drain(..=place).next_back().map(|(_, newest)| newest)
    }

    /// Returns how many of the oldest messages that are open on other replicas the consumers may have got.
    const fn need(&self, occupancy: &Occupancy) -> u64 {
        occupancy.unacked_max.saturating_add(self.in_flight.messages)
    }

    /// Returns a window with room to spare, so that a larger one is mostly replicated before it is needed.
    fn window(&self, occupancy: &Occupancy, joining_credit: u64) -> u64 {
        if occupancy.counting == 0 {
            return 0;
        }
        let (need, last) = (self.need(occupancy).saturating_add(joining_credit), self.proposed.window);
        let is_tight = need > last - last / 4;
        // Messages that were given back lie before those that are held, and take places in the window.
        let is_loose = last / SHRINK_FACTOR > need.max(SMALL_NEED) && !occupancy.is_overtaken;
        if is_tight || is_loose { need.saturating_mul(2) } else { last }
    }
}

/// Hashes a consumer's id. The XOR of such hashes identifies a set of streams, and is stored: this must not change.
pub(super) const fn fingerprint(consumer: ConsumerId) -> u64 {
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    let product = consumer.get().wrapping_mul(MULTIPLIER);
    (product ^ (product >> 32)).wrapping_mul(MULTIPLIER)
}

/// Returns the offset behind the messages that a group's consumers may have got, if they got no more than `window` of
/// those that are open.
fn window_end(queue: &Queue, group: GroupId, window: u64) -> Offset {
    let Some(group) = queue.group(group).filter(|_| window > 0) else { return Offset::ZERO };
    let (first, end) = (group.acked_floor(), queue.stable_offset());
    if !is_delivered_in_order(queue, first) {
        return end;
    }
    // Returned messages may have been passed over.
    let mut left = window.saturating_add(group.returned_count());
    for range in group.open_in(OffsetRange::between(first, end)) {
        if range.count >= left {
            return range.first.plus(left);
        }
        left -= range.count;
    }
    end
}

/// Whether the messages from an offset on are delivered by offset: no key, priority or delay decides.
fn is_delivered_in_order(queue: &Queue, from: Offset) -> bool {
    let priority = queue.waiting(from).next().map(|part| part.priority);
    let are_alike =
        || queue.waiting(from).all(|part| part.deliver_at_ms == 0 && Some(part.priority) == priority);
    !queue.settings().order_by_key && (queue.is_ordinary() || are_alike())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn census(streams: u32, newest: u64, unacked_max: u64) -> ConsumerCounts {
        let occupancy = Occupancy { counting: streams, unacked_max, ..Occupancy::default() };
        let newest = ConsumerId::new(newest);
        ConsumerCounts {
            streams,
            newest,
            fingerprint: fingerprint(newest),
            occupancy,
            joining: 0,
            joining_credit: 0,
        }
    }

    #[test]
    fn the_window_stays_ahead_of_acks_in_flight_and_is_replicated_only_a_few_times() {
        let mut tracked = TrackedGroup::new(ConsumerSummary::default());
        let (census, ack) = (census(1, 7, 10), InFlightCounts { messages: 1, requeued: 0 });
        assert!(!tracked.is_covered(&census, ConsumerSummary::default()));
        let mut summaries = vec![tracked.next_summary(&census, 0).unwrap()];
        for _ in 0..100 {
            for _ in 0..50 {
                tracked.on_proposed(ack, 0);
                assert!(tracked.is_covered(&census, *summaries.last().unwrap()));
                summaries.extend(tracked.next_summary(&census, 0));
            }
            tracked.on_applied(InFlightCounts { messages: 50, requeued: 0 });
            summaries.extend(tracked.next_summary(&census, 0));
        }
        assert!(summaries.len() <= 5, "{summaries:?}");
        tracked.on_proposed(InFlightCounts { messages: 1_000, requeued: 0 }, 0);
        assert!(!tracked.is_covered(&census, *summaries.last().unwrap()));
    }

    #[test]
    fn a_consumer_that_joins_holds_up_no_other() {
        let mut tracked = TrackedGroup::new(ConsumerSummary::default());
        let before = tracked.next_summary(&census(1, 7, 10), 0).unwrap();
        let joining = ConsumerCounts { joining: 1, joining_credit: 500, ..census(2, 8, 10) };
        assert!(tracked.is_covered(&joining, before));
        let after = tracked.next_summary(&joining, 0).unwrap();
        assert!(tracked.is_covered(&census(2, 8, 510), after));
        assert_eq!(tracked.newest_counted(before), None);
        assert_eq!(tracked.newest_counted(after), Some(ConsumerId::new(8)));
    }

    #[test]
    fn a_stream_that_the_summary_does_not_count_stands_in_for_none_that_it_does() {
        // The summary counts 6 and 7; 5 had left, and 8 joined later.
        let awaited = fingerprint(ConsumerId::new(6)) ^ fingerprint(ConsumerId::new(7));
        for (resumed, below) in
            [(&[5, 7][..], 20), (&[6, 8], 20), (&[5, 8], 20), (&[7, 6], 0), (&[6, 7, 5], 0)]
        {
            let new = TrackedGroup::new(ConsumerSummary::default());
            let mut tracked = TrackedGroup { missing: 2, window_end: Some(Offset::new(20)), awaited, ..new };
            resumed.iter().for_each(|id| tracked.on_resumed(ConsumerId::new(*id)));
            assert_eq!(tracked.delivered_below(), Offset::new(below), "{resumed:?}");
        }
    }

    #[test]
    fn a_group_does_not_wait_for_requeues_that_never_end() {
        let mut tracked = TrackedGroup::new(ConsumerSummary::default());
        let requeue = InFlightCounts { messages: 1, requeued: 1 };
        for (now_ms, waits) in [(1_000, true), (1_099, true), (1_100, false)] {
            tracked.on_proposed(requeue, now_ms);
            assert_eq!(tracked.awaits_requeued(), waits);
        }
        (0..3).for_each(|_| tracked.on_applied(requeue));
        tracked.on_proposed(requeue, 1_101);
        assert!(tracked.awaits_requeued());
    }
}
