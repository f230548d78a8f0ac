//! Where the consumers of a channel write their frames.

use std::sync::Arc;

use bytes::BytesMut;
use skein_amqp::{AMQPClass, Framing, encode, protocol::basic};
use skein_node_service::Charge;

use super::super::{
    context::ChannelContext,
    counters::Stripe,
    output::{Output, Position},
};

/// One channel's share of its connection's output.
pub(crate) struct DeliveryWriter {
    output: Output,
    framing: Framing,
    /// Where its last delivery ends.
    last: Position,
    pub(crate) counters: Arc<Stripe>,
}

impl DeliveryWriter {
    pub(crate) fn new(context: &ChannelContext) -> Self {
        let framing = Framing { channel: context.number, frame_max: context.client.frame_max };
        Self {
            output: context.output.clone(),
            framing,
            last: Position::default(),
            counters: Arc::clone(&context.counters),
        }
    }

    /// Whether deliveries may be written. A channel whose last ones are on the wire may, even at capacity: a busy one
    /// could otherwise take all the capacity that a slow socket frees.
    pub(crate) fn is_ready(&self) -> bool {
        self.output.has_capacity() || (self.output.is_written(self.last) && !self.output.is_sealed())
    }

    /// Waits until deliveries may be written. Cancel-safe.
    pub(crate) async fn ready(&self) {
        if self.is_ready() {
            return;
        }
        // Boxed, so that an idle channel stays small.
        Box::pin(async {
            tokio::select! {
                biased;
                () = self.output.wait_for_capacity() => {}
                () = self.output.written(self.last) => {}
            }
            if self.output.is_sealed() {
                std::future::pending::<()>().await;
            }
        })
        .await;
    }

    pub(crate) fn method(&self, method: basic::AMQPMethod) {
        self.output.append(|out| encode::method(out, self.framing.channel, &AMQPClass::Basic(method)));
    }

    /// Writes messages, and keeps the charge that `encode` returns until they are on the wire.
    pub(crate) fn messages(&mut self, encode: impl FnOnce(&mut BytesMut, Framing) -> Option<Charge>) {
        let mut charge = None;
        self.last = self.output.append(|out| charge = encode(out, self.framing));
        if let Some(charge) = charge {
            self.output.hold(charge);
        }
    }
}
