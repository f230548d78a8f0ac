//! A queue's time to live. As in RabbitMQ, a policy changes it only for the messages that are published afterwards; an
//! update of the setting itself changes it for all.

use skein_proto::{arguments, features::FeatureLevel, ids::Offset};

use super::{Block, Queue, Settings};

/// The most earlier times to live of a queue. Each needs a change of policy, and a message that outlives it.
pub(super) const EARLIER_TTLS_MAX: usize = 64;

/// A time to live that a policy has replaced, and that still applies to the messages that were published under it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EarlierTtl {
    /// The offset after its last message.
    pub end: Offset,
    /// `None` if those messages had none.
    pub ttl_ms: Option<u64>,
}

impl Queue {
    /// Whether the queue gives a time to live to new messages, or has given one to some that it keeps.
    pub(in crate::broker) fn has_ttl(&self) -> bool {
        let applies = |earlier: &EarlierTtl| earlier.ttl_ms.is_some() && earlier.end > self.first_offset;
        self.settings.message_ttl_ms.is_some() || self.earlier_ttls.iter().any(applies)
    }

    /// Returns when a block's messages may wait no longer; `None` if they may wait for ever.
    pub(super) fn expires_at_ms(&self, block: &Block) -> Option<u64> {
        let earlier = self.earlier_ttls.iter().find(|earlier| block.first < earlier.end);
        let ttl_ms = earlier.map_or(self.settings.message_ttl_ms, |earlier| earlier.ttl_ms);
        block.properties.expires_at_ms(block.published_at_ms, ttl_ms)
    }

    /// Decides which time to live the kept messages have under new settings.
    pub(super) fn note_ttl_change(&mut self, new: &Settings) {
        let (old, first_offset) = (&self.settings, self.first_offset);
        self.earlier_ttls.retain(|earlier| earlier.end > first_offset);
        if new.message_ttl_ms == old.message_ttl_ms || self.feature_level < FeatureLevel::EARLIER_TTLS {
            return;
        }
        let of_policy =
            |settings: &Settings| arguments::value_of(&settings.declaration.as_ref()?.policy, "message-ttl");
        if of_policy(old) == of_policy(new) {
            return self.earlier_ttls.clear();
        }
        if self.next_offset > self.earlier_ttls.last().map_or(first_offset, |last| last.end) {
            self.earlier_ttls.push(EarlierTtl { end: self.next_offset, ttl_ms: old.message_ttl_ms });
        }
        if self.earlier_ttls.len() > EARLIER_TTLS_MAX {
            // The two oldest become one, with the longer time: no message expires early.
            let (oldest, next) = (self.earlier_ttls.remove(0), &mut self.earlier_ttls[0]);
            next.ttl_ms = oldest.ttl_ms.zip(next.ttl_ms).map(|(one, other)| one.max(other));
        }
    }
}
