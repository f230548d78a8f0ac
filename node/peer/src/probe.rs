//! Finds out whether a process still listens at a node's address.
//!
//! An accepted connection proves nothing: a TCP relay, such as a sidecar or a load balancer, accepts for a dead node
//! too, and closes the connection once the node has refused its own. So the probe asks for an HTTP/2 greeting. It
//! does so in plain text, which costs no handshake: a node that requires TLS greets too, in order to say so.

use std::time::Duration;

use skein_node_env::net::{Network, Socket};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time,
};

/// The first bytes from an HTTP/2 client: the connection preface, and a SETTINGS frame without settings.
const CLIENT_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The length of a frame's header, and the place of the frame's type in it.
const FRAME_HEADER_BYTES: usize = 9;
const FRAME_TYPE_AT: usize = 3;

/// The type of the frame that an HTTP/2 server sends first.
const SETTINGS: u8 = 4;

/// The network divides its timeout among the addresses of a name, so it is given more than a probe waits in all.
const NETWORK_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// An HTTP/2 server greeted.
    Alive,
    /// The connection stays open, and nothing comes: the node may be slow, frozen or cut off.
    Silent,
    /// No connection was accepted, or it was closed without a greeting.
    Gone,
}

/// Returns a connection to an address, if one is accepted in time.
pub(super) async fn connect(
    network: &dyn Network,
    address: &str,
    within: Duration,
) -> Option<Box<dyn Socket>> {
    time::timeout(within, network.connect(address, within.max(NETWORK_TIMEOUT_MIN))).await.ok()?.ok()
}

/// Probes an address. The kernel accepts a connection at once; a greeting needs the process, which may be busy.
pub(super) async fn probe(
    network: &dyn Network,
    address: &str,
    accepted_within: Duration,
    greeted_within: Duration,
) -> ProbeResult {
    let Some(mut connection) = connect(network, address, accepted_within).await else {
        return ProbeResult::Gone;
    };
    let mut header = [0; FRAME_HEADER_BYTES];
    let greeted = async {
        connection.write_all(CLIENT_PREFACE).await?;
        connection.read_exact(&mut header).await
    };
    match time::timeout(greeted_within, greeted).await {
        Ok(Ok(_)) if header[FRAME_TYPE_AT] == SETTINGS => ProbeResult::Alive,
        Ok(_) => ProbeResult::Gone,
        Err(_) => ProbeResult::Silent,
    }
}

#[cfg(test)]
mod tests {
    use skein_node_env::net::{Tcp, memory::MemoryNetwork};
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{service::Routes, transport::Server};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    #[expect(clippy::disallowed_methods, reason = "plays the other end, with options of TCP")]
    async fn listener() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    }

    #[tokio::test]
    async fn a_server_is_alive_even_if_it_greets_much_later_than_it_accepts() {
        let (listener, address) = listener().await;
        let accepted_within = Duration::from_millis(200);
        let late = async {
            time::sleep(2 * accepted_within).await;
            let mut server = Server::builder();
            server.add_routes(Routes::default()).serve_with_incoming(TcpListenerStream::new(listener)).await
        };
        tokio::select! {
            probed = probe(&Tcp, &address, accepted_within, LIMIT) => assert_eq!(probed, ProbeResult::Alive),
            ended = late => panic!("the server ended: {ended:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_known_at_once_and_silence_only_after_the_timeout() {
        let network = MemoryNetwork::default();
        network.silence("silent:1");
        for (address, takes) in [("refuses:1", Duration::ZERO), ("silent:1", LIMIT)] {
            let began = time::Instant::now();
            assert_eq!(probe(&network, address, LIMIT, LIMIT).await, ProbeResult::Gone);
            assert_eq!(began.elapsed(), takes, "{address}");
        }
    }

    #[tokio::test]
    async fn a_frozen_process_is_not_gone() {
        let (_accepts_nothing, address) = listener().await;
        assert_eq!(probe(&Tcp, &address, LIMIT, Duration::from_millis(50)).await, ProbeResult::Silent);
    }

    #[tokio::test]
    async fn a_relay_that_closes_resets_or_sends_an_error_has_no_node_behind_it() {
        let (listener, address) = listener().await;
        for (last_word, resets) in [("", false), ("", true), ("HTTP/1.1 503 No Upstream\r\n\r\n", false)] {
            let relay = async {
                let (mut connection, _) = listener.accept().await.unwrap();
                connection.read_exact(&mut [0; CLIENT_PREFACE.len()]).await.unwrap();
                connection.write_all(last_word.as_bytes()).await.unwrap();
                if resets {
                    connection.set_zero_linger().unwrap();
                }
            };
            let (probed, ()) = tokio::join!(probe(&Tcp, &address, LIMIT, LIMIT), relay);
            assert_eq!(probed, ProbeResult::Gone, "{last_word:?} {resets}");
        }
    }
}
