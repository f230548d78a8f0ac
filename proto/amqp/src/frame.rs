//! Reads frames.

use amq_protocol::protocol::{AMQPClass, basic, parse_class};
use bytes::{Buf as _, Bytes, BytesMut};

use crate::{
    Code, Exception, FRAME_OVERHEAD_BYTES, Properties, Table,
    table::{take, take_byte, take_long, take_short},
};

pub(crate) const TYPE_METHOD: u8 = 1;
pub(crate) const TYPE_HEADER: u8 = 2;
pub(crate) const TYPE_BODY: u8 = 3;
pub(crate) const TYPE_HEARTBEAT: u8 = 8;
pub(crate) const END_MARKER: u8 = 0xce;

/// The bytes of a frame before its payload.
pub(crate) const HEAD_BYTES: usize = 7;

pub(crate) const BASIC: u16 = basic::CLASS_ID;
pub(crate) const PUBLISH: (u16, u16) = (BASIC, basic::Publish::METHOD_ID);
pub(crate) const DELIVER: (u16, u16) = (BASIC, basic::Deliver::METHOD_ID);
pub(crate) const ACK: (u16, u16) = (BASIC, basic::Ack::METHOD_ID);

/// The most values in the table of a method, at all depths. A decoded value takes up to 700 bytes, however small it is
/// on the wire; client properties have a few dozen.
const METHOD_VALUES_MAX: usize = 1_024;

/// A frame. Its bytes share the memory of the buffer that it was read from.
#[derive(Debug, Clone, PartialEq)]
pub struct Frame {
    /// The channel; 0 is the connection.
    pub channel: u16,
    /// The frame's payload.
    pub payload: Payload,
}

/// The payload of a frame.
#[derive(Debug, Clone, PartialEq)]
pub enum Payload {
    /// `basic.publish`.
    Publish(Publish),
    /// `basic.deliver`.
    Deliver(Deliver),
    /// `basic.ack`.
    Ack(Ack),
    /// Any other method.
    Method(AMQPClass),
    /// A content header, whose properties are sound.
    Header(ContentHeader),
    /// A part of a body.
    Body(Bytes),
    /// A heartbeat.
    Heartbeat,
}

/// The arguments of `basic.publish`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Publish {
    /// The exchange; empty for the default exchange.
    pub exchange: Bytes,
    /// The routing key, which need not be UTF-8.
    pub routing_key: Bytes,
    /// Whether the message is returned if no queue takes it.
    pub mandatory: bool,
    /// Whether it is returned if no consumer takes it at once. No current broker supports that.
    pub immediate: bool,
}

/// The arguments of `basic.deliver`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deliver {
    /// The consumer.
    pub consumer_tag: Bytes,
    /// Counts the deliveries of the channel.
    pub delivery_tag: u64,
    /// Whether the message may have been delivered before.
    pub redelivered: bool,
    /// The exchange that the message was published to.
    pub exchange: Bytes,
    /// Its routing key.
    pub routing_key: Bytes,
}

/// The arguments of `basic.ack`: a consumer's ack, or a confirm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ack {
    /// The delivery, or the publish.
    pub delivery_tag: u64,
    /// Whether all before it are meant too.
    pub multiple: bool,
}

/// A content header of the class `basic`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContentHeader {
    /// The size of the body that follows, as the peer claims it.
    pub body_bytes: u64,
    /// The property flags and the property list.
    pub properties: Bytes,
}

/// Why a frame cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{exception}")]
pub struct BadFrame {
    /// The exception that closes the connection.
    pub exception: Exception,
    /// True if the frame was taken from the buffer, so that later ones can be read. Otherwise none can.
    pub was_skipped: bool,
}

