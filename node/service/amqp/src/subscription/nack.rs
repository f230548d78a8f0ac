//! Turns the ways in which a client returns messages into nacks that no leader refuses.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use skein_node_env::telemetry::LogLimit;
use skein_node_shard::Annotate;
use skein_proto::{
    limits::{ERROR_BYTES_MAX, SETTLE_DURATION_MS_MAX},
    schema::node::{OffsetRange, StreamNack},
};

/// With this many bytes of errors and annotations unanswered, a stream leaves out further ones.
const UNANSWERED_BYTES_MAX: usize = 1 << 20;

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
    /// How many more annotations did not fit a message.
    pub cut_count: usize,
    /// An attempt that they spend is no failure.
    pub excused: bool,
}

impl Nack {
    /// Returns a nack with those annotations that fit a message.
    pub fn annotated(all: &BTreeMap<String, Bytes>) -> Self {
        let annotations = Annotate::fitting(all);
        Self { cut_count: all.len() - annotations.len(), annotations, ..Self::default() }
    }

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

/// Bounds the errors and annotations in a stream's unanswered settlements.
#[derive(Default)]
pub(super) struct NackBudget {
    namespace: String,
    queue: String,
    /// The bytes of each nack, after the number of settlements that were sent before it.
    unanswered: VecDeque<(u64, usize)>,
    bytes: usize,
    log: LogLimit,
}

impl NackBudget {
    pub(super) fn new(namespace: String, queue: String) -> Self {
        Self { namespace, queue, ..Self::default() }
    }

    /// Counts a nack's error and annotations, or removes them. Returns whether it still has any.
    pub(super) fn admit(&mut self, nack: &mut Nack, sent: u64, answered: u64) -> bool {
        let done = self.unanswered.partition_point(|(before, _)| *before < answered);
        self.bytes -= self.unanswered.drain(..done).map(|(_, bytes)| bytes).sum::<usize>();
        let entries = nack.annotations.iter().map(|(name, value)| name.len() + value.len() + 64);
        let bytes = nack.error.len().min(ERROR_BYTES_MAX) + entries.sum::<usize>();
        let fits = self.bytes + bytes <= UNANSWERED_BYTES_MAX;
        if (!fits || nack.cut_count > 0) && self.log.allows() {
            tracing::warn!(
                namespace = self.namespace,
                queue = self.queue,
                "annotations or errors of returned messages are left out"
            );
        }
        if !fits {
            (nack.error, nack.annotations) = (String::new(), BTreeMap::new());
        } else if bytes > 0 {
            self.bytes += bytes;
            self.unanswered.push_back((sent, bytes));
        }
        fits && bytes > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_beyond_the_budget_are_left_out_until_an_answer_comes() {
        let mut budget = NackBudget::default();
        let mut keeps = |sent, answered| {
            let mut nack = Nack { error: "x".repeat(ERROR_BYTES_MAX), ..Nack::default() };
            budget.admit(&mut nack, sent, answered) || !nack.error.is_empty()
        };
        assert!((0..1_024).all(|sent| keeps(sent, 0)));
        assert_eq!([keeps(1_024, 0), keeps(1_024, 1), keeps(1_025, 1)], [false, true, false]);
    }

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
