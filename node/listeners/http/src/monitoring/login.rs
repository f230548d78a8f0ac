//! Lets only callers with a role see the metrics, where authentication is required: they name every queue.

use std::net::SocketAddr;

use axum::{
    extract::{ConnectInfo, Request, State},
    http::{
        HeaderValue, StatusCode,
        header::{AUTHORIZATION, WWW_AUTHENTICATE},
    },
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use skein_node_auth::Credentials;
use skein_node_config::LoginMethod;
use skein_node_service::{Error, ErrorKind, RequestContext, ServiceSlot};

use super::HttpState;

pub(super) async fn require_monitor(
    State(state): State<HttpState>,
    request: Request,
    next: Next,
) -> Response {
    let catalog = state.api.groups.catalog().replica();
    let remote_addr = request.extensions().get().map(|ConnectInfo::<SocketAddr>(address)| *address);
    let context = RequestContext::anonymous(request.extensions().get(), remote_addr);
    let is_closed = catalog.with_catalog(|catalog| catalog.access().is_authentication_required())
        || !context.logins().allows(LoginMethod::Anonymous);
    // A node that is starting has metrics, but cannot check a login yet.
    let needs_login =
        |clients: &ServiceSlot| is_closed || clients.is_open() || clients.requires_authentication();
    let Some(clients) = state.clients.filter(needs_login) else {
        return next.run(request).await;
    };
    match authorize(&clients, context, request.headers().get(AUTHORIZATION).cloned()).await {
        Ok(()) => next.run(request).await,
        Err(error) => refusal(&error),
    }
}

async fn authorize(
    clients: &ServiceSlot,
    context: RequestContext,
    authorization: Option<HeaderValue>,
) -> Result<(), Error> {
    let service = clients.service()?;
    let credentials = authorization.map(|value| Credentials::from_authorization(value.as_bytes()));
    let context = service.authenticate(context, credentials).await?;
    service.audit_login("metrics", &context);
    service.authorize_scrape(&context).await
}

fn refusal(error: &Error) -> Response {
    let text = format!("{error}\n");
    match error.kind() {
        ErrorKind::Unauthenticated => {
            (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Basic realm=\"skein\"")], text).into_response()
        }
        ErrorKind::PermissionDenied => (StatusCode::FORBIDDEN, text).into_response(),
        _ => (StatusCode::SERVICE_UNAVAILABLE, text).into_response(),
    }
}
