//! RabbitMQ's management API. Each request becomes calls of the service in the caller's name, which pass the guard.

mod bindings;
mod connections;
mod counts;
mod definitions;
mod fields;
mod limits;
mod listing;
mod messages;
mod nodes;
pub(crate) mod objects;
mod permissions;
mod reads;
mod refusal;
mod routes;
mod sorting;
mod topology;
mod users;
mod vhosts;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::{ConnectInfo, Request, State},
    http::{
        Method, StatusCode,
        header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, LOCATION, ORIGIN, X_CONTENT_TYPE_OPTIONS},
        request::Parts,
    },
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use skein_node_auth::Credentials;
use skein_node_service::{RequestContext, Service};
use skein_proto::names::namespace_of_vhost;
use tokio::{sync::Semaphore, time};

use self::{counts::Sampler, fields::Fields, reads::Caller, refusal::Refusal};
use crate::{HttpApi, HttpConnection, body, monitoring::HttpState, origin};

/// The longest that a read takes. Counting 10,000 queues takes a fraction of it.
const READ_WITHIN: Duration = Duration::from_secs(10);

/// The longest that a write takes, and one that makes thousands of changes.
const WRITE_WITHIN: Duration = Duration::from_secs(30);
const BULK_WRITE_WITHIN: Duration = Duration::from_mins(10);

/// Together longer than an election.
const RETRIES_MAX: u32 = 10;
const RETRY_AFTER: Duration = Duration::from_millis(300);

/// The largest body: RabbitMQ's limit for definitions and messages, and for others twice the largest arguments.
const LARGE_BODY_BYTES_MAX: usize = 20_000_000;
const BODY_BYTES_MAX: usize = 128 << 10;

/// What the budget is charged for each value that a body may have: it stays parsed until the answer.
const VALUE_BYTES: usize = 128;

/// How many listings are built at a time. Each takes some megabytes with 10,000 queues.
const LISTINGS_MAX: usize = 8;

/// Decides by its address whether a client may call itself `guest`.
pub(crate) type GuestRule = Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>;

/// State shared by all management requests to a node.
pub(crate) struct Management {
    sampler: Sampler,
    listings: Semaphore,
}

impl Default for Management {
    fn default() -> Self {
        Self { sampler: Sampler::default(), listings: Semaphore::new(LISTINGS_MAX) }
    }
}

type Outcome = Result<Answer, Refusal>;

enum Answer {
    Json(Bytes),
    Created,
    CreatedAt(String),
    Done,
}

pub(crate) async fn serve(State(state): State<HttpState>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let segments = segments(head.uri.path()).unwrap_or_default();
    let path: Vec<&str> = segments.iter().map(String::as_str).collect();
    let answer = if head.method == Method::GET || head.method == Method::HEAD {
        time::timeout(READ_WITHIN, Box::pin(read(&state, &head, &path))).await
    } else {
        let is_bulk = matches!(path[..], ["definitions" | "vhosts", ..]);
        let within = if is_bulk { BULK_WRITE_WITHIN } else { WRITE_WITHIN };
        let answer = time::timeout(within, Box::pin(write(&state, &head, &path, body))).await;
        answer.map(|answer| answer.map_err(Refusal::of_write))
    };
    answer
        .unwrap_or_else(|_| Err(Refusal::unavailable("the cluster has not answered in time")))
        .into_response()
}

async fn read(state: &HttpState, head: &Parts, path: &[&str]) -> Outcome {
    let service = &state.clients.as_ref().ok_or_else(Refusal::not_found)?.shared()?;
    let caller = Caller { service, state, head, context: log_in(state, service, head).await? };
    if routes::is_private(path) && caller.context.login.is_none() {
        head.extensions.get::<Arc<HttpApi>>().ok_or_else(Refusal::not_found)?.admit(&head.headers)?;
    }
    let handler = routes::read(&caller, path).ok_or_else(Refusal::not_found)?;
    let _permit = if routes::is_small(path) { None } else { Some(state.management.listings.acquire().await) };
    let answer = handler.await?;
    if let ["definitions", vhost @ ..] = path {
        Service::audit_export(&caller.context, vhost.first().copied().map(namespace_of_vhost));
    }
    Ok(answer)
}

