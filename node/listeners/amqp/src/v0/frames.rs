//! The frames of an open connection: its own methods, and blocking it while disk or memory is short.

use std::{
    mem,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::BytesMut;
use futures::{FutureExt as _, future::BoxFuture};
use skein_amqp::{
    AMQPClass, Code, Exception, Frame, Payload, encode,
    protocol::connection::{self, AMQPMethod as Method},
    types::ShortString,
};
use skein_node_service::{Error, ErrorKind, listener::GaugeGuard};
use skein_proto::schema::node::ClientProtocol;

use super::channels::{Channels, during};
use crate::{
    context::ChannelContext,
    memory::ContentMemory,
    protocol::{Protocol, Received},
    shared::Shared,
    wire::Wire,
};

pub(super) struct Frames {
    shared: Arc<Shared>,
    context: ChannelContext,
    channels: Channels,
    has_published: bool,
    /// The pressure is checked once in each round.
    has_checked_pressure: bool,
    blocked: Option<GaugeGuard>,
    /// The publish that has found the node short of disk or memory.
    blocked_frame: Option<Box<Frame>>,
    /// The check of a new secret. Nothing is read meanwhile.
    renewal: Option<BoxFuture<'static, Result<(), Error>>>,
}

impl Frames {
    pub(super) fn new(shared: &Arc<Shared>, context: &ChannelContext, channel_max: u16) -> Self {
        Self {
            channels: Channels::new(context.clone(), channel_max, shared),
            shared: Arc::clone(shared),
            context: context.clone(),
            has_published: false,
            has_checked_pressure: false,
            blocked: None,
            blocked_frame: None,
            renewal: None,
        }
    }

    fn on_frame(&mut self, Frame { channel, payload }: Frame) -> Result<(), Exception> {
        match (channel, payload) {
            (0, Payload::Heartbeat) => {}
            (0, Payload::Method(AMQPClass::Connection(Method::UpdateSecret(update)))) => {
                let ChannelContext { service, request, .. } = self.context.clone();
                let secret = String::from_utf8_lossy(update.new_secret.as_bytes()).into_owned();
                self.renewal = Some(async move { service.renew_login(&request, secret).await }.boxed());
            }
            (0, Payload::Header(_) | Payload::Body(_)) => {
                return Err(Exception::new(Code::UnexpectedFrame, "content on channel 0"));
            }
            (0, other) => {
                let exception =
                    Exception::new(Code::ChannelError, "unexpected method in connection state running");
                return Err(during(exception, &other));
            }
            (_, Payload::Heartbeat) => {
                return Err(Exception::new(
                    Code::UnexpectedFrame,
                    format_args!("heartbeat on channel {channel}"),
                ));
            }
            (_, payload) => return self.channels.accept(channel, payload, &self.shared),
        }
        Ok(())
    }

    fn poll_renewal(&mut self, cx: &mut Context<'_>) -> Option<Exception> {
        let Poll::Ready(renewed) = self.renewal.as_mut()?.poll_unpin(cx) else { return None };
        self.renewal = None;
        let error =
            renewed.map(|()| self.send(Method::UpdateSecretOk(connection::UpdateSecretOk {}))).err()?;
        // Any other error, such as a throttle, may pass, and clients reconnect after 320.
        let is_wrong = error.kind() == ErrorKind::Unauthenticated;
        let code = if is_wrong { Code::NotAllowed } else { Code::ConnectionForced };
        let exception = Exception::new(code, format_args!("New secret was refused: {error}"));
        Some(exception.during(connection::CLASS_ID, connection::UpdateSecret::METHOD_ID))
    }

    /// Blocks the connection if the node is short of disk or memory, and returns whether it has.
    fn block_if_short(&mut self) -> bool {
        let Some(reason) = self.context.service.amqp().pressure() else { return false };
        self.blocked = Some(GaugeGuard::new(&self.shared.blocked));
        if self.context.client.capabilities.connection_blocked {
            self.send(Method::Blocked(connection::Blocked { reason: ShortString::truncated(reason) }));
        }
        true
    }

    fn send(&self, method: Method) {
        self.context.output.append(|out| encode::method(out, 0, &AMQPClass::Connection(method)));
    }
}

impl Protocol for Frames {
    fn name(&self) -> ClientProtocol {
        ClientProtocol::Amqp
    }

    fn has_capacity(&self) -> bool {
        self.blocked.is_none() && self.renewal.is_none() && self.channels.has_capacity()
    }

    fn receive(&mut self, wire: &mut Wire, is_closing: bool) -> Result<Option<Received>, Exception> {
        let frame = match self.blocked_frame.take() {
            Some(blocked_frame) => Some(*blocked_frame),
            None => wire.next_frame(self.context.client.frame_max).map_err(|bad| bad.exception)?,
        };
        let Some(frame) = frame else { return Ok(None) };
        match (frame.channel, &frame.payload) {
            (0, Payload::Method(AMQPClass::Connection(Method::Close(_)))) => {
                return Ok(Some(Received::Close));
            }
            (0, Payload::Method(AMQPClass::Connection(Method::CloseOk(_)))) if is_closing => {
                return Ok(Some(Received::CloseOk));
            }
            _ if is_closing => {}
            (_, Payload::Publish(_)) if !mem::replace(&mut self.has_checked_pressure, true) => {
                self.has_published = true;
                if self.block_if_short() {
                    self.blocked_frame = Some(Box::new(frame));
                } else {
                    self.on_frame(frame)?;
                }
            }
            _ => self.on_frame(frame)?,
        }
        Ok(Some(Received::Other))
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Option<Exception> {
        self.has_checked_pressure = false;
        self.poll_renewal(cx).or(self.channels.poll(cx))
    }

    fn memory(&mut self) -> &mut ContentMemory {
        &mut self.channels.memory
    }

    fn is_blocked(&self) -> bool {
        self.blocked.is_some()
    }

    fn tick(&mut self) {
        if self.blocked.is_none() {
            // A publisher that has filled its channels sends no publish that would be noticed.
            if self.has_published && !self.channels.has_capacity() {
                self.block_if_short();
            }
        } else if self.context.service.amqp().pressure().is_none() {
            self.blocked = None;
            if self.context.client.capabilities.connection_blocked {
                self.send(Method::Unblocked(connection::Unblocked {}));
            }
        }
    }

    fn finish(&mut self) {
        (self.blocked, self.blocked_frame) = (None, None);
        self.channels.finish();
    }

    fn have_ended(&self) -> bool {
        self.channels.have_ended()
    }

    fn abort(&mut self) {
        self.channels.abort();
    }

    fn heartbeat(&self, out: &mut BytesMut) {
        encode::heartbeat(out);
    }

    fn close(&mut self, out: &mut BytesMut, exception: Option<Exception>) {
        match exception {
            Some(exception) => encode::close(out, 0, &exception),
            None => encode::method(out, 0, &AMQPClass::Connection(Method::CloseOk(connection::CloseOk {}))),
        }
    }
}
