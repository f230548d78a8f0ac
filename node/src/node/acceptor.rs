//! Accepts the connections of one listener, within its limits.
//!
//! Until a connection has a slot it is pending, in one of three pools: silent, in its TLS handshake, or speaking. Each
//! pool evicts only its own, so a flood does not reach connections that have come further than it does.

#[cfg(test)]
mod tests;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::{Stream, stream};
use skein_node_env::{
    net::{Coalescing, Listener, Socket, coalesce},
    tasks,
};
use skein_node_tls::Protocol;
use tokio::{
    sync::mpsc,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected as _;

use super::{
    connection::Connection,
    connection_limit::{ConnectionClaim, Slots},
    opening::{Encryption, Opener},
    pending::{Pending, PendingPool},
    ports::Port,
};

/// The pause after a connection could not be accepted, for example because the whole system has no file left.
pub(super) const ACCEPT_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// How long a connection has for its handshake, its first bytes and, where that is required, its first login.
const DEADLINE: Duration = Duration::from_secs(10);

/// How long a connection that finds the limit reached has to show that it is a peer's. A peer connects because it has a
/// call to make.
const PROBATION: Duration = Duration::from_secs(2);

/// After so many connections other tasks run, so that a flood delays them by a millisecond or two.
const BURST: usize = 64;

/// How many connections may be pending on a listener.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingLimits {
    pub(super) silent: usize,
    pub(super) handshakes: usize,
    /// Those that speak the protocol. On the HTTP listener, that is all but the clients of the API.
    pub(super) speaking: usize,
}

/// The protocol that a listener serves.
pub(super) enum ListenerKind {
    Grpc {
        slots: Slots,
        requires_authentication: Arc<dyn Fn() -> bool + Send + Sync>,
    },
    /// A protocol whose clients log in once for a connection.
    Stream {
        protocol: Protocol,
        slots: Slots,
        requires_authentication: Arc<dyn Fn() -> bool + Send + Sync>,
    },
    /// Probes need no login, so only a connection that has logged in to the API is safe from eviction, in one of these
    /// slots: idle ones would otherwise keep probes out.
    Http(Slots),
}

/// Accepts connections, and returns them once they have begun to speak.
pub(super) struct Acceptor {
    listener: Box<dyn Listener>,
    accept_state: Arc<AcceptState>,
    silent: PendingPool,
    /// Bounded by the slots and the pool, of which each connection in it has a part.
    ready: mpsc::UnboundedReceiver<Connection>,
    /// The parent of the connections' tokens.
    close_all: CancellationToken,
    accepted_count: usize,
}

/// State shared by the tasks of a listener's pending connections.
struct AcceptState {
    serves: ListenerKind,
    opener: Opener,
    speaking: PendingPool,
    ready: mpsc::UnboundedSender<Connection>,
}

impl Acceptor {
    pub(super) fn new(
        listener: Box<dyn Listener>,
        serves: ListenerKind,
        limits: PendingLimits,
        port: Port,
        close_all: CancellationToken,
    ) -> Self {
        let (protocol, speaking) = match serves {
            ListenerKind::Grpc { .. } => (Protocol::Http2, "connections without a login or beyond the limit"),
            ListenerKind::Stream { protocol: Protocol::Kafka, .. } => {
                (Protocol::Kafka, "Kafka connections without a login or beyond the limit")
            }
            ListenerKind::Stream { protocol, .. } => {
                (protocol, "AMQP connections without a login or beyond the limit")
            }
            ListenerKind::Http(_) => (Protocol::Http1, "HTTP connections"),
        };
        let (sender, ready) = mpsc::unbounded_channel();
        let accept_state = Arc::new(AcceptState {
            serves,
            opener: Opener::new(protocol, port, limits.handshakes),
            speaking: PendingPool::new(limits.speaking, speaking),
            ready: sender,
        });
        let silent = PendingPool::new(limits.silent, "connections that are silent or wait for a handshake");
        Self { listener, accept_state, silent, ready, close_all, accepted_count: 0 }
    }

