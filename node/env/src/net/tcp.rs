//! The operating system's network.
#![allow(clippy::disallowed_methods, reason = "the one place that opens sockets")]

use std::{error::Error, io, iter, net::SocketAddr, os::fd::AsRawFd, time::Duration};

use futures::{FutureExt as _, future::BoxFuture};
use hyper_util::client::legacy::connect::HttpConnector;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tonic::codegen::{Service as _, http::Uri};

use super::{Listener, Network, Socket};

/// The connections that may wait to be accepted, which is the most that Linux allows by default. Beyond that it drops
/// packets, so that with the usual 128 a burst of connections would cost others a second.
const BACKLOG: u32 = 4_096;

/// The shortest time after which a lost packet is sent again. It is just above the 40 ms for which Linux delays an
/// acknowledgement. With the usual 200 ms, three losses in a row hold up all of a node's calls for 0.8 s.
#[cfg(target_os = "linux")]
const RETRANSMIT_AFTER_US: libc::c_int = 50_000;

/// The socket option that sets the shortest retransmission timeout, since Linux 6.15. `libc` lacks it.
#[cfg(target_os = "linux")]
const TCP_RTO_MIN_US: libc::c_int = 45;

/// TCP, without Nagle's algorithm: small answers must not wait for larger ones.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tcp;

struct BoundListener {
    listener: TcpListener,
    address: SocketAddr,
}

impl Network for Tcp {
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        async move {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.set_reuseaddr(true)?;
            // Accepted connections inherit the options.
            retransmit_early(&socket);
            socket.bind(address)?;
            let listener = socket.listen(BACKLOG)?;
            Ok(Box::new(BoundListener { address: listener.local_addr()?, listener }) as Box<dyn Listener>)
        }
        .boxed()
    }

    fn connect<'a>(
        &'a self,
        address: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        async move {
            let uri = Uri::try_from(format!("http://{address}"))
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
            // It tries all addresses of a name within the timeout, IPv6 and IPv4 side by side.
            let mut connector = HttpConnector::new();
            connector.set_nodelay(true);
            connector.set_connect_timeout(Some(timeout));
            let stream = connector.call(uri).await.map_err(|error| io::Error::new(kind_of(&error), error))?;
            retransmit_early(stream.inner());
            Ok(Box::new(stream.into_inner()) as Box<dyn Socket>)
        }
        .boxed()
    }
}

/// Shortens the wait for a lost packet, and keeps it from doubling while only a few packets are in flight.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no safe call sets the shortest retransmission timeout")]
fn retransmit_early(socket: &impl AsRawFd) {
    if !crate::platform::USES_LINUX_CALLS {
        return;
    }
    for (option, value) in [(TCP_RTO_MIN_US, RETRANSMIT_AFTER_US), (libc::TCP_THIN_LINEAR_TIMEOUTS, 1)] {
        let bytes = libc::c_int::BITS / 8;
        // SAFETY: the socket is open, and the call reads only `value`. A kernel that lacks the option refuses it,
        // which leaves its default.
        unsafe {
            libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, option, (&raw const value).cast(), bytes);
        }
    }
}

#[cfg(not(target_os = "linux"))]
fn retransmit_early(_: &impl AsRawFd) {}

/// Returns the kind of the I/O error that caused an error.
fn kind_of(error: &(dyn Error + 'static)) -> io::ErrorKind {
    let mut causes = iter::successors(Some(error), |&error| error.source());
    causes.find_map(|cause| cause.downcast_ref::<io::Error>()).map_or(io::ErrorKind::Other, io::Error::kind)
}

impl Listener for BoundListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>> {
        async {
            let (stream, remote_addr) = self.listener.accept().await?;
            // A connection that is closed already says so when it is read.
            let _ = stream.set_nodelay(true);
            Ok((Box::new(stream) as Box<dyn Socket>, remote_addr))
        }
        .boxed()
    }

    fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

impl Socket for TcpStream {
    fn reset_on_drop(&self) {
        // If this fails, the connection is closed in the usual way.
        let _ = self.set_zero_linger();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_is_accepted_while_the_listener_lives_and_refused_afterwards() {
        let limit = Duration::from_secs(10);
        // Not 127.0.0.1, where another test may be given the port once it is free.
        let mut listener = Tcp.listen(([127, 0, 0, 77], 0).into()).await.unwrap();
        let address = listener.local_addr().to_string();
        let _socket = Tcp.connect(&address, limit).await.unwrap();
        assert!(listener.accept().await.unwrap().1.ip().is_loopback());
        drop(listener);
        let refused = Tcp.connect(&address, limit).await.err().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }
}
