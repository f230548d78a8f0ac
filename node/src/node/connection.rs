//! An accepted connection: it holds a part of its listener, and a token closes it from anywhere.

use std::{
    io, mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use skein_node_config::{ListenerPolicy, LoginMethod};
use skein_node_env::{
    net::{ConnectionInfo, Socket},
    tasks,
};
use skein_node_grpc::Listing;
use skein_node_tls::Caller;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf},
    time,
};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

use super::{
    connection_limit::ConnectionClaim,
    opening::{Encryption, OpenedSocket},
};

/// The most that is read from a pending connection: twice the largest headers, with which a call authenticates.
pub(super) const PENDING_BYTES_MAX: usize = 64 << 10;

/// How long a client has to close its end after the node has sent it away.
const LINGER_MAX: Duration = Duration::from_secs(10);

/// A socket whose reads and writes fail once its token is cancelled, and that cancels the token when it is dropped.
pub(super) struct Connection {
    socket: Box<dyn Socket>,
    /// The bytes read from the socket before the server got it.
    received: Bytes,
    accepted: ConnectionContext,
    /// One for each direction, since different tasks may wait for them.
    read_closed: CloseSignal,
    write_closed: CloseSignal,
    /// `None` once the connection is no longer pending.
    budget: Option<ReadBudget>,
}

/// The connection details available to each of its requests.
#[derive(Clone)]
pub(super) struct ConnectionContext {
    pub(super) info: ConnectionInfo,
    pub(super) listener: Arc<ListenerPolicy>,
    pub(super) encryption: Encryption,
    pub(super) admission: Arc<ConnectionClaim>,
    /// Used only on gRPC and HTTP ports.
    pub(super) listing: Listing,
}

struct ReadBudget {
    bytes_left: usize,
    lifted: Pin<Box<WaitForCancellationFutureOwned>>,
}

struct CloseSignal(Pin<Box<WaitForCancellationFutureOwned>>);

impl CloseSignal {
    /// Fails if the token is cancelled. Otherwise the task is woken when it is.
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.0.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl Connection {
    pub(super) fn new(
        opened: OpenedSocket,
        listener: &Arc<ListenerPolicy>,
        closed: CancellationToken,
        admission: ConnectionClaim,
    ) -> Self {
        let OpenedSocket { socket, remote_addr, received, encryption } = opened;
        let client_certificate = match &encryption {
            Encryption::Tls(Caller::User(name)) if listener.logins.allows(LoginMethod::Certificate) => {
                Some(Arc::clone(name))
            }
            _ => None,
        };
        let [read_closed, write_closed] =
            [(); 2].map(|()| CloseSignal(Box::pin(closed.clone().cancelled_owned())));
        let lifted = Box::pin(admission.admitted().clone().cancelled_owned());
        let budget =
            Some(ReadBudget { bytes_left: PENDING_BYTES_MAX.saturating_sub(received.len()), lifted });
        let authenticated = CancellationToken::new();
        let info = ConnectionInfo { remote_addr, closed, client_certificate, authenticated };
        admission.stats().inbound.add_bytes(received.len());
        let listing = Listing::new(matches!(encryption, Encryption::Tls(_)), Arc::clone(admission.stats()));
        let (listener, admission) = (Arc::clone(listener), Arc::new(admission));
        let accepted = ConnectionContext { info, listener, encryption, admission, listing };
        Self { socket, received, accepted, read_closed, write_closed, budget }
    }

    fn count_written(&self, bytes: usize) -> usize {
        self.accepted.admission.stats().outbound.add_bytes(bytes);
        bytes
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let ConnectionContext { info, admission, .. } = &self.accepted;
        if admission.stats().is_dismissed() {
            info.closed.cancel();
            let socket = mem::replace(&mut self.socket, Box::new(tokio::io::duplex(1).0));
            tasks::spawn(close_gracefully(socket, Arc::clone(admission)));
            return;
        }
        if info.closed.is_cancelled() {
            // Otherwise the kernel would keep the send buffer for a client that does not read, and not tell it.
            self.socket.reset_on_drop();
        }
        admission.release();
        info.closed.cancel();
    }
}

/// Closes with a FIN, which TCP retransmits. A reset is sent only once: if a lossy network drops it, a client that
/// waits for a response never notices. Unread input would cause a reset too, so it is discarded.
async fn close_gracefully(mut socket: Box<dyn Socket>, admission: Arc<ConnectionClaim>) {
    let closed = async {
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    if time::timeout(LINGER_MAX, closed).await.is_err() {
        socket.reset_on_drop();
    }
    admission.release();
}

impl Socket for Connection {
    fn reset_on_drop(&self) {
        self.socket.reset_on_drop();
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectionContext;

    fn connect_info(&self) -> ConnectionContext {
        self.accepted.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { socket, received, accepted, read_closed, budget, .. } = self.get_mut();
        read_closed.check(cx)?;
        if !received.is_empty() {
            buffer.put_slice(&received.split_to(received.len().min(buffer.remaining())));
            return Poll::Ready(Ok(()));
        }
        budget.take_if(|budget| budget.lifted.as_mut().poll(cx).is_ready());
        let inbound = &accepted.admission.stats().inbound;
        let Some(ReadBudget { bytes_left, .. }) = budget else {
            let before = buffer.filled().len();
            return Pin::new(socket)
                .poll_read(cx, buffer)
                .map_ok(|()| inbound.add_bytes(buffer.filled().len() - before));
        };
        if *bytes_left == 0 {
            accepted.admission.stall();
            return Poll::Pending;
        }
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(buffer.remaining().min(*bytes_left)));
        ready!(Pin::new(socket).poll_read(cx, &mut part))?;
        let count = part.filled().len();
        buffer.advance(count);
        *bytes_left -= count;
        inbound.add_bytes(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write_closed.check(cx)?;
        Pin::new(&mut self.socket).poll_write(cx, bytes).map_ok(|count| self.count_written(count))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write_closed.check(cx)?;
        Pin::new(&mut self.socket).poll_write_vectored(cx, parts).map_ok(|count| self.count_written(count))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // HTTP/2 flushes at every turn, and TCP never waits here: the token is left alone unless there is a wait.
        let flushed = Pin::new(&mut self.socket).poll_flush(cx);
        if flushed.is_pending() {
            self.write_closed.check(cx)?;
        }
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write_closed.check(cx)?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
