//! Lets redrives and transactions settle messages without their consumers.

use skein_proto::ids::QueueId;

use super::Dispatcher;
use crate::{
    dispatch::{ConsumerId, GroupKey, Stored, consumer::Consumer},
    offsets::{OffsetRange, OffsetSet},
};

impl Dispatcher {
    /// Keeps all groups of a queue, including new ones, from delivering and from expiring messages, or lets them go on.
    pub fn suspend(&mut self, queue: QueueId, is_suspended: bool) {
        if is_suspended {
            self.suspended.insert(queue);
        } else {
            self.suspended.remove(&queue);
        }
        for (&key, group) in self.groups.range_mut(GroupKey::all_of(queue)) {
            group.is_suspended = is_suspended;
            if !is_suspended {
                self.timers.expire_overdue(key, &mut group.overdue);
                self.work.insert(key);
            }
        }
    }

    /// Forgets messages that the core has acked for a group without a delivery. Leases on them continue.
    pub fn skip(&mut self, key: GroupKey, range: OffsetRange, stored: &dyn Stored) {
        let Some(group) = self.groups.get_mut(&key) else { return };
        group.skip(range);
        // The core reports a return as given up if a transaction has acked the message meanwhile.
        group.given_up.remove(range);
        self.timers.set(key, group.sort(key.queue, stored), stored);
        self.work.insert(key);
    }

    /// Withholds messages whose return under an earlier leader waits for a transaction's decision.
    pub fn await_returns(&mut self, key: GroupKey, messages: &OffsetSet, stored: &dyn Stored) {
        let (Some(group), Some(end)) = (self.groups.get_mut(&key), messages.end()) else { return };
        self.timers.set(key, group.sort_for(key.queue, end, stored), stored);
        group.await_returns(key, messages, stored);
    }

    /// Returns the messages that a consumer holds.
    pub fn leases_of(&self, id: ConsumerId) -> OffsetSet {
        self.consumers.get(&id).into_iter().flat_map(Consumer::leases).collect()
    }

    /// Returns the messages that a group's connected consumers hold. Those under a lease token are not among them.
    pub fn unacked_by_connected(&self, key: GroupKey) -> Vec<OffsetRange> {
        let ids = self.groups.get(&key).into_iter().flat_map(|group| &group.consumers);
        let consumers = ids.filter_map(|id| self.consumers.get(id));
        let connected = consumers.filter(|consumer| !consumer.detached || consumer.options.counts_prefetched);
        connected.flat_map(|consumer| consumer.leases()).collect()
    }
}
