//! The socket of a connection, with the bytes that were read and not decoded, or taken and not written.

use std::{
    future::poll_fn,
    io,
    mem::MaybeUninit,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, Bytes, BytesMut};
use futures::FutureExt as _;
use skein_amqp::{BadFrame, Exception, Frame};
use skein_node_env::net::Socket;
use tokio::{
    io::{AsyncRead as _, AsyncWrite as _, ReadBuf},
    task::unconstrained,
};

use super::output::Output;

/// The most of one read. It goes to the stack first, so that a connection holds only as much memory as has arrived.
const READ_BYTES_MAX: usize = 64 << 10;

pub(super) struct Wire {
    socket: Box<dyn Socket>,
    received: BytesMut,
    /// Whether the client has lost track of its frames, so that nothing more can be decoded.
    is_garbled: bool,
    pub(super) output: Output,
    writing: Bytes,
    /// TLS may hold back bytes that it has taken.
    needs_flush: bool,
}

impl Wire {
    pub(super) fn new(socket: Box<dyn Socket>) -> Self {
        let (received, output, writing) = (BytesMut::new(), Output::default(), Bytes::new());
        Self { socket, received, is_garbled: false, output, writing, needs_flush: false }
    }

    /// Reads once. False if the input has ended, in whatever way.
    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if self.received.is_empty() {
            self.received = BytesMut::new();
        }
        let mut scratch = [MaybeUninit::uninit(); READ_BYTES_MAX];
        let mut buffer = ReadBuf::uninit(&mut scratch);
        let read = ready!(Pin::new(&mut self.socket).poll_read(cx, &mut buffer));
        if !self.is_garbled {
            self.received.extend_from_slice(buffer.filled());
        }
        Poll::Ready(read.is_ok() && !buffer.filled().is_empty())
    }

    /// Takes the protocol header, once that many bytes have arrived.
    pub(super) fn take_header(&mut self) -> Option<[u8; 8]> {
        let header = *self.received.first_chunk()?;
        self.received.advance(header.len());
        Some(header)
    }

    /// Takes the next frame that has arrived whole.
    pub(super) fn next_frame(&mut self, frame_max: u32) -> Result<Option<Frame>, BadFrame> {
        skein_amqp::decode(&mut self.received, frame_max).inspect_err(|bad| {
            if !bad.was_skipped {
                self.discard_input();
            }
        })
    }

    /// Like [`Self::next_frame`], for AMQP 1.0.
    pub(super) fn next_v1_frame(
        &mut self,
        frame_max: u32,
    ) -> Result<Option<skein_amqp1::frame::Frame>, Exception> {
        skein_amqp1::frame::decode(&mut self.received, frame_max).inspect_err(|_| self.discard_input())
    }

    /// Discards buffered and future input.
    pub(super) fn discard_input(&mut self) {
        (self.received, self.is_garbled) = (BytesMut::new(), true);
    }

    pub(super) const fn is_garbled(&self) -> bool {
        self.is_garbled
    }

    /// Writes as much of the output as the socket takes, and returns how much that was. The task is woken when there is
    /// more to do.
    pub(super) fn write(&mut self, cx: &mut Context<'_>) -> io::Result<usize> {
        // Channels that use up the task's budget in every turn would otherwise keep confirms and heartbeats back.
        let write = unconstrained(poll_fn(|_| Poll::Ready(self.write_gathered(cx))));
        write.now_or_never().expect("it is ready at once")
    }

    fn write_gathered(&mut self, cx: &mut Context<'_>) -> io::Result<usize> {
        let mut written = 0;
        loop {
            if self.writing.is_empty() {
                self.writing = Bytes::new();
                let Poll::Ready(gathered) = self.output.poll_take(cx) else { break };
                self.writing = gathered;
            }
            match Pin::new(&mut self.socket).poll_write(cx, &self.writing)? {
                Poll::Pending => break,
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(count) => {
                    self.writing.advance(count);
                    (written, self.needs_flush) = (written + count, true);
                }
            }
        }
        if written > 0 {
            self.output.advance(written);
        }
        if self.needs_flush {
            self.needs_flush = Pin::new(&mut self.socket).poll_flush(cx)?.is_pending();
        }
        Ok(written)
    }

    pub(super) fn is_flushed(&self) -> bool {
        !self.needs_flush && self.output.unwritten_bytes() == 0
    }

    /// Ends the output, without waiting for the client. The write backlog is lost.
    pub(super) fn shut_down(&mut self, cx: &mut Context<'_>) {
        if !self.is_flushed() {
            // Otherwise the kernel would keep the send buffer for a client that does not read.
            self.socket.reset_on_drop();
        }
        self.output.abandon();
        (self.writing, self.needs_flush) = (Bytes::new(), false);
        // However that ends, the connection is over.
        let _ = Pin::new(&mut self.socket).poll_shutdown(cx);
    }
}
