//! The order in which consumers take messages. No operation scans the consumers.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
};

use super::{ConsumerId, consumer::Consumer};

/// Consumers with credit: those with a higher priority first, and those of one priority in turns.
///
/// A consumer that could not take a message is *blocked*. It is indexed by what it lacks, and offered no message until
/// one fits or its own state changes; otherwise each ack in a saturated group would try every consumer again.
#[derive(Debug, Default)]
pub(super) struct RoundRobin {
    /// No level is empty.
    levels: BTreeMap<Reverse<i32>, Level>,
    blocked_count: usize,
}

/// The consumers of one priority.
#[derive(Debug, Default)]
struct Level {
    /// By ticket, lowest first.
    ready: BTreeMap<i64, ConsumerId>,
    /// See [`Blocked::Bytes`].
    short_of_bytes: BTreeSet<(u64, ConsumerId)>,
    /// See [`Blocked::Isolation`].
    isolated: BTreeSet<(u32, ConsumerId)>,
}

/// Where a consumer is in the round robin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Slot {
    Ready { ticket: i64 },
    Blocked(Blocked),
}

/// Why a consumer with credit could not take a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Blocked {
    /// It holds other messages, and has only this many bytes of credit left.
    Bytes { left: u64 },
    /// It holds too many messages for a suspect; `u32::MAX` if it holds that suspect itself, and can take nothing.
    Isolation { unacked: u32 },
}

/// The capacity that a consumer needs for the next message.
#[derive(Debug, Clone, Copy)]
pub(super) struct Requirement {
    pub(super) bytes: u64,
    /// The consumer must hold fewer messages than this.
    pub(super) unacked_max: u32,
}

impl RoundRobin {
    /// Returns how many consumers share the messages: those with the highest priority.
    pub(super) fn sharer_count(&self) -> usize {
        self.levels.first_key_value().map_or(0, |(_, level)| level.len())
    }

    pub(super) const fn has_blocked(&self) -> bool {
        self.blocked_count > 0
    }

    /// Whether the isolation of suspects keeps any consumer from taking messages.
    pub(super) fn has_isolated(&self) -> bool {
        self.levels.values().any(|level| !level.isolated.is_empty())
    }

    /// Returns the consumers that are not blocked, in the order of their turns.
    pub(super) fn ready(&self) -> impl Iterator<Item = ConsumerId> {
        self.levels.values().flat_map(|level| level.ready.values()).copied()
    }

    /// Gives a consumer the last turn, unless it has a turn already.
    pub(super) fn push_back(&mut self, id: ConsumerId, consumer: &mut Consumer) {
        if !matches!(consumer.slot, Some(Slot::Ready { .. })) {
            self.insert(id, consumer, |level| Slot::Ready {
                ticket: level.ready.last_key_value().map_or(0, |(last, _)| last + 1),
            });
        }
    }

    /// Gives a consumer the next turn of its priority.
    pub(super) fn push_front(&mut self, id: ConsumerId, consumer: &mut Consumer) {
        self.insert(id, consumer, |level| Slot::Ready {
            ticket: level.ready.first_key_value().map_or(0, |(first, _)| first - 1),
        });
    }

    pub(super) fn block(&mut self, id: ConsumerId, consumer: &mut Consumer, blocked: Blocked) {
        self.insert(id, consumer, |_| Slot::Blocked(blocked));
    }

    /// Returns whose turn it is. Blocked consumers count only if they meet `requirement`, and then go first in their
    /// priority: they have missed a turn.
    pub(super) fn next(&self, requirement: Option<Requirement>) -> Option<ConsumerId> {
        self.levels.values().find_map(|level| {
            let unblocked = requirement.and_then(|requirement| level.unblocked_by(requirement));
            unblocked.or_else(|| level.ready.first_key_value().map(|(_, &id)| id))
        })
    }

    /// Takes a consumer out, if it is in.
    pub(super) fn remove(&mut self, id: ConsumerId, consumer: &mut Consumer) {
        let Some(slot) = consumer.slot.take() else { return };
        let Entry::Occupied(mut entry) = self.levels.entry(Reverse(consumer.priority)) else { return };
        let level = entry.get_mut();
        match slot {
            Slot::Ready { ticket } => _ = level.ready.remove(&ticket),
            Slot::Blocked(Blocked::Bytes { left }) => _ = level.short_of_bytes.remove(&(left, id)),
            Slot::Blocked(Blocked::Isolation { unacked }) => _ = level.isolated.remove(&(unacked, id)),
        }
        self.blocked_count -= usize::from(matches!(slot, Slot::Blocked(_)));
        if level.len() == 0 {
            entry.remove();
        }
    }

    /// Whether a consumer is where its slot says.
    pub(super) fn contains(&self, id: ConsumerId, consumer: &Consumer) -> bool {
        let level = self.levels.get(&Reverse(consumer.priority));
        level.zip(consumer.slot).is_some_and(|(level, slot)| match slot {
            Slot::Ready { ticket } => level.ready.get(&ticket) == Some(&id),
            Slot::Blocked(Blocked::Bytes { left }) => level.short_of_bytes.contains(&(left, id)),
            Slot::Blocked(Blocked::Isolation { unacked }) => level.isolated.contains(&(unacked, id)),
        })
    }

    /// Whether it has so many consumers, counts the blocked ones correctly, and has no empty level.
    pub(super) fn is_consistent(&self, consumer_count: usize) -> bool {
        self.levels.values().all(|level| level.len() > 0)
            && self.levels.values().map(Level::len).sum::<usize>() == consumer_count
            && self.ready().count() + self.blocked_count == consumer_count
    }

    fn insert(&mut self, id: ConsumerId, consumer: &mut Consumer, slot: impl FnOnce(&Level) -> Slot) {
        self.remove(id, consumer);
        let level = self.levels.entry(Reverse(consumer.priority)).or_default();
        let slot = slot(level);
        match slot {
            Slot::Ready { ticket } => _ = level.ready.insert(ticket, id),
            Slot::Blocked(Blocked::Bytes { left }) => _ = level.short_of_bytes.insert((left, id)),
            Slot::Blocked(Blocked::Isolation { unacked }) => _ = level.isolated.insert((unacked, id)),
        }
        self.blocked_count += usize::from(matches!(slot, Slot::Blocked(_)));
        consumer.slot = Some(slot);
    }
}

impl Level {
    fn len(&self) -> usize {
        self.ready.len() + self.short_of_bytes.len() + self.isolated.len()
    }

    fn unblocked_by(&self, requirement: Requirement) -> Option<ConsumerId> {
        let roomiest = self.short_of_bytes.last().filter(|(left, _)| *left >= requirement.bytes);
        let emptiest = self.isolated.first().filter(|(unacked, _)| *unacked < requirement.unacked_max);
        roomiest.map(|&(_, id)| id).or(emptiest.map(|&(_, id)| id))
    }
}
