//! The first stop of every gRPC request: decides whether its listener and its connection may serve it, and tells its
//! handler where it came from.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use futures::future::{self, Either, Ready};
use skein_proto::REASON_TRAILER;
use tonic::{
    Status,
    body::Body,
    codegen::{
        Service,
        http::{Request, Response},
    },
    metadata::MetadataValue,
    service::Routes,
    transport::server::TcpConnectInfo,
};

use super::{BUSY, IdentityCheck};
use crate::{
    env::net::ListenerRole,
    node::{connection::Accepted, connection_limit::Reservation},
};

/// How the paths of the peer services begin.
const PEER_SERVICE: &str = "/skein.peer.v1.";

/// The call of a node that is no peer yet.
const JOIN_NODE: &str = "/skein.broker.v1.Cluster/JoinNode";

/// The services of one listener, with the gate in front of them.
#[derive(Clone)]
pub(super) struct Gate {
    pub(super) routes: Routes,
    pub(super) role: ListenerRole,
    pub(super) peers: IdentityCheck,
}

impl Gate {
    fn admit(&self, request: &Request<Body>, reservation: Option<&Reservation>) -> Result<(), Status> {
        let path = request.uri().path();
        let is_for_peers = path.starts_with(PEER_SERVICE);
        if is_for_peers && self.role == ListenerRole::Clients {
            return Err(Status::unimplemented(
                "this is a client port (listen.grpc), and the peer service is at listen.peer; check cluster.members",
            ));
        }
        let Some(reservation) = reservation else { return Ok(()) };
        if is_for_peers {
            if self.peers.is_from_peer(request.headers()) {
                reservation.admit_peer();
            }
        } else if path != JOIN_NODE && !reservation.admit_client() {
            let mut refused = Status::unavailable(
                "the node has reached its limit of connections, and nothing was done; retry, or use another node",
            );
            refused.metadata_mut().insert(REASON_TRAILER, MetadataValue::from_static(BUSY.as_str_name()));
            return Err(refused);
        }
        Ok(())
    }
}

impl Service<Request<Body>> for Gate {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future =
        Either<<Routes as Service<Request<Body>>>::Future, Ready<Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<Request<Body>>::poll_ready(&mut self.routes, cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let accepted = request.extensions_mut().remove();
        let Accepted { info, reservation } =
            accepted.expect("tonic gives each request its connection's info");
        if let Err(refused) = self.admit(&request, reservation.as_deref()) {
            return Either::Right(future::ok(refused.into_http()));
        }
        let extensions = request.extensions_mut();
        // `tonic::Request::remote_addr` reads this one.
        extensions.insert(TcpConnectInfo { local_addr: None, remote_addr: Some(info.remote_addr) });
        extensions.insert(info);
        extensions.insert(self.role);
        Either::Left(self.routes.call(request))
    }
}
