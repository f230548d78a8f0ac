//! Where messages may exceed the ordinary ranges.

use skein_proto::{features::FeatureLevel, limits};

/// The tag and the length that a large message has in its batch, in bytes.
const ENTRY_HEAD_BYTES: usize = 5;

/// Decides whether the wider ranges of feature level 4 apply to a batch. The default allows none of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Allowances {
    /// The queue's [`Settings::priority_max`](crate::broker::Settings::priority_max).
    pub priority_max: Option<u8>,
    /// Whether the cluster has feature level 4.
    pub is_level_four: bool,
    /// Whether the messages are dead letters. They were accepted before, and a refusal would hold up all later ones.
    pub is_dead_letter: bool,
}

impl Allowances {
    /// Returns the allowances for what a client publishes to a queue.
    pub fn new(priority_max: Option<u8>, level: FeatureLevel) -> Self {
        Self { priority_max, is_level_four: level >= FeatureLevel::AMQP, is_dead_letter: false }
    }

    /// Returns the size of the largest message, given the limit for native ones. The AMQP listener has its own limit.
    #[must_use]
    pub fn bytes_max(self, configured: usize, is_from_amqp: bool) -> usize {
        match (self.is_level_four, self.is_dead_letter) {
            (true, true) => limits::LARGE_BATCH_BYTES_MAX - ENTRY_HEAD_BYTES,
            (true, false) if is_from_amqp => limits::LARGE_MESSAGE_BYTES_MAX,
            (true, false) => configured.min(limits::LARGE_MESSAGE_BYTES_MAX),
            (false, true) => configured,
            (false, false) => configured.min(limits::MESSAGE_BYTES_MAX_CEILING),
        }
    }

    pub(super) const fn delay_ms_max(self, is_from_amqp: bool) -> u64 {
        if self.is_level_four && (is_from_amqp || self.is_dead_letter) {
            limits::LONG_DELAY_MS_MAX
        } else {
            limits::DELAY_MS_MAX
        }
    }

    /// Returns the highest priority that is not refused.
    pub(super) const fn accepted_priority_max(self, is_from_amqp: bool) -> u8 {
        if self.priority_max.is_some() || self.is_dead_letter || (self.is_level_four && is_from_amqp) {
            u8::MAX
        } else {
            limits::PRIORITY_MAX
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message as _;
    use skein_proto::schema::broker::{Message, MessageBatch};

    use super::*;
    use crate::batch::{BatchError, CheckedBatch, MessageLimits, check_with, single};

    const BEFORE_AMQP: Allowances =
        Allowances { priority_max: None, is_level_four: false, is_dead_letter: false };
    const WITH_AMQP: Allowances = Allowances { is_level_four: true, ..BEFORE_AMQP };
    const DEAD: Allowances = Allowances { is_dead_letter: true, ..WITH_AMQP };

    fn from_amqp() -> Message {
        Message { amqp_properties: Bytes::from_static(&[0, 0]), ..Message::default() }
    }

    fn checked(
        messages: &[&Message],
        bytes_max: usize,
        allowances: Allowances,
    ) -> Result<CheckedBatch, BatchError> {
        let batch = MessageBatch { messages: messages.iter().copied().cloned().collect() }.encode_to_vec();
        check_with(&batch, &MessageLimits::up_to(bytes_max), allowances)
    }

    #[test]
    fn a_priority_is_lowered_to_that_of_the_queue_or_refused() {
        let stored = |message: Message, priority, allowances| {
            let runs = checked(&[&Message { priority, ..message }], 100, allowances).ok()?.runs;
            Some(runs.first().map_or(0, |run| run.properties.priority))
        };
        let up_to = |priority_max| Allowances { priority_max: Some(priority_max), ..WITH_AMQP };
        assert_eq!(stored(Message::default(), 10, WITH_AMQP), None);
        assert_eq!(stored(Message::default(), 200, up_to(255)), Some(200));
        assert_eq!(stored(Message::default(), 200, up_to(3)), Some(3));
        assert_eq!(stored(Message::default(), 5, up_to(0)), Some(0));
        assert_eq!(stored(Message::default(), 256, up_to(255)), None);
        assert_eq!(stored(Message::default(), 200, DEAD), Some(9));
        assert_eq!(stored(from_amqp(), 200, WITH_AMQP), Some(9));
        assert_eq!(stored(from_amqp(), 200, BEFORE_AMQP), None);
    }

    #[test]
    fn only_messages_from_amqp_wait_for_years() {
        let (ttl_ms, delay_ms) = (limits::LONG_DELAY_MS_MAX, limits::LONG_DELAY_MS_MAX);
        let patient = Message { ttl_ms, delay_ms, ..from_amqp() };
        assert!(checked(&[&patient], 100, WITH_AMQP).is_ok());
        assert!(checked(&[&patient], 100, BEFORE_AMQP).is_err());
        assert!(checked(&[&Message { ttl_ms, ..Message::default() }], 100, WITH_AMQP).is_err());
        assert!(checked(&[&Message { ttl_ms: ttl_ms + 1, ..patient }], 100, WITH_AMQP).is_err());
    }

    #[test]
    fn a_large_message_needs_level_four_and_a_batch_of_its_own() {
        let body = Bytes::from(vec![7; limits::BATCH_BYTES_MAX]);
        let native = Message { body: body.clone(), ..Message::default() };
        let amqp = Message { body: body.clone(), ..from_amqp() };
        let (default, raised) = (limits::MESSAGE_BYTES_MAX_DEFAULT, limits::LARGE_MESSAGE_BYTES_MAX);
        let is_batch_too_large = |result| matches!(result, Err(BatchError::TooManyBytes { .. }));
        let is_too_large = |result| matches!(result, Err(BatchError::MessageTooLarge { .. }));
        assert!(checked(&[&native], raised, WITH_AMQP).is_ok());
        assert!(checked(&[&amqp], default, WITH_AMQP).is_ok());
        assert!(checked(&[&native], default, DEAD).is_ok());
        assert!(is_batch_too_large(checked(&[&native], default, WITH_AMQP)));
        assert!(is_batch_too_large(checked(&[&amqp], raised, BEFORE_AMQP)));
        assert!(is_batch_too_large(checked(&[&amqp, &from_amqp()], raised, WITH_AMQP)));
        assert!(is_too_large(checked(&[&native], body.len(), WITH_AMQP)));
        let medium = Message { body: body.slice(..3 << 20), ..Message::default() };
        assert!(is_too_large(checked(&[&medium], raised, BEFORE_AMQP)));
    }

    #[test]
    fn the_fields_of_level_four_are_checked_except_in_dead_letters() {
        // A topic that is not UTF-8, one that is a number, cut properties, and numbers as a death's queue and as
        // the sections of AMQP 1.0.
        for junk in
            [&[0x62, 1, 0xff][..], &[0x60, 1], &[0x72, 2, 0x80, 0], &[0x7a, 2, 0x08, 1], &[0x90, 1, 1]]
        {
            let check = |allowances| check_with(&single(junk, &[]), &MessageLimits::up_to(100), allowances);
            assert_eq!(check(WITH_AMQP), Err(BatchError::Malformed { position: 0 }), "{junk:?}");
            assert!(check(DEAD).is_ok(), "{junk:?}");
            assert_eq!(
                crate::batch::without_later_fields(&[junk, &[0x12, 1, b'k']].concat()),
                [0x12, 1, b'k']
            );
        }
    }
}
