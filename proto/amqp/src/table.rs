//! Reads and writes field tables in their wire form, without allocating. The types are those that RabbitMQ reads.

use bytes::BufMut;
use skein_proto::node::{Value, value::Kind};

/// How deeply tables and arrays may be nested: what `amq-protocol` reads, and little for a stack.
const DEPTH_MAX: usize = 64;

/// A value of a table or an array.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Field<'a> {
    /// No value.
    Void,
    /// True or false.
    Boolean(bool),
    /// An integer of any width.
    Integer(i64),
    /// Seconds since the Unix epoch.
    Timestamp(u64),
    /// A floating-point or decimal number.
    Number(f64),
    /// A long string, which need not be UTF-8.
    Text(&'a [u8]),
    /// A byte array.
    Bytes(&'a [u8]),
    /// An array.
    Array(Array<'a>),
    /// A nested table.
    Table(Table<'a>),
}

/// The entries of a field table, without the length before them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Table<'a>(pub(crate) &'a [u8]);

/// The values of a field array, without the length before them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Array<'a>(&'a [u8]);

impl Field<'_> {
    /// Whether the field has the value of a binding's argument. The widths of numbers do not matter; their kinds do.
    #[must_use]
    pub fn equals(&self, value: &Value) -> bool {
        match (*self, &value.kind) {
            (Self::Void, None) => true,
            (Self::Boolean(field), Some(Kind::Boolean(value))) => field == *value,
            (Self::Integer(field), Some(Kind::Integer(value))) => field == *value,
            (Self::Timestamp(field), Some(Kind::Integer(value))) => field.cast_signed() == *value,
            (Self::Number(field), Some(Kind::Number(value))) => field.to_bits() == value.to_bits(),
            (Self::Text(field) | Self::Bytes(field), Some(Kind::Text(value))) => field == &value[..],
            (Self::Array(array), Some(Kind::List(list))) => {
                let mut fields = array.iter();
                list.values.iter().all(|value| fields.next().is_some_and(|field| field.equals(value)))
                    && fields.next().is_none()
            }
            (Self::Table(table), Some(Kind::Table(arguments))) => {
                let values = &arguments.values;
                let value_of = |name| values.get(str::from_utf8(name).ok()?);
                table.iter().count() == values.len()
                    && table
                        .iter()
                        .all(|(name, field)| value_of(name).is_some_and(|value| field.equals(value)))
            }
            _ => false,
        }
    }

    /// Returns the number of values in the field, itself included; `None` if it is malformed or nested too deeply.
    fn count(&self, depth: usize) -> Option<usize> {
        match *self {
            Self::Table(table) => Some(1 + count(table.0, true, depth + 1)?),
            Self::Array(array) => Some(1 + count(array.0, false, depth + 1)?),
            _ => Some(1),
        }
    }
}

impl<'a> Table<'a> {
    /// Checks the entries of a table, such as an AMQPLAIN response. `None` if they are malformed or nested too deeply.
    #[must_use]
    pub fn parse(entries: &'a [u8]) -> Option<Self> {
        Self(entries).count_values().map(|_| Self(entries))
    }

    /// Returns the names and values, in their order.
    pub fn iter(self) -> impl Iterator<Item = (&'a [u8], Field<'a>)> {
        self.entries().map(|(name, field, _)| (name, field))
    }

    /// Returns the names and values, each value with the letter of its type.
    #[doc(hidden)]
    pub fn typed(self) -> impl Iterator<Item = (&'a [u8], (u8, Field<'a>))> {
        self.entries().map(|(name, field, entry)| (name, (entry[1 + name.len()], field)))
    }

    /// Returns the first value with this name.
    #[must_use]
    pub fn get(self, name: &[u8]) -> Option<Field<'a>> {
        self.iter().find(|(other, _)| *other == name).map(|(_, field)| field)
    }

    /// Returns the names and values, each with the bytes of its whole entry.
    pub(crate) fn entries(self) -> impl Iterator<Item = (&'a [u8], Field<'a>, &'a [u8])> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let before = rest;
            let (name, field) = (take_short(&mut rest)?, take_field(&mut rest)?);
            Some((name, field, &before[..before.len() - rest.len()]))
        })
    }

    /// Returns the number of values at all depths; `None` if the table is malformed or nested too deeply.
    pub(crate) fn count_values(self) -> Option<usize> {
        count(self.0, true, 1)
    }
}

