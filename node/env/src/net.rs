//! The network as a node needs it: listening, connecting, and byte streams. gRPC and HTTP run on top of it.

#[cfg(any(test, feature = "testing"))]
pub mod memory;
mod tcp;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::{Connected, Connection};
pub use skein_proto::runtime::Coalescing;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio_util::sync::CancellationToken;

pub use self::tcp::Tcp;
use crate::tasks;

/// A network of reliable, ordered byte streams.
pub trait Network: Send + Sync + 'static {
    /// Listens at an address until the listener is dropped.
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>>;

    /// Connects to `host:port`. The host may be a name, whose lookup does not count against the timeout.
    ///
    /// Failover depends on two errors being kept apart. [`io::ErrorKind::ConnectionRefused`] comes without delay, and
    /// means that nothing listens there. [`io::ErrorKind::TimedOut`] comes after `timeout`, and means silence.
    fn connect<'a>(
        &'a self,
        address: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Socket>>>;
}

/// Accepts the connections to one address.
pub trait Listener: Send + 'static {
    /// Returns the next connection and its remote address. Dropping the future loses no connection.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>>;

    /// Returns the address that is listened at.
    fn local_addr(&self) -> SocketAddr;
}

/// One end of a connection. Dropping it closes the connection.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    /// Makes dropping the socket reset the connection, and discard data that the other end has not received yet.
    fn reset_on_drop(&self);
}

impl<S: Socket> Socket for tokio_rustls::server::TlsStream<S> {
    fn reset_on_drop(&self) {
        self.get_ref().0.reset_on_drop();
    }
}

impl<S: Socket> Socket for tokio_rustls::client::TlsStream<S> {
    fn reset_on_drop(&self) {
        self.get_ref().0.reset_on_drop();
    }
}

impl Socket for DuplexStream {
    /// Nothing to do: a dropped stream holds nothing back.
    fn reset_on_drop(&self) {}
}

impl Connection for Box<dyn Socket> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// Coalesces HTTP/2's writes to a socket during one turn of the runtime into a single write.
pub fn coalesce<S: AsyncWrite + Unpin>(socket: S) -> Coalescing<S> {
    Coalescing::new(socket, tasks::wake_after_turn)
}

/// The connection that a request came on. It is in the extensions of every gRPC request.
#[derive(Debug, Clone)]
pub struct ConnectionInfo {
    /// The address of the other end.
    pub remote_addr: SocketAddr,
    /// Cancelled when the connection ends. Cancelling it resets the connection at once, with all its streams.
    pub closed: CancellationToken,
    /// The common name in the client's certificate, if `tls.client_ca` has signed it.
    pub client_certificate: Option<Arc<str>>,
    /// To be cancelled once a call on the connection has authenticated. Until then it has a deadline, and little is
    /// read from it.
    pub authenticated: CancellationToken,
}

/// Whom a gRPC listener serves. It is in the extensions of every gRPC request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListenerRole {
    /// `listen.grpc` of a node that has `listen.peer`: no peer calls here.
    Clients,
    /// `listen.peer`.
    Peers,
    /// `listen.grpc` of a node without `listen.peer`: clients and peers cannot be told apart.
    Shared,
}
