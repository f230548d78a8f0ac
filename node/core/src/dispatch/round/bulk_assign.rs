//! Hands out at once everything that a group can deliver, if its consumers can take all of it. Priorities then decide
//! only the send order, not the assignment: each consumer gets adjacent messages, whatever their priorities, which are
//! acked and freed together.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
};

use super::{Round, fair_share, grant};
use crate::{
    dispatch::{ConsumerId, Delivery},
    offsets::OffsetRange,
};

/// Messages out of one stored block that can be delivered.
struct Piece {
    range: OffsetRange,
    /// The attempts so far.
    attempts: u32,
    priority: u8,
    bytes: u64,
}

impl Round<'_> {
    /// Hands out everything at once, if priorities alone decide the order and the consumers can take all of it.
    /// Otherwise does nothing.
    pub(super) fn assign_all(&mut self, deliveries: &mut Vec<Delivery>) {
        let Some(mut pieces) = self.all_that_can_be_taken() else { return };
        let share = u64::from(fair_share(self.group));
        self.group.take_all();
        let mut assigned = Vec::with_capacity(pieces.len());
        let mut rooms = BTreeMap::new();
        while !pieces.is_empty()
            && let Some((id, messages_left)) = self.next_consumer(None)
        {
            let capacity = rooms.entry(id).or_insert(u64::from(messages_left));
            *capacity -= self.assign_share(id, share.min(*capacity), &mut pieces, &mut assigned);
            if *capacity > 0 {
                self.wait_for_turn(id);
            }
        }
        for Piece { range, attempts, priority, .. } in pieces {
            self.group.put_back(range, attempts, priority);
        }
        self.lease_all(assigned, deliveries);
    }

    /// Returns everything that can be delivered, by offset; `None` unless the consumers can take all of it. Each of
    /// them must have credit for all of the bytes, so that any assignment fits.
    fn all_that_can_be_taken(&self) -> Option<VecDeque<Piece>> {
        let queues = self.group.by_priority().filter(|_| !self.group.round_robin.has_blocked())?;
        // Each consumer gets a message at least, so those further back get none.
        let reached =
            self.group.round_robin.ready().take(usize::try_from(queues.len()).unwrap_or(usize::MAX));
        let takers = reached.filter_map(|id| {
            let consumer = self.consumers.get(&id)?;
            (consumer.takes_more() && self.group.may_take(id, consumer)).then_some(consumer)
        });
        let (messages_max, bytes_max) = takers.fold((0, u64::MAX), |(messages, bytes), consumer| {
            (messages + u64::from(consumer.messages_left()), bytes.min(consumer.bytes_left()))
        });
        if queues.len() > messages_max {
            return None;
        }
        let mut bytes_left = bytes_max;
        let mut pieces = Vec::new();
        for (mut range, attempts, priority) in queues.iter() {
            while !range.is_empty() {
                let count_max = u32::try_from(range.count).unwrap_or(u32::MAX);
                let fit = self.stored.fit(self.key.queue, range.first, count_max, u64::MAX);
                let (count, bytes) = fit.filter(|&(count, _)| count > 0)?;
                bytes_left = bytes_left.checked_sub(bytes)?;
                let (piece, rest) = range.split_at(range.first.plus(u64::from(count)));
                pieces.push(Piece { range: piece, attempts, priority, bytes });
                range = rest;
            }
        }
        pieces.sort_unstable_by_key(|piece| piece.range.first);
        Some(pieces.into())
    }

    /// Gives a consumer the next messages, up to `count_max`. Returns how many.
    fn assign_share(
        &self,
        id: ConsumerId,
        count_max: u64,
        pieces: &mut VecDeque<Piece>,
        assigned: &mut Vec<(ConsumerId, Piece)>,
    ) -> u64 {
        let mut left = count_max;
        while left > 0
            && let Some(mut piece) = pieces.pop_front()
        {
            let (taken, rest) = piece.range.split_at(piece.range.first.plus(left));
            if !rest.is_empty() {
                let count = u32::try_from(taken.count).expect("no larger than a block");
                let fit = self.stored.fit(self.key.queue, taken.first, count, u64::MAX);
                let bytes = fit.map_or(0, |(_, bytes)| bytes);
                pieces.push_front(Piece { range: rest, bytes: piece.bytes - bytes, ..piece });
                piece = Piece { range: taken, bytes, ..piece };
            }
            left -= taken.count;
            assigned.push((id, piece));
        }
        count_max - left
    }

    /// Leases messages in the order in which they are sent, which their consumers' progress is judged by.
    fn lease_all(&mut self, mut assigned: Vec<(ConsumerId, Piece)>, deliveries: &mut Vec<Delivery>) {
        assigned.iter().for_each(|(_, piece)| self.group.leased.insert(piece.range));
        assigned.sort_unstable_by_key(|(_, piece)| (Reverse(piece.priority), piece.range.first));
        for (id, Piece { range, attempts, bytes, .. }) in assigned {
            let consumer =
                self.consumers.get_mut(&id).expect("a consumer is looked up before it is assigned to");
            let until_ms = self.steady_ms.saturating_add(consumer.lease_ms(self.group.lease_ms()));
            let lease = consumer.next_lease(range, attempts.saturating_add(1), bytes, until_ms);
            deliveries.push(grant(id, consumer, self.deadlines, lease));
        }
    }
}
