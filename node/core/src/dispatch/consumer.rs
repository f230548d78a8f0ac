//! A consumer: its credit, and the leases that use it up.

mod invariants;

use std::{
    cmp,
    collections::{BTreeMap, btree_map::Entry},
    mem,
};

use skein_proto::ids::Offset;

use super::{
    ConsumerId, ConsumerOptions, Credit, GroupKey, PullLimits, progress::Progress, round_robin::Slot,
    suspects::Suspicion,
};
use crate::offsets::OffsetRange;

/// Adjacent leases are joined up to this many bytes. When part of a joined lease ends, the rest is counted as if all
/// its messages had the same size, so the count may be off by this much.
const JOINED_BYTES_MAX: u64 = 64 << 10;

/// One consumer of one group.
#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) key: GroupKey,
    pub(super) credit: Credit,
    /// Consumers with a higher priority take messages first.
    pub(super) priority: i32,
    /// One that was cancelled polls from then on.
    pub(super) options: ConsumerOptions,
    /// Set once it has pulled.
    pub(super) pull_limits: Option<PullLimits>,
    /// Its part of its group's `unacked_max`.
    pub(super) unacked_max: u64,
    /// Whether it takes no more messages. It is then forgotten when its last lease ends.
    pub(super) detached: bool,
    /// Where it is in its group's round robin, which alone sets this.
    pub(super) slot: Option<Slot>,
    /// Its id on an earlier stream, or under an earlier leader.
    pub(super) before: Option<ConsumerId>,
    pub(super) progress: Progress,
    /// Whether it has reported, when it left, that it has looked at all that it still holds.
    pub(super) has_seen_all: bool,
    /// How many messages it held when it was first taken for dead.
    pub(super) abandoned_count: u64,
    /// While the isolation of suspects keeps it from taking messages: until when at most, by the steady clock.
    pub(super) idle_until_ms: Option<u64>,
    /// Whether that time has passed. Isolation then does not apply to it until it holds nothing.
    pub(super) is_exempt: bool,
    /// How many isolated messages it holds, by suspicion.
    isolated: BTreeMap<Suspicion, u64>,
    leases: BTreeMap<Offset, Lease>,
    unacked_messages: u64,
    unacked_bytes: u64,
}

/// Consecutive messages that a consumer holds until the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lease {
    pub(super) range: OffsetRange,
    pub(super) until_ms: u64,
    pub(super) attempt: u32,
    /// The share of these messages in the bytes of their delivery. Shares always add up to the whole.
    pub(super) bytes: u64,
    /// The place of the first message among the consumer's deliveries; the others follow.
    pub(super) place: u64,
    /// Whether the consumer has asked for less than the queue's lease. Its progress then does not renew it.
    pub(super) is_cut_short: bool,
    /// Why the messages are isolated, if they are.
    pub(super) suspicion: Option<Suspicion>,
}

impl Consumer {
    pub(super) fn new(key: GroupKey, credit: Credit, priority: i32) -> Self {
        Self {
            key,
            credit,
            priority,
            options: ConsumerOptions::default(),
            pull_limits: None,
            unacked_max: 0,
            detached: false,
            slot: None,
            before: None,
            progress: Progress::default(),
            has_seen_all: false,
            abandoned_count: 0,
            idle_until_ms: None,
            is_exempt: false,
            isolated: BTreeMap::new(),
            leases: BTreeMap::new(),
            unacked_messages: 0,
            unacked_bytes: 0,
        }
    }

    /// Whether it counts as a consumer, and is handed messages as they come.
    pub(super) const fn is_attached(&self) -> bool {
        !self.detached && !self.options.polls
    }

    /// Whether every message that it does not settle spends an attempt.
    pub(super) const fn counts_all(&self) -> bool {
        self.options.counts_prefetched || self.pull_limits.is_some()
    }

    /// Whether its own limit allows no attempt after this one.
    pub(super) fn is_last_attempt(&self, attempt: u32) -> bool {
        self.pull_limits.is_some_and(|limits| attempt >= limits.max_deliveries)
    }

    /// Returns how long its leases last, given the queue's lease time.
    pub(super) fn lease_ms(&self, of_queue_ms: u32) -> u64 {
        self.pull_limits.map_or(of_queue_ms, |limits| limits.lease_ms).into()
    }

