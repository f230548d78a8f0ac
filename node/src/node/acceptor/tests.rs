//! Tests the limits and the deadlines of connections, and what closing one does.

use futures::FutureExt as _;
use skein_node_env::net::{Network, Tcp, memory::MemoryNetwork};
use skein_node_tls::{
    HANDSHAKE_RECORD, NodeTls,
    testing::{Files, IssuedCertificate},
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::node::{connection::PENDING_BYTES_MAX, connection_limit::ConnectionLimit, ports};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The size of each pool.
const POOL: usize = 2;

/// A listener whose acceptor runs by itself.
struct Port {
    network: Arc<dyn Network>,
    address: String,
    accepted: mpsc::UnboundedReceiver<Connection>,
}

/// A connection that is served, and dropped once it is closed.
struct ServedConnection {
    accepted: crate::node::connection::ConnectionContext,
    _client: Box<dyn Socket>,
}

fn grpc(slots: Slots, requires_authentication: bool) -> ListenerKind {
    ListenerKind::Grpc { slots, requires_authentication: Arc::new(move || requires_authentication) }
}

fn one_slot() -> Slots {
    Slots::new([ConnectionLimit::new(1)])
}

async fn is_closed(client: &mut Box<dyn Socket>) -> bool {
    time::timeout(Duration::from_millis(100), client.read_to_end(&mut Vec::new())).await.is_ok()
}

impl Port {
    async fn new(serves: ListenerKind, tls: Option<NodeTls>) -> Self {
        Self::on(Arc::new(MemoryNetwork::default()), serves, tls).await
    }

    async fn on(network: Arc<dyn Network>, serves: ListenerKind, tls: Option<NodeTls>) -> Self {
        let listener = network.listen(([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().to_string();
        let limits = PendingLimits { silent: POOL, handshakes: POOL, speaking: POOL };
        let port =
            ports::Port { requires_tls: tls.is_some(), tls: tls.map(Into::into), ..ports::Port::default() };
        let mut acceptor = Acceptor::new(listener, serves, limits, port, CancellationToken::new());
        let (sender, accepted) = mpsc::unbounded_channel();
        tasks::spawn(async move { while sender.send(acceptor.next().await).is_ok() {} });
        Self { network, address, accepted }
    }

    async fn send(&self, bytes: &[u8]) -> Box<dyn Socket> {
        let mut client = self.network.connect(&self.address, DEADLINE).await.unwrap();
        client.write_all(bytes).await.unwrap();
        client
    }

    async fn serve(&mut self, bytes: &[u8]) -> ServedConnection {
        let client = self.send(bytes).await;
        let mut connection = self.accepted.recv().await.unwrap();
        let accepted = connection.connect_info();
        tasks::spawn(async move { connection.read_to_end(&mut Vec::new()).await });
        ServedConnection { accepted, _client: client }
    }
}

impl ServedConnection {
    fn is_open(&self) -> bool {
        !self.accepted.info.closed.is_cancelled()
    }

    fn admits_client(&self) -> bool {
        self.accepted.admission.admit_client(&self.accepted.info)
    }

    async fn hang_up(self) {
        let closed = self.accepted.info.closed.clone();
        drop(self);
        closed.cancelled().await;
    }
}

#[tokio::test(start_paused = true)]
async fn connections_beyond_the_limit_are_closed_until_others_are() {
    let mut port = Port::new(grpc(one_slot(), false), None).await;
    let first = port.serve(PREFACE).await;
    assert!(is_closed(&mut port.send(PREFACE).await).await);
    time::sleep(2 * DEADLINE).await;
    assert!(first.is_open(), "an open cluster keeps idle clients");
    first.hang_up().await;
    assert!(port.serve(PREFACE).await.admits_client());
}

#[tokio::test(start_paused = true)]
async fn a_peer_keeps_its_connection_however_many_clients_come() {
    let mut port = Port::new(grpc(one_slot().with_peer_reserve(ConnectionLimit::new(1)), false), None).await;
    let client = port.serve(PREFACE).await;
    let (peer, second_peer) = (port.serve(PREFACE).await, port.serve(PREFACE).await);
    peer.accepted.admission.admit_peer();
    second_peer.accepted.admission.admit_peer();
    assert!(!peer.admits_client(), "the reserve serves no clients");
    let mut flood = Vec::new();
    for _ in 0..5 {
        flood.push(port.serve(PREFACE).await);
    }
    let open = || (0..flood.len()).filter(|at| flood[*at].is_open()).collect::<Vec<_>>();
    assert_eq!(open(), [3, 4], "the newest are on probation");
    assert!(!second_peer.is_open(), "the reserve is bounded");
    assert!(!flood[4].admits_client());
    client.hang_up().await;
    assert!(flood[4].admits_client(), "it gets the slot that has become free");
    time::sleep(2 * PROBATION).await;
    assert!(open() == [4] && peer.is_open());
}

#[tokio::test(start_paused = true)]
async fn connections_that_stop_early_evict_only_their_like_and_have_a_deadline() {
    let ca = IssuedCertificate::ca("ca");
    let tls = Files::new(&ca.node(1), &ca.cert).load(1).unwrap();
    let mut port = Port::new(grpc(one_slot(), true), Some(tls)).await;
    let speaking = port.serve(PREFACE).await;
    assert_eq!(speaking.accepted.encryption, Encryption::Missing);
    let mut newest = Vec::new();
    for bytes in [&[HANDSHAKE_RECORD][..], &PREFACE[..5]] {
        let mut oldest = port.send(bytes).await;
        for _ in 0..POOL {
            // Handshakes that arrive at the same instant begin newest first, and would enter their pool in that order.
            time::sleep(Duration::from_millis(1)).await;
            newest.push(port.send(bytes).await);
        }
        assert!(is_closed(&mut oldest).await);
    }
    for is_past_deadline in [false, true] {
        for client in &mut newest {
            assert_eq!(is_closed(client).await, is_past_deadline);
        }
        assert_eq!(speaking.is_open(), !is_past_deadline);
        time::sleep(DEADLINE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_connection_that_has_authenticated_takes_a_slot_and_stays() {
    let mut port = Port::new(grpc(one_slot(), true), None).await;
    let (stranger, user) = (port.serve(PREFACE).await, port.serve(PREFACE).await);
    assert!(stranger.admits_client() && user.admits_client(), "both may try to log in");
    user.accepted.info.authenticated.cancel();
    time::sleep(DEADLINE / 2).await;
    assert!(stranger.is_open() && !stranger.admits_client());
    time::sleep(DEADLINE).await;
    assert!(!stranger.is_open() && user.is_open() && user.admits_client());
}

#[tokio::test(start_paused = true)]
async fn little_is_read_before_a_login_and_a_client_that_sends_more_is_not_left_hanging() {
    let mut port = Port::new(grpc(one_slot(), true), None).await;
    for logs_in in [true, false] {
        let mut client = port.send(PREFACE).await;
        tasks::spawn(async move { client.write_all(&vec![0; 1 << 20]).await });
        let mut connection = port.accepted.recv().await.unwrap();
        let (accepted, mut read) = (connection.connect_info(), Vec::new());
        let call = accepted.admission.begin_call();
        assert!(time::timeout(DEADLINE / 4, connection.read_to_end(&mut read)).await.is_err());
        assert_eq!(read.len(), PENDING_BYTES_MAX);
        drop(call);
        if logs_in {
            accepted.info.authenticated.cancel();
        }
        let rest = time::timeout(DEADLINE / 4, connection.read_to_end(&mut read)).await.unwrap();
        assert_eq!((rest.is_ok(), read.len() > PENDING_BYTES_MAX), (logs_in, logs_in));
    }
}

#[tokio::test(start_paused = true)]
async fn idle_and_slow_http_clients_keep_no_probe_out() {
    const REQUEST: &[u8] = b"GET /livez HTTP/1.1\r\nhost: a\r\n\r\n";
    let mut port = Port::new(ListenerKind::Http(Slots::new([])), None).await;
    let mut slow = port.send(&REQUEST[..REQUEST.len() - 1]).await;
    let mut all = Vec::new();
    for _ in 0..=POOL {
        all.push(port.serve(REQUEST).await);
    }
    time::sleep(2 * DEADLINE).await;
    assert_eq!(all.iter().map(ServedConnection::is_open).collect::<Vec<_>>(), [false, true, true]);
    assert!(is_closed(&mut slow).await && port.accepted.is_empty());
}

#[tokio::test]
async fn the_token_resets_a_connection_whose_client_does_not_read() {
    let mut port = Port::on(Arc::new(Tcp), grpc(one_slot(), false), None).await;
    let mut client = port.send(PREFACE).await;
    let mut connection = port.accepted.recv().await.unwrap();
    let (closed, bytes) = (connection.connect_info().info.closed, vec![0; 64 << 10]);
    connection.write_all(&bytes).await.unwrap();
    while tokio::task::unconstrained(connection.write(&bytes)).now_or_never().is_some() {}
    let blocked = tasks::spawn(async move {
        loop {
            if let Err(error) = connection.write(&bytes).await {
                return error.kind();
            }
        }
    });
    tokio::task::yield_now().await;
    closed.cancel();
    assert_eq!(blocked.await.unwrap(), io::ErrorKind::ConnectionAborted);
    let ended = client.read_to_end(&mut Vec::new()).await;
    assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_dismissed_connection_has_counted_its_bytes_and_ends_without_a_reset_despite_unread_input() {
    let mut port = Port::on(Arc::new(Tcp), grpc(one_slot(), false), None).await;
    let mut client = port.send(PREFACE).await;
    let mut connection = port.accepted.recv().await.unwrap();
    let accepted = connection.connect_info();
    let stats = accepted.admission.stats();
    client.write_all(b"read, and unread").await.unwrap();
    connection.read_exact(&mut [0; PREFACE.len() + 4]).await.unwrap();
    connection.write_all(b"bye").await.unwrap();
    connection.flush().await.unwrap();
    assert_eq!((stats.inbound.totals(), stats.outbound.totals()), ((0, 28), (0, 3)));
    stats.dismiss("it floods");
    drop(connection);
    assert!(accepted.info.closed.is_cancelled());
    assert_eq!(client.read_to_end(&mut Vec::new()).await.unwrap(), 3);
}
