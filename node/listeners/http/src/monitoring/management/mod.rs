//! The reads of RabbitMQ's management API, for autoscalers and dashboards. They show what the caller may see natively.

mod counts;
mod listing;
mod objects;
mod reads;
mod refusal;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    extract::{ConnectInfo, Request, State},
    http::{
        Method, StatusCode,
        header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS},
        request::Parts,
    },
    response::{IntoResponse as _, Response},
};
use percent_encoding::percent_decode_str;
use serde_json::json;
use skein_node_auth::Credentials;
use skein_node_service::{Principal, RequestContext, Service};
use tokio::{sync::Semaphore, time};

use self::{counts::Sampler, listing::Query, reads::Reads, refusal::Refusal};
use super::{HttpState, why_not_ready, why_sick};

/// The longest that a request takes. Counting 10,000 queues takes a fraction of it.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// How many listings are built at a time. Each takes some megabytes with 10,000 queues.
const LISTINGS_MAX: usize = 8;

/// Decides by its address whether a client may call itself `guest`.
pub(super) type GuestRule = Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>;

/// State shared by all management requests to a node.
pub(super) struct Management {
    sampler: Sampler,
    listings: Semaphore,
}

impl Default for Management {
    fn default() -> Self {
        Self { sampler: Sampler::default(), listings: Semaphore::new(LISTINGS_MAX) }
    }
}

pub(super) async fn serve(State(state): State<HttpState>, request: Request) -> Response {
    let (head, _) = request.into_parts();
    match time::timeout(ANSWER_WITHIN, Box::pin(answer(&state, &head))).await {
        Ok(Ok(body)) => json_response(StatusCode::OK, body),
        Ok(Err(refusal)) => refusal.into_response(),
        Err(_) => Refusal::unavailable("the cluster has not answered in time").into_response(),
    }
}

async fn answer(state: &HttpState, head: &Parts) -> Result<String, Refusal> {
    let service = state.clients.as_ref().ok_or_else(Refusal::not_found)?.service()?;
    let context = log_in(state, service, head).await?;
    if head.method != Method::GET && head.method != Method::HEAD {
        return Err(Refusal::read_only());
    }
    let reads = Reads { service, node: &state.api, sampler: &state.management.sampler, context };
    let segments = segments(head.uri.path()).ok_or_else(Refusal::not_found)?;
    let path: Vec<&str> = segments.iter().map(String::as_str).collect();
    let value = match path[..] {
        ["whoami"] => reads.whoami().await?,
        ["queues", vhost, name] => reads.queue(vhost, name).await?,
        ["exchanges", vhost, name] => reads.exchange(vhost, name).await?,
        ["policies", vhost, name] => reads.policy(vhost, name).await?,
        ["vhosts", vhost] => reads.vhost(vhost).await?,
        ["aliveness-test", vhost] => {
            // First, because the lookup may wait for a catalog that has stopped applying.
            passed(why_sick(&state.api))?;
            reads.vhost(vhost).await?;
            let cut_off = service.is_cut_off().then(|| "the node reaches no quorum".to_owned());
            passed(cut_off.or_else(|| why_not_ready(state)))?
        }
        ["health", "checks", "alarms"] => {
            passed(why_sick(&state.api))?;
            passed(service.pressure().map(|why| format!("the cluster is {why}")))?
        }
        _ => {
            let query = Query::parse(head.uri.query().unwrap_or_default())?;
            let _permit = state.management.listings.acquire().await;
            return list(&reads, &path, query).await;
        }
    };
    Ok(value.to_string())
}

async fn list(reads: &Reads<'_>, path: &[&str], query: Query) -> Result<String, Refusal> {
    let vhost = path.get(1).copied();
    match path {
        ["overview"] => Ok(reads.overview().await?.to_string()),
        ["vhosts"] => reads.vhosts(query).await,
        ["queues"] | ["queues", _] => reads.queues(vhost, query).await,
        ["exchanges"] | ["exchanges", _] => reads.exchanges(vhost, query).await,
        ["bindings"] | ["bindings", _] => reads.bindings(vhost, query).await,
        ["policies"] | ["policies", _] => reads.policies(vhost, query).await,
        _ => Err(Refusal::not_found()),
    }
}

async fn log_in(state: &HttpState, service: &Service, head: &Parts) -> Result<RequestContext, Refusal> {
    let remote_addr = head.extensions.get().map(|ConnectInfo::<SocketAddr>(address)| *address);
    let context = RequestContext::client(Principal::Anonymous, remote_addr);
    let credentials =
        head.headers.get(AUTHORIZATION).map(|value| Credentials::from_authorization(value.as_bytes()));
    Ok(match credentials {
        Some(Ok(credentials @ Credentials::Password { .. })) => {
            let admits_guest = remote_addr.is_some_and(|address| (state.admits_guest)(address));
            service.log_in(context, credentials, admits_guest).await?
        }
        other => service.authenticate(context, other).await?,
    })
}

/// Returns the decoded parts of a path after `/api/`; `None` if one is not UTF-8.
fn segments(path: &str) -> Option<Vec<String>> {
    let path = path.strip_prefix("/api/")?;
    let segments = path.strip_suffix('/').unwrap_or(path).split('/');
    segments.map(|segment| Some(percent_decode_str(segment).decode_utf8().ok()?.into_owned())).collect()
}

/// Answers a health check.
fn passed(failure: Option<String>) -> Result<serde_json::Value, Refusal> {
    failure.map_or_else(|| Ok(json!({ "status": "ok" })), |why| Err(Refusal::failed_check(&why)))
}

fn json_response(status: StatusCode, body: String) -> Response {
    let headers = [
        (CONTENT_TYPE, "application/json"),
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (status, headers, body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_split_before_it_is_decoded() {
        assert_eq!(segments("/api/queues/%2F/a%2Fb+%C3%BC/").unwrap(), ["queues", "/", "a/b+ü"]);
        assert_eq!(segments("/api/queues/%FF"), None);
    }
}
