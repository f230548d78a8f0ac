//! The first stop of every gRPC request: decides whether its listener and its connection may serve it, and tells its
//! handler where it came from.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use futures::{
    FutureExt as _,
    future::{self, BoxFuture, Either},
};
use http_body_util::Limited;
use skein_node_env::{net::ListenerRole, telemetry::LogLimit};
use skein_node_grpc::RequestBudget;
use skein_node_tls::Caller;
use skein_proto::REASON_TRAILER;
use tonic::{
    Code, Status,
    body::Body,
    codegen::{
        Service,
        http::{HeaderMap, Request, Response},
    },
    metadata::MetadataValue,
    service::Routes,
    transport::server::TcpConnectInfo,
};

use super::{IdentityCheck, Reason};
use crate::node::{connection::ConnectionContext, connection_limit::PendingCall, opening::Encryption};

/// How the paths of the peer services begin, and those of the services for clients.
const PEER_SERVICE: &str = "/skein.peer.v1.";
const CLIENT_SERVICE: &str = "/skein.broker.v1.";

/// The calls of a node that is no peer yet.
const JOINING: [&str; 2] = ["/skein.broker.v1.Cluster/JoinNode", "/skein.broker.v1.Enrollment/EnrollNode"];

/// Their largest request: a token, some addresses, and a signing request with an RSA key.
const JOINING_BYTES_MAX: usize = 16 << 10;

/// The most calls that need no login on a pending connection. Nothing else bounds them, and they may stay open.
const PUBLIC_CALLS_MAX: usize = 64;

/// The services of one listener, with the gate in front of them.
#[derive(Clone)]
pub(super) struct Gate {
    pub(super) routes: Routes,
    pub(super) role: ListenerRole,
    pub(super) peers: IdentityCheck,
    /// Whether other nodes are refused in plain text, whatever holds for the clients of this port.
    pub(super) peers_need_tls: bool,
    pub(super) refusals: LogLimit,
    pub(super) budget: RequestBudget,
}

impl Gate {
    /// Returns the call's mark if its connection is still pending.
    fn admit(
        &self,
        request: &Request<Body>,
        connection: &ConnectionContext,
    ) -> Result<Option<PendingCall>, Status> {
        let path = request.uri().path();
        if path.starts_with(PEER_SERVICE) {
            self.admit_peer(request.headers(), connection).inspect_err(|refused| {
                if self.refusals.allows() {
                    let (remote_addr, why) = (connection.info.remote_addr, refused.message());
                    tracing::info!(target: "audit", event = "peer_refused", %remote_addr, why);
                }
            })?;
        } else if JOINING.contains(&path) {
            if connection.listener.name.is_some() {
                return Err(Status::unimplemented(
                    "this listener is only for clients; nodes join at listen.grpc",
                ));
            }
            if self.peers_need_tls && !matches!(connection.encryption, Encryption::Tls(_)) {
                return Err(tls_required());
            }
        } else if connection.encryption == Encryption::Missing {
            return Err(tls_required());
        } else if !connection.admission.admit_client(&connection.info) {
            let why = "the node has reached its limit of connections, and nothing was done; retry, or use another node";
            return Err(refusal(Code::Unavailable, Reason::Busy, why));
        }
        let Some(call) = connection.admission.begin_call() else { return Ok(None) };
        let needs_login = path.starts_with(CLIENT_SERVICE) && !JOINING.contains(&path);
        if !needs_login && call.count_public() > PUBLIC_CALLS_MAX {
            let why = "the connection has made too many calls without a login; open another one";
            return Err(refusal(Code::Unavailable, Reason::Busy, why));
        }
        Ok(Some(call))
    }

    fn admit_peer(&self, headers: &HeaderMap, connection: &ConnectionContext) -> Result<(), Status> {
        if self.role == ListenerRole::Clients {
            return Err(Status::unimplemented(
                "this is a client port (listen.grpc), and the peer service is at listen.peer; check cluster.members",
            ));
        }
        match connection.encryption {
            Encryption::Tls(Caller::Node(node)) => self.peers.check_certified(headers, node)?,
            Encryption::Tls(_) => {
                return Err(Status::unauthenticated(
                    "the peer service needs a node certificate of this cluster, signed by tls.ca",
                ));
            }
            _ if self.peers_need_tls => return Err(tls_required()),
            _ if self.peers.is_from_peer(headers) => {}
            // Nothing proves a peer in plain text, so this is served too.
            _ => return Ok(()),
        }
        connection.admission.admit_peer();
        connection.info.authenticated.cancel();
        Ok(())
    }
}

fn tls_required() -> Status {
    let why = "this port speaks only TLS, and the call came in plain text; connect with TLS and its certificate's CA";
    refusal(Code::Unauthenticated, Reason::TlsRequired, why)
}

fn refusal(code: Code, reason: Reason, why: &str) -> Status {
    let mut refused = Status::new(code, why);
    refused.metadata_mut().insert(REASON_TRAILER, MetadataValue::from_static(reason.as_str_name()));
    refused
}

impl Service<Request<Body>> for Gate {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<
        <Routes as Service<Request<Body>>>::Future,
        BoxFuture<'static, Result<Response<Body>, Infallible>>,
    >;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<Request<Body>>::poll_ready(&mut self.routes, cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let connection = request.extensions_mut().remove::<ConnectionContext>();
        let connection = connection.expect("tonic gives each request its connection's info");
        let pending = match self.admit(&request, &connection) {
            Ok(pending) => pending,
            Err(refused) => return Either::Right(future::ok(refused.into_http()).boxed()),
        };
        if JOINING.contains(&request.uri().path()) {
            request = request.map(|body| Body::new(Limited::new(body, JOINING_BYTES_MAX)));
        }
        let extensions = request.extensions_mut();
        // `tonic::Request::remote_addr` reads this one.
        extensions
            .insert(TcpConnectInfo { local_addr: None, remote_addr: Some(connection.info.remote_addr) });
        extensions.insert(connection.info);
        extensions.insert(connection.listener);
        extensions.insert(connection.listing);
        extensions.insert(self.role);
        extensions.insert(self.budget.clone());
        let answer = self.routes.call(request);
        match pending {
            None => Either::Left(answer),
            Some(pending) => Either::Right(answer.inspect(move |_| drop(pending)).boxed()),
        }
    }
}
