//! The frames that carry messages.

use bytes::{BufMut as _, BytesMut};

use super::{AMQP, flag, framed, uint};
use crate::{put, value::Value};

/// The most bytes of an encoded frame beside its part of a message.
const OVERHEAD_BYTES: usize = 48;

/// The fields of a frame with a part of a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "the specification's flags")]
pub struct Transfer {
    /// Its sender's number for the link.
    pub handle: u32,
    /// The message's number within its session. Only its first frame needs it.
    pub delivery_id: Option<u32>,
    /// Whether the sender expects no outcome.
    pub is_settled: bool,
    /// Whether the message goes on in another frame.
    pub has_more: bool,
    /// Whether the sender has given the message up.
    pub is_aborted: bool,
    /// Whether it belongs to a transaction, resumes a delivery, or has a vendor's message format.
    pub is_unsupported: bool,
}

impl Transfer {
    pub(super) fn decode(fields: Value<'_>) -> Option<Self> {
        let [handle, id, _tag, format, settled, more, _mode, state, resume, aborted] = fields.fields()?;
        let is_transactional = state
            .described()
            .is_some_and(|(kind, _)| kind.is_descriptor(0x34, "amqp:transactional-state:list"));
        Some(Self {
            handle: uint(handle)?,
            delivery_id: uint(id),
            is_settled: flag(settled)?,
            has_more: flag(more)?,
            is_aborted: flag(aborted)?,
            is_unsupported: is_transactional
                || flag(resume)?
                || uint(format).is_some_and(|format| format != 0),
        })
    }

    /// Writes one frame with as much of a message as fits, and takes that off `message`. The delivery id is its tag.
    pub fn encode(&self, out: &mut BytesMut, channel: u16, frame_max: u32, message: &mut &[u8]) {
        let (part, rest) = message.split_at(message.len().min(frame_max as usize - OVERHEAD_BYTES));
        let id = self.delivery_id.unwrap_or_default();
        *message = rest;
        framed(out, AMQP, channel, |out| {
            put::descriptor(out, 0x14);
            put::list(out, |out| {
                put::uint(out, self.handle);
                put::uint(out, id);
                put::binary(out, &id.to_be_bytes());
                put::uint(out, 0);
                put::boolean(out, self.is_settled);
                put::boolean(out, self.has_more || !rest.is_empty());
                6
            });
            out.put_slice(part);
        });
    }
}
