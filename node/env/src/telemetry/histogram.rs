//! A histogram of durations, for metrics.

use std::{fmt, time::Duration};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder},
    metrics::{MetricType, TypedMetric, histogram},
};

use super::Metrics;

/// The upper bounds of the buckets, in seconds: from a fast disk's sync to longer than any caller should wait.
const BOUNDS_S: [f64; 15] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0];

/// Counts durations, with the same buckets for all metrics of a node. Clones share the counts.
#[derive(Debug, Clone)]
pub struct Histogram(histogram::Histogram);

/// The counts of a histogram.
#[derive(Debug, Clone, PartialEq)]
pub struct HistogramCounts {
    /// Each bound in seconds, and the number of durations up to it.
    pub up_to: Vec<(f64, u64)>,
    /// The number of durations.
    pub count: u64,
    /// The sum of all durations, in seconds.
    pub sum_s: f64,
}

impl Histogram {
    /// Counts a duration.
    pub fn record(&self, took: Duration) {
        self.0.observe(took.as_secs_f64());
    }

    /// Returns the counts so far. Slow: the library shows its counts only by encoding them.
    pub fn counted(&self) -> HistogramCounts {
        let metrics = Metrics::default();
        metrics.register("h", "", self.clone());
        let text = metrics.to_text();
        let values = |series: &'static str| {
            let lines = text.lines().filter(move |line| line.starts_with(series));
            lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        };
        HistogramCounts {
            up_to: BOUNDS_S.into_iter().zip(values("h_bucket").map(|count| count as u64)).collect(),
            count: values("h_count").sum::<f64>() as u64,
            sum_s: values("h_sum").sum(),
        }
    }
}

impl Default for Histogram {
    fn default() -> Self {
        Self(histogram::Histogram::new(BOUNDS_S))
    }
}

// Keeps the auto traits of a type of atomics; the library's lock is never held across a caller's code.
impl std::panic::UnwindSafe for Histogram {}
impl std::panic::RefUnwindSafe for Histogram {}

impl TypedMetric for Histogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Histogram {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_is_counted_in_every_bucket_that_it_fits() {
        let histogram = Histogram::default();
        for us in [0, 100, 101, 5_000_000, 9_000_000] {
            histogram.record(Duration::from_micros(us));
        }
        let HistogramCounts { up_to, count, sum_s } = histogram.counted();
        assert_eq!((up_to[0], up_to[1], up_to[14]), ((0.0001, 2), (0.00025, 3), (5.0, 4)));
        assert!(count == 5 && (sum_s - 14.000_201).abs() < 1e-9, "{count} in {sum_s} s");
    }

    #[test]
    fn bounds_are_spelled_as_stored_series_have_them() {
        let metrics = Metrics::default();
        metrics.register("skein_a_seconds", "Long.", Histogram::default());
        let text = metrics.to_text();
        let bounds: Vec<_> = text.lines().filter_map(|line| line.split('"').nth(1)).collect();
        let expected = "0.0001 0.00025 0.0005 0.001 0.0025 0.005 0.01 0.025 0.05 0.1 0.25 0.5 1 2.5 5 +Inf";
        assert_eq!(bounds.join(" "), expected);
    }
}
