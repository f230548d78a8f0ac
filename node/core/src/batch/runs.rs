//! Splits a batch into runs of messages that are treated alike.

use skein_proto::limits;

use super::{Allowances, BatchError, MessageLimits};
use crate::broker::{BatchRun, Properties};

/// The fields of a message that control its delivery.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct DeliveryFields {
    pub(super) ttl_ms: u64,
    pub(super) deliver_at_ms: u64,
    pub(super) delay_ms: u64,
    pub(super) priority: u64,
    /// See [`Properties::key_slot`].
    pub(super) key_slot: u16,
}

/// The attributes of a message, besides its delivery fields, that validation needs.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MessageAttributes {
    pub(super) is_from_amqp: bool,
    pub(super) extra_key_count: u64,
    pub(super) is_tombstone: bool,
    pub(super) body_bytes: usize,
}

impl DeliveryFields {
    /// Checks the numbers, and lowers the priority to the highest that the queue tells apart.
    pub(super) fn admit(
        &mut self,
        limits: &MessageLimits,
        allowances: Allowances,
        facts: MessageAttributes,
        position: usize,
    ) -> Result<(), BatchError> {
        let MessageAttributes { is_from_amqp, extra_key_count, is_tombstone, body_bytes } = facts;
        let delay_ms_max = allowances.delay_ms_max(is_from_amqp);
        let bounds = [
            ("ttl_ms", self.ttl_ms, delay_ms_max),
            ("deliver_at_ms", self.deliver_at_ms, limits.deliver_at_ms_max),
            ("delay_ms", self.delay_ms, delay_ms_max),
            ("priority", self.priority, allowances.accepted_priority_max(is_from_amqp).into()),
            ("a count of extra_keys of", extra_key_count, limits::EXTRA_KEYS_MAX as u64),
            ("tombstone set and a body of length", if is_tombstone { body_bytes as u64 } else { 0 }, 0),
        ];
        if let Some((field, value, value_max)) =
            bounds.into_iter().find(|(_, value, value_max)| value > value_max)
        {
            return Err(BatchError::Property { position, field, value, value_max });
        }
        self.priority = self.priority.min(allowances.priority_max.unwrap_or(limits::PRIORITY_MAX).into());
        Ok(())
    }
}

/// Gathers the runs of a batch.
pub(super) struct Runs {
    one_by_one: bool,
    before: Vec<BatchRun>,
    last: DeliveryFields,
    count: u32,
    length: usize,
}

impl Runs {
    pub(super) fn new(one_by_one: bool) -> Self {
        Self { one_by_one, before: Vec::new(), last: DeliveryFields::default(), count: 0, length: 0 }
    }

    pub(super) fn push(&mut self, fields: DeliveryFields, length: usize) {
        if (self.one_by_one || fields != self.last) && self.count > 0 {
            self.end_run();
        }
        self.last = fields;
        self.count += 1;
        self.length += length;
    }

    fn end_run(&mut self) {
        let DeliveryFields { ttl_ms, deliver_at_ms, delay_ms, priority, key_slot } = self.last;
        let priority = u8::try_from(priority).expect("lowered to a u8");
        self.before.push(BatchRun {
            count: std::mem::take(&mut self.count),
            length: u32::try_from(std::mem::take(&mut self.length))
                .expect("bounded by LARGE_BATCH_BYTES_MAX"),
            properties: Properties { ttl_ms, deliver_at_ms, priority, key_slot },
            delay_ms,
        });
    }

    pub(super) fn finish(mut self) -> Vec<BatchRun> {
        if self.one_by_one || !self.before.is_empty() || self.last != DeliveryFields::default() {
            self.end_run();
        }
        self.before
    }
}
