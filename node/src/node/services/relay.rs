//! Passes `GetCluster` on to the node that the caller names. Only a shard's leader knows how far its replicas are, and
//! a client behind a port-forward reaches one node alone.

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use futures::future::{self, BoxFuture, FutureExt as _};
use skein_proto::{ASKED_NODE_METADATA, ids::NodeId};
use tonic::{
    Status,
    body::Body,
    codegen::{
        Service,
        http::{Request, Response},
    },
    server::NamedService,
};

use crate::peer::Connections;

const GET_CLUSTER: &str = "/skein.broker.v1.Cluster/GetCluster";

/// The service `Cluster`, with the relay in front of it.
#[derive(Clone)]
pub(super) struct Relay<S> {
    pub(super) local: S,
    pub(super) node: NodeId,
    pub(super) connections: Arc<Connections>,
}

impl<S: NamedService> NamedService for Relay<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Relay<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.local.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // Without the name, the next node answers by itself: no call goes round in circles.
        let named = request.headers_mut().remove(ASKED_NODE_METADATA);
        let Some(named) = named.filter(|_| request.uri().path() == GET_CLUSTER) else {
            return self.local.call(request).boxed();
        };
        let asked = named.to_str().ok().and_then(|id| id.parse().ok()).map(NodeId::new);
        if asked == Some(self.node) {
            return self.local.call(request).boxed();
        }
        let Some(mut channel) = asked.and_then(|asked| self.connections.clients(asked)) else {
            let unknown =
                Status::not_found(format!("{ASKED_NODE_METADATA} is not the id of a node of this cluster"));
            return future::ready(Ok(unknown.into_http())).boxed();
        };
        async move {
            let answer = async {
                future::poll_fn(|cx| channel.poll_ready(cx)).await?;
                channel.call(request).await
            };
            let failed =
                |error| Status::unavailable(format!("the node that is asked does not answer: {error}"));
            Ok(answer.await.unwrap_or_else(|error| failed(error).into_http()))
        }
        .boxed()
    }
}
