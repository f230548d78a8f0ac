//! Reads and writes frames, for servers and clients alike.

mod disposition;
mod performatives;
mod transfer;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use fe2o3_amqp_types::{
    performatives::{Attach, Begin, Close, Detach, End, Flow, Open},
    sasl::{SaslInit, SaslMechanisms, SaslOutcome},
};
use serde::Serialize;
use skein_amqp::{Code, Exception};

pub use self::{
    disposition::{Disposition, Outcome},
    transfer::Transfer,
};
use crate::{put, value::Value};

/// The smallest frame limit that a peer may ask for.
pub const FRAME_BYTES_MIN: u32 = 512;

const HEADER_BYTES: usize = 8;

/// Limits on a frame without its part of a message. They bound the memory of its decoded form.
const PERFORMATIVE_BYTES_MAX: usize = 32 << 10;
const PERFORMATIVE_VALUES_MAX: usize = 1_024;

/// The types of frames.
const AMQP: u8 = 0;
const SASL: u8 = 1;

/// The symbolic descriptors, without `amqp:` and `:list`, by the numeric descriptor of the first in each row.
const NAMES: [(u64, &[&str]); 4] = [
    (0x10, &["open", "begin", "attach", "flow", "transfer", "disposition", "detach", "end", "close"]),
    (0x23, &["received", "accepted", "rejected", "released", "modified", "source", "target"]),
    (0x30, &["coordinator"]),
    (0x40, &["sasl-mechanisms", "sasl-init", "sasl-challenge", "sasl-response", "sasl-outcome"]),
];

/// A decoded frame.
#[derive(Debug, Clone)]
pub struct Frame {
    /// Its sender's number for the session.
    pub channel: u16,
    /// Its content.
    pub body: Body,
}

/// The content of a frame.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the specification's names")]
pub enum Body {
    Heartbeat,
    SaslMechanisms(Box<SaslMechanisms>),
    SaslInit(Box<SaslInit>),
    SaslOutcome(Box<SaslOutcome>),
    Open(Box<Open>),
    Begin(Box<Begin>),
    /// Each filter of its source is a binary with the encoded value.
    Attach(Box<Attach>),
    Flow(Box<Flow>),
    /// With its part of a message.
    Transfer(Transfer, Bytes),
    Disposition(Disposition),
    Detach(Box<Detach>),
    End(Box<End>),
    Close(Box<Close>),
}

/// Takes the first frame off some input, if it is whole.
///
/// # Errors
/// If the frame is malformed, or exceeds a limit. The connection cannot go on then.
pub fn decode(input: &mut BytesMut, frame_max: u32) -> Result<Option<Frame>, Exception> {
    let Some(&[size @ .., offset, kind, high, low]) = input.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let (size, start) = (u32::from_be_bytes(size) as usize, 4 * usize::from(offset));
    if size > frame_max as usize {
        let explanation = format!("frame size ({size} bytes) > maximum frame size ({frame_max} bytes)");
        return Err(Exception::new(Code::FrameError, explanation));
    } else if !(HEADER_BYTES..=size).contains(&start) {
        return Err(Exception::new(Code::FrameError, "the data offset is outside the frame"));
    } else if input.len() < size {
        return Ok(None);
    }
    let frame = input.split_to(size);
    let body = if start == size { Body::Heartbeat } else { decode_body(kind, frame, start)? };
    Ok(Some(Frame { channel: u16::from_be_bytes([high, low]), body }))
}

fn decode_body(kind: u8, mut frame: BytesMut, start: usize) -> Result<Body, Exception> {
    let malformed = || undecodable("a value is malformed, or nested too deeply");
    let mut rest = &frame[start..];
    let value = Value::take(&mut rest).ok_or_else(malformed)?;
    let (descriptor, fields) = composite(value).ok_or_else(malformed)?;
    let end = frame.len() - rest.len();
    if end - start > PERFORMATIVE_BYTES_MAX
        || value.count_values().ok_or_else(malformed)? > PERFORMATIVE_VALUES_MAX
    {
        return Err(undecodable(format_args!(
            "it has more than {PERFORMATIVE_BYTES_MAX} bytes or {PERFORMATIVE_VALUES_MAX} values"
        )));
    }
    if (kind, descriptor) == (AMQP, 0x14) {
        let transfer = Transfer::decode(fields).ok_or_else(malformed)?;
        frame.advance(end);
        return Ok(Body::Transfer(transfer, frame.freeze()));
    }
    let invalid =
        || undecodable(format_args!("performative {descriptor:#x} is unknown, or has an invalid field"));
    decode_other(kind, descriptor, fields).ok_or_else(invalid)
}