/// Writes are on where the HTTP API is, and share its budget.
async fn write(state: &HttpState, head: &Parts, path: &[&str], body: Body) -> Outcome {
    let service = &state.clients.as_ref().ok_or_else(Refusal::not_found)?.shared()?;
    let caller = Caller { service, state, head, context: log_in(state, service, head).await? };
    let api = head.extensions.get::<Arc<HttpApi>>().filter(|api| api.require_on().is_ok());
    let Some((api, ConnectInfo::<HttpConnection>(connection))) = api.zip(head.extensions.get()) else {
        return Err(Refusal::read_only(
            "this port only reads; require authentication, or set http.api = true",
        ));
    };
    origin::check(&head.headers)?;
    // Browsers name an origin in every write. Other clients may use any name of the node.
    if head.headers.contains_key(ORIGIN) {
        api.hosts.check(&head.headers)?;
    }
    connection.admit();
    let mut share = api.budget.admit(connection.info().remote_addr.ip())?;
    let is_large = matches!(path, ["definitions", ..] | ["exchanges", _, _, "publish"]);
    let text =
        body::read(body, if is_large { LARGE_BODY_BYTES_MAX } else { BODY_BYTES_MAX }, &mut share).await?;
    share.grow(text.len().min(body::VALUES_MAX) * VALUE_BYTES)?;
    let fields = match text.trim_ascii() {
        [] => json!({}),
        _ => api.budget.convert(text.len(), move || body::parse(&text, "the body")).await?,
    };
    if !fields.is_object() {
        return Err(Refusal::invalid("the body must be a JSON object"));
    }
    Ok(match change(&caller, path, Fields(&fields)).await? {
        Answer::Json(json) => Answer::Json(share.attach(json)),
        other => other,
    })
}

/// Repeats the idempotent changes that the service does not carry across a change of the catalog's leader: RabbitMQ's
/// tools do not retry.
async fn change(caller: &Caller<'_>, path: &[&str], body: Fields<'_>) -> Outcome {
    let is_repeatable = matches!(
        path,
        ["users" | "vhosts" | "permissions" | "user-limits" | "vhost-limits" | "definitions", ..]
    );
    let mut retries_left = if is_repeatable { RETRIES_MAX } else { 0 };
    loop {
        let handler = routes::write(caller, caller.head.method.as_str(), path, body)?;
        match handler.await {
            Err(refusal) if refusal.is_transient() && retries_left > 0 => retries_left -= 1,
            outcome => return outcome,
        }
        time::sleep(RETRY_AFTER).await;
    }
}

async fn log_in(state: &HttpState, service: &Service, head: &Parts) -> Result<RequestContext, Refusal> {
    let remote_addr = head.extensions.get().map(|ConnectInfo::<SocketAddr>(address)| *address);
    let context = RequestContext::anonymous(head.extensions.get(), remote_addr);
    let credentials =
        head.headers.get(AUTHORIZATION).map(|value| Credentials::from_authorization(value.as_bytes()));
    let context = match credentials {
        Some(Ok(credentials @ Credentials::Password { .. })) => {
            let admits_guest = remote_addr.is_some_and(|address| (state.admits_guest)(address));
            service.log_in(context, credentials, admits_guest).await?
        }
        other => service.authenticate(context, other).await?,
    };
    service.audit_login("management", &context);
    Ok(context)
}

/// Returns the decoded parts of a path after `/api/`; `None` if one is not UTF-8.
fn segments(path: &str) -> Option<Vec<String>> {
    let path = path.strip_prefix("/api/")?;
    let segments = path.strip_suffix('/').unwrap_or(path).split('/');
    segments.map(|segment| Some(percent_decode_str(segment).decode_utf8().ok()?.into_owned())).collect()
}

impl Answer {
    const fn put(is_new: bool) -> Self {
        if is_new { Self::Created } else { Self::Done }
    }

    fn deleted(has_existed: bool) -> Outcome {
        has_existed.then_some(Self::Done).ok_or_else(Refusal::not_found)
    }
}

impl From<String> for Answer {
    fn from(json: String) -> Self {
        Self::Json(json.into())
    }
}

impl From<Value> for Answer {
    fn from(value: Value) -> Self {
        value.to_string().into()
    }
}

impl IntoResponse for Answer {
    fn into_response(self) -> Response {
        match self {
            Self::Json(json) => json_response(StatusCode::OK, json),
            Self::Created => StatusCode::CREATED.into_response(),
            Self::CreatedAt(location) => (StatusCode::CREATED, [(LOCATION, location)]).into_response(),
            Self::Done => StatusCode::NO_CONTENT.into_response(),
        }
    }
}

fn json_response(status: StatusCode, body: impl IntoResponse) -> Response {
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
