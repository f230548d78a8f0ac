//! The messages that a stream has delivered to this node, and that the client has not been sent yet.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf as _, Bytes};
use prost::encoding::decode_varint;
use skein_node_core::offsets::{OffsetRange, OffsetSet};
use skein_node_service_base::Charge;
use skein_proto::{ids::Offset, schema::node::DeliveryBatch};

/// One stream's messages, in the order of their delivery.
#[derive(Default)]
pub struct DeliveryBacklog {
    batches: VecDeque<Batch>,
    count: u64,
    bytes: usize,
}

struct Batch {
    offsets: OffsetRange,
    history: History<'static>,
    annotations: Option<BTreeMap<String, Bytes>>,
    encoded: Bytes,
    charge: Charge,
}

/// A message's delivery history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct History<'a> {
    /// The number of earlier attempts.
    pub delivery_count: u32,
    /// Whether a consumer may have had it before.
    pub is_redelivered: bool,
    /// How many of the earlier attempts have not failed.
    pub excused_count: u32,
    /// The annotations that consumers have added.
    pub annotations: Option<&'a BTreeMap<String, Bytes>>,
}

impl History<'_> {
    /// Returns the history that the messages of a delivery share, without the annotations.
    pub fn of(delivery: &DeliveryBatch) -> Self {
        let delivery_count = delivery.attempt.saturating_sub(1);
        Self {
            delivery_count,
            is_redelivered: delivery_count > 0 || delivery.maybe_redelivered,
            excused_count: delivery.annotations.as_ref().map_or(0, |added| added.excused_attempts),
            annotations: None,
        }
    }
}

impl DeliveryBacklog {
    /// Returns the number of messages.
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Returns the encoded size of the messages.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the offsets of each batch.
    pub fn offsets(&self) -> impl Iterator<Item = OffsetRange> {
        self.batches.iter().map(|batch| batch.offsets)
    }

    /// Adds a delivery, without the messages that the client still has from an earlier one.
    pub(super) fn push(&mut self, delivery: DeliveryBatch, charge: &Charge, unacked: &OffsetSet) {
        let (all, history) = (offsets_of(&delivery), History::of(&delivery));
        let (mut rest, mut reached) = (delivery.batch, all.first);
        let mut annotations = delivery.annotations.map(|added| added.values);
        for offsets in unacked.gaps(all) {
            rest.advance(length_of(&rest, offsets.first.since(reached)));
            let length =
                if offsets.end() == all.end() { rest.len() } else { length_of(&rest, offsets.count) };
            reached = offsets.end();
            self.count += offsets.count;
            self.bytes += length;
            self.batches.push_back(Batch {
                offsets,
                history,
                annotations: annotations.take(),
                encoded: rest.split_to(length),
                charge: charge.clone(),
            });
        }
    }

    /// Passes messages of the first batch to `write`: up to `count_max`, and no more once they have `bytes_max`.
    /// Returns which ones and their size, and the charge to keep until they are on the wire.
    pub fn take(
        &mut self,
        count_max: u64,
        bytes_max: usize,
        mut write: impl FnMut(&[u8], History<'_>),
    ) -> Option<(OffsetRange, usize, Charge)> {
        let batch = self.batches.front_mut()?;
        let (mut rest, mut count) = (&batch.encoded[..], 0);
        while count < count_max.min(batch.offsets.count) && batch.encoded.len() - rest.len() < bytes_max {
            write(
                next_message(&mut rest),
                History { annotations: batch.annotations.as_ref(), ..batch.history },
            );
            count += 1;
        }
        let bytes = batch.encoded.len() - rest.len();
        batch.encoded.advance(bytes);
        let (taken, left) = batch.offsets.split_at(batch.offsets.first.plus(count));
        batch.offsets = left;
        self.count -= count;
        self.bytes -= bytes;
        let charge = if left.is_empty() { self.batches.pop_front()?.charge } else { batch.charge.clone() };
        Some((taken, bytes, charge))
    }
}

/// Returns the offsets of a delivery's messages.
pub fn offsets_of(delivery: &DeliveryBatch) -> OffsetRange {
    OffsetRange::new(Offset::new(delivery.first_offset), delivery.count.into())
}

/// Returns the bytes of the first messages of a batch.
fn length_of(batch: &[u8], count: u64) -> usize {
    let mut rest = batch;
    for _ in 0..count {
        next_message(&mut rest);
    }
    batch.len() - rest.len()
}

/// Takes the first message off a batch, which was checked when it was published.
fn next_message<'a>(batch: &mut &'a [u8]) -> &'a [u8] {
    let length = decode_varint(batch).and_then(|_field| decode_varint(batch)).unwrap_or(u64::MAX);
    let whole: &'a [u8] = batch;
    let (message, rest) = whole.split_at(usize::try_from(length).unwrap_or(usize::MAX).min(whole.len()));
    *batch = rest;
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_that_the_client_still_has_are_left_out() {
        let range = |first, count| OffsetRange::new(Offset::new(first), count);
        let batch = (10..17).flat_map(|offset| [0x0a, 1, offset]).collect::<Vec<u8>>().into();
        let delivery =
            DeliveryBatch { first_offset: 10, count: 7, attempt: 2, batch, ..DeliveryBatch::default() };
        let mut backlog = DeliveryBacklog::default();
        backlog.push(delivery, &Charge::default(), &[range(9, 2), range(14, 1)].into_iter().collect());
        assert_eq!((backlog.count(), backlog.bytes()), (5, 15));

        let mut written = Vec::new();
        let mut take = |count_max, bytes_max| {
            let taken = backlog.take(count_max, bytes_max, |message, history| {
                assert_eq!(
                    history,
                    History { delivery_count: 1, is_redelivered: true, ..History::default() }
                );
                written.extend_from_slice(message);
            });
            taken.map(|(offsets, ..)| offsets)
        };
        let taken = [take(1, 100), take(9, 100), take(9, 1), take(9, 100), take(9, 100)];
        assert_eq!(
            taken,
            [Some(range(11, 1)), Some(range(12, 2)), Some(range(15, 1)), Some(range(16, 1)), None]
        );
        assert_eq!((written, backlog.count(), backlog.bytes()), (vec![11, 12, 13, 15, 16], 0, 0));
    }
}
