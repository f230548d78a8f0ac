//! The format of `Message.amqp1_sections`: a message from its annotations on, without the bytes of `Message.body`.
//!
//! Data sections keep their descriptors and sizes here, and their bytes are joined in the body. So it is with a single
//! string or binary value without a footer. Of any other message, the encoded body sections and footer are the body.

use std::borrow::Cow;

use bytes::{Buf as _, BufMut as _, BytesMut};
use skein_amqp::value_body::{VALUE_HEAD_BYTES, is_value_head};

use super::sections::{ANNOTATIONS, DATA, PROPERTIES, Sections, take_descriptor};
use crate::value::Value;

/// Returns `Message.body`.
pub(super) fn body<'a>(sections: &Sections<'a>) -> Cow<'a, [u8]> {
    let mut parts = sections.data().map(|(_, bytes)| bytes);
    let mut body = Cow::Borrowed(parts.next().unwrap_or_else(|| split_value(sections).1));
    parts.for_each(|bytes| body.to_mut().extend_from_slice(bytes));
    body
}

/// Returns `Message.amqp1_sections` in parts.
pub(super) fn parts<'a>(sections: &Sections<'a>) -> impl Iterator<Item = &'a [u8]> + Clone + use<'a> {
    let last = if sections.is_data {
        &sections.body_and_footer[sections.body.len()..]
    } else {
        split_value(sections).0
    };
    [sections.metadata].into_iter().chain(sections.data().map(|(head, _)| head)).chain([last])
}

/// Splits a body without data sections into the head of its string or binary, if it is one, and the rest.
fn split_value<'a>(sections: &Sections<'a>) -> (&'a [u8], &'a [u8]) {
    let all = sections.body_and_footer;
    let mut splits = VALUE_HEAD_BYTES.into_iter().filter_map(|length| all.split_at_checked(length));
    splits.find(|(head, rest)| is_value_head(head, rest.len())).unwrap_or((&[], all))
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
    while !rest.is_empty() && !is_value_head(rest, body.len()) {
        let before = rest;
        let omitted_bytes = match take_descriptor(&mut rest)? {
            DATA if rest.try_get_u8().ok()? == 0xa0 => rest.try_get_u8().ok()?.into(),
            DATA => rest.try_get_u32().ok()? as usize,
            _ => Value::take(&mut rest).map(|_| 0)?,
        };
        out.put_slice(&before[..before.len() - rest.len()]);
        out.put_slice(body.split_off(..omitted_bytes)?);
    }
    out.put_slice(rest);
    out.put_slice(body);
    let written = Sections::parse(&out[start..]).ok()?;
    let encoded_bytes = if written.is_data { 0 } else { written.body_and_footer.len() };
    (written.first >= PROPERTIES && rest.len() + body.len() == encoded_bytes).then_some(())
}
