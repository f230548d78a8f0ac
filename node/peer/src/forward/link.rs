//! Multiplexes calls over one pair of frame streams. Does no I/O, and never makes the reader of frames wait.

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    mem,
    sync::{Arc, MutexGuard},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use futures::{Stream, stream};
use prost::Message as _;
use skein_node_env::lock::Mutex;
use skein_proto::schema::peer::{ForwardEnd, ForwardFrame, ForwardFrames, ForwardOpen};
use tokio_util::sync::CancellationToken;

use super::{
    call::{self, CallEvent, CallHeader, Failure, ForwardError},
    window::{CreditExceeded, ReceiveWindow, SendWindow},
};

/// A batch of frames is sent once it has this many bytes.
const BATCH_BYTES: usize = 256 << 10;

/// Which end of a link this is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Caller,
    Leader,
}

/// One end of a link. Cheap to clone.
#[derive(Clone)]
pub(super) struct Link(Arc<Mutex<State>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// The leader is about to tell the caller that it drains.
    DrainDue,
    Draining,
    Closed,
}

struct State {
    role: Role,
    phase: Phase,
    calls: BTreeMap<u64, CallState>,
    last_id: u64,
    /// The calls that have a frame to send. Small frames overtake large ones of other calls.
    urgent: VecDeque<u64>,
    bulk: VecDeque<u64>,
    writer: Option<Waker>,
}

struct CallState {
    /// The parts of the next frame that flow control does not decide.
    open: Option<ForwardOpen>,
    accept: bool,
    end: Option<ForwardEnd>,
    cancel: bool,
    is_scheduled: bool,
    sending: SendWindow,
    receiving: ReceiveWindow,
    is_accepted: bool,
    ended: Option<Result<(), ForwardError>>,
    sender: Option<Waker>,
    receiver: Option<Waker>,
    closed: CancellationToken,
}

/// Sends the messages of one call. Dropping it ends them.
pub struct CallSender {
    link: Link,
    id: u64,
    closed: CancellationToken,
    outcome: Result<(), Failure>,
}

/// Receives the messages of one call. The caller cancels the call by dropping it.
pub struct CallReceiver {
    link: Link,
    id: u64,
}

