//! The HTTP/JSON API and the files of the console.
//!
//! A request becomes a call of the gRPC schema, with the login of a gRPC call, and passes the same guard.

mod arguments;
mod assets;
mod body;
mod budget;
mod calls;
mod connection;
mod console;
mod failure;
mod from_json;
mod messages;
pub mod monitoring;
mod openapi;
mod origin;
mod publish;
mod rabbitmq;
mod request;
mod routes;
mod schema;
mod sign_on;
#[cfg(test)]
mod tests;
mod to_json;

use std::sync::Arc;

use axum::{
    Extension, Router,
    body::Body,
    extract::{ConnectInfo, Request, State},
    http::{
        HeaderMap, HeaderValue, Method, StatusCode,
        header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE},
        request::Parts,
    },
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
    routing::{any, get},
};
use bytes::Bytes;
use skein_node_config::IssuerConfig;
use skein_node_env::tasks;
use skein_node_grpc::InProcess;
use skein_node_service::ServiceSlot;
use skein_proto::NAMESPACE_METADATA;

use self::{budget::Budget, calls::Call, failure::Failure, request::RequestInput, sign_on::SignOn};
pub use self::{connection::HttpConnection, origin::Hosts};

const PREFIX: &str = "/api/v1";

const CONTENT_POLICY: &str = "\
    default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; font-src 'self'; \
    connect-src 'self'; manifest-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// The browser security headers on every response of the API and the console.
const SECURITY_HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", CONTENT_POLICY),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The API and the console of one node.
pub struct HttpApi {
    /// `None`: on while the node requires authentication.
    is_on: Option<bool>,
    hosts: Hosts,
    slot: ServiceSlot,
    grpc: InProcess,
    budget: Budget,
    sign_on: SignOn,
}

impl HttpApi {
    /// Creates the API. If `is_on` is `None`, the API is on while the node requires authentication.
    pub fn new(
        is_on: Option<bool>,
        hosts: Hosts,
        slot: ServiceSlot,
        grpc: InProcess,
        budget_bytes: usize,
        issuers: &[IssuerConfig],
    ) -> Self {
        Self { is_on, hosts, slot, grpc, budget: Budget::new(budget_bytes), sign_on: SignOn::new(issuers) }
    }

    /// Returns the routes of the port, whose requests need a `ConnectInfo<HttpConnection>`. `others` get all paths that
    /// are not the API's or the console's.
    pub fn router(self, others: Router) -> Router {
        let api = Arc::new(self);
        Router::new()
            .route("/", get(serve_console))
            .route("/console/{name}", get(serve_console))
            .route(PREFIX, any(serve_api))
            .route(&format!("{PREFIX}/"), any(serve_api))
            .route(&format!("{PREFIX}/{{*path}}"), any(serve_api))
            .with_state(Arc::clone(&api))
            .fallback_service(others.layer(Extension(api)))
            .layer(middleware::from_fn(on_connection))
    }

    /// Refuses a request unless the API is on, and the request is addressed to this node.
    fn admit(&self, headers: &HeaderMap) -> Result<(), Failure> {
        self.require_on()?;
        self.hosts.check(headers)
    }

    fn require_on(&self) -> Result<(), Failure> {
        if !self.is_on.unwrap_or_else(|| self.slot.requires_authentication()) {
            if self.is_on.is_none() {
                // A node that is starting does not know yet whether its cluster requires authentication.
                self.slot.service()?;
            }
            let message = "the HTTP API and the console are off on this node; set `api = true` under [http] in its \
                           configuration. Without that setting, they are on only while authentication is required";
            return Err(Failure::forbidden("API_OFF", message));
        }
        Ok(())
    }

    async fn answer(
        self: Arc<Self>,
        connection: &HttpConnection,
        mut head: Parts,
        body: Body,
    ) -> Result<Bytes, Failure> {
        self.admit(&head.headers)?;
        origin::check(&head.headers)?;
        let path = head.uri.path().strip_prefix(PREFIX).unwrap_or_default();
        let method = if head.method == Method::HEAD { "GET" } else { head.method.as_str() };
        if (method, path) == ("GET", openapi::PATH) {
            // Generating it for the first time would hold up the node's other tasks.
            return Ok(tasks::spawn_blocking(openapi::document).await.expect("generating it does not panic"));
        }
        let (route, path) = routes::find(method, path)?;
        let mut query = request::parse_query(head.uri.query().unwrap_or_default())?;
        if let Some(namespace) = query.remove("namespace") {
            head.headers.insert(NAMESPACE_METADATA, request::encode_namespace(&namespace));
        }
        let mut context = self.grpc.log_in(&head.headers, connection.info(), connection.listener()).await?;
        connection.admit();
        connection.note_call(self.slot.service()?, &mut context, &head.headers);
        let mut share = self.budget.admit(connection.info().remote_addr.ip())?;
        let body = body::read(body, route.body_bytes_max(), &mut share).await?;
        let given = RequestInput { route, path, query, headers: head.headers, body };
        let answer = Call { api: self, context, share: &mut share }.make(given).await?;
        Ok(share.attach(answer))
    }
}

async fn on_connection(
    ConnectInfo(connection): ConnectInfo<HttpConnection>,
    mut request: Request,
    next: Next,
) -> Response {
    let _busy = connection.begin_request();
    request.extensions_mut().insert(ConnectInfo(connection.info().remote_addr));
    request.extensions_mut().insert(Arc::clone(connection.listener()));
    next.run(request).await
}

async fn serve_api(
    State(api): State<Arc<HttpApi>>,
    ConnectInfo(connection): ConnectInfo<HttpConnection>,
    request: Request,
) -> Response {
    let (head, body) = request.into_parts();
    secured(match Box::pin(api.answer(&connection, head, body)).await {
        Ok(json) => ([(CONTENT_TYPE, "application/json")], json).into_response(),
        Err(failure) => failure.into_response(),
    })
}

/// Other sites may link to the console: its files are the same for everybody.
async fn serve_console(
    State(api): State<Arc<HttpApi>>,
    ConnectInfo(connection): ConnectInfo<HttpConnection>,
    request: Request,
) -> Response {
    secured(match api.admit(request.headers()) {
        Ok(()) if request.uri().path() == sign_on::PATH => api.sign_on.list(connection.listener().logins),
        Ok(()) => {
            let policy = [(CONTENT_SECURITY_POLICY, api.sign_on.content_policy.clone())];
            (policy, console::file(request.uri().path(), request.headers())).into_response()
        }
        Err(failure) => {
            let status =
                if failure.reason == Some("API_OFF") { StatusCode::NOT_FOUND } else { failure.status };
            (status, failure.message + "\n").into_response()
        }
    })
}

fn secured(mut response: Response) -> Response {
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}
