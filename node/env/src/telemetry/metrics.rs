//! The registry to which the parts of a node add their metrics.

use std::sync::Arc;

use prometheus_client::{
    encoding::prometheus_text,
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

    /// Returns the metrics in the Prometheus text format 0.0.4. It has no end marker, so texts can be concatenated.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.0.lock()).expect("writing to a string cannot fail");
        text
    }
}
