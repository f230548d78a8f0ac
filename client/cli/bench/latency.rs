//! Histograms of latencies.

use std::sync::{Mutex, MutexGuard, PoisonError};

use hdrhistogram::Histogram;

/// How many histograms all producers, or all consumers, share: enough to make contention rare. One takes 270 kB, which
/// is too much for each of thousands.
const STRIPES: u32 = 16;

/// Latencies above this limit, an hour, are clamped to it.
const LATENCY_NS_MAX: u64 = 3_600 * 1_000_000_000;

/// Latencies of many messages, to three significant digits.
#[derive(Debug)]
pub(super) struct Latency(Histogram<u64>);

impl Default for Latency {
    fn default() -> Self {
        Self(Histogram::new_with_bounds(1, LATENCY_NS_MAX, 3).expect("the bounds are in order"))
    }
}

impl Latency {
    pub(super) fn record_ns(&mut self, latency_ns: u64) {
        self.0.saturating_record(latency_ns);
    }

    /// Returns the quantiles by name, in milliseconds.
    pub(super) fn quantiles_ms(&self) -> [(&'static str, f64); 6] {
        let at = |quantile| self.0.value_at_quantile(quantile);
        let (min, max) = (self.0.min(), self.0.max());
        [
            ("min", min),
            ("p50", at(0.5)),
            ("p95", at(0.95)),
            ("p99", at(0.99)),
            ("p999", at(0.999)),
            ("max", max),
        ]
        .map(|(name, ns)| (name, (ns as f64 / 1e3).round() / 1e3))
    }
}

/// Latencies that many tasks record.
#[derive(Debug)]
pub(super) struct SharedLatency(Vec<Mutex<Latency>>);

impl SharedLatency {
    pub(super) fn new() -> Self {
        Self((0..STRIPES).map(|_| Mutex::default()).collect())
    }

    /// Locks the histogram of a producer or consumer.
    pub(super) fn of(&self, index: u32) -> MutexGuard<'_, Latency> {
        self.0[(index % STRIPES) as usize].lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn merged(&self) -> Latency {
        let mut whole = Latency::default();
        for index in 0..STRIPES {
            whole.0.add(&self.of(index).0).expect("all have the same bounds");
        }
        whole
    }
}
