//! The registry to which the parts of a node add their metrics.

use std::{fmt, sync::Arc};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet, prometheus_text},
    metrics::MetricType,
    registry::{Metric, Registry},
};

use crate::lock::Mutex;

/// The metrics of one node. Clones share them.
///
/// ```
/// use prometheus_client::metrics::counter::Counter;
/// use skein_node_env::telemetry::Metrics;
///
/// let (metrics, refused) = (Metrics::default(), Counter::<u64>::default());
/// metrics.register("skein_streams_refused_total", "Streams that were refused.", refused.clone());
/// refused.inc();
/// assert!(metrics.to_text().ends_with("\nskein_streams_refused_total 1\n"));
/// ```
#[derive(Debug, Clone, Default)]
pub struct Metrics(Arc<Mutex<Registry>>);

/// A series whose value is read at each scrape.
struct Reading<F> {
    is_counter: bool,
    read: F,
}

impl Metrics {
    /// The content type of [`Metrics::to_text`].
    pub const CONTENT_TYPE: &str = prometheus_text::CONTENT_TYPE;

    /// Adds a metric, under the name that queries use: a counter's ends in `_total`. Each name may be added once.
    pub fn register(&self, name: &str, help: &str, metric: impl Metric) {
        // The library appends the suffix and the full stop.
        let is_counter = metric.metric_type() == MetricType::Counter;
        let name = name.strip_suffix("_total").filter(|_| is_counter).unwrap_or(name);
        self.0.lock().register(name, help.strip_suffix('.').unwrap_or(help), metric);
    }

    /// Adds a series whose value is read at each scrape: a counter if its name ends in `_total`, and else a gauge.
    #[doc(hidden)]
    pub fn register_reading(&self, name: &str, help: &str, read: impl Fn() -> u64 + Send + Sync + 'static) {
        self.register(name, help, Reading { is_counter: name.ends_with("_total"), read });
    }

    /// Returns the metrics in the Prometheus text format 0.0.4. It has no end marker, so texts can be concatenated.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.0.lock()).expect("writing to a string cannot fail");
        text
    }
}

impl<F: Fn() -> u64> EncodeMetric for Reading<F> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        match self.is_counter {
            true => encoder.encode_counter::<NoLabelSet, _, u64>(&(self.read)(), None),
            false => encoder.encode_gauge(&(self.read)()),
        }
    }

    fn metric_type(&self) -> MetricType {
        if self.is_counter { MetricType::Counter } else { MetricType::Gauge }
    }
}

impl<F> fmt::Debug for Reading<F> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Reading")
    }
}
