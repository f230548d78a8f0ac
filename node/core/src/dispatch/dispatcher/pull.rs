//! Serves consumers that have credit only while they ask for messages, and bring their own limits.

use super::Dispatcher;
use crate::{
    dispatch::{ConsumerId, Credit, GroupKey, PullLimits},
    offsets::OffsetSet,
};

impl Dispatcher {
    /// Gives a consumer credit beyond what it holds. Returns how many messages it holds; `None` if it is not known.
    #[doc(hidden)]
    pub fn pull(&mut self, id: ConsumerId, more: Credit, limits: PullLimits) -> Option<u64> {
        let consumer = self.consumers.get_mut(&id)?;
        consumer.pull_limits = Some(limits);
        let (key, (unacked, unacked_bytes)) = (consumer.key, consumer.unacked());
        let messages = match more.messages {
            // Otherwise it would get a message for each lease that ends.
            0 => 0,
            more => u32::try_from(unacked + u64::from(more)).unwrap_or(u32::MAX).min(limits.unacked_max),
        };
        self.set_credit(id, Credit { messages, bytes: unacked_bytes.saturating_add(more.bytes) });
        self.offer_turn_to_active(key);
        Some(unacked)
    }

    /// Takes the messages that were returned since the last call, in the last attempt that their consumer allows.
    #[doc(hidden)]
    pub fn take_exhausted(&mut self, key: GroupKey) -> OffsetSet {
        self.groups.get_mut(&key).map(|group| std::mem::take(&mut group.exhausted)).unwrap_or_default()
    }
}
