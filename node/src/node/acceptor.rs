//! Accepts the connections of one listener, within its limit.

use std::{io, net::SocketAddr, time::Duration};

use futures::{Stream, stream};
use tokio::time::{self, Instant};
use tokio_util::sync::CancellationToken;

use super::{
    connection::Connection,
    connection_limit::{Slot, Slots},
};
use crate::env::net::{ConnectionInfo, Listener};

/// The pause after a connection could not be accepted, for example because the whole system has no file left.
const ACCEPT_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// How often to log that a listener is full.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// Accepts connections for which there is a slot, and closes others at once: their clients try another node.
pub(super) struct Acceptor {
    listener: Box<dyn Listener>,
    slots: Slots,
    /// The parent of the connections' tokens.
    close_all: CancellationToken,
    warned_at: Option<Instant>,
}

impl Acceptor {
    pub(super) fn new(listener: Box<dyn Listener>, slots: Slots, close_all: CancellationToken) -> Self {
        Self { listener, slots, close_all, warned_at: None }
    }

    async fn next(&mut self) -> (Connection, SocketAddr) {
        loop {
            let (socket, remote_addr) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "a connection cannot be accepted");
                    time::sleep(ACCEPT_AGAIN_AFTER).await;
                    continue;
                }
            };
            let closed = self.close_all.child_token();
            let slot = self.slots.take(&closed).await;
            if !matches!(slot, Some(Slot::Regular { .. })) {
                self.warn_full();
            }
            if let Some(slot) = slot {
                let authenticated = CancellationToken::new();
                let info = ConnectionInfo { remote_addr, closed, client_certificate: None, authenticated };
                return (Connection::new(socket, info, slot), remote_addr);
            }
        }
    }

    fn warn_full(&mut self) {
        if self.warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            self.warned_at = Some(Instant::now());
            tracing::warn!(
                listener = %self.listener.local_addr(),
                "too many connections: new clients are refused; see that clients close theirs, or raise \
                 limits.connections_max and the limit of open files (ulimit -Hn)"
            );
        }
    }

    /// Returns the connections for gRPC.
    pub(super) fn into_stream(self) -> impl Stream<Item = io::Result<Connection>> {
        stream::unfold(self, async |mut acceptor| {
            let (connection, _) = acceptor.next().await;
            Some((Ok(connection), acceptor))
        })
    }
}

impl axum::serve::Listener for Acceptor {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        self.next().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.listener.local_addr())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tonic::transport::server::Connected as _;

    use super::*;
    use crate::{
        env::net::{Network as _, Socket, Tcp},
        node::connection_limit::ConnectionLimit,
        tasks,
    };

    async fn acceptor_of_one() -> (Acceptor, impl AsyncFn() -> Box<dyn Socket>) {
        let listener = Tcp.listen(([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().to_string();
        let acceptor =
            Acceptor::new(listener, Slots::new([ConnectionLimit::new(1)]), CancellationToken::new());
        (acceptor, async move || Tcp.connect(&address, Duration::from_secs(10)).await.unwrap())
    }

    #[tokio::test]
    async fn connections_beyond_the_limit_are_closed_until_others_are() {
        let (mut acceptor, connect) = acceptor_of_one().await;
        let _first = connect().await;
        let (taken, _) = acceptor.next().await;
        let mut refused = connect().await;
        let is_refused = async { refused.read(&mut [0]).await.map_or(true, |count| count == 0) };
        tokio::select! {
            is_refused = is_refused => assert!(is_refused),
            _ = acceptor.next() => panic!("there is no slot"),
        }
        let closed = taken.connect_info().info.closed;
        assert!(!closed.is_cancelled());
        drop(taken);
        assert!(closed.is_cancelled());
        let _third = connect().await;
        acceptor.next().await;
    }

    #[tokio::test]
    async fn the_token_resets_a_connection_whose_client_does_not_read() {
        let (mut acceptor, connect) = acceptor_of_one().await;
        let mut client = connect().await;
        let (mut connection, _) = acceptor.next().await;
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
}
