//! The frames that wait to be written to one connection.

use std::{
    collections::VecDeque,
    mem,
    ops::Range,
    sync::{Arc, MutexGuard},
    task::{Context, Poll, Waker},
};

use bytes::{Bytes, BytesMut};
use skein_node_env::lock::Mutex;
use tokio::sync::Notify;

/// The write backlog at which backpressure begins. Enough to keep a socket busy between two turns of the channels.
const UNWRITTEN_BYTES_MAX: u64 = 256 << 10;

/// Where channels put their frames. Clones share it.
///
/// Appending never waits or fails. Backpressure bounds the buffer: deliveries wait for capacity, and no request is read
/// while the write backlog is far over its limit.
#[derive(Clone, Default)]
pub(super) struct Output(Arc<Shared>);

/// A byte offset in a connection's output.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position(u64);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    progress: Notify,
}

#[derive(Default)]
struct State {
    gathered: BytesMut,
    appended_bytes: u64,
    written_bytes: u64,
    /// Where the last append began.
    last_start: u64,
    /// The charges of unwritten frames, and the bytes of those frames together.
    charges: VecDeque<(Range<u64>, Box<dyn Send>)>,
    charged_bytes: u64,
    writer: Option<Waker>,
    is_sealed: bool,
}

impl Output {
    /// Appends the whole frames that `encode` adds to the buffer, and returns where they end. Once the connection
    /// closes they are left out, and their position is never reached. `encode` must not use this output.
    pub(super) fn append(&self, encode: impl FnOnce(&mut BytesMut)) -> Position {
        let mut state = self.state();
        if state.is_sealed {
            drop(state);
            encode(&mut BytesMut::new());
            return Position(u64::MAX);
        }
        state.append(encode)
    }

    /// Keeps the charge for the frames that were appended last, until they are written or never will be.
    pub(super) fn hold(&self, charge: impl Send + 'static) {
        let mut state = self.state();
        let frames = state.last_start..state.appended_bytes;
        if !state.is_sealed && frames.end > state.written_bytes {
            (state.last_start, state.charged_bytes) =
                (frames.end, state.charged_bytes + frames.end - frames.start);
            state.charges.push_back((frames, Box::new(charge)));
        }
    }

    /// Returns whether the client reads fast enough to be sent more deliveries.
    pub(super) fn has_capacity(&self) -> bool {
        let state = self.state();
        !state.is_sealed && !state.is_full()
    }

    /// Waits until there is capacity, which is never once the connection closes. Cancel-safe.
    pub(super) async fn wait_for_capacity(&self) {
        self.until(|| self.has_capacity()).await;
    }

    /// Returns whether the socket has taken everything before a position.
    pub(super) fn is_written(&self, position: Position) -> bool {
        self.state().written_bytes >= position.0
    }

    /// Waits until the socket has taken everything before a position, which may be never. Cancel-safe.
    pub(super) async fn written(&self, position: Position) {
        self.until(|| self.is_written(position)).await;
    }

    /// Leaves out all that channels append from now on.
    pub(super) fn seal(&self) {
        self.state().is_sealed = true;
    }

    pub(super) fn is_sealed(&self) -> bool {
        self.state().is_sealed
    }

    /// Appends frames of the connection itself, also after [`seal`](Self::seal).
    pub(super) fn append_own(&self, encode: impl FnOnce(&mut BytesMut)) {
        self.state().append(encode);
    }

    pub(super) fn unwritten_bytes(&self) -> u64 {
        let state = self.state();
        state.appended_bytes - state.written_bytes
    }

    /// Returns the unwritten bytes over capacity that no budget accounts for. Deliveries are not among them: a client
    /// that reads them steadily always has more of them waiting, and must still be heard.
    pub(super) fn overrun_bytes(&self) -> usize {
        let state = self.state();
        let unwritten_bytes = state.appended_bytes - state.written_bytes;
        unwritten_bytes.saturating_sub(state.charged_bytes + UNWRITTEN_BYTES_MAX) as usize
    }

    /// Takes all that has gathered. The buffer goes with it, so an idle connection has none.
    pub(super) fn poll_take(&self, cx: &Context<'_>) -> Poll<Bytes> {
        let mut state = self.state();
        if state.gathered.is_empty() {
            state.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(mem::take(&mut state.gathered).freeze())
    }

    /// Notes that the socket has taken some bytes.
    pub(super) fn advance(&self, count: usize) {
        let mut state = self.state();
        state.written_bytes += count as u64;
        let written_bytes = state.written_bytes;
        let done = state.charges.partition_point(|(frames, _)| frames.end <= written_bytes);
        let released: Vec<_> = state.charges.drain(..done).collect();
        state.charged_bytes -= released.iter().map(|(frames, _)| frames.end - frames.start).sum::<u64>();
        drop(state);
        drop(released);
        self.0.progress.notify_waiters();
    }

    /// Frees the write backlog, because the socket has failed.
    pub(super) fn abandon(&self) {
        let mut state = self.state();
        (state.appended_bytes, state.charged_bytes) = (state.written_bytes, 0);
        state.is_sealed = true;
        let released = (mem::take(&mut state.gathered), mem::take(&mut state.charges));
        drop(state);
        drop(released);
    }

    async fn until(&self, is_reached: impl Fn() -> bool) {
        loop {
            let progress = self.0.progress.notified();
            if is_reached() {
                return;
            }
            progress.await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }
}

impl State {
    const fn is_full(&self) -> bool {
        self.appended_bytes - self.written_bytes >= UNWRITTEN_BYTES_MAX
    }

    fn append(&mut self, encode: impl FnOnce(&mut BytesMut)) -> Position {
        let before = self.gathered.len();
        encode(&mut self.gathered);
        self.last_start = self.appended_bytes;
        self.appended_bytes += (self.gathered.len() - before) as u64;
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
        Position(self.appended_bytes)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn only_bytes_without_a_charge_are_an_overrun() {
        const CAPACITY: usize = UNWRITTEN_BYTES_MAX as usize;
        let output = Output::default();
        let append = |count: usize| output.append(|buffer| buffer.resize(buffer.len() + count, 1));
        for _ in 0..3 {
            append(2 * CAPACITY);
            output.hold(());
        }
        assert_eq!(output.overrun_bytes(), 0);
        append(CAPACITY + 7);
        assert_eq!(output.overrun_bytes(), 7);
        output.advance(6 * CAPACITY + 2);
        assert_eq!(output.overrun_bytes(), 5);
    }

    #[test]
    fn writes_free_capacity_and_charges_and_a_sealed_output_takes_nothing() {
        let (output, charge) = (Output::default(), Arc::new(()));
        let first = output.append(|buffer| buffer.resize(UNWRITTEN_BYTES_MAX as usize, 1));
        output.hold(Arc::clone(&charge));
        let mut capacity = Box::pin(output.wait_for_capacity());
        assert!((&mut capacity).now_or_never().is_none());
        output.advance(1);
        assert!(capacity.now_or_never().is_some());
        assert_eq!((output.is_written(first), Arc::strong_count(&charge)), (false, 2));
        output.advance(UNWRITTEN_BYTES_MAX as usize - 1);
        assert_eq!((output.is_written(first), Arc::strong_count(&charge)), (true, 1));

        output.seal();
        let late = output.append(|buffer| buffer.extend_from_slice(b"late"));
        assert_eq!(
            (output.is_written(late), output.unwritten_bytes(), output.has_capacity()),
            (false, 0, false)
        );
    }
}
