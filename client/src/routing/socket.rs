//! The socket of a connection, with or without TLS, and its state.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::traffic::{Metered, Traffic};
use crate::{
    cause::Cause,
    connector::Stream,
    tls::{self, Tls},
};

/// A socket that records when it is closed, and why TLS failed.
pub(super) struct Socket {
    stream: Pin<Box<dyn Stream>>,
    state: Arc<SocketState>,
}

/// The observable state of a socket that a channel owns.
#[derive(Debug, Default)]
pub(super) struct SocketState {
    address: String,
    is_closed: AtomicBool,
    pub(super) traffic: Arc<Traffic>,
    /// TLS 1.3 refuses a client certificate after the handshake, and HTTP/2 does not pass that error on.
    tls_failure: OnceLock<Cause>,
}

impl SocketState {
    pub(super) fn new(address: &str) -> Arc<Self> {
        Arc::new(Self { address: address.to_owned(), ..Self::default() })
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.traffic.activity.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    pub(super) fn tls_failure(&self) -> Option<Cause> {
        self.tls_failure.get().cloned()
    }
}

impl Socket {
    /// Performs the TLS handshake, if there is to be one.
    pub(super) async fn new(
        tcp: Box<dyn Stream>,
        tls: Option<Tls>,
        state: Arc<SocketState>,
    ) -> Result<Self, Cause> {
        let tcp = Metered { tcp, traffic: Arc::clone(&state.traffic) };
        let stream: Pin<Box<dyn Stream>> = match tls {
            Some(tls) => Box::pin(tls.handshake(&state.address, tcp).await?),
            None => Box::pin(tcp),
        };
        Ok(Self { stream, state })
    }

    /// If a write fails, reads any TLS alert that the peer sent before it closed the connection.
    fn written<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if matches!(polled, Poll::Ready(Err(_))) && !self.state.is_closed() {
            self.state.close();
            // Reading into an empty buffer consumes none of the reader's data.
            let _ = Pin::new(self).poll_read(cx, &mut ReadBuf::new(&mut []));
        }
        polled
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.state.close();
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = self.stream.as_mut().poll_read(cx, buffer);
        if let Poll::Ready(Err(error)) = &polled
            && let Some(cause) = tls::failure_in(&self.state.address, error)
        {
            self.state.tls_failure.get_or_init(|| cause);
        }
        polled
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = self.stream.as_mut().poll_write(cx, bytes);
        self.written(cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = self.stream.as_mut().poll_write_vectored(cx, parts);
        self.written(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream.as_mut().poll_flush(cx);
        self.written(cx, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_shutdown(cx)
    }
}
