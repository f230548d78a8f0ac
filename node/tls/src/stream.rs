//! Turns a socket into one that is encrypted.

use std::{io, net::Ipv4Addr, sync::Arc, time::Duration};

use bytes::BytesMut;
use rustls::{ClientConfig, ServerConfig, pki_types::ServerName};
use skein_node_env::net::Socket;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    time,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use super::read_ahead::ReadAhead;

/// The encrypted bytes that a caller may have waiting, and so the most of one system call. Accepted connections are
/// many, and keep the 64 KiB of rustls.
const CALLER_BUFFER_BYTES: usize = 256 << 10;

/// How long a refused caller has to read why, and how much it may send meanwhile.
const LINGER: Duration = Duration::from_secs(1);
const LINGER_BYTES_MAX: u64 = 64 << 10;

/// Makes the client's side of a handshake with `host`, which is a name or an IP address.
pub async fn connect(
    config: Arc<ClientConfig>,
    host: &str,
    socket: Box<dyn Socket>,
) -> io::Result<Box<dyn Socket>> {
    Ok(Box::new(handshake(config, host, socket).await?))
}

/// Makes the client's side of a handshake, and returns only the server's certificate, as DER.
pub(super) async fn server_certificate(
    config: Arc<ClientConfig>,
    host: &str,
    socket: Box<dyn Socket>,
) -> io::Result<Vec<u8>> {
    let stream = handshake(config, host, socket).await?;
    let leaf = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    leaf.map(|leaf| leaf.to_vec()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

async fn handshake(
    config: Arc<ClientConfig>,
    host: &str,
    socket: Box<dyn Socket>,
) -> io::Result<client::TlsStream<ReadAhead>> {
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    // Nodes are not verified by their host, so one that is no valid DNS name is just not announced.
    let name = name.unwrap_or_else(|_| ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into()));
    let socket = ReadAhead::new(socket, BytesMut::new());
    let mut stream = TlsConnector::from(config).connect(name, socket).await?;
    stream.get_mut().1.set_buffer_limit(Some(CALLER_BUFFER_BYTES));
    Ok(stream)
}

pub(super) async fn accept(
    config: Arc<ServerConfig>,
    socket: Box<dyn Socket>,
    received: BytesMut,
) -> io::Result<server::TlsStream<ReadAhead>> {
    match TlsAcceptor::from(config).accept(ReadAhead::new(socket, received)).into_fallible().await {
        Ok(stream) => Ok(stream),
        Err((error, socket)) => {
            hang_up(socket).await;
            Err(error)
        }
    }
}

/// Closes a connection so that the other end can read the last words: closing it with unread bytes would reset it.
pub async fn hang_up(mut socket: impl AsyncRead + AsyncWrite + Unpin) {
    let drained = async {
        socket.shutdown().await?;
        tokio::io::copy(&mut (&mut socket).take(LINGER_BYTES_MAX), &mut tokio::io::sink()).await
    };
    // However that ends, the connection is over.
    let _ = time::timeout(LINGER, drained).await;
}
