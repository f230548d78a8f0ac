//! The sessions of one connection: where a frame goes, and the handshakes that begin and end them.

use std::{
    collections::BTreeMap,
    mem,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::BytesMut;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use skein_amqp::{Code, Exception};
use skein_amqp1::{
    Condition, Error,
    frame::{self, Body, Frame},
    types::performatives::{Begin, Close, End},
};
use skein_node_service::meter::Meter;
use skein_proto::schema::node::ClientProtocol;

use super::{
    numbers::{Number, Numbers},
    session::Session,
};
use crate::{
    context::ChannelContext,
    memory::ContentMemory,
    protocol::{Protocol, Received},
    shared::Shared,
    wire::Wire,
};

/// No more is read while the sessions have so many bytes of requests to serve. That is more than the credit of a link,
/// so that settlements are still read while its messages wait.
const BACKLOG_BYTES_MAX: usize = 2 << 20;

pub(super) struct Sessions {
    shared: Arc<Shared>,
    context: ChannelContext,
    channel_max: u16,
    channels: Numbers,
    /// By the client's channel, until the client ends them. Boxed, since a tree allocates room for eleven at once.
    begun: BTreeMap<u16, (Number, Box<Session>)>,
    running: FuturesUnordered<BoxFuture<'static, (Number, Result<(), Error>)>>,
    backlog: Meter,
    memory: ContentMemory,
    /// The client's channel of the last frame, whose message may wait for memory.
    last_channel: u16,
    has_sent_close: bool,
}

impl Sessions {
    pub(super) fn new(shared: &Arc<Shared>, context: &ChannelContext, channel_max: u16) -> Self {
        Self {
            shared: Arc::clone(shared),
            context: context.clone(),
            channel_max,
            channels: Numbers::default(),
            begun: BTreeMap::new(),
            running: FuturesUnordered::new(),
            backlog: Meter::default(),
            memory: ContentMemory::new(&shared.content_memory, context.client.message_bytes_max),
            last_channel: 0,
            has_sent_close: false,
        }
    }

    fn on_frame(&mut self, Frame { channel, body }: Frame) -> Result<(), Exception> {
        self.last_channel = channel;
        match (self.begun.get_mut(&channel), body) {
            (None, Body::Begin(begin)) if begin.remote_channel.is_none() => self.begin(channel, &begin),
            (None, _) => {
                Err(Exception::new(Code::ChannelError, format_args!("channel {channel} has no session")))
            }
            (Some((_, session)), Body::End(_)) => {
                session.finish();
                self.begun.remove(&channel);
                Ok(())
            }
            (Some((_, session)), body) => session.accept(body, &mut self.memory, &self.shared.links),
        }
    }

    fn begin(&mut self, channel: u16, begin: &Begin) -> Result<(), Exception> {
        let max = self.channel_max;
        let own = self.channels.take(max).filter(|_| channel <= max).ok_or_else(|| {
            Exception::new(Code::FrameError, format_args!("too many sessions: the highest channel is {max}"))
        })?;
        let counted = self.shared.open_channel(&self.context.counters)?;
        let (session, served) =
            Session::begin(&self.shared, self.context.for_channel(*own), channel, begin, &self.backlog);
        self.begun.insert(channel, (Arc::clone(&own), Box::new(session)));
        self.running.push(
            served
                .map(move |outcome| {
                    drop(counted);
                    (own, outcome)
                })
                .boxed(),
        );
        Ok(())
    }
}

impl Protocol for Sessions {
    fn name(&self) -> ClientProtocol {
        ClientProtocol::Amqp1
    }

    fn has_capacity(&self) -> bool {
        self.backlog.used() < BACKLOG_BYTES_MAX && !self.memory.is_waiting()
    }

    fn receive(&mut self, wire: &mut Wire, is_closing: bool) -> Result<Option<Received>, Exception> {
        let Some(frame) = wire.next_v1_frame(self.shared.config.frame_max)? else { return Ok(None) };
        match frame.body {
            Body::Close(_) if self.has_sent_close => return Ok(Some(Received::CloseOk)),
            Body::Close(_) => return Ok(Some(Received::Close)),
            Body::Heartbeat => {}
            _ if is_closing => {}
            _ => self.on_frame(frame)?,
        }
        Ok(Some(Received::Other))
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Option<Exception> {
        if let Poll::Ready(permit) = self.memory.poll_waiting(cx)
            && let Some((_, session)) = self.begun.get_mut(&self.last_channel)
        {
            session.resume(permit);
        }
        let mut first = None;
        while let Poll::Ready(Some((own, outcome))) = self.running.poll_next_unpin(cx) {
            let begun = self.begun.values_mut().find(|(other, _)| *other == own);
            let is_ended_by_client = begun.map(|(_, session)| session.finish()).is_none();
            match outcome {
                Err(Error { condition: Condition::CONNECTION_FORCED, description }) => {
                    first.get_or_insert_with(|| Exception::new(Code::ConnectionForced, description));
                }
                // The connection is closing. Clients recover from that, but not from the end of a session.
                Ok(()) if !is_ended_by_client => {}
                outcome => {
                    let end = End { error: outcome.err().map(Into::into) };
                    self.context.output.append(|out| frame::encode(out, *own, &end));
                }
            }
        }
        first
    }

    fn memory(&mut self) -> &mut ContentMemory {
        &mut self.memory
    }

    fn finish(&mut self) {
        self.memory.stop_waiting();
        self.begun.values_mut().for_each(|(_, session)| session.finish());
    }

    fn have_ended(&self) -> bool {
        self.running.is_empty()
    }

    fn abort(&mut self) {
        self.running.clear();
        self.begun.clear();
    }

    fn heartbeat(&self, out: &mut BytesMut) {
        frame::heartbeat(out);
    }

    fn close(&mut self, out: &mut BytesMut, exception: Option<Exception>) {
        if !mem::replace(&mut self.has_sent_close, true) {
            encode_close(out, exception);
        }
    }
}

pub(super) fn encode_close(out: &mut BytesMut, exception: Option<Exception>) {
    frame::encode(out, 0, &Close { error: exception.map(|exception| Error::from(exception).into()) });
}
