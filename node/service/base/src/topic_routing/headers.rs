//! Matches a message's headers with the arguments of declared bindings, which are read in their stored form.

use prost::{Message as _, encoding};
use skein_amqp::Field;
use skein_node_core::batch::Fields;
use skein_proto::schema::node::{Value, value::Kind};

/// The argument that says how the others are matched.
const MODE: &[u8] = b"x-match";

/// The tag of `Value.text`: field 4, length-delimited.
const TEXT_TAG: u8 = (4 << 3) | 2;

/// The headers of one message.
pub(super) struct Headers<'a> {
    values: skein_amqp::Headers<'a>,
    /// Whether the values are typed. A native message's headers are all text.
    have_types: bool,
}

impl<'a> Headers<'a> {
    pub(super) fn of(message: &'a [u8]) -> Self {
        Self { values: skein_amqp::Headers::of(message), have_types: Fields::of(message).is_from_amqp() }
    }

    /// Whether a binding with these encoded arguments wants the message. Arguments that begin with `x-` count only if
    /// the mode ends with `-with-x`.
    pub(super) fn satisfy(&self, arguments: &[u8]) -> bool {
        let mode = entries(arguments).find(|(name, _)| *name == MODE).and_then(|(_, mode)| text(mode));
        let mode = mode.unwrap_or(b"all");
        let counts = |name: &[u8]| name != MODE && (mode.ends_with(b"-with-x") || !name.starts_with(b"x-"));
        let mut required = entries(arguments).filter(|(name, _)| counts(name));
        let has = |(name, value)| self.has(name, value);
        if mode.starts_with(b"any") { required.any(has) } else { required.all(has) }
    }

    /// Whether a header has this encoded value. A void one, which has no bytes, asks only that the header exists.
    fn has(&self, name: &[u8], required: &[u8]) -> bool {
        let Some(header) = str::from_utf8(name).ok().and_then(|name| self.values.get(name)) else {
            return false;
        };
        // Decoding a text would copy it.
        if let Some(required) = text(required) {
            return matches!(header, Field::Text(header) | Field::Bytes(header) if header == required);
        }
        required.is_empty()
            || Value::decode(required).is_ok_and(|required| match header {
                Field::Text(header) if !self.have_types => reads_as(header, &required),
                header => header.equals(&required),
            })
    }
}

/// Whether a native header spells a boolean or a number.
fn reads_as(header: &[u8], required: &Value) -> bool {
    let header = str::from_utf8(header).unwrap_or_default();
    match required.kind {
        Some(Kind::Boolean(boolean)) => header.parse() == Ok(boolean),
        Some(Kind::Integer(integer)) => header.parse() == Ok(integer),
        Some(Kind::Number(number)) => header.parse() == Ok(number),
        _ => false,
    }
}

/// Returns the text of an encoded [`Value`], if it is one.
pub(super) fn text(mut value: &[u8]) -> Option<&[u8]> {
    take_field(&mut value, TEXT_TAG)
}

/// Returns the names and the encoded values of encoded arguments. An empty name and a void value are left out there.
pub(super) fn entries(mut arguments: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    const FIRST_FIELD: u8 = (1 << 3) | 2;
    const SECOND_FIELD: u8 = (2 << 3) | 2;
    std::iter::from_fn(move || {
        let mut entry = take_field(&mut arguments, FIRST_FIELD)?;
        let name = take_field(&mut entry, FIRST_FIELD).unwrap_or_default();
        Some((name, take_field(&mut entry, SECOND_FIELD).unwrap_or_default()))
    })
}

/// Takes the next field, if it has this tag, and returns its bytes.
fn take_field<'a>(bytes: &mut &'a [u8], tag: u8) -> Option<&'a [u8]> {
    let mut rest = bytes.strip_prefix(&[tag])?;
    let length = usize::try_from(encoding::decode_varint(&mut rest).ok()?).ok()?;
    let (field, rest) = rest.split_at_checked(length)?;
    *bytes = rest;
    Some(field)
}
