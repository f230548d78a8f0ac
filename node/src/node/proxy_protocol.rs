//! Reads the header in which a load balancer says whom it connects for: the PROXY protocol, versions 1 and 2.
//!
//! No protocol of clients begins as a header does, so a listed address may also connect without one. Probes and peers
//! in the balancer's network do, and a running cluster can list its balancers before they send headers.

use std::{io, net::SocketAddr};

use bytes::{Buf as _, BytesMut};
use proxy_header::{ParseConfig, ProxyHeader};
use skein_node_config::Proxies;
use tokio::io::{AsyncRead, AsyncReadExt as _};

const SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"];

/// The longest header. One with the details of a client's certificate has a few hundred bytes.
const HEADER_BYTES_MAX: usize = 4 << 10;

/// Why a connection is closed before its first bytes are served.
#[derive(Debug, thiserror::Error)]
pub(super) enum HeaderError {
    #[error("it begins with a PROXY header, and its address is not among the `proxies` of this port")]
    NotListed,
    #[error("its PROXY header is malformed, or longer than {HEADER_BYTES_MAX} bytes")]
    Malformed,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Returns the client's address, and the bytes that have been read after the header, if there is one.
pub(super) async fn read_client_address(
    socket: &mut (impl AsyncRead + Unpin),
    remote_addr: SocketAddr,
    proxies: &Proxies,
) -> Result<(SocketAddr, BytesMut), HeaderError> {
    let mut received = BytesMut::new();
    loop {
        if socket.read_buf(&mut received).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        if !SIGNATURES.iter().any(|signature| received.starts_with(signature)) {
            match SIGNATURES.iter().any(|signature| signature.starts_with(&received)) {
                true => continue,
                false => return Ok((remote_addr, received)),
            }
        }
        if !proxies.contains(remote_addr.ip()) {
            return Err(HeaderError::NotListed);
        }
        let head = &received[..received.len().min(HEADER_BYTES_MAX)];
        let (client, length) =
            match ProxyHeader::parse(head, ParseConfig { include_tlvs: false, ..ParseConfig::default() }) {
                // The balancer's own health checks name no client.
                Ok((header, length)) => {
                    (header.proxied_address().map_or(remote_addr, |proxied| proxied.source), length)
                }
                Err(proxy_header::Error::BufferTooShort) if head.len() < HEADER_BYTES_MAX => continue,
                Err(_) => return Err(HeaderError::Malformed),
            };
        received.advance(length);
        return Ok((client, received));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use proptest::prelude::*;
    use tokio::io::AsyncReadExt;

    use super::*;

    const BALANCER: &str = "10.0.0.1:1";
    const V1: &[u8] = b"PROXY TCP4 192.0.2.7 10.0.0.2 50000 5672\r\n";
    /// With a field of type 4, which has no meaning.
    const V2: &[u8] =
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x10\xc0\0\x02\x07\x0a\0\0\x02\xc3\x50\x16\x28\x04\0\x01\0";

    /// Returns the client's address and all that follows the header. The bytes arrive in two parts.
    fn read(bytes: &[u8], split_at: usize, from: &str) -> Result<(String, Vec<u8>), String> {
        let (first, second) = bytes.split_at(split_at.min(bytes.len()));
        let (mut socket, proxies) = (AsyncReadExt::chain(first, second), "10.0.0.0/24".parse().unwrap());
        let read = read_client_address(&mut socket, from.parse().unwrap(), &proxies).now_or_never().unwrap();
        let (client, received) = read.map_err(|error| error.to_string())?;
        let mut rest = received.to_vec();
        socket.read_to_end(&mut rest).now_or_never().unwrap().unwrap();
        Ok((client.to_string(), rest))
    }

    #[test]
    fn only_a_listed_address_is_believed_and_nothing_after_the_header_is_lost() {
        let cases: [(&[u8], &str); 6] = [
            (V1, "192.0.2.7:50000"),
            (V2, "192.0.2.7:50000"),
            (b"PROXY TCP6 2001:db8::7 ::1 50000 5672\r\n", "[2001:db8::7]:50000"),
            (b"PROXY UNKNOWN\r\n", BALANCER),
            (b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0", BALANCER),
            (b"", BALANCER),
        ];
        for (header, client) in cases {
            for rest in [&b"PRI * HTTP/2.0"[..], b"PROPFIND /", b"\x16\x03\x01"] {
                let bytes = [header, rest].concat();
                for split_at in 0..bytes.len() {
                    assert_eq!(read(&bytes, split_at, BALANCER), Ok((client.to_owned(), rest.to_vec())));
                    let of_stranger = read(&bytes, split_at, "10.0.1.1:1");
                    assert_eq!(of_stranger.is_err_and(|why| why.contains("not among")), !header.is_empty());
                }
            }
        }
    }

    #[test]
    fn a_malformed_or_endless_header_is_refused() {
        let long = [&V2[..14], b"\xff\xff", &vec![0; 1 << 16]].concat();
        let endless = [b"PROXY TCP4 ", &[b'1'; 200][..]].concat();
        for header in [&b"PROXY TCP4 192.0.2.777 10.0.0.2 1 1\r\n"[..], &long, &endless] {
            assert!(read(header, 0, BALANCER).unwrap_err().contains("malformed"));
        }
    }

    proptest! {
        #[test]
        fn a_damaged_header_is_read_alike_however_its_bytes_arrive(
            header in prop::sample::select(vec![V1, V2]),
            changes in prop::collection::vec((0..64_usize, any::<u8>()), 0..4),
            length in 0..100_usize,
            split_at in 0..64_usize,
        ) {
            let mut bytes = [header, &[b' '; 64]].concat();
            for (at, byte) in changes {
                bytes[at] = byte;
            }
            bytes.truncate(length);
            let whole = read(&bytes, 0, BALANCER);
            prop_assert!(whole.iter().all(|(_, rest)| bytes.ends_with(rest)));
            prop_assert_eq!(read(&bytes, split_at, BALANCER).ok(), whole.ok());
        }
    }
}
