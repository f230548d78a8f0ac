//! The values that are read from the node's parts for one scrape.

use std::fmt;

use prometheus_client::{
    encoding::{EncodeCounterValue, EncodeGaugeValue, EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::MetricType,
};
use skein_node_env::telemetry::{Histogram, Metrics};

/// The type of a metric.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    /// A value that goes up and down.
    Gauge,
    /// A value that only grows, until the node restarts or another node leads.
    Counter,
}

type Labels = Vec<(&'static str, String)>;

/// A registry that lives for one scrape, so that the series of deleted queues and lost shards vanish by themselves.
#[derive(Debug, Default)]
pub(super) struct Scrape(Metrics);

/// A family of series in a fixed order, which the library's own `Family` does not keep.
#[derive(Debug)]
struct Samples<V> {
    kind: Kind,
    samples: Vec<(Labels, V)>,
}

impl Scrape {
    /// Adds a family of series. A family without samples is left out.
    pub(super) fn family<V>(
        &mut self,
        name: &str,
        kind: Kind,
        help: &str,
        samples: impl IntoIterator<Item = (Labels, V)>,
    ) where
        V: EncodeGaugeValue + EncodeCounterValue + fmt::Debug + Send + Sync + 'static,
    {
        self.0.register(name, help, Samples { kind, samples: samples.into_iter().collect() });
    }

    /// Adds a single series without labels.
    pub(super) fn single(&mut self, name: &str, kind: Kind, help: &str, value: u64) {
        self.family(name, kind, help, [(Vec::new(), value)]);
    }

    /// Adds a histogram of durations, in seconds.
    pub(super) fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.0.register(name, help, histogram.clone());
    }

    pub(super) fn into_text(self) -> String {
        self.0.to_text()
    }
}

impl<V: EncodeGaugeValue + EncodeCounterValue> EncodeMetric for Samples<V> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.samples.iter().try_for_each(|(labels, value)| {
            let mut series = encoder.encode_family(labels)?;
            match self.kind {
                Kind::Gauge => series.encode_gauge(value),
                Kind::Counter => series.encode_counter::<NoLabelSet, _, u64>(value, None),
            }
        })
    }

    fn metric_type(&self) -> MetricType {
        match self.kind {
            Kind::Gauge => MetricType::Gauge,
            Kind::Counter => MetricType::Counter,
        }
    }

    fn is_empty(&self) -> bool {
        self.samples.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_keep_their_names_and_order_and_labels_are_escaped_once() {
        let mut scrape = Scrape::default();
        scrape.single("skein_a", Kind::Gauge, "Some.", u64::MAX);
        let labels = |text: &str| vec![("queue", "a".to_owned()), ("group", text.to_owned())];
        scrape.family("skein_b_total", Kind::Counter, "More.", [(labels("m"), 1_u64), (labels("\"\\\n"), 2)]);
        scrape.family::<u64>("skein_c", Kind::Gauge, "None.", []);
        let expected = r#"# HELP skein_a Some.
# TYPE skein_a gauge
skein_a 18446744073709551615
# HELP skein_b_total More.
# TYPE skein_b_total counter
skein_b_total{queue="a",group="m"} 1
skein_b_total{queue="a",group="\"\\\n"} 2
"#;
        assert_eq!(scrape.into_text(), expected);
    }
}
