//! A gRPC service that is built at its first call, so that it takes no memory on nodes where nobody calls it.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use futures::{
    FutureExt as _,
    future::{self, BoxFuture, Shared},
};
use skein_node_env::tasks;
use tonic::{
    Status,
    body::Body,
    codegen::{
        Service,
        http::{Request, Response},
    },
    server::NamedService,
};

#[derive(Clone)]
pub(super) struct LazyService<S>(Shared<BoxFuture<'static, Option<S>>>);

impl<S: Clone + Send + 'static> LazyService<S> {
    /// `build` runs at most once, on a blocking thread, where it delays no heartbeat.
    pub(super) fn new(build: impl FnOnce() -> S + Send + 'static) -> Self {
        Self(async move { tasks::spawn_blocking(build).await.ok() }.boxed().shared())
    }
}

impl<S: NamedService> NamedService for LazyService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for LazyService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let built = self.0.clone();
        Box::pin(async move {
            let Some(mut service) = built.await else {
                return Ok(Status::unavailable("this node is stopping; use another node").into_http());
            };
            let Ok(()) = future::poll_fn(|cx| service.poll_ready(cx)).await;
            service.call(request).await
        })
    }
}