/// Takes the next frame from a buffer. `None` if it is incomplete. Never grows the buffer.
///
/// Like RabbitMQ, this lets the payload alone have `frame_max` bytes, as some clients forget the rest of the frame.
///
/// # Errors
/// If the frame is malformed, or too large, which shows after its first seven bytes.
pub fn decode(buffer: &mut BytesMut, frame_max: u32) -> Result<Option<Frame>, BadFrame> {
    let Some((frame_type, channel, length)) = head(buffer) else { return Ok(None) };
    let fatal = |cause: String| {
        let exception = Exception::new(Code::FrameError, format_args!("type {frame_type}: {cause}"));
        Err(BadFrame { exception, was_skipped: false })
    };
    if length > frame_max as usize {
        let length_max = (frame_max as usize).saturating_sub(FRAME_OVERHEAD_BYTES);
        return fatal(format!("{{frame_too_large,{length},{length_max}}}"));
    }
    match buffer.get(HEAD_BYTES + length) {
        None => return Ok(None),
        Some(&END_MARKER) => {}
        Some(marker) => return fatal(format!("{{invalid_frame_end_marker,{marker}}}")),
    }
    buffer.advance(HEAD_BYTES);
    let payload = match frame_type {
        TYPE_METHOD => method(buffer, length),
        TYPE_HEADER => content_header(buffer.split_to(length).freeze()),
        TYPE_BODY => Ok(Payload::Body(buffer.split_to(length).freeze())),
        TYPE_HEARTBEAT if length == 0 => Ok(Payload::Heartbeat),
        _ => {
            buffer.advance(length);
            Err(Exception::new(Code::FrameError, format_args!("type {frame_type}: unknown_frame")))
        }
    };
    buffer.advance(1);
    match payload {
        Ok(payload) => Ok(Some(Frame { channel, payload })),
        Err(exception) => Err(BadFrame { exception, was_skipped: true }),
    }
}

/// Returns how many more bytes the buffer needs at least for its first frame. Call it after [`decode`] has returned
/// `None`, which bounds the result by `frame_max` and the overhead.
#[must_use]
pub fn missing_bytes(buffer: &[u8]) -> usize {
    let length = head(buffer).map_or(0, |(_, _, length)| length);
    length.saturating_add(FRAME_OVERHEAD_BYTES).saturating_sub(buffer.len())
}

fn head(mut rest: &[u8]) -> Option<(u8, u16, usize)> {
    let (frame_type, channel) = (take_byte(&mut rest)?, u16::from_be_bytes(take(&mut rest)?));
    Some((frame_type, channel, u32::from_be_bytes(take(&mut rest)?) as usize))
}

/// Takes a method's payload from the buffer.
fn method(buffer: &mut BytesMut, length: usize) -> Result<Payload, Exception> {
    let ids = match buffer[..length] {
        [a, b, c, d, ..] => (u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d])),
        _ => (0, 0),
    };
    // `amq-protocol` leaves this argument out, as no broker supports it.
    if ids == (BASIC, basic::Qos::METHOD_ID)
        && let Some(prefetch_size @ 1..) = take(&mut &buffer[4..length]).map(u32::from_be_bytes)
    {
        buffer.advance(length);
        let explanation = format!("prefetch_size!=0 ({prefetch_size})");
        return Err(Exception::new(Code::NotImplemented, explanation).during(ids.0, ids.1));
    }
    let decoded = match ids {
        PUBLISH => publish(&buffer.split_to(length).freeze()).map(Payload::Publish),
        DELIVER => deliver(&buffer.split_to(length).freeze()).map(Payload::Deliver),
        _ => {
            let payload = &buffer[..length];
            let decoded = match ids {
                ACK => ack(&payload[4..]).map(Payload::Ack),
                _ => other_method(ids, payload).map(Payload::Method),
            };
            buffer.advance(length);
            decoded
        }
    };
    decoded.ok_or_else(|| {
        let explanation = format!(
            "cannot decode method {}.{}: it is unknown or malformed, has a name that is not UTF-8, or a table that is \
             nested too deeply or has more than {METHOD_VALUES_MAX} values",
            ids.0, ids.1
        );
        Exception::new(Code::FrameError, explanation).during(ids.0, ids.1)
    })
}