fn decode_other(kind: u8, descriptor: u64, fields: Value<'_>) -> Option<Body> {
    let first = || fields.list().and_then(|mut all| all.next()).unwrap_or_default();
    Some(match (kind, descriptor) {
        (AMQP, 0x10) => Body::Open(performatives::open(fields)?.into()),
        (AMQP, 0x11) => Body::Begin(performatives::begin(fields)?.into()),
        (AMQP, 0x12) => Body::Attach(performatives::attach(fields)?.into()),
        (AMQP, 0x13) => Body::Flow(performatives::flow(fields)?.into()),
        (AMQP, 0x15) => Body::Disposition(Disposition::decode(fields)?),
        (AMQP, 0x16) => Body::Detach(performatives::detach(fields)?.into()),
        (AMQP, 0x17) => Body::End(End { error: performatives::error(first()) }.into()),
        (AMQP, 0x18) => Body::Close(Close { error: performatives::error(first()) }.into()),
        (SASL, 0x40) => Body::SaslMechanisms(
            SaslMechanisms { sasl_server_mechanisms: performatives::symbols(first())? }.into(),
        ),
        (SASL, 0x41) => Body::SaslInit(performatives::sasl_init(fields)?.into()),
        (SASL, 0x44) => Body::SaslOutcome(performatives::sasl_outcome(fields)?.into()),
        _ => return None,
    })
}

/// Writes a frame with one of the performatives of [`crate::types`].
pub fn encode(out: &mut BytesMut, channel: u16, performative: &impl Serialize) {
    framed(out, AMQP, channel, |out| serialize(out, performative));
}

/// Writes an `attach` whose filters are still encoded, as [`decode`] leaves them.
pub fn encode_attach(out: &mut BytesMut, channel: u16, attach: &Attach) {
    let mut wrapped = BytesMut::new();
    serialize(&mut wrapped, attach);
    framed(out, AMQP, channel, |out| put_unwrapped(out, Value::take(&mut &wrapped[..]).unwrap_or_default()));
}

/// Writes a frame of the login.
pub fn encode_sasl(out: &mut BytesMut, body: &impl Serialize) {
    framed(out, SASL, 0, |out| serialize(out, body));
}

/// Writes an empty frame.
pub fn heartbeat(out: &mut BytesMut) {
    framed(out, AMQP, 0, |_| {});
}

fn framed(out: &mut BytesMut, kind: u8, channel: u16, body: impl FnOnce(&mut BytesMut)) {
    let (start, [high, low]) = (out.len(), channel.to_be_bytes());
    out.extend_from_slice(&[0, 0, 0, 0, 2, kind, high, low]);
    body(out);
    let size = (out.len() - start) as u32;
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
}

fn serialize(out: &mut BytesMut, value: &impl Serialize) {
    out.put_slice(&serde_amqp::to_vec(value).expect("only a value of 4 GiB cannot be encoded"));
}

/// Copies a value, and replaces each binary within a map by its content.
fn put_unwrapped(out: &mut BytesMut, value: Value<'_>) {
    if let Some(entries) = value.map() {
        put::map(out, |out| {
            entries.fold(0, |count, (key, value)| {
                put::value(out, key);
                match value.binary() {
                    Some(encoded) => out.put_slice(encoded),
                    None => put::value(out, value),
                }
                count + 1
            })
        });
    } else if let Some((descriptor, fields)) = composite(value) {
        put::descriptor(out, descriptor as u8);
        put::list(out, |out| {
            fields.list().unwrap_or_default().fold(0, |count, field| {
                put_unwrapped(out, field);
                count + 1
            })
        });
    } else {
        put::value(out, value);
    }
}

fn undecodable(why: impl std::fmt::Display) -> Exception {
    Exception::new(Code::SyntaxError, format_args!("cannot decode a frame: {why}"))
}

/// Returns the numeric descriptor and the fields of a described list.
#[inline]
fn composite(value: Value<'_>) -> Option<(u64, Value<'_>)> {
    let (descriptor, fields) = value.described()?;
    let code = descriptor.unsigned().or_else(|| {
        let name = descriptor.text()?.strip_prefix("amqp:")?.strip_suffix(":list")?;
        NAMES
            .iter()
            .find_map(|(first, names)| Some(first + names.iter().position(|other| *other == name)? as u64))
    });
    Some((code?, fields))
}

/// Reads a boolean field whose default is false.
const fn flag(field: Value<'_>) -> Option<bool> {
    if field.is_null() { Some(false) } else { field.boolean() }
}

fn uint(field: Value<'_>) -> Option<u32> {
    field.unsigned()?.try_into().ok()
}
