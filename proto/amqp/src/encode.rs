//! Writes frames.

use amq_protocol::protocol::{AMQPClass, basic, channel, connection, gen_class};
use bytes::{BufMut as _, BytesMut};

use crate::{
    Code, Exception, FRAME_BYTES_MIN, FRAME_OVERHEAD_BYTES, Published,
    frame::{
        ACK, BASIC, END_MARKER, HEAD_BYTES, PUBLISH, TYPE_BODY, TYPE_HEADER, TYPE_HEARTBEAT, TYPE_METHOD,
    },
    table::{length_of, put_short},
};

/// The bytes of a content header's payload before its properties: class, weight and the size of the body.
const BEFORE_PROPERTIES_BYTES: usize = 12;

/// Where content goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Framing {
    /// The channel.
    pub channel: u16,
    /// The largest frame that the peer takes, in bytes.
    pub frame_max: u32,
}

impl Framing {
    fn payload_bytes_max(self) -> usize {
        self.frame_max.max(FRAME_BYTES_MIN) as usize - FRAME_OVERHEAD_BYTES
    }

    pub(crate) fn property_bytes_max(self) -> usize {
        self.payload_bytes_max() - BEFORE_PROPERTIES_BYTES
    }
}

/// Writes any method. One that has no wire form, because a short string has a NUL, closes the connection instead;
/// neither decoded consumer tags nor the texts of exceptions have one.
pub fn method(out: &mut BytesMut, channel: u16, method: &AMQPClass) {
    match gen_class(method)(Vec::new().into()) {
        Ok(written) => frame(out, TYPE_METHOD, channel, |out| out.put_slice(&written.write)),
        Err(error) => {
            let exception =
                Exception::new(Code::InternalError, format_args!("cannot encode a method: {error}"));
            close(out, 0, &exception.during(method.get_amqp_class_id(), method.get_amqp_method_id()));
        }
    }
}

/// Writes `connection.close` if the exception is hard or the channel is 0, and `channel.close` otherwise.
pub fn close(out: &mut BytesMut, channel: u16, exception: &Exception) {
    let (channel, ids) = if exception.is_hard() || channel == 0 {
        (0, (connection::CLASS_ID, connection::Close::METHOD_ID))
    } else {
        (channel, (channel::CLASS_ID, channel::Close::METHOD_ID))
    };
    method_frame(out, channel, ids, |out| {
        out.put_u16(exception.code().number());
        put_short(out, exception.text().as_bytes());
        out.put_u16(exception.method().0);
        out.put_u16(exception.method().1);
    });
}

/// Writes a heartbeat.
pub fn heartbeat(out: &mut BytesMut) {
    frame(out, TYPE_HEARTBEAT, 0, |_| ());
}

/// Writes `basic.ack`.
pub fn ack(out: &mut BytesMut, channel: u16, delivery_tag: u64, multiple: bool) {
    method_frame(out, channel, ACK, |out| {
        out.put_u64(delivery_tag);
        out.put_u8(multiple.into());
    });
}

/// Writes `basic.nack`.
pub fn nack(out: &mut BytesMut, channel: u16, delivery_tag: u64, multiple: bool, requeue: bool) {
    method_frame(out, channel, (BASIC, basic::Nack::METHOD_ID), |out| {
        out.put_u64(delivery_tag);
        out.put_u8(u8::from(multiple) | (u8::from(requeue) << 1));
    });
}

/// Writes `basic.publish` with its content.
pub fn publish(out: &mut BytesMut, framing: Framing, message: &Published) {
    method_frame(out, framing.channel, PUBLISH, |out| {
        out.put_u16(0);
        put_short(out, &message.exchange);
        put_short(out, &message.routing_key);
        out.put_u8(message.mandatory.into());
    });
    content(out, framing, &message.properties, &message.body);
}

/// Writes `basic.return` with its content, which loses its BCC header. The reply text is the name of the code.
pub fn returned(out: &mut BytesMut, framing: Framing, code: Code, message: &Published) {
    method_frame(out, framing.channel, (BASIC, basic::Return::METHOD_ID), |out| {
        out.put_u16(code.number());
        put_short(out, code.name().as_bytes());
        put_short(out, &message.exchange);
        put_short(out, &message.routing_key);
    });
    content(out, framing, &message.properties_without_bcc(), &message.body);
}

/// Writes a content header and the frames of a body. Properties cannot be split: as with RabbitMQ, their frame is sent
/// even if it exceeds `frame_max`.
pub fn content(out: &mut BytesMut, framing: Framing, properties: &[u8], body: &[u8]) {
    let parts = body.chunks(framing.payload_bytes_max());
    let overhead_bytes = (1 + parts.len()) * FRAME_OVERHEAD_BYTES + BEFORE_PROPERTIES_BYTES;
    out.reserve(overhead_bytes + properties.len() + body.len());
    frame(out, TYPE_HEADER, framing.channel, |out| {
        out.put_u16(BASIC);
        out.put_u16(0);
        out.put_u64(body.len() as u64);
        out.put_slice(properties);
    });
    for part in parts {
        frame(out, TYPE_BODY, framing.channel, |out| out.put_slice(part));
    }
}

pub(crate) fn method_frame(
    out: &mut BytesMut,
    channel: u16,
    ids: (u16, u16),
    arguments: impl FnOnce(&mut BytesMut),
) {
    frame(out, TYPE_METHOD, channel, |out| {
        out.put_u32((u32::from(ids.0) << 16) | u32::from(ids.1));
        arguments(out);
    });
}

fn frame(out: &mut BytesMut, frame_type: u8, channel: u16, payload: impl FnOnce(&mut BytesMut)) {
    let [high, low] = channel.to_be_bytes();
    let head: [u8; HEAD_BYTES] = [frame_type, high, low, 0, 0, 0, 0];
    out.put_slice(&head);
    let start = out.len();
    payload(out);
    let length = length_of(out.len() - start);
    out[start - 4..start].copy_from_slice(&length.to_be_bytes());
    out.put_u8(END_MARKER);
}
