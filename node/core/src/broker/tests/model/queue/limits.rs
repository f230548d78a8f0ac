//! Decides which messages the limits allow.

use std::ops::Range;

use super::*;

impl ModelQueue {
    pub(super) fn has_capacity(&self, count: u64, bytes: u64) -> bool {
        let (retained_messages, kept_bytes) = self.counted();
        let Settings { max_messages, max_bytes, overflow, .. } = self.settings;
        overflow == Overflow::DropOldest
            || (max_messages.is_none_or(|max| retained_messages + count <= max)
                && max_bytes.is_none_or(|max| kept_bytes + bytes <= max))
    }

    /// Returns the messages and bytes that count towards the limits.
    fn counted(&self) -> (u64, u64) {
        let bytes = self.blocks().filter(|block| block.end().get() > self.length_floor as u64);
        let messages = self.counts_in(self.length_floor..self.messages.len()).count();
        (messages as u64, bytes.map(|block| u64::from(block.span.length)).sum())
    }

    /// Returns the messages that count towards the limit: if acked ones are deleted, those that some group has not
    /// acked. Its dead messages count only where publishes are refused.
    fn counts_in(&self, messages: Range<usize>) -> impl Iterator<Item = usize> {
        let all_count = self.groups.is_empty() || self.settings.retention == Retention::Limits;
        let drops = self.settings.overflow == Overflow::DropOldest;
        let counts = move |state: &State| match state {
            State::Open { .. } => true,
            dead_or_acked => !drops && *dead_or_acked != State::Acked,
        };
        let is_unacked = move |offset: usize| self.groups.values().any(|group| counts(&group.states[offset]));
        messages.filter(move |&offset| self.is_retained(offset) && (all_count || is_unacked(offset)))
    }

    pub(super) fn enforce_limits(&mut self, now_ms: u64) {
        let floor = self.too_old(now_ms).max(self.too_much());
        if floor <= self.length_floor {
            return;
        }
        let range =
            OffsetRange::new(Offset::new(self.length_floor as u64), (floor - self.length_floor) as u64);
        self.length_floor = floor;
        let retention = self.settings.retention;
        for group in self.groups.values_mut() {
            match retention {
                Retention::UntilAcked => {
                    group.declare_dead(range, DeadLetterReason::Overflow, &self.settings, now_ms);
                }
                Retention::Limits => {
                    let unacked = group.states[..floor].iter().filter(|state| **state != State::Acked);
                    group.dropped_total += unacked.count() as u64;
                    group.states[..floor].fill(State::Acked);
                }
            }
        }
        if self.groups.is_empty() || retention == Retention::Limits {
            self.first = self.next_kept(floor).unwrap_or(self.messages.len());
            for (retained, block) in self.retained.iter_mut().zip(&self.messages) {
                *retained &= block.end().get() > self.first as u64;
            }
        }
        self.free();
    }

    fn too_old(&self, now_ms: u64) -> usize {
        if let Some(max_age_ms) = self.settings.max_age_ms
            && self.settings.retention == Retention::Limits
        {
            let is_young = |&offset: &usize| self.messages[offset].published_at_ms + max_age_ms > now_ms;
            let young = (0..self.messages.len()).filter(|&offset| self.retained[offset]).find(is_young);
            return young.unwrap_or(self.messages.len());
        }
        let mut floor = self.length_floor;
        if let Some(ttl_ms) = self.settings.message_ttl_ms
            && self.settings.retention == Retention::UntilAcked
            && self.groups.is_empty()
        {
            while let Some(offset) = self.next_kept(floor)
                && self.messages[offset]
                    .properties
                    .expires_at_ms(self.messages[offset].published_at_ms, Some(ttl_ms))
                    .is_some_and(|at_ms| at_ms <= now_ms)
            {
                floor = self.messages[offset].end().get() as usize;
            }
        }
        floor
    }

    fn too_much(&self) -> usize {
        let mut floor = self.length_floor;
        if self.settings.overflow == Overflow::RejectPublish {
            return floor;
        }
        let (messages, bytes) = self.counted();
        let over = |retained: u64, max: Option<u64>| max.map_or(0, |max| retained.saturating_sub(max));
        let mut messages = over(messages, self.settings.max_messages);
        let mut bytes = over(bytes, self.settings.max_bytes);
        while bytes > 0
            && let Some(offset) = self.next_kept(floor)
            && let Some(newest) = (0..self.messages.len()).rfind(|&offset| self.is_retained(offset))
            && self.messages[offset].end() < self.messages[newest].end()
        {
            let block = self.messages[offset];
            let end = block.end().get() as usize;
            messages = messages.saturating_sub(self.counts_in(offset..end).count() as u64);
            bytes = bytes.saturating_sub(block.span.length.into());
            floor = end;
        }
        let oldest = self.counts_in(floor..self.messages.len()).take(messages as usize);
        oldest.last().map_or(floor, |offset| offset + 1)
    }
}
