//! Makes one write of the HTTP/2 frames that a turn of the runtime produces for a connection.
//!
//! h2 writes and flushes whenever a stream has woken it, and after every data frame of 256 bytes or more. For small
//! frames the system call, and the wake-up of the receiver, cost more than all else.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use super::signal::Signal;

/// The most bytes that are held back. Beyond that, copying costs more than the write that it saves.
const BUFFERED_BYTES_MAX: usize = 64 << 10;

/// A socket that holds small writes back until the tasks that are ready have run.
///
/// Only for HTTP/2, which flushes whenever its task is woken: a flush may succeed while bytes are held, and the task is
/// then woken for the flush that writes them.
pub struct Coalescing<S> {
    socket: S,
    /// Has no memory while it is empty.
    buffered: BytesMut,
    /// How many bytes were held last. The next turn begins with room for as many.
    last_buffered_bytes: usize,
    /// Raised when the turn is over in which the first held bytes came.
    turn: Arc<Signal>,
    wake_after_turn: fn(&Waker),
    /// Nothing is held before the first flush: after its greeting, a server waits without flushing again.
    has_flushed: bool,
}

impl<S: AsyncWrite + Unpin> Coalescing<S> {
    /// Wraps a socket. `wake_after_turn` must wake its waker once the tasks that are ready have run.
    pub fn new(socket: S, wake_after_turn: fn(&Waker)) -> Self {
        let (buffered, turn) = (BytesMut::new(), Arc::default());
        Self { socket, buffered, last_buffered_bytes: 0, turn, wake_after_turn, has_flushed: false }
    }

    fn poll_write_buffered(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffered.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.buffered))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count if count == self.buffered.len() => self.buffered = BytesMut::new(),
                count => self.buffered.advance(count),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Coalescing<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes = parts.iter().map(|part| part.len()).sum();
        if !self.has_flushed || self.buffered.len() + bytes > BUFFERED_BYTES_MAX {
            ready!(self.poll_write_buffered(cx))?;
            return Pin::new(&mut self.socket).poll_write_vectored(cx, parts);
        }
        if self.buffered.is_empty() {
            self.turn.lower();
            self.turn.register(cx.waker());
            (self.wake_after_turn)(&Arc::clone(&self.turn).into());
            self.buffered = BytesMut::with_capacity(self.last_buffered_bytes.max(bytes).next_power_of_two());
        }
        parts.iter().for_each(|part| self.buffered.extend_from_slice(part));
        self.last_buffered_bytes = self.buffered.len();
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.has_flushed = true;
        if !self.buffered.is_empty() {
            if !self.turn.is_raised(cx.waker()) {
                // While a flush is pending, h2 would hand over no further frames.
                return Poll::Ready(Ok(()));
            }
            ready!(self.poll_write_buffered(cx))?;
        }
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_buffered(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Coalescing<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl<S: Connected> Connected for Coalescing<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> S::ConnectInfo {
        self.socket.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    fn wake_after_turn(waker: &Waker) {
        let waker = waker.clone();
        tokio::spawn(async move { waker.wake() });
    }

    fn after_greeting<S: AsyncWrite + Unpin>(socket: S) -> Coalescing<S> {
        Coalescing { has_flushed: true, ..Coalescing::new(socket, wake_after_turn) }
    }

    #[tokio::test]
    async fn the_greeting_is_not_buffered() {
        let mut socket = Coalescing::new(Vec::<u8>::new(), wake_after_turn);
        for part in [b"ab", b"cd"] {
            socket.write_all(part).await.unwrap();
            socket.flush().await.unwrap();
            assert_eq!(socket.socket, b"ab");
        }
    }

    #[tokio::test]
    async fn small_writes_leave_together_once_the_turn_is_over() {
        let mut socket = after_greeting(Vec::<u8>::new());
        for part in [b"ab", b"cd"] {
            socket.write_all(part).await.unwrap();
            socket.flush().await.unwrap();
        }
        assert!(socket.socket.is_empty());
        // Only the socket wakes this task.
        std::future::poll_fn(|cx| {
            assert!(Pin::new(&mut socket).poll_flush(cx).is_ready());
            if socket.socket.is_empty() { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        assert_eq!((socket.socket.as_slice(), socket.buffered.capacity()), (&b"abcd"[..], 0));
    }

    #[tokio::test]
    async fn neither_a_large_write_nor_the_end_overtakes_buffered_bytes() {
        let ((near, mut far), large) = (duplex(7), vec![b'x'; BUFFERED_BYTES_MAX]);
        let (mut socket, mut received) = (after_greeting(near), Vec::new());
        let parts = [&b"the first part"[..], &large[..], &b"the last part"[..]];
        let writing = async {
            for part in parts {
                socket.write_all(part).await.unwrap();
            }
            socket.shutdown().await.unwrap();
        };
        let ((), read) = tokio::join!(writing, far.read_to_end(&mut received));
        read.unwrap();
        assert_eq!(received, parts.concat());
    }

    #[tokio::test]
    async fn a_reader_that_stalls_stops_the_writer() {
        let (near, _far) = duplex(1);
        let mut socket = after_greeting(near);
        let taken = (0..1_000).take_while(|_| socket.write(&[0; 1_024]).now_or_never().is_some()).count();
        assert_eq!(taken, BUFFERED_BYTES_MAX / 1_024);
    }
}
