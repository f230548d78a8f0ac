//! The format of `Message.amqp1_sections`: a message from its annotations on, without the bytes of `Message.body`.
//!
//! Data sections keep their descriptors and sizes here, and their bytes are joined in the body. Of any other message,
//! the encoded body sections and the footer are the body, as AMQP 0-9-1 consumers get them from RabbitMQ.

use std::borrow::Cow;

use bytes::{Buf as _, BufMut as _, BytesMut};

use super::sections::{ANNOTATIONS, DATA, PROPERTIES, Sections, take_descriptor};
use crate::value::Value;

/// Returns `Message.body`.
pub(super) fn body<'a>(sections: &Sections<'a>) -> Cow<'a, [u8]> {
    let mut parts = sections.data().map(|(_, bytes)| bytes);
    let mut body = Cow::Borrowed(parts.next().unwrap_or(sections.body_and_footer));
    parts.for_each(|bytes| body.to_mut().extend_from_slice(bytes));
    body
}

/// Returns `Message.amqp1_sections` in parts.
pub(super) fn parts<'a>(sections: &Sections<'a>) -> impl Iterator<Item = &'a [u8]> + Clone + use<'a> {
    let footer = sections.is_data.then_some(&sections.body_and_footer[sections.body.len()..]);
    [sections.metadata].into_iter().chain(sections.data().map(|(head, _)| head)).chain(footer)
}

/// Splits the message annotations off, which are null if there are none. `None` if they are malformed.
pub(super) fn split_annotations(retained: &[u8]) -> Option<(Value<'_>, &[u8])> {
    let mut rest = retained;
    if take_descriptor(&mut rest)? != ANNOTATIONS {
        return Some((Value::default(), retained));
    }
    let annotations = Value::take(&mut rest)?;
    annotations.count_values().map(|_| (annotations, rest))
}

/// Writes the bare message and the footer. `None` if the result is no such thing: a native client can store anything,
/// or change the body.
pub(super) fn put_bare(out: &mut BytesMut, mut rest: &[u8], mut body: &[u8]) -> Option<()> {
    let start = out.len();
    while !rest.is_empty() {
        let before = rest;
        let omitted_bytes = match take_descriptor(&mut rest)? {
            DATA if rest.try_get_u8().ok()? == 0xa0 => rest.try_get_u8().ok()?.into(),
            DATA => rest.try_get_u32().ok()? as usize,
            _ => Value::take(&mut rest).map(|_| 0)?,
        };
        out.put_slice(&before[..before.len() - rest.len()]);
        out.put_slice(body.split_off(..omitted_bytes)?);
    }
    out.put_slice(body);
    let written = Sections::parse(&out[start..]).ok()?;
    let encoded_bytes = if written.is_data { 0 } else { written.body_and_footer.len() };
    (written.first >= PROPERTIES && body.len() == encoded_bytes).then_some(())
}
