//! Turns the outcome of a delivery into a nack.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use skein_amqp1::{Condition, Error, frame::Outcome, message::is_annotation_name, put, value::Value};
use skein_node_service::subscription::{Nack, Settle};
use skein_proto::limits::SETTLE_DURATION_MS_MAX;

use crate::consumers::{streams::Streams, tags::TagRun};

/// Returns `None` for an ack.
pub(super) fn nack_of(outcome: Outcome, now_ms: impl FnOnce() -> u64) -> Result<Option<Nack>, Error> {
    Ok(match outcome {
        Outcome::Accepted => None,
        Outcome::Released => Some(released()),
        Outcome::Rejected(error) => Some(Nack { reject: true, error, ..Nack::default() }),
        Outcome::Modified {
            is_failed,
            is_undeliverable: reject,
            delivery_time_ms,
            annotations: error,
            entries,
        } => {
            let delay_ms =
                delivery_time_ms.filter(|_| !reject).map_or(Ok(0), |ms| delay_until(ms, now_ms()))?;
            let annotated = Nack::annotated(&annotations_of(&entries)?);
            Some(Nack { release: !is_failed, reject, delay_ms, error, excused: !is_failed, ..annotated })
        }
        Outcome::Unsupported => {
            return Err(Error::new(Condition::NOT_IMPLEMENTED, "the delivery state is not supported"));
        }
    })
}

pub(super) fn released() -> Nack {
    Nack { release: true, excused: true, ..Nack::default() }
}

pub(super) fn apply(streams: &mut Streams, run: TagRun, nack: Option<&Nack>) {
    let Some(consumer) = streams.get_mut(run.source.consumer) else { return };
    let subscription = &mut consumer.subscriptions[run.source.partition];
    let Some(nack) = nack else { return subscription.settle(run.offsets, Settle::Ack) };
    // In a quorum queue, every return counts towards the delivery limit.
    let release = nack.release && !consumer.counts_deliveries;
    subscription.nack(run.offsets, Nack { release, ..nack.clone() });
}

fn delay_until(time_ms: i64, now_ms: u64) -> Result<u32, Error> {
    let delay_ms = u32::try_from(time_ms.saturating_sub_unsigned(now_ms).max(0)).ok();
    delay_ms.filter(|ms| *ms <= SETTLE_DURATION_MS_MAX).ok_or_else(|| {
        let why = "'x-opt-delivery-time' of a modified message may be at most a day ahead";
        Error::new(Condition::INVALID_FIELD, why)
    })
}

fn annotations_of(mut entries: &[u8]) -> Result<BTreeMap<String, Bytes>, Error> {
    let (mut annotations, mut encoded) = (BTreeMap::new(), BytesMut::new());
    while let Some((key, value)) = Value::take(&mut entries).zip(Value::take(&mut entries)) {
        let name = key.text().filter(|name| is_annotation_name(name)).ok_or_else(|| {
            Error::new(Condition::INVALID_FIELD, "annotation keys must be symbols that begin with 'x-'")
        })?;
        put::value(&mut encoded, value);
        annotations.insert(name.to_owned(), encoded.split().freeze());
    }
    Ok(annotations)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_modification_is_refused_only_if_invalid() {
        let nack = |ms: u32, entries: &[u8]| {
            let outcome = Outcome::Modified {
                is_failed: false,
                is_undeliverable: false,
                delivery_time_ms: Some(i64::from(ms) + 5),
                annotations: String::new(),
                entries: entries.to_vec(),
            };
            nack_of(outcome, || 5).map(Option::unwrap).map_err(|error| error.condition)
        };
        let entry = b"\xa3\x03x-a\x50\x07";
        let kept = nack(SETTLE_DURATION_MS_MAX, entry).unwrap();
        assert_eq!((kept.delay_ms, &kept.annotations["x-a"][..]), (SETTLE_DURATION_MS_MAX, &entry[5..]));
        assert_eq!(nack(SETTLE_DURATION_MS_MAX + 1, entry), Err(Condition::INVALID_FIELD));
        assert_eq!(nack(0, b"\xa3\x01a\x40"), Err(Condition::INVALID_FIELD));
        let large = [&b"\xa3\x03x-b\xb0\0\0\x14\0"[..], &[0; 0x1400], entry].concat();
        assert_eq!(nack(SETTLE_DURATION_MS_MAX, &large), Ok(Nack { cut_count: 1, ..kept }));
    }
}
