//! Turns the ways in which a client returns messages into nacks that no leader refuses.

use std::collections::BTreeMap;

use bytes::Bytes;
use skein_proto::{
    limits::{ERROR_BYTES_MAX, SETTLE_DURATION_MS_MAX},
    schema::node::{OffsetRange, StreamNack},
};

/// How a client returns delivered messages. By default they spend an attempt, and are delivered again at once.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Nack {
    /// They spend no attempt. Ignored with `reject` or a delay.
    pub release: bool,
    /// They are dead-lettered, or dropped.
    pub reject: bool,
    /// How long they wait, up to a day. Ignored with `reject`.
    pub delay_ms: u32,
    /// Why the attempt has failed. Ignored for a release.
    pub error: String,
    /// Merged into their annotations.
    pub annotations: BTreeMap<String, Bytes>,
    /// An attempt that they spend is no failure.
    pub excused: bool,
}

impl Nack {
    pub(super) fn on_wire(&self, offsets: OffsetRange) -> StreamNack {
        let (offsets, annotations) = (Some(offsets), self.annotations.clone());
        if self.release && !self.reject && self.delay_ms == 0 {
            return StreamNack { offsets, release: true, annotations, ..StreamNack::default() };
        }
        StreamNack {
            offsets,
            delay_ms: (!self.reject).then_some(self.delay_ms.min(SETTLE_DURATION_MS_MAX)),
            reject: self.reject,
            error: self.error[..self.error.floor_char_boundary(ERROR_BYTES_MAX)].to_owned(),
            release: false,
            annotations,
            excused: self.excused,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_and_excessive_values_become_a_valid_nack() {
        let sent = |release, reject, delay_ms| {
            let nack = Nack { release, reject, delay_ms, error: "€".repeat(1_000), ..Nack::default() };
            let sent = nack.on_wire(OffsetRange::default());
            (sent.release, sent.reject, sent.delay_ms, sent.error.len())
        };
        assert_eq!(sent(false, false, 0), (false, false, Some(0), 1_023));
        assert_eq!(sent(true, false, 0), (true, false, None, 0));
        assert_eq!(sent(true, true, 5), (false, true, None, 1_023));
        assert_eq!(sent(true, false, u32::MAX), (false, false, Some(SETTLE_DURATION_MS_MAX), 1_023));
    }
}
