//! A connection that can be broken from outside, so that the calls on it fail instead of waiting for a timeout.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use skein_node_env::net::Socket;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

pub(super) struct Resettable {
    socket: Box<dyn Socket>,
    reset: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Resettable {
    pub(super) fn new(socket: Box<dyn Socket>, reset: &CancellationToken) -> Self {
        // Each poll locks the token, so each connection has one of its own.
        Self { socket, reset: Box::pin(reset.child_token().cancelled_owned()) }
    }

    /// Polls the socket. Fails instead of waiting once the token is cancelled.
    fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut dyn Socket>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Poll::Ready(result) = poll(Pin::new(&mut *self.socket), context) {
            return Poll::Ready(result);
        }
        ready!(self.reset.as_mut().poll(context));
        self.socket.reset_on_drop();
        Poll::Ready(Err(reset_error()))
    }
}

pub(super) fn reset_error() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, "the node is silent, or the route to it has changed")
}

impl AsyncRead for Resettable {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().poll(context, |socket, context| socket.poll_read(context, buffer))
    }
}

impl AsyncWrite for Resettable {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll(context, |socket, context| socket.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll(context, |socket, context| socket.poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(context, |socket, context| socket.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(context, |socket, context| socket.poll_shutdown(context))
    }
}

impl Socket for Resettable {
    fn reset_on_drop(&self) {
        self.socket.reset_on_drop();
    }
}
