//! Times for which a group or a consumer gets no messages, though there are some.

use super::Dispatcher;
use crate::dispatch::GroupKey;

impl Dispatcher {
    /// Lets a group deliver nothing before a time, by the steady clock.
    pub fn pause(&mut self, key: GroupKey, until_ms: u64) {
        let Some(group) = self.groups.get_mut(&key) else { return };
        if until_ms > group.paused_until_ms {
            self.pauses.remove(&(group.paused_until_ms, key));
            group.paused_until_ms = until_ms;
            self.pauses.insert((until_ms, key));
        }
    }

    /// Whether some message of a group keeps being there when consumers die, even in isolation.
    #[must_use]
    pub fn has_persistent_suspect(&self, key: GroupKey) -> bool {
        self.groups.get(&key).is_some_and(|group| group.suspects.has_persistent())
    }

    /// Lets the groups and consumers go on whose wait is over.
    pub(super) fn end_waits(&mut self, steady_ms: u64) {
        while let Some(&(until_ms, key)) = self.pauses.first()
            && until_ms <= steady_ms
        {
            self.pauses.pop_first();
            self.work.insert(key);
        }
        while let Some(&(until_ms, id)) = self.idle_ends.first()
            && until_ms <= steady_ms
        {
            self.idle_ends.pop_first();
            if let Some(consumer) = self.consumers.get_mut(&id) {
                consumer.idle_until_ms = None;
                consumer.is_exempt = !consumer.holds_nothing();
                self.offer_turn(id);
            }
        }
    }
}