impl<'a> Array<'a> {
    /// Returns the values, in their order.
    pub fn iter(self) -> impl Iterator<Item = Field<'a>> {
        let mut rest = self.0;
        std::iter::from_fn(move || take_field(&mut rest))
    }

    /// Returns the values, each with the letter of its type.
    #[doc(hidden)]
    pub fn typed(self) -> impl Iterator<Item = (u8, Field<'a>)> {
        let mut rest = self.0;
        std::iter::from_fn(move || Some((*rest.first()?, take_field(&mut rest)?)))
    }

    /// Returns the values that are long strings.
    pub(crate) fn texts(self) -> impl Iterator<Item = &'a [u8]> {
        self.iter().filter_map(|field| if let Field::Text(text) = field { Some(text) } else { None })
    }
}

fn count(mut rest: &[u8], has_names: bool, depth: usize) -> Option<usize> {
    if depth > DEPTH_MAX {
        return None;
    }
    let mut total = 0;
    while !rest.is_empty() {
        if has_names {
            take_short(&mut rest)?;
        }
        total += take_field(&mut rest)?.count(depth)?;
    }
    Some(total)
}

fn take_field<'a>(rest: &mut &'a [u8]) -> Option<Field<'a>> {
    Some(match take_byte(rest)? {
        b'S' => Field::Text(take_long(rest)?),
        b'V' => Field::Void,
        b't' => Field::Boolean(take_byte(rest)? != 0),
        b'b' => Field::Integer(i8::from_be_bytes(take(rest)?).into()),
        b'B' => Field::Integer(take_byte(rest)?.into()),
        // The specification has `s` for a short string and `L` for an unsigned number. No broker follows it.
        b's' => Field::Integer(i16::from_be_bytes(take(rest)?).into()),
        b'u' => Field::Integer(u16::from_be_bytes(take(rest)?).into()),
        b'I' => Field::Integer(i32::from_be_bytes(take(rest)?).into()),
        b'i' => Field::Integer(u32::from_be_bytes(take(rest)?).into()),
        b'l' | b'L' => Field::Integer(i64::from_be_bytes(take(rest)?)),
        b'T' => Field::Timestamp(u64::from_be_bytes(take(rest)?)),
        b'f' => Field::Number(f32::from_be_bytes(take(rest)?).into()),
        b'd' => Field::Number(f64::from_be_bytes(take(rest)?)),
        b'D' => Field::Number(decimal(take_byte(rest)?, u32::from_be_bytes(take(rest)?))),
        b'x' => Field::Bytes(take_long(rest)?),
        b'A' => Field::Array(Array(take_long(rest)?)),
        b'F' => Field::Table(Table(take_long(rest)?)),
        _ => return None,
    })
}

pub(crate) fn decimal(scale: u8, value: u32) -> f64 {
    f64::from(value.cast_signed()) / 10_f64.powi(scale.into())
}

pub(crate) fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(*taken)
}

pub(crate) fn take_byte(rest: &mut &[u8]) -> Option<u8> {
    rest.split_off_first().copied()
}

pub(crate) fn take_short<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::from(take_byte(rest)?);
    rest.split_off(..length)
}

pub(crate) fn take_long<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(u32::from_be_bytes(take(rest)?)).ok()?;
    rest.split_off(..length)
}

/// Writes a short string. A longer text is cut, so that it can never break a stream of frames.
pub(crate) fn put_short(out: &mut impl BufMut, text: &[u8]) {
    let length = u8::try_from(text.len()).unwrap_or(u8::MAX);
    out.put_u8(length);
    out.put_slice(&text[..length.into()]);
}

pub(crate) fn put_long(out: &mut impl BufMut, bytes: &[u8]) {
    out.put_u32(length_of(bytes.len()));
    out.put_slice(bytes);
}

pub(crate) fn length_of(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("messages are far smaller than 4 GiB")
}

/// Writes an entry whose value begins with its length: a long string, a byte array, an array or a table.
pub(crate) fn put_entry(out: &mut Vec<u8>, name: &[u8], field_type: u8, value: &[u8]) {
    put_short(out, name);
    out.put_u8(field_type);
    put_long(out, value);
}

/// Writes an entry whose value has 64 bits: an integer or a timestamp.
pub(crate) fn put_number(out: &mut Vec<u8>, name: &[u8], field_type: u8, value: i64) {
    put_short(out, name);
    out.put_u8(field_type);
    out.put_i64(value);
}
