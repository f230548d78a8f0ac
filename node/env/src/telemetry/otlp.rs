//! Turns ended spans into requests of OTLP, OpenTelemetry's protocol.

use std::time::Duration;

use bytes::Bytes;
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value::Value},
    resource::v1::Resource,
    trace::v1::{ResourceSpans, ScopeSpans, Span, Status, span::SpanKind, status::StatusCode},
};
use prometheus_client::metrics::counter::Counter;
use prost::Message as _;
use skein_proto::{limits::PARTITIONS_RESERVED, names, partitions};
use tokio::{sync::mpsc, time::sleep};

use super::{
    Traces,
    message_spans::{EndedSpan, MessageSpans, Stage},
};
use crate::{clock::Clock, random::Random};

/// The most spans that wait for the collector, in 3 MiB. Further ones are dropped.
const WAITING_MAX: usize = 1 << 15;

/// The most spans of a request, which then has less than 1 MiB.
const REQUEST_SPANS_MAX: usize = 1_024;

/// How long a span waits for others to share its request.
const LINGER: Duration = Duration::from_millis(200);

/// If the wall clock deviates more than this from the monotonic clock, it was stepped, and its new time is adopted.
const CLOCK_STEP_MIN: Duration = Duration::from_millis(5);

/// The encoded requests that a collector is to get.
pub struct OtlpRequests {
    ended: mpsc::Receiver<EndedSpan>,
    /// Taken from `ended`, so that [`Self::next`] can be cancelled.
    gathered: Vec<EndedSpan>,
    resource: Resource,
    clock: Clock,
    /// The Unix time at which the monotonic clock began.
    epoch: Duration,
    /// Spans that were dropped before the collector had them.
    pub dropped: Counter,
}

impl OtlpRequests {
    /// Makes `traces` follow messages. `resource` has the attributes that describe this node.
    pub fn start(traces: &Traces, resource: &[(String, String)], clock: Clock, random: Random) -> Self {
        let ((sender, ended), dropped) = (mpsc::channel(WAITING_MAX), Counter::default());
        traces.export_with(MessageSpans::new(clock.clone(), random, sender, dropped.clone()));
        let attributes = resource.iter().map(|(name, value)| text(name, value)).collect();
        let resource = Resource { attributes, ..Resource::default() };
        Self { ended, gathered: Vec::new(), resource, clock, epoch: Duration::ZERO, dropped }
    }

    /// Waits for the next request. Returns it with the number of its spans.
    pub async fn next(&mut self) -> Option<(Bytes, u64)> {
        if self.gathered.is_empty() {
            self.ended.recv_many(&mut self.gathered, REQUEST_SPANS_MAX).await;
        }
        if self.gathered.len() + self.ended.len() < REQUEST_SPANS_MAX {
            sleep(LINGER).await;
        }
        self.ready()
    }

    /// Returns a request with the spans that have ended so far, if there are any.
    pub fn ready(&mut self) -> Option<(Bytes, u64)> {
        let capacity = REQUEST_SPANS_MAX - self.gathered.len();
        self.gathered.extend(std::iter::from_fn(|| self.ended.try_recv().ok()).take(capacity));
        let epoch = Duration::from_millis(self.clock.wall_ms()).saturating_sub(self.clock.monotonic());
        if epoch.abs_diff(self.epoch) > CLOCK_STEP_MIN {
            self.epoch = epoch;
        }
        let spans: Vec<_> = self.gathered.drain(..).map(|span| encode(&span, self.epoch)).collect();
        let count = Some(spans.len() as u64).filter(|count| *count > 0)?;
        let (name, version) = ("skein".to_owned(), env!("CARGO_PKG_VERSION").to_owned());
        let scope = Some(InstrumentationScope { name, version, ..InstrumentationScope::default() });
        let scope_spans = vec![ScopeSpans { scope, spans, ..ScopeSpans::default() }];
        let spans =
            ResourceSpans { resource: Some(self.resource.clone()), scope_spans, ..ResourceSpans::default() };
        Some((ExportTraceServiceRequest { resource_spans: vec![spans] }.encode_to_vec().into(), count))
    }
}

fn encode(span: &EndedSpan, epoch: Duration) -> Span {
    let (operation, kind) = match span.stage {
        Stage::Store => ("store", SpanKind::Server),
        Stage::Replicate => ("replicate", SpanKind::Internal),
        Stage::Wait => ("wait", SpanKind::Internal),
        Stage::Hold => ("hold", SpanKind::Internal),
    };
    let (namespace, name) = names::split(&span.queue);
    // Only the name is known here, and one such as `logs/2026` is more likely an ordinary queue.
    let parsed = partitions::parse(name).filter(|(_, number)| *number < PARTITIONS_RESERVED);
    let (queue, partition) = parsed.map_or((name, None), |(queue, partition)| (queue, Some(partition)));
    let mut attributes = vec![
        text("messaging.system", "skein"),
        text("messaging.operation.name", operation),
        text("messaging.destination.name", queue),
        text("skein.namespace", namespace),
        number("skein.shard", span.shard.get().into()),
    ];
    attributes.extend(
        partition.map(|partition| text("messaging.destination.partition.id", &partition.to_string())),
    );
    attributes.extend(span.offset.map(|offset| number("skein.offset", offset.get())));
    let unix_ns = |time: Duration| u64::try_from((epoch + time).as_nanos()).unwrap_or(u64::MAX);
    let message = || "refused, stored before, or of unknown outcome".to_owned();
    Span {
        trace_id: span.trace.to_be_bytes().to_vec(),
        span_id: span.id.to_be_bytes().to_vec(),
        parent_span_id: if span.parent == 0 { Vec::new() } else { span.parent.to_be_bytes().to_vec() },
        name: format!("{operation} {queue}"),
        kind: kind.into(),
        start_time_unix_nano: unix_ns(span.time.start),
        end_time_unix_nano: unix_ns(span.time.end),
        attributes,
        status: span.offset.is_none().then(|| Status { message: message(), code: StatusCode::Error.into() }),
        ..Span::default()
    }
}

fn text(name: &str, value: &str) -> KeyValue {
    attribute(name, Value::StringValue(value.to_owned()))
}

fn number(name: &str, value: u64) -> KeyValue {
    attribute(name, Value::IntValue(value.cast_signed()))
}

fn attribute(name: &str, value: Value) -> KeyValue {
    KeyValue { key: name.to_owned(), value: Some(AnyValue { value: Some(value) }), ..KeyValue::default() }
}
