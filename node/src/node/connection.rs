//! An accepted connection: it holds a slot of its listener, and a token closes it from anywhere.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::transport::server::Connected;

use super::connection_limit::{Reservation, Slot};
use crate::env::net::{ConnectionInfo, Socket};

/// A socket whose reads and writes fail once its token is cancelled, and that cancels the token when it is dropped.
pub(super) struct Connection {
    socket: Box<dyn Socket>,
    info: ConnectionInfo,
    /// One for each direction, since different tasks may wait for them.
    read_closed: Closed,
    write_closed: Closed,
    slot: Slot,
}

/// What the requests of a connection know about it.
#[derive(Clone)]
pub(super) struct Accepted {
    pub(super) info: ConnectionInfo,
    /// Set if the connection was accepted beyond the limit.
    pub(super) reservation: Option<Arc<Reservation>>,
}

struct Closed(Pin<Box<WaitForCancellationFutureOwned>>);

impl Closed {
    /// Fails if the token is cancelled. Otherwise the task is woken when it is.
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.0.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl Connection {
    pub(super) fn new(socket: Box<dyn Socket>, info: ConnectionInfo, slot: Slot) -> Self {
        let closed = || Closed(Box::pin(info.closed.clone().cancelled_owned()));
        Self { socket, read_closed: closed(), write_closed: closed(), info, slot }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.info.closed.is_cancelled() {
            // Otherwise the kernel would keep the send buffer for a client that does not read, and not tell it.
            self.socket.reset_on_drop();
        }
        self.info.closed.cancel();
    }
}

impl Connected for Connection {
    type ConnectInfo = Accepted;

    fn connect_info(&self) -> Accepted {
        Accepted { info: self.info.clone(), reservation: self.slot.reservation() }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.read_closed.check(cx)?;
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write_closed.check(cx)?;
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write_closed.check(cx)?;
        Pin::new(&mut self.socket).poll_write_vectored(cx, parts)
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
