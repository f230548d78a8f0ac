//! The model's transactions: staged messages, held acks, and the returns that wait for a decision.

use skein_node_core::{
    broker::{Command, Properties, Return, ReturnKind, TransactionCommand},
    offsets::OffsetRange,
};
use skein_proto::ids::Offset;

use super::{DeliveryState, Group, Message, MessageState, Model, offsets};

impl Model {
    pub(in crate::tests) fn stable_offset(&self) -> usize {
        self.staged.keys().next().copied().unwrap_or(self.messages.len())
    }

    /// Whether a message may wait for a lease on its key that has outlasted a commit.
    pub(in crate::tests) fn may_await_lease(&self, group: usize, offset: usize) -> bool {
        let (group, slot) = (&self.groups[group], |offset: usize| self.messages[offset].properties.key_slot);
        let mut leased = group.committed.iter().filter(|other| group.delivery_states.contains_key(other));
        self.settings.order_by_key && slot(offset) != 0 && leased.any(|other| slot(*other) == slot(offset))
    }

    pub(super) fn transact(&mut self, now_ms: u64, step: &TransactionCommand) {
        match step {
            TransactionCommand::Stage { ticket, command: Command::Publish { runs, .. } } => {
                self.transactions.insert(ticket.id.serial, ticket.producer.is_some());
                self.publish(now_ms, runs, Some(ticket.id.serial));
            }
            TransactionCommand::Stage {
                ticket,
                command: Command::Settle { group, acks, seek_count, .. },
            } => {
                let (group, serial) = (&mut self.groups[group.get() as usize - 1], ticket.id.serial);
                let acks = || acks.iter().copied().flat_map(offsets);
                let is_free =
                    |offset| group.is_open(offset) && group.held.get(&offset).is_none_or(|by| *by == serial);
                if group.seek_count == *seek_count && acks().all(is_free) {
                    group.held.extend(acks().map(|offset| (offset, serial)));
                    self.transactions.entry(serial).or_default();
                }
            }
            TransactionCommand::Resolve { id, decision } => self.resolve(id.serial, decision.is_commit),
            other => panic!("{other:?} is not in this test"),
        }
    }

    /// Turns a message into a hole.
    pub(super) fn discard(&mut self, offset: usize) {
        self.freed.insert(self.messages[offset].part);
        self.groups.iter_mut().for_each(|group| group.states[offset] = MessageState::Gone);
    }

    fn resolve(&mut self, serial: u64, is_commit: bool) {
        let Some(has_marker) = self.transactions.remove(&serial) else { return };
        let staged: Vec<_> = self.staged.extract_if(.., |_, by| *by == serial).collect();
        staged.into_iter().filter(|_| !is_commit).for_each(|(offset, _)| self.discard(offset));
        if has_marker {
            let part = self.messages.len();
            self.messages.push(Message { published_at_ms: 0, properties: Properties::default(), part });
            self.groups.iter_mut().for_each(|group| group.states.push(MessageState::Gone));
            self.freed.insert(part);
        }
        for number in 0..self.groups.len() {
            let Group { states, held, deferred, committed, .. } = &mut self.groups[number];
            let returns: Vec<_> = deferred
                .extract_if(.., |(offset, _)| held[&*offset] == serial)
                .map(|(_, back)| back)
                .collect();
            for (offset, _) in held.extract_if(.., |_, by| *by == serial).filter(|_| is_commit) {
                states[offset] = MessageState::Gone;
                committed.insert(offset);
            }
            self.settle(number, &[], &returns, &[]);
        }
        self.drop_oldest();
    }
}

impl Group {
    /// Forgets all deliveries. Deferred returns are still on their way.
    pub(in crate::tests) fn change_leader(&mut self) {
        let returning = self.deferred.iter().filter(|(offset, _)| self.is_open(*offset));
        self.delivery_states = returning.map(|(offset, _)| (*offset, DeliveryState::Returning)).collect();
    }

    /// Defers a return if a transaction holds the message. Returns whether one does.
    pub(super) fn defer(&mut self, offset: usize, attempt: u32, kind: ReturnKind) -> bool {
        let (is_held, range) =
            (self.held.contains_key(&offset), OffsetRange::new(Offset::new(offset as u64), 1));
        self.deferred.extend(is_held.then_some((offset, Return { range, attempt, kind })));
        is_held
    }
}