fn publish(payload: &Bytes) -> Option<Publish> {
    // After the ids comes a reserved number.
    let mut rest = payload.get(6..)?;
    let exchange = payload.slice_ref(take_short(&mut rest)?);
    let routing_key = payload.slice_ref(take_short(&mut rest)?);
    let &[bits] = rest else { return None };
    Some(Publish { exchange, routing_key, mandatory: bits & 1 != 0, immediate: bits & 2 != 0 })
}

fn deliver(payload: &Bytes) -> Option<Deliver> {
    let mut rest = &payload[4..];
    let deliver = Deliver {
        consumer_tag: payload.slice_ref(take_short(&mut rest)?),
        delivery_tag: u64::from_be_bytes(take(&mut rest)?),
        redelivered: take_byte(&mut rest)? & 1 != 0,
        exchange: payload.slice_ref(take_short(&mut rest)?),
        routing_key: payload.slice_ref(take_short(&mut rest)?),
    };
    rest.is_empty().then_some(deliver)
}

fn ack(mut rest: &[u8]) -> Option<Ack> {
    let delivery_tag = u64::from_be_bytes(take(&mut rest)?);
    let &[bits] = rest else { return None };
    Some(Ack { delivery_tag, multiple: bits & 1 != 0 })
}

fn other_method(ids: (u16, u16), payload: &[u8]) -> Option<AMQPClass> {
    if let Some((leading_bytes, strings, bit_bytes)) = before_table(ids) {
        let mut rest = payload.get(4 + leading_bytes..)?;
        for _ in 0..strings {
            take_short(&mut rest)?;
        }
        let table = Table(take_long(&mut rest.get(bit_bytes..)?)?);
        if table.count_values()? > METHOD_VALUES_MAX {
            return None;
        }
    }
    let (rest, method) = parse_class(payload).ok()?;
    // A tag is repeated in the answer, and `amq-protocol` writes no short string with a NUL.
    let tag = match &method {
        AMQPClass::Basic(basic::AMQPMethod::Consume(consume)) => consume.consumer_tag.as_str(),
        AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel)) => cancel.consumer_tag.as_str(),
        _ => "",
    };
    (rest.is_empty() && !tag.contains('\0')).then_some(method)
}

/// Returns what a method has before its table: bytes of numbers, short strings, and bytes of bits. `None` if it has no
/// table.
const fn before_table(ids: (u16, u16)) -> Option<(usize, usize, usize)> {
    Some(match ids {
        (10, 10) => (2, 0, 0),                 // connection.start
        (10, 11) => (0, 0, 0),                 // connection.start-ok
        (40, 10) | (60, 20) => (2, 2, 1),      // exchange.declare, basic.consume
        (40, 30 | 40) | (50, 20) => (2, 3, 1), // exchange.bind and unbind, queue.bind
        (50, 10) => (2, 1, 1),                 // queue.declare
        (50, 50) => (2, 3, 0),                 // queue.unbind
        _ => return None,
    })
}

fn content_header(mut payload: Bytes) -> Result<Payload, Exception> {
    let malformed = || {
        let explanation =
            "cannot decode a content header: it is malformed, or its headers are nested too deeply";
        Exception::new(Code::FrameError, explanation)
    };
    if payload.len() < 12 {
        return Err(malformed());
    }
    let (class_id, weight, body_bytes) = (payload.get_u16(), payload.get_u16(), payload.get_u64());
    if class_id != BASIC {
        let explanation =
            format!("expected content header for class {BASIC}, got one for class {class_id} instead");
        return Err(Exception::new(Code::UnexpectedFrame, explanation).during(PUBLISH.0, PUBLISH.1));
    }
    match Properties::parse(&payload) {
        Some(_) => Ok(Payload::Header(ContentHeader { body_bytes, properties: payload })),
        // A method has its id where a header has its weight, which is 0.
        None if weight != 0 => {
            Err(Exception::new(Code::UnexpectedFrame, "got a method in a content header frame"))
        }
        None => Err(malformed()),
    }
}
