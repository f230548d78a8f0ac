//! Sends spans to a collector, from a thread of its own. A collector that is slow or down loses spans, and holds up
//! nothing.

use std::{env, thread::JoinHandle, time::Duration};

use anyhow::{Context as _, bail};
use axum::http::{Method, Request, StatusCode, header::CONTENT_TYPE};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use skein_node_env::{
    Env,
    clock::Clock,
    random::Random,
    tasks,
    telemetry::{LogLimit, OtlpRequests, TRACES},
};
use skein_node_tls::http_client::{self, HttpClient};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::collector::Collector;

/// OpenTelemetry's default.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The waits before a request is repeated: together, time for a collector to restart.
const BACKOFFS: [Duration; 3] = [Duration::from_millis(250), Duration::from_secs(1), Duration::from_secs(4)];

/// How long a stopping node tries to send its last spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// An answer has at most a sentence about rejected spans.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// The exporting thread. Dropping this sends the remaining spans, and ends the thread.
pub(super) struct TraceExport {
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

struct Exporter {
    collector: Collector,
    client: HttpClient,
    warnings: LogLimit,
}

impl TraceExport {
    /// Starts exporting if the environment names a collector.
    pub(super) fn start(instance: &str) -> anyhow::Result<Option<Self>> {
        let Some(collector) = Collector::from_variables(&|name| env::var(name).ok(), instance)? else {
            return Ok(None);
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut requests = OtlpRequests::start(&TRACES, &collector.resource, Clock::real(), Random::real());
        tracing::info!(collector = collector.url.host(), "exporting traces");
        let client = http_client::new(&Env::real(), collector.tls.clone());
        let (exporter, stop) =
            (Exporter { collector, client, warnings: LogLimit::default() }, CancellationToken::new());
        let stopped = stop.clone();
        let thread = tasks::spawn_thread("skein-traces", move || {
            runtime.block_on(async {
                let deadline = async {
                    stopped.cancelled().await;
                    sleep(FLUSH_TIMEOUT).await;
                };
                tokio::select! {
                    () = exporter.run(&mut requests, &stopped) => {}
                    () = deadline => {}
                }
            });
            // A name lookup that hangs is not waited for.
            runtime.shutdown_background();
        })?;
        Ok(Some(Self { stop, thread: Some(thread) }))
    }
}

impl Drop for TraceExport {
    fn drop(&mut self) {
        self.stop.cancel();
        // A panic has aborted the process.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Exporter {
    async fn run(&self, requests: &mut OtlpRequests, stopped: &CancellationToken) {
        let mut reported = 0;
        while let Some((body, spans)) =
            stopped.run_until_cancelled(requests.next()).await.unwrap_or_else(|| requests.ready())
        {
            let sent = Box::pin(self.send(body)).await;
            requests.dropped.inc_by(if sent.is_ok() { 0 } else { spans });
            let dropped = requests.dropped.get();
            if dropped > reported && self.warnings.allows() {
                let why = sent.map_or_else(|error| format!("{error:#}"), |()| "it is too slow".to_owned());
                tracing::warn!(spans = dropped - reported, why, "spans did not reach the collector");
                reported = dropped;
            }
        }
    }

    async fn send(&self, body: Bytes) -> anyhow::Result<()> {
        let mut backoffs = BACKOFFS.into_iter();
        loop {
            let answer = timeout(REQUEST_TIMEOUT, self.post(body.clone())).await;
            let error = match answer.context("it does not answer").and_then(|answer| answer) {
                Ok(status) if status.is_success() => return Ok(()),
                // The statuses that OTLP calls retryable.
                Ok(status) if matches!(status.as_u16(), 429 | 502..=504) => {
                    anyhow::anyhow!("it answers {status}")
                }
                Ok(status) => bail!("it answers {status}"),
                Err(error) => error,
            };
            sleep(backoffs.next().ok_or(error)?).await;
        }
    }

    async fn post(&self, body: Bytes) -> anyhow::Result<StatusCode> {
        let request = Request::builder().method(Method::POST).uri(&self.collector.url);
        let mut request = request.header(CONTENT_TYPE, "application/x-protobuf").body(Full::new(body))?;
        request.headers_mut().extend(self.collector.headers.clone());
        let answer = self.client.request(request).await?;
        let status = answer.status();
        // Read only so that the connection can be used again.
        let _ = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
        Ok(status)
    }
}
