//! A buffer between a socket and TLS, which has memory only while much data arrives.
//!
//! rustls asks for 4 KiB at a time, which would be 256 system calls for a batch of 1 MiB.

use std::{
    io,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, BytesMut};
use skein_node_env::net::Socket;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// Four records of the largest size.
const BUFFER_BYTES: usize = 64 << 10;

pub(super) struct ReadAhead {
    socket: Box<dyn Socket>,
    buffer: BytesMut,
    /// Whether a read has filled the reader's buffer, and the socket has not run dry since.
    is_busy: bool,
}

impl ReadAhead {
    /// `received` has been read from the socket already, and is read again first.
    pub(super) fn new(socket: Box<dyn Socket>, received: BytesMut) -> Self {
        Self { socket, buffer: received, is_busy: false }
    }
}

impl Socket for ReadAhead {
    fn reset_on_drop(&self) {
        self.socket.reset_on_drop();
    }
}

impl AsyncRead for ReadAhead {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { socket, buffer, is_busy } = self.get_mut();
        if buffer.is_empty() {
            if !*is_busy {
                ready!(Pin::new(socket).poll_read(cx, into))?;
                *is_busy = into.remaining() == 0;
                return Poll::Ready(Ok(()));
            }
            buffer.reserve(BUFFER_BYTES);
            let read = pin!(socket.read_buf(buffer)).poll(cx);
            if read?.is_pending() {
                (*buffer, *is_busy) = (BytesMut::new(), false);
                return Poll::Pending;
            }
        }
        let count = buffer.len().min(into.remaining());
        into.put_slice(&buffer[..count]);
        buffer.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ReadAhead {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn bytes_come_in_order_and_an_idle_socket_has_no_buffer() {
        let (mut near, far) = tokio::io::duplex(1 << 20);
        let sent: Vec<u8> = (0..200_000_u32).map(|at| (at % 251) as u8).collect();
        near.write_all(&sent[5..]).await.unwrap();
        let mut socket = ReadAhead::new(Box::new(far), BytesMut::from(&sent[..5]));
        let (mut received, mut piece) = (Vec::new(), [0; 4_096]);
        while received.len() < sent.len() {
            let count = socket.read(&mut piece).await.unwrap();
            received.extend_from_slice(&piece[..count]);
        }
        assert!(received == sent && socket.buffer.capacity() > 0);
        assert!(socket.read(&mut piece).now_or_never().is_none());
        assert_eq!(socket.buffer.capacity(), 0);
        drop(near);
        assert_eq!(socket.read(&mut piece).await.unwrap(), 0);
    }
}
