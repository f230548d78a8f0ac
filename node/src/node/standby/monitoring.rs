//! A standby's probes and metrics. It cannot log anybody in, so they tell only its lag and whether it has a problem.

use std::sync::Arc;

use axum::{
    Router,
    extract::{RawQuery, State},
    http::StatusCode,
    routing::get,
};
use skein_node_env::telemetry::Metrics;
use skein_node_service_archive::Standby;

pub(super) fn router(standby: &Arc<Standby>) -> Router {
    let (metrics, lagging, failing) =
        (Arc::new(Metrics::default()), Arc::clone(standby), Arc::clone(standby));
    metrics.register_reading(
        "skein_standby_lag_seconds",
        "The age of the state that this node has. Only on the nodes of a standby.",
        move || lagging.lag_ms() / 1_000,
    );
    metrics.register_reading(
        "skein_standby_problem",
        "1 while this node of a standby has a problem, which its log names.",
        move || failing.has_problem().into(),
    );
    Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .route("/metrics", get(move || async move { metrics.to_text() }))
        .fallback(async || {
            (StatusCode::SERVICE_UNAVAILABLE, "this node is a standby, and serves no clients\n")
        })
        .with_state(Arc::clone(standby))
}

/// A standby is not ready for clients. With `?exclude=standby` it is ready while it follows, for rolling restarts.
async fn ready(State(standby): State<Arc<Standby>>, RawQuery(query): RawQuery) -> (StatusCode, String) {
    let (report, unavailable) = (standby.report(), StatusCode::SERVICE_UNAVAILABLE);
    if !report.problem.is_empty() || report.is_isolated() {
        return (unavailable, "this standby has a problem, which its log names\n".to_owned());
    }
    if report.cut == 0 {
        return (unavailable, "this standby is catching up with the archive\n".to_owned());
    }
    let is_excluded = query.is_some_and(|query| query.split('&').any(|pair| pair == "exclude=standby"));
    let text = format!("this node is a standby, {} s behind\n", standby.lag_ms() / 1_000);
    (if is_excluded { StatusCode::OK } else { unavailable }, text)
}