impl Link {
    pub(super) fn new(role: Role) -> Self {
        let (calls, urgent, bulk) = Default::default();
        Self(Arc::new(Mutex::new(State {
            role,
            phase: Phase::Open,
            calls,
            last_id: 0,
            urgent,
            bulk,
            writer: None,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Whether new calls can be opened.
    pub(super) fn is_open(&self) -> bool {
        self.state().phase == Phase::Open
    }

    /// Opens a call with its first message; `None` if the link takes no more calls.
    pub(super) fn open(&self, header: CallHeader, first: Bytes) -> Option<(CallSender, CallReceiver)> {
        let mut call = CallState::new(Some(header.into()));
        call.sending.push(first);
        let closed = call.closed.clone();
        let mut state = Some(self.state()).filter(|state| state.phase == Phase::Open)?;
        state.last_id += 1;
        let id = state.last_id;
        state.calls.insert(id, call);
        state.update(id, |_| ());
        Some(self.ends(id, closed))
    }

    fn ends(&self, id: u64, closed: CancellationToken) -> (CallSender, CallReceiver) {
        (
            CallSender { link: self.clone(), id, closed, outcome: Ok(()) },
            CallReceiver { link: self.clone(), id },
        )
    }

    /// Takes frames from the other end, and returns the calls that they open.
    pub(super) fn receive(
        &self,
        ForwardFrames { frames, draining }: ForwardFrames,
    ) -> Result<Vec<(CallHeader, CallSender, CallReceiver)>, CreditExceeded> {
        let mut opened = Vec::new();
        let mut state = self.state();
        if draining && state.phase == Phase::Open {
            state.phase = Phase::Draining;
            wake(&mut state.writer);
        }
        for mut frame in frames {
            if let Some(open) = frame.open.take().filter(|_| state.role == Role::Leader) {
                let call = CallState::new(None);
                opened.push((open, frame.call_id, call.closed.clone()));
                state.calls.insert(frame.call_id, call);
            }
            state.receive(frame)?;
        }
        let call = |(open, id, closed): (ForwardOpen, _, _)| {
            let (sender, receiver) = self.ends(id, closed);
            (open.into(), sender, receiver)
        };
        Ok(opened.into_iter().map(call).collect())
    }

    /// Returns the frames for the other end. Each item holds the frames queued since the one before.
    pub(super) fn frames(&self) -> impl Stream<Item = ForwardFrames> + Send + use<> {
        let link = self.clone();
        stream::poll_fn(move |context| link.state().poll_frames(context))
    }

    /// Tells the caller to open no further calls.
    pub(super) fn drain(&self) {
        let mut state = self.state();
        if state.phase == Phase::Open {
            state.phase = Phase::DrainDue;
            wake(&mut state.writer);
        }
    }

    /// Ends the link, and fails its calls.
    pub(super) fn close(&self, why: &str) {
        let mut state = self.state();
        state.phase = Phase::Closed;
        for call in state.calls.values_mut() {
            let was_sent = call.open.is_none();
            let error =
                if was_sent { ForwardError::Broken(why.to_owned()) } else { ForwardError::Unreachable };
            call.ended.get_or_insert(Err(error));
            call.close();
        }
        if state.role == Role::Leader {
            state.calls.clear();
        }
        wake(&mut state.writer);
    }
}

impl State {
    /// Changes a call, and schedules it if that gives it something to send. `None` if the call is over.
    fn update<T>(&mut self, id: u64, change: impl FnOnce(&mut CallState) -> T) -> Option<T> {
        let call = self.calls.get_mut(&id)?;
        let changed = change(call);
        if !call.is_scheduled && call.has_frame() {
            call.is_scheduled = true;
            if call.sending.is_bulk() { &mut self.bulk } else { &mut self.urgent }.push_back(id);
            wake(&mut self.writer);
        }
        Some(changed)
    }

    fn remove(&mut self, id: u64) {
        if let Some(mut call) = self.calls.remove(&id) {
            call.close();
        }
        if self.phase == Phase::Draining {
            wake(&mut self.writer);
        }
    }

    fn receive(&mut self, frame: ForwardFrame) -> Result<(), CreditExceeded> {
        let ForwardFrame { call_id, accepted, messages, limit, announced, end, cancelled, .. } = frame;
        if cancelled {
            self.remove(call_id);
            return Ok(());
        }
        let role = self.role;
        let received = self.update(call_id, |call| {
            call.sending.raise_limit(limit);
            if accepted || announced > 0 || !messages.is_empty() || end.is_some() {
                wake(&mut call.receiver);
            }
            call.is_accepted |= accepted;
            if let Some(end) = end {
                call.ended = Some(call::end_from_wire(end));
                if role == Role::Caller {
                    call.close();
                }
            }
            call.receiving.accept(messages, announced)
        });
        // Frames may cross the end of their call.
        received.unwrap_or(Ok(()))
    }

    fn poll_frames(&mut self, context: &Context<'_>) -> Poll<Option<ForwardFrames>> {
        let is_drained = self.role == Role::Caller && self.phase == Phase::Draining && self.calls.is_empty();
        if is_drained || self.phase == Phase::Closed {
            return Poll::Ready(None);
        }
        let mut batch = ForwardFrames { frames: Vec::new(), draining: self.phase == Phase::DrainDue };
        if batch.draining {
            self.phase = Phase::Draining;
        }
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(id) = self.urgent.pop_front()
        {
            bytes += self.take_frame(id, &mut batch.frames);
        }
        // Large frames have a share of their own, so that small ones do not starve them.
        while bytes < 2 * BATCH_BYTES
            && let Some(id) = self.bulk.pop_front()
        {
            bytes += self.take_frame(id, &mut batch.frames);
        }
        if batch.frames.is_empty() && !batch.draining {
            self.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(batch))
    }

    /// Adds a call's next frame to `frames`, and returns its size.
    fn take_frame(&mut self, id: u64, frames: &mut Vec<ForwardFrame>) -> usize {
        let Some(frame) = self.update(id, |call| call.take_frame(id)) else { return 0 };
        if frame.cancelled || (self.role == Role::Leader && frame.end.is_some()) {
            self.remove(id);
        }
        let bytes = frame.encoded_len();
        frames.push(frame);
        bytes
    }
}

impl CallState {
    fn new(open: Option<ForwardOpen>) -> Self {
        Self {
            open,
            accept: false,
            end: None,
            cancel: false,
            is_scheduled: false,
            sending: SendWindow::new(),
            receiving: ReceiveWindow::new(),
            is_accepted: false,
            ended: None,
            sender: None,
            receiver: None,
            closed: CancellationToken::new(),
        }
    }

    fn has_frame(&self) -> bool {
        let can_end = self.end.is_some() && self.sending.backlog() == 0;
        let has_control = self.open.is_some() || self.accept || self.cancel || can_end;
        has_control || self.sending.has_update() || self.receiving.has_update()
    }

    fn take_frame(&mut self, call_id: u64) -> ForwardFrame {
        self.is_scheduled = false;
        let messages = self.sending.take(BATCH_BYTES as u64);
        if !messages.is_empty() {
            wake(&mut self.sender);
        }
        ForwardFrame {
            call_id,
            open: self.open.take(),
            accepted: mem::take(&mut self.accept),
            messages,
            limit: self.receiving.take_limit(),
            announced: self.sending.take_announcement(),
            end: self.end.take_if(|_| self.sending.backlog() == 0),
            cancelled: mem::take(&mut self.cancel),
        }
    }

    fn close(&mut self) {
        self.sending.discard();
        self.closed.cancel();
        wake(&mut self.sender);
        wake(&mut self.receiver);
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl CallSender {
    /// Queues a message. [`Self::ready`] is the backpressure.
    pub fn send(&self, message: Bytes) {
        self.link.state().update(self.id, |call| call.sending.push(message));
    }

    /// Waits until at most `backlog_max` bytes are left to send.
    pub async fn ready(&self, backlog_max: u64) {
        poll_fn(|context| match self.link.state().calls.get_mut(&self.id) {
            Some(call) if call.sending.backlog() > backlog_max => {
                call.sender = Some(context.waker().clone());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        })
        .await;
    }

    /// Whether all queued messages can be sent without waiting for the other end.
    pub fn has_credit(&self) -> bool {
        self.link.state().calls.get(&self.id).is_none_or(|call| call.sending.has_credit())
    }

    /// Tells the caller that its streaming call is accepted.
    pub fn accept(&self) {
        self.link.state().update(self.id, |call| call.accept = true);
    }

    /// Drops the messages that wait for credit.
    pub fn discard(&self) {
        self.link.state().update(self.id, |call| call.sending.discard());
    }

    /// Sets how the call ends when this is dropped.
    pub fn set_outcome(&mut self, outcome: Result<(), Failure>) {
        self.outcome = outcome;
    }

    /// Waits until the other end takes no more messages.
    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }
}

impl Drop for CallSender {
    fn drop(&mut self) {
        let end = call::end_to_wire(mem::replace(&mut self.outcome, Ok(())));
        if !self.closed.is_cancelled() {
            self.link.state().update(self.id, |call| call.end = Some(end));
        }
    }
}

impl CallReceiver {
    /// Waits for the call's next event. Can be cancelled.
    ///
    /// # Errors
    /// When the call has failed, after the messages that came before.
    pub async fn next(&mut self) -> Result<CallEvent, ForwardError> {
        self.wait_for(|call| {
            if let Some(message) = call.receiving.pop() {
                return Some(Ok(CallEvent::Message(message)));
            }
            let ended = call.ended.clone().map(|ended| ended.map(|()| CallEvent::End));
            ended.or_else(|| call.receiving.awaiting_grant().map(|bytes| Ok(CallEvent::Announced(bytes))))
        })
        .await
    }

    /// Grants the other end credit for the bytes that it has announced.
    pub fn grant(&self) {
        self.link.state().update(self.id, |call| call.receiving.grant());
    }

    /// Waits for the next request. Grants credit for announced bytes, and a wide window from then on. `None` at
    /// the end, for whatever reason.
    pub async fn message(&mut self) -> Option<Bytes> {
        loop {
            match self.next().await.ok()? {
                CallEvent::Message(message) => return Some(message),
                CallEvent::Announced(_) => {
                    self.link.state().update(self.id, |call| call.receiving.widen());
                    self.grant();
                }
                CallEvent::End => return None,
            }
        }
    }

    /// Waits until the leader has accepted a streaming call.
    pub(super) async fn accepted(&mut self) -> Result<(), ForwardError> {
        self.wait_for(|call| if call.is_accepted { Some(Ok(())) } else { call.ended.clone() }).await
    }

    async fn wait_for<T>(
        &self,
        check: impl Fn(&mut CallState) -> Option<Result<T, ForwardError>>,
    ) -> Result<T, ForwardError> {
        poll_fn(|context| {
            let polled = self.link.state().update(self.id, |call| {
                check(call).map_or_else(
                    || {
                        call.receiver = Some(context.waker().clone());
                        Poll::Pending
                    },
                    Poll::Ready,
                )
            });
            polled.unwrap_or_else(|| Poll::Ready(Err(ForwardError::Broken("the call is over".to_owned()))))
        })
        .await
    }
}

impl Drop for CallReceiver {
    fn drop(&mut self) {
        let mut state = self.link.state();
        if state.role == Role::Leader {
            return;
        }
        let must_cancel = state.update(self.id, |call| {
            call.cancel = call.open.is_none() && call.ended.is_none();
            call.close();
            call.cancel
        });
        if must_cancel == Some(false) {
            state.remove(self.id);
        }
    }
}
