//! Lets an operator pause a group, and look at or take out a single message.

use skein_proto::ids::Offset;

use super::Dispatcher;
use crate::{
    dispatch::{ConsumerId, GroupKey, Stored},
    offsets::OffsetRange,
};

/// Where an unacked message is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageState {
    /// It waits for a consumer.
    Ready,
    /// It waits for an earlier message with the same key.
    BehindKey,
    /// It waits until this wall-clock time.
    Delayed(u64),
    /// This consumer holds it, in this attempt.
    Leased(ConsumerId, u32),
    /// Its return is being replicated, or waits for a transaction.
    Returning,
}

#[doc(hidden)]
impl Dispatcher {
    /// Stops or resumes a group's deliveries. Leases, expiry and limits go on.
    pub fn set_paused(&mut self, key: GroupKey, is_paused: bool) {
        if let Some(group) = self.groups.get_mut(&key) {
            group.is_paused = is_paused;
            self.work.insert(key);
        }
    }

    /// Returns the state of a message that is neither acked nor dead. Unlike a delivery, it scans the consumers.
    pub fn state_of(&self, key: GroupKey, offset: Offset) -> Option<MessageState> {
        let group = self.groups.get(&key).filter(|group| offset < group.next_offset)?;
        if !group.leased.contains(offset) {
            return Some(group.state_of_unleased(offset));
        }
        let lease_of =
            |id: &ConsumerId| Some(MessageState::Leased(*id, self.consumers.get(id)?.attempt_of(offset)?));
        group.consumers.iter().find_map(lease_of)
    }

    /// Whether a consumer keeps a delivery until it settles it, whatever becomes of its lease, as AMQP's do.
    pub fn counts_prefetched(&self, id: ConsumerId) -> bool {
        self.consumers.get(&id).is_some_and(|consumer| consumer.options.counts_prefetched)
    }

    /// Takes a message from its holder or from the waiting ones. If it is not acked, the core has to take it back, and
    /// its key waits until then. Returns false if it is being settled already.
    pub fn withdraw(&mut self, key: GroupKey, offset: Offset, is_acked: bool, stored: &dyn Stored) -> bool {
        let range = OffsetRange::new(offset, 1);
        if let Some(MessageState::Leased(holder, _)) = self.state_of(key, offset) {
            self.revoke(holder, range, is_acked);
            return true;
        }
        let Some(group) = self.groups.get_mut(&key) else { return false };
        self.timers.set(key, group.sort_for(key.queue, offset, stored), stored);
        let has_waited = if is_acked {
            !group.pass_over(range).is_empty()
        } else {
            group.await_returns(key, &std::iter::once(range).collect(), stored);
            group.state_of_unleased(offset) == MessageState::Returning
        };
        self.timers.set(key, group.sort(key.queue, stored), stored);
        self.work.insert(key);
        has_waited
    }

    /// Ends a lease. Unlike a settlement, that says nothing of how far the consumer has got.
    fn revoke(&mut self, id: ConsumerId, range: OffsetRange, is_acked: bool) {
        let Some(consumer) = self.consumers.get_mut(&id) else { return };
        let key = consumer.key;
        let Some((group, split)) = self.groups.get_mut(&key).zip(consumer.end_in(range)) else { return };
        self.deadlines.split_lease(id, &split);
        self.deadlines.end_idling(id, consumer);
        group.give_back(range);
        if is_acked {
            group.finish(range);
        }
        self.work.insert(key);
        self.offer_turn(id);
        self.offer_turn_to_active(key);
        self.forget_if_done(id);
    }
}
