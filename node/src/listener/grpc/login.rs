//! Authenticates a call by its headers. That happens before its body is read, so a stranger cannot make the node buffer
//! one.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use futures::{FutureExt as _, future::BoxFuture};
use tonic::{
    Status,
    body::Body,
    codegen::{
        Service,
        http::{Request, Response, header::AUTHORIZATION, request::Parts},
    },
    server::NamedService,
};

use super::request::describe_caller;
use crate::{
    auth::Credentials,
    env::net::ConnectionInfo,
    service::{Error, ServiceSlot},
};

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
            if head.uri.path() != JOIN_NODE
                && let Err(refused) = log_in(&slot, &mut head).await
            {
                return Ok(Status::from(refused).into_http());
            }
            inner.call(Request::from_parts(head, body)).await
        }
        .boxed()
    }
}

async fn log_in(slot: &ServiceSlot, head: &mut Parts) -> Result<(), Error> {
    let connection = head.extensions.get::<ConnectionInfo>();
    let certificate = || Some(Ok(Credentials::Certificate(connection?.client_certificate.clone()?)));
    let header = head.headers.get(AUTHORIZATION);
    let credentials =
        header.map(|value| Credentials::from_authorization(value.as_bytes())).or_else(certificate);
    let context = describe_caller(&head.headers, &head.extensions)?;
    let context = slot.service()?.authenticate(context, credentials).await?;
    if let Some(connection) = connection {
        connection.authenticated.cancel();
    }
    head.extensions.insert(context);
    Ok(())
}
