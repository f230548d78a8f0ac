//! Tests the export of traces, against a collector that decodes them with OpenTelemetry's own types.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result, ensure};
use axum::{
    Router,
    extract::State,
    http::{HeaderMap, StatusCode},
    routing::post,
};
use bytes::Bytes;
use opentelemetry_proto::tonic::{collector::trace::v1::ExportTraceServiceRequest, trace::v1::Span};
use prost::Message as _;
use skein_client::Message;
use skein_cluster_tests::{by_hand::next, cluster::Setup, kafka, scenario, wait};
use tokio::net::TcpListener;

use crate::amqp1::steps;

const LIMIT: Duration = Duration::from_secs(60);

/// `None` until the first request, which is refused.
type Spans = Arc<Mutex<Option<Vec<Span>>>>;

async fn collect(State(spans): State<Spans>, headers: HeaderMap, body: Bytes) -> StatusCode {
    let request = ExportTraceServiceRequest::decode(body).ok();
    let Some(request) = request.filter(|_| headers.get("api-key").is_some_and(|key| key == "open sesame"))
    else {
        return StatusCode::BAD_REQUEST;
    };
    let mut spans = spans.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(spans) = spans.as_mut() else {
        *spans = Some(Vec::new());
        return StatusCode::SERVICE_UNAVAILABLE;
    };
    let scopes = request.resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
    spans.extend(scopes.flat_map(|scope| scope.spans));
    StatusCode::OK
}

fn traceparent(trace: u128, flags: u8) -> String {
    format!("00-{trace:032x}-{:016x}-{flags:02x}", trace + 100)
}

fn check_trace(spans: &[Span], trace: u128) -> Result<()> {
    let find = |stage: &str| {
        let is_it =
            |span: &&Span| span.trace_id == trace.to_be_bytes() && span.name == format!("{stage} orders");
        spans.iter().find(is_it).with_context(|| format!("trace {trace} has no span {stage}: {spans:?}"))
    };
    let store = find("store")?;
    ensure!(store.parent_span_id == (trace + 100).to_be_bytes()[8..] && store.status.is_none(), "{store:?}");
    let age = SystemTime::UNIX_EPOCH.elapsed()?.abs_diff(Duration::from_nanos(store.start_time_unix_nano));
    ensure!(age < LIMIT, "{store:?}");
    for stage in ["replicate", "wait", "hold"] {
        let span = find(stage)?;
        ensure!(
            span.parent_span_id == store.span_id && span.start_time_unix_nano <= span.end_time_unix_nano,
            "{span:?}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn each_sampled_message_continues_its_publishers_trace() -> Result<()> {
    let (listener, spans) = (TcpListener::bind("127.0.0.1:0").await?, Spans::default());
    let endpoint = format!("http://{}", listener.local_addr()?).leak();
    let routes = Router::new().route("/v1/traces", post(collect)).with_state(Arc::clone(&spans));
    tokio::spawn(async { axum::serve(listener, routes).await });
    let variables = vec![
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*endpoint),
        ("OTEL_EXPORTER_OTLP_HEADERS", "api-key=open%20sesame"),
    ];
    scenario::run_with(&Setup { variables, ..Setup::default() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        kafka::create_topic(&scenario.cluster, "orders", 1, &[]).await?;
        let traced =
            |trace, flags| Message::new("two geese").header("traceparent", traceparent(trace, flags));
        client.send("orders", vec![Message::new("plain"), traced(1, 1), traced(2, 0), traced(3, 1)]).await?;
        let mut record = kafka::record(None, Some(b"a swan"));
        record.headers.insert(kafka::text("traceparent"), Some(traceparent(4, 1).into()));
        let (_, mut leader) = kafka::leader(&scenario.cluster, "orders", 0).await?;
        ensure!(leader.produce("orders", 0, kafka::batch(&[record], None)?).await?.error_code == 0);
        let context = (steps::ANNOTATIONS, steps::symbol_map("x-opt-traceparent", &traceparent(5, 1)));
        let mut sender = steps::sending(&scenario.cluster, "orders").await?;
        steps::store(&mut sender, steps::encode(&[context, steps::data("a duck")])).await?;

        let mut consumer = client.consumer("orders", "mail").build().await?;
        for _ in 0..6 {
            next(&mut consumer).await?.ack().await?;
        }
        wait::until("the spans", LIMIT, async || {
            let spans = spans.lock().unwrap_or_else(PoisonError::into_inner).clone().unwrap_or_default();
            [1, 3, 4, 5].into_iter().try_for_each(|trace| check_trace(&spans, trace))?;
            ensure!(spans.len() == 16, "an unsampled message has spans: {spans:?}");
            Ok(())
        })
        .await
    })
    .await;
    Ok(())
}