    /// Whether it could take a message that is small enough.
    pub(super) fn takes_more(&self) -> bool {
        self.is_attached() && self.messages_left() > 0 && (self.bytes_left() > 0 || self.leases.is_empty())
    }

    pub(super) fn messages_left(&self) -> u32 {
        let unacked = u32::try_from(self.unacked_messages).unwrap_or(u32::MAX);
        self.credit.messages.saturating_sub(unacked)
    }

    /// Returns how many messages with this suspicion isolation lets it take. If none: the suspicion that blocks it.
    pub(super) fn capacity_beside(&self, offered: Option<Suspicion>) -> Result<u32, Suspicion> {
        let strictest = self.isolated.keys().next().copied().into_iter().chain(offered).min();
        let Some(strictest) = strictest.filter(|_| !self.is_exempt || self.holds_nothing()) else {
            return Ok(u32::MAX);
        };
        match strictest.unacked_max.saturating_sub(u32::try_from(self.unacked_messages).unwrap_or(u32::MAX)) {
            0 => Err(strictest),
            capacity => Ok(capacity),
        }
    }

    pub(super) const fn bytes_left(&self) -> u64 {
        self.credit.bytes.saturating_sub(self.unacked_bytes)
    }

    pub(super) fn holds_nothing(&self) -> bool {
        self.leases.is_empty()
    }

    /// Returns the messages and bytes that count against its credit.
    pub(super) const fn unacked(&self) -> (u64, u64) {
        (self.unacked_messages, self.unacked_bytes)
    }

    /// Returns the ranges that it holds, lowest first.
    pub(super) fn leases(&self) -> impl Iterator<Item = OffsetRange> {
        self.leases.values().map(|lease| lease.range)
    }

    /// Notes that it has stopped at the first message that it has not passed, of those that it holds or that have just
    /// `ended`.
    pub(super) fn note_stall(&mut self, ended: &[Lease]) {
        let places = self.leases.values().chain(ended).map(|lease| lease.place);
        let at = places.filter(|place| *place >= self.progress.passed_below()).min();
        self.progress.stall_at(at);
    }

    /// Returns the lease for messages that are delivered next, which has yet to be granted.
    pub(super) fn next_lease(
        &mut self,
        range: OffsetRange,
        attempt: u32,
        bytes: u64,
        until_ms: u64,
    ) -> Lease {
        self.is_exempt &= !self.holds_nothing();
        let place = self.progress.take_places(range.count);
        Lease { range, until_ms, attempt, bytes, place, is_cut_short: false, suspicion: None }
    }

    pub(super) fn grant(&mut self, lease: Lease) {
        self.unacked_messages += lease.range.count;
        self.unacked_bytes += lease.bytes;
        if let Some(suspicion) = lease.suspicion {
            *self.isolated.entry(suspicion).or_default() += lease.range.count;
        }
        self.leases.insert(lease.range.first, lease);
    }

    /// Grants a lease as part of the one right before it, if both end together and are small. If not, grants nothing
    /// and returns false.
    pub(super) fn grant_behind(&mut self, lease: Lease) -> bool {
        let Some((_, before)) = self.leases.range_mut(..lease.range.first).next_back() else { return false };
        let joins = (before.range.end(), before.until_ms, before.attempt)
            == (lease.range.first, lease.until_ms, lease.attempt)
            && before.end_place() == lease.place
            && !self.progress.follows_stall(lease.place)
            && !before.is_cut_short
            && before.suspicion.or(lease.suspicion).is_none()
            && before.bytes.saturating_add(lease.bytes) <= JOINED_BYTES_MAX;
        if joins {
            before.range.count += lease.range.count;
            before.bytes += lease.bytes;
            self.unacked_messages += lease.range.count;
            self.unacked_bytes += lease.bytes;
        }
        joins
    }

