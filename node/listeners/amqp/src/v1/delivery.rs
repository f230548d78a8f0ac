//! Writes a session's messages as transfers, within the client's session window.

use std::{ops::RangeInclusive, sync::Arc};

use bytes::{Buf as _, Bytes, BytesMut};
use skein_amqp1::{Condition, Error, frame::Transfer, types::performatives::Flow};
use skein_node_service::Charge;

use super::{
    link::Link,
    writer::{SessionWriter, remaining},
};
use crate::consumers::{delivery_writer::DeliveryWriter, tags::Tags};

/// The deliveries of one session. The delivery id of a message is one less than its tag, and wraps around.
pub(super) struct Deliveries {
    pub(super) output: DeliveryWriter,
    pub(super) window: Window,
    pub(super) tags: Tags,
}

/// How many more frames the client takes, and the rest of a message that has not fitted.
pub(super) struct Window {
    writer: Arc<SessionWriter>,
    frames: u32,
    unsent: Option<Unsent>,
}

struct Unsent {
    transfer: Transfer,
    rest: Bytes,
    charge: Option<Charge>,
}

impl Deliveries {
    pub(super) fn new(writer: &Arc<SessionWriter>, frames: u32) -> Self {
        let window = Window { writer: Arc::clone(writer), frames, unsent: None };
        Self { output: DeliveryWriter::new(&writer.context), window, tags: Tags::default() }
    }

    /// Whether another message may be begun.
    pub(super) fn is_ready(&self) -> bool {
        self.window.is_open() && self.output.is_ready()
    }

    /// Takes the client's new window, and goes on with an unfinished message.
    pub(super) fn on_flow(&mut self, flow: &Flow) {
        let window = &mut self.window;
        window.frames = remaining(
            flow.incoming_window,
            flow.next_incoming_id.unwrap_or(0),
            window.writer.next_outgoing_id(),
        );
        let Some(mut unsent) = window.unsent.take_if(|_| window.frames > 0) else { return };
        self.output.messages(|out, _| {
            unsent.rest.advance(window.write_frames(out, unsent.transfer, &unsent.rest));
            unsent.charge.clone()
        });
        window.unsent = Some(unsent).filter(|unsent| !unsent.rest.is_empty());
    }

    /// Sends a message that belongs to no queue.
    pub(super) fn send_settled(&mut self, link: &mut Link, message: &[u8]) -> Result<(), Error> {
        let mut written = Ok(());
        self.output.messages(|out, _| {
            written = self.window.write(out, link, self.tags.next(), message, None);
            None
        });
        written.map(|()| self.tags.skip(1))
    }
}

impl Window {
    /// An unfinished message uses the window up, so none is left then.
    pub(super) const fn is_open(&self) -> bool {
        self.frames > 0
    }

    pub(super) fn has_unfinished(&self, link: &Link) -> bool {
        self.unsent.as_ref().is_some_and(|unsent| unsent.transfer.handle == u32::from(*link.handle))
    }

    /// Drops the rest of a link's unfinished message.
    pub(super) fn abandon(&mut self, link: &Link) {
        if self.has_unfinished(link) {
            self.unsent = None;
        }
    }

    /// Begins a message. The window must be open, and the link must have credit.
    pub(super) fn write(
        &mut self,
        out: &mut BytesMut,
        link: &mut Link,
        tag: u64,
        message: &[u8],
        charge: Option<&Charge>,
    ) -> Result<(), Error> {
        let (size, max) = (message.len(), link.message_bytes_max);
        if size as u64 > max {
            let why =
                format!("message size ({size} bytes) exceeds the link's maximum message size ({max} bytes)");
            return Err(Error::new(Condition::MESSAGE_SIZE_EXCEEDED, why));
        }
        link.advance(1);
        let (handle, delivery_id) = ((*link.handle).into(), Some((tag - 1) as u32));
        let transfer = Transfer { handle, delivery_id, is_settled: link.is_settled, ..Transfer::default() };
        let rest = &message[self.write_frames(out, transfer, message)..];
        if !rest.is_empty() {
            self.unsent =
                Some(Unsent { transfer, rest: Bytes::copy_from_slice(rest), charge: charge.cloned() });
        }
        Ok(())
    }

    /// Returns how many bytes of the message have fitted.
    fn write_frames(&mut self, out: &mut BytesMut, transfer: Transfer, message: &[u8]) -> usize {
        let (context, mut rest) = (&self.writer.context, message);
        while self.frames > 0 && !rest.is_empty() {
            transfer.encode(out, context.number, context.client.frame_max, &mut rest);
            self.writer.count_sent_transfer();
            self.frames -= 1;
        }
        message.len() - rest.len()
    }
}

/// Returns the tags of the deliveries from a first to a last id: those nearest to the next tag.
pub(super) fn tags_of(first: u32, last: u32, next_tag: u64) -> RangeInclusive<u64> {
    let tag =
        |id: u32| next_tag.saturating_add_signed(id.wrapping_sub((next_tag - 1) as u32).cast_signed().into());
    tag(first)..=tag(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivery_ids_find_their_tags_across_the_wrap() {
        const WRAP: u64 = 1 << 32;
        assert_eq!(tags_of(0, 2, 4), 1..=3);
        assert_eq!(tags_of(u32::MAX - 1, 1, WRAP + 9), WRAP - 1..=WRAP + 2);
        assert_eq!(tags_of(2, 100, 4), 3..=101);
        assert!(tags_of(2, 0, 4).is_empty());
    }
}
