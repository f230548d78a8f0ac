//! The channels of one connection: which are open, where a frame goes, and the handshakes that close them.

use std::{
    collections::BTreeMap,
    task::{Context, Poll},
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use skein_amqp::{
    AMQPClass, Code, Exception, Payload, encode,
    protocol::{basic, channel},
};
use skein_node_service::{listener::GaugeGuard, meter::Meter};

use super::{channel::Channel, content::Content, request::Request};
use crate::{context::ChannelContext, counters::Opened, inbox::Inbox, memory::ContentMemory, shared::Shared};

/// No more is read while the channels have so many bytes of requests to serve: a few large reads.
const BACKLOG_BYTES_MAX: usize = 512 << 10;

pub(super) struct Channels {
    context: ChannelContext,
    count_max: usize,
    /// Boxed, since a tree allocates room for eleven at once.
    slots: BTreeMap<u16, Box<Slot>>,
    running: FuturesUnordered<BoxFuture<'static, (u16, Result<(), Exception>)>>,
    backlog: Meter,
    pub(super) memory: ContentMemory,
    /// The channel of the last frame, if that has left a publish unfinished.
    unfinished: Option<u16>,
}

struct Slot {
    state: State,
    inbox: Inbox<Request>,
    content: Content,
    _counted: (GaugeGuard, Opened),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// The client has closed it, and gets its answer once all earlier requests are done.
    Closing,
    /// The node has closed it.
    AwaitsCloseOk,
    /// Both have closed it at once, and the client has its answer. Some clients then send none.
    Crossed,
}

impl Channels {
    pub(super) fn new(context: ChannelContext, count_max: u16, shared: &Shared) -> Self {
        Self {
            memory: ContentMemory::new(&shared.content_memory, context.client.message_bytes_max),
            context,
            count_max: count_max.into(),
            slots: BTreeMap::new(),
            running: FuturesUnordered::new(),
            backlog: Meter::default(),
            unfinished: None,
        }
    }

    /// Whether another frame may be passed to [`accept`](Self::accept).
    pub(super) fn has_capacity(&self) -> bool {
        self.backlog.used() < BACKLOG_BYTES_MAX && !self.memory.is_waiting()
    }

    /// Takes a frame of a channel other than 0. An exception closes the connection.
    pub(super) fn accept(&mut self, number: u16, payload: Payload, shared: &Shared) -> Result<(), Exception> {
        if let Some(other) = self.unfinished.take().filter(|other| *other != number)
            && let Some(slot) = self.slots.get_mut(&other)
        {
            slot.content.detach();
        }
        let Some(slot) = self.slots.get_mut(&number) else { return self.open(number, &payload, shared) };
        let own = match &payload {
            Payload::Method(AMQPClass::Channel(method)) if !slot.content.is_unfinished() => Some(method),
            _ => None,
        };
        match (slot.state, own) {
            (State::Open, Some(channel::AMQPMethod::Close(_))) => {
                slot.state = State::Closing;
                slot.inbox.finish();
            }
            (State::Open, Some(channel::AMQPMethod::Open(_))) => {
                return Err(during(
                    Exception::new(Code::ChannelError, "second 'channel.open' seen"),
                    &payload,
                ));
            }
            (State::Open, _) => {
                if let Some(request) = slot.content.accept(payload, &mut self.memory)? {
                    slot.inbox.push(request);
                }
                self.unfinished = slot.content.is_unfinished().then_some(number);
            }
            (State::AwaitsCloseOk | State::Crossed, Some(channel::AMQPMethod::Close(_))) => {
                slot.state = State::Crossed;
                self.send(number, channel::AMQPMethod::CloseOk(channel::CloseOk {}));
            }
            (State::AwaitsCloseOk | State::Crossed, Some(channel::AMQPMethod::CloseOk(_))) => {
                self.slots.remove(&number);
            }
            (State::Crossed, Some(channel::AMQPMethod::Open(_))) => {
                self.slots.remove(&number);
                return self.open(number, &payload, shared);
            }
            // The client has sent this before it knew.
            _ => {}
        }
        Ok(())
    }

    /// Lets the channels run. Returns the first exception that closes the connection.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Option<Exception> {
        if let Poll::Ready(permit) = self.memory.poll_waiting(cx)
            && let Some(slot) = self.unfinished.and_then(|number| self.slots.get_mut(&number))
            && let Some(refused) = slot.content.resume(permit)
        {
            slot.inbox.push(refused);
        }
        let mut first = None;
        while let Poll::Ready(Some((number, outcome))) = self.running.poll_next_unpin(cx) {
            match outcome {
                Err(exception) if exception.is_hard() => first = first.or(Some(exception)),
                outcome => self.ended(number, outcome.err()),
            }
        }
        first
    }

    /// Lets each channel end when it has served its requests. Unfinished publishes are dropped.
    pub(super) fn finish(&mut self) {
        self.memory.stop_waiting();
        for slot in self.slots.values_mut() {
            slot.content = Content::None;
            slot.inbox.finish();
        }
    }

    pub(super) fn have_ended(&self) -> bool {
        self.running.is_empty()
    }

    /// Drops the channels wherever they wait.
    pub(super) fn abort(&mut self) {
        self.running.clear();
        self.slots.clear();
    }

    fn open(&mut self, number: u16, payload: &Payload, shared: &Shared) -> Result<(), Exception> {
        match payload {
            Payload::Method(AMQPClass::Channel(channel::AMQPMethod::Open(_))) => {}
            Payload::Method(AMQPClass::Channel(channel::AMQPMethod::CloseOk(_))) => return Ok(()),
            Payload::Header(_) | Payload::Body(_) => {
                let explanation = "expected method frame, got non method frame instead";
                return Err(Exception::new(Code::UnexpectedFrame, explanation));
            }
            _ => return Err(during(Exception::new(Code::ChannelError, "expected 'channel.open'"), payload)),
        }
        let (count, max) = (self.slots.len(), self.count_max);
        if count >= max {
            let explanation =
                format!("number of channels opened ({count}) has reached the negotiated channel_max ({max})");
            return Err(Exception::new(Code::NotAllowed, explanation));
        }
        let (inbox, _counted) = (Inbox::new(&self.backlog), shared.open_channel(&self.context.counters)?);
        let served = Channel::boxed(self.context.for_channel(number)).run(inbox.clone());
        self.running.push(served.map(move |outcome| (number, outcome)).boxed());
        self.slots
            .insert(number, Box::new(Slot { state: State::Open, inbox, content: Content::None, _counted }));
        self.send(number, channel::AMQPMethod::OpenOk(channel::OpenOk {}));
        Ok(())
    }

    fn ended(&mut self, number: u16, exception: Option<Exception>) {
        let Some(slot) = self.slots.get_mut(&number) else { return };
        let is_owed = slot.state == State::Closing;
        if let Some(exception) = exception {
            slot.state = if is_owed { State::Crossed } else { State::AwaitsCloseOk };
            slot.content = Content::None;
            if self.unfinished == Some(number) {
                self.memory.stop_waiting();
            }
            tracing::debug!(channel = number, %exception, "an AMQP channel is closed");
            self.context.output.append(|out| encode::close(out, number, &exception));
        } else {
            self.slots.remove(&number);
        }
        if is_owed {
            self.send(number, channel::AMQPMethod::CloseOk(channel::CloseOk {}));
        }
    }

    fn send(&self, number: u16, method: channel::AMQPMethod) {
        self.context.output.append(|out| encode::method(out, number, &AMQPClass::Channel(method)));
    }
}

/// Names the method of a frame as the cause of an exception.
pub(super) fn during(exception: Exception, payload: &Payload) -> Exception {
    match payload {
        Payload::Method(method) => exception.during(method.get_amqp_class_id(), method.get_amqp_method_id()),
        Payload::Publish(_) => exception.during(basic::CLASS_ID, basic::Publish::METHOD_ID),
        Payload::Ack(_) => exception.during(basic::CLASS_ID, basic::Ack::METHOD_ID),
        _ => exception,
    }
}