    /// Ends the lease that begins at `first`.
    pub(super) fn end(&mut self, first: Offset) -> Option<Lease> {
        let lease = self.leases.remove(&first)?;
        self.unacked_messages -= lease.range.count;
        self.unacked_bytes -= lease.bytes;
        if let Some(Entry::Occupied(mut count)) = lease.suspicion.map(|known| self.isolated.entry(known)) {
            *count.get_mut() -= lease.range.count;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some(lease)
    }

    /// Returns the attempt in which it holds a message.
    pub(super) fn attempt_of(&self, offset: Offset) -> Option<u32> {
        let (_, lease) = self.leases.range(..=offset).next_back()?;
        lease.range.contains(offset).then_some(lease.attempt)
    }

    /// Ends the lowest lease that has messages in `range`. A lease that reaches beyond is split: `ended` is the part
    /// inside, and `remaining` are the parts that continue.
    pub(super) fn end_in(&mut self, range: OffsetRange) -> Option<EndedLease> {
        let straddling = self
            .leases
            .range(..=range.first)
            .next_back()
            .filter(|(_, lease)| lease.range.end() > range.first);
        let first = match straddling {
            Some((&first, _)) if !range.is_empty() => first,
            _ => *self.leases.range(range.first..cmp::max(range.first, range.end())).next()?.0,
        };
        let whole = self.end(first)?;
        let (before, rest) = whole.split_at(range.first);
        let (ended, after) = rest.split_at(range.end());
        let remaining = [before, after].map(|part| (!part.range.is_empty()).then_some(part));
        for part in remaining.into_iter().flatten() {
            self.grant(part);
        }
        Some(EndedLease { whole, ended, remaining })
    }

    /// Ends all leases.
    pub(super) fn end_all(&mut self) -> impl Iterator<Item = Lease> {
        self.unacked_messages = 0;
        self.unacked_bytes = 0;
        self.isolated.clear();
        mem::take(&mut self.leases).into_values()
    }
}

/// The result of [`Consumer::end_in`] for a lease.
#[derive(Debug, Clone, Copy)]
pub(super) struct EndedLease {
    /// The lease as it was.
    pub(super) whole: Lease,
    /// The part that ended.
    pub(super) ended: Lease,
    /// The parts before and after it that continue.
    pub(super) remaining: [Option<Lease>; 2],
}

impl Lease {
    /// Returns the place after its last message.
    pub(super) const fn end_place(&self) -> u64 {
        self.place + self.range.count
    }

    /// Splits the lease at `offset`. The bytes are divided by the number of messages.
    fn split_at(self, offset: Offset) -> (Self, Self) {
        let (before, after) = self.range.split_at(offset);
        let share = u128::from(self.bytes) * u128::from(before.count) / u128::from(self.range.count.max(1));
        let before_bytes = u64::try_from(share).expect("a share is at most the whole");
        (
            Self { range: before, bytes: before_bytes, ..self },
            Self { range: after, bytes: self.bytes - before_bytes, place: self.place + before.count, ..self },
        )
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::ids::{GroupId, QueueId};

    use super::*;

    fn lease(first: u64, bytes: u64) -> Lease {
        let range = OffsetRange::new(Offset::new(first), 1);
        Lease { range, until_ms: 30, attempt: 1, bytes, place: first, is_cut_short: false, suspicion: None }
    }

    #[test]
    fn neighbours_are_one_lease_until_that_is_large() {
        let key = GroupKey { queue: QueueId::new(1), group: GroupId::new(1) };
        let mut consumer = Consumer::new(key, Credit { messages: 10, bytes: 1 << 20 }, 0);
        assert!(!consumer.grant_behind(lease(4, 10)), "there is none before it");
        consumer.grant(lease(4, 10));
        for other in [
            lease(6, 10),
            Lease { until_ms: 31, ..lease(5, 10) },
            Lease { attempt: 2, ..lease(5, 10) },
            Lease { place: 6, ..lease(5, 10) },
            lease(5, JOINED_BYTES_MAX - 9),
        ] {
            assert!(!consumer.grant_behind(other), "{other:?}");
            assert_eq!(consumer.unacked(), (1, 10), "what is refused is not granted");
        }
        assert!(consumer.grant_behind(lease(5, JOINED_BYTES_MAX - 10)));
        assert_eq!(consumer.unacked(), (2, JOINED_BYTES_MAX));
        // Each of the two messages counts for half of their bytes then.
        let ended = consumer.end_in(OffsetRange::new(Offset::new(5), 1)).unwrap();
        assert_eq!((ended.ended.range.first, ended.ended.bytes), (Offset::new(5), JOINED_BYTES_MAX / 2));
        assert_eq!(consumer.unacked(), (1, JOINED_BYTES_MAX / 2));
    }
}
