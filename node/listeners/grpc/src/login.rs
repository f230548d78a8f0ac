//! Authenticates a call by its headers. That happens before its body is read, so a stranger cannot make the node buffer
//! one.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use futures::{FutureExt as _, future::BoxFuture};
use skein_node_auth::Credentials;
use skein_node_env::net::ConnectionInfo;
use skein_node_service::{Error, RequestContext, ServiceSlot};
use tonic::{
    Extensions, Status,
    body::Body,
    codegen::{
        Service,
        http::{HeaderMap, Request, Response, header::AUTHORIZATION, request::Parts},
    },
    server::NamedService,
};

use super::{Listing, request::describe_caller, request_limits};

/// A node that joins has no login, and proves its right with the token in its request.
const JOIN_NODE: &str = "/skein.broker.v1.Cluster/JoinNode";

/// Puts the caller's context into each request of a gRPC service, or refuses the request.
#[derive(Clone)]
pub(super) struct WithLogin<S> {
    pub slot: ServiceSlot,
    pub inner: S,
}

impl<S: NamedService> NamedService for WithLogin<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for WithLogin<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>,
    S: Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // So are tonic's servers, always.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Self { slot, mut inner } = self.clone();
        async move {
            let (mut head, body) = request.into_parts();
            // Only a call from within this process can have a context already.
            if head.uri.path() != JOIN_NODE
                && head.extensions.get::<RequestContext>().is_none()
                && let Err(refused) = log_in(&slot, &mut head).await
            {
                return Ok(Status::from(refused).into_http());
            }
            let body = request_limits::limit(&mut head, body);
            inner.call(Request::from_parts(head, body)).await
        }
        .boxed()
    }
}

async fn log_in(slot: &ServiceSlot, head: &mut Parts) -> Result<(), Error> {
    let mut context = authenticate(slot, &head.headers, &head.extensions).await?;
    if let Some(listing) = head.extensions.remove::<Listing>() {
        listing.note_call(slot.service()?, &mut context, &head.headers);
    }
    head.extensions.insert(context);
    Ok(())
}

pub(super) async fn authenticate(
    slot: &ServiceSlot,
    headers: &HeaderMap,
    extensions: &Extensions,
) -> Result<RequestContext, Error> {
    let connection = extensions.get::<ConnectionInfo>();
    let certificate = || Some(Ok(Credentials::Certificate(connection?.client_certificate.clone()?)));
    let header = headers.get(AUTHORIZATION);
    let credentials =
        header.map(|value| Credentials::from_authorization(value.as_bytes())).or_else(certificate);
    let context = slot.service()?.authenticate(describe_caller(headers, extensions)?, credentials).await?;
    if let Some(connection) = connection {
        connection.authenticated.cancel();
    }
    Ok(context)
}
