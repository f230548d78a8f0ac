//! The beginning of an accepted connection: a proxy's header, the first bytes, which tell TLS from plain text, and the
//! handshake.

use std::{io, net::SocketAddr};

use bytes::{Bytes, BytesMut};
use skein_node_auth::Credentials;
use skein_node_core::broker::Acls;
use skein_node_env::{net::Socket, telemetry::LogLimit};
use skein_node_tls::{self as tls, Accepted, Caller, HANDSHAKE_RECORD, Protocol};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;

use super::{
    handshake_queue::HandshakeQueue,
    pending::{Pending, PendingPool},
    ports::Port,
    proxy_protocol::{self, HeaderError},
};

/// The HTTP/2 client preface. The server has no timer until it has read that.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The most that is waited for of an HTTP request's head: enough for a JWT of 8 KiB.
const HTTP1_HEAD_BYTES_MAX: usize = 16 << 10;

const HTTP1_TLS_REQUIRED: &str = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
                                  this port speaks only TLS; use https:// and its certificate's CA\n";

/// Opens the connections of one listener.
pub(super) struct Opener {
    protocol: Protocol,
    pub(super) port: Port,
    queue: HandshakeQueue,
    handshakes: PendingPool,
    /// One for each kind of log line, so that none hides another.
    bad_headers: LogLimit,
    bad_certificates: LogLimit,
    failures: LogLimit,
}

/// A connection that has begun to speak its listener's protocol, or something that the server will refuse.
pub(super) struct OpenedSocket {
    pub(super) socket: Box<dyn Socket>,
    /// The client's address, which is not the socket's behind a proxy.
    pub(super) remote_addr: SocketAddr,
    /// The bytes already read from the socket.
    pub(super) received: Bytes,
    pub(super) encryption: Encryption,
}

/// How a connection is protected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Encryption {
    /// Plain text, which the port accepts from clients.
    None,
    /// Plain text, and the port requires TLS of clients. Their calls are only told so.
    Missing,
    Tls(Caller),
}

impl Opener {
    pub(super) fn new(protocol: Protocol, port: Port, handshakes_max: usize) -> Self {
        let handshakes = PendingPool::new(handshakes_max, "unfinished TLS handshakes");
        let (bad_headers, bad_certificates, failures) = Default::default();
        Self {
            protocol,
            port,
            queue: HandshakeQueue::new(),
            handshakes,
            bad_headers,
            bad_certificates,
            failures,
        }
    }

    /// Waits for a connection's first bytes, after a handshake if it begins one. `pending` is moved to the pool for
    /// handshakes then, so that silent connections do not evict it.
    pub(super) async fn open(
        &self,
        (mut socket, remote_addr): (Box<dyn Socket>, SocketAddr),
        closed: &CancellationToken,
        pending: &mut Pending,
    ) -> io::Result<OpenedSocket> {
        let (remote_addr, received) =
            proxy_protocol::read_client_address(&mut socket, remote_addr, &self.port.proxies)
                .await
                .map_err(|error| self.report_header(remote_addr, error))?;
        pending.set_source(remote_addr.ip());
        let received = self.read_beginning(&mut socket, received).await?;
        let encryption = match &self.port.tls {
            Some(tls) if received.first() == Some(&HANDSHAKE_RECORD) => {
                self.queue.wait(pending).await;
                *pending = self.handshakes.enter(remote_addr.ip(), closed).await;
                // Boxed, so that a silent connection does not pay for the size of a handshake.
                let accepted = Box::pin(tls.accept(socket, received, self.protocol)).await;
                let Accepted { mut socket, caller, subject, is_of_port_ca } =
                    accepted.inspect_err(|error| self.report(remote_addr, error))?;
                let subject = subject.as_deref().and_then(Acls::canonical_subject);
                let caller = match &subject {
                    Some(subject) if is_of_port_ca && !self.port.admits_subject(subject) => {
                        Err("no rule in auth.certificates matches its subject")
                    }
                    _ => caller,
                };
                let caller = caller.inspect_err(|why| self.report_certificate(remote_addr, why));
                let encryption =
                    Encryption::Tls(with_subject(caller.unwrap_or(Caller::Unknown), subject.as_deref()));
                let received = self.read_beginning(&mut socket, BytesMut::new()).await?.freeze();
                return Ok(OpenedSocket { socket, remote_addr, received, encryption });
            }
            _ if self.port.requires_tls => Encryption::Missing,
            _ => Encryption::None,
        };
        if encryption == Encryption::Missing && self.protocol == Protocol::Http1 {
            socket.write_all(HTTP1_TLS_REQUIRED.as_bytes()).await?;
            Box::pin(tls::hang_up(socket)).await;
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(OpenedSocket { socket, remote_addr, received: received.freeze(), encryption })
    }

    /// Reads the preface of HTTP/2, the head of an HTTP/1 request or the header of AMQP, or until it is clear that this
    /// is something else.
    async fn read_beginning(
        &self,
        socket: &mut Box<dyn Socket>,
        mut received: BytesMut,
    ) -> io::Result<BytesMut> {
        let mut searched = 0;
        loop {
            let has_new = |end: &[u8]| received[searched..].windows(end.len()).any(|bytes| bytes == end);
            let is_enough = match self.protocol {
                _ if received.is_empty() => false,
                Protocol::Http2 => {
                    received.len() >= HTTP2_PREFACE.len() || !HTTP2_PREFACE.starts_with(&received)
                }
                Protocol::Amqp => received.len() >= skein_amqp::PROTOCOL_HEADER.len(),
                Protocol::Kafka => true,
                Protocol::Http1 => {
                    !received[0].is_ascii_alphabetic()
                        || has_new(b"\n\r\n")
                        || has_new(b"\n\n")
                        || received.len() >= HTTP1_HEAD_BYTES_MAX
                }
            };
            if is_enough {
                return Ok(received);
            }
            searched = received.len().saturating_sub(2);
            if socket.read_buf(&mut received).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    fn report_header(&self, remote_addr: SocketAddr, error: HeaderError) -> io::Error {
        if let HeaderError::Io(error) = error {
            return error;
        }
        if self.bad_headers.allows() {
            tracing::warn!(%remote_addr, why = %error, "a connection is closed");
        }
        io::ErrorKind::InvalidData.into()
    }

    fn report_certificate(&self, remote_addr: SocketAddr, why: &str) {
        if self.bad_certificates.allows() {
            tracing::warn!(%remote_addr, why, "the certificate of a caller is not accepted for a login");
        }
    }

    fn report(&self, remote_addr: SocketAddr, error: &io::Error) {
        if let Some(why) = tls::explain(error)
            && self.failures.allows()
        {
            tracing::warn!(%remote_addr, why, "the TLS handshake of a caller has failed");
        }
    }
}

/// Adds a user's distinguished name to its common name, which is how listeners pass both to the guard.
fn with_subject(caller: Caller, subject: Option<&str>) -> Caller {
    match (caller, subject) {
        (Caller::User(name), Some(subject)) => Caller::User(Credentials::certificate_names(&name, subject)),
        // No denial by its subject would hold.
        (Caller::User(_), None) => Caller::Unknown,
        (other, _) => other,
    }
}
