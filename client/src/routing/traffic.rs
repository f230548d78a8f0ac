//! Records when a socket last received bytes, and how many it has sent.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::Notify,
    time::Instant,
};

use super::lock;
use crate::connector::Stream;

/// The traffic of one socket.
#[derive(Debug)]
pub(super) struct Traffic {
    received_at: Mutex<Instant>,
    sent_bytes: AtomicU64,
    /// Wakes the failure detector of an idle connection.
    pub(super) activity: Notify,
}

/// A socket that records its traffic. It is below TLS, so that partial records count too.
pub(super) struct Metered {
    pub(super) tcp: Box<dyn Stream>,
    pub(super) traffic: Arc<Traffic>,
}

impl Default for Traffic {
    fn default() -> Self {
        Self {
            received_at: Mutex::new(Instant::now()),
            sent_bytes: AtomicU64::new(0),
            activity: Notify::new(),
        }
    }
}

impl Traffic {
    pub(super) fn received_at(&self) -> Instant {
        *lock(&self.received_at)
    }

    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn note_received(&self) {
        *lock(&self.received_at) = Instant::now();
        self.activity.notify_one();
    }

    pub(super) fn note_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.activity.notify_one();
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.tcp).poll_read(cx, buffer);
        if buffer.filled().len() > before {
            self.traffic.note_received();
        }
        polled
    }
}

impl AsyncWrite for Metered {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.tcp).poll_write(cx, bytes));
        Poll::Ready(written.inspect(|bytes| self.traffic.note_sent(*bytes)))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.tcp).poll_write_vectored(cx, parts));
        Poll::Ready(written.inspect(|bytes| self.traffic.note_sent(*bytes)))
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}