    /// Cancel-safe, but for the connection that it may be accepting.
    pub(super) async fn next(&mut self) -> Connection {
        loop {
            let accepted = tokio::select! {
                biased;
                Some(connection) = self.ready.recv() => return connection,
                accepted = self.listener.accept() => accepted,
            };
            let (socket, remote_addr) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "a connection cannot be accepted");
                    time::sleep(ACCEPT_AGAIN_AFTER).await;
                    continue;
                }
            };
            let closed = self.close_all.child_token();
            let pending = self.silent.enter(remote_addr.ip(), &closed).await;
            tasks::spawn(Arc::clone(&self.accept_state).receive((socket, remote_addr), closed, pending));
            self.accepted_count += 1;
            if self.accepted_count.is_multiple_of(BURST) {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Returns the connections for gRPC.
    pub(super) fn into_stream(self) -> impl Stream<Item = io::Result<Coalescing<Connection>>> {
        stream::unfold(self, async |mut acceptor| Some((Ok(coalesce(acceptor.next().await)), acceptor)))
    }
}

impl AcceptState {
    /// Looks after a connection for as long as it is pending.
    async fn receive(
        self: Arc<Self>,
        accepted: (Box<dyn Socket>, SocketAddr),
        closed: CancellationToken,
        mut pending: Pending,
    ) {
        let deadline = Instant::now() + DEADLINE;
        let opening = async {
            let opened = self.opener.open(accepted, &closed, &mut pending).await.ok()?;
            let (admission, deadline) =
                self.admit(&opened.encryption, opened.remote_addr, &closed, deadline).await?;
            Some((Connection::new(opened, &self.opener.port.policy, closed.clone(), admission), deadline))
        };
        let opened = tokio::select! {
            biased;
            () = closed.cancelled() => None,
            opened = opening => opened,
            () = time::sleep_until(deadline) => None,
            () = self.ready.closed() => None,
        };
        drop(pending);
        let Some((connection, deadline)) = opened else { return };
        let accepted = connection.connect_info();
        if self.ready.send(connection).is_ok() {
            accepted.admission.supervise(&accepted.info, deadline).await;
        }
    }

    /// Returns the admission of a connection that has sent its first bytes, and until when it may be pending. `None` if
    /// it is closed at once: its client tries another node.
    async fn admit(
        &self,
        encryption: &Encryption,
        remote_addr: SocketAddr,
        closed: &CancellationToken,
        deadline: Instant,
    ) -> Option<(ConnectionClaim, Instant)> {
        let pending = || self.speaking.enter(remote_addr.ip(), closed);
        let (slots, requires_authentication) = match &self.serves {
            ListenerKind::Grpc { slots, requires_authentication }
            | ListenerKind::Stream { slots, requires_authentication, .. } => (slots, requires_authentication),
            ListenerKind::Http(slots) => {
                let admission = slots.pending(pending().await, false);
                admission.admitted().cancel();
                return Some((admission, deadline));
            }
        };
        if *encryption == Encryption::Missing
            || !self.opener.port.admits_anonymous()
            || requires_authentication()
        {
            return Some((slots.pending(pending().await, true), deadline));
        }
        if let Some(admission) = slots.try_admit() {
            return Some((admission, deadline));
        }
        // An AMQP client is told of the limit, at the end of its handshake.
        if !slots.has_peer_reserve() && matches!(self.serves, ListenerKind::Grpc { .. }) {
            return None;
        }
        Some((slots.pending(pending().await, false), deadline.min(Instant::now() + PROBATION)))
    }
}

impl axum::serve::Listener for Acceptor {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let connection = self.next().await;
        let remote_addr = connection.connect_info().info.remote_addr;
        (connection, remote_addr)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.listener.local_addr())
    }
}
