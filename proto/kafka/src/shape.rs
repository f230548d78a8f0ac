//! Walks a request along the table of its fields, to see that every count and length is true. Allocates nothing.
//!
//! It must read each byte as `kafka-protocol` will: where the two disagreed, a count could hide from this check.

#[rustfmt::skip]
pub(crate) mod requests;

use crate::{Extent, Malformed};

/// The most elements in all arrays of one request. Decoded, the largest takes some 130 bytes, so 8 MiB in all.
pub const ELEMENTS_MAX: usize = 1 << 16;

/// The longest string, as in Kafka: older versions have 15 bits for its length.
pub(crate) const STRING_BYTES_MAX: usize = i16::MAX as usize;

/// A tagged field counts as so many elements: it may take a whole node of a B-tree.
const TAGGED_FIELD_ELEMENTS: usize = 4;

/// A field of a structure, and the versions that have it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Field {
    pub(crate) kind: Kind,
    pub(crate) first_version: i16,
    pub(crate) last_version: i16,
    /// Set for a tagged field that `kafka-protocol` decodes. It does so without regard to the field's stated size.
    pub(crate) tag: Option<u32>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    /// A number, flag or UUID of so many bytes.
    Fixed(usize),
    String,
    Bytes,
    /// An array of numbers or strings.
    Values(&'static Field),
    Structure(&'static [Field]),
    Structures(&'static [Field]),
}

impl Field {
    pub(crate) fn is_in(&self, version: i16) -> bool {
        (self.first_version..=self.last_version).contains(&version)
    }
}

/// A position in a request, and what is left of its budget.
pub(crate) struct Walker<'a> {
    rest: &'a [u8],
    version: i16,
    /// Whether lengths are varints, and structures end in tagged fields.
    is_flexible: bool,
    elements_left: usize,
    string_bytes: usize,
}

impl<'a> Walker<'a> {
    pub(crate) fn new(rest: &'a [u8], version: i16, is_flexible: bool) -> Self {
        Self { rest, version, is_flexible, elements_left: ELEMENTS_MAX, string_bytes: 0 }
    }

    pub(crate) fn remaining_bytes(&self) -> usize {
        self.rest.len()
    }

    /// Returns what has been passed so far.
    pub(crate) fn extent(&self) -> Extent {
        Extent { elements: ELEMENTS_MAX - self.elements_left, string_bytes: self.string_bytes }
    }

    /// Passes what a header has after the correlation id, and returns the client id. Its length is never a varint.
    pub(crate) fn header(&mut self) -> Result<&'a [u8], Malformed> {
        let length = nullable(i16::from_be_bytes(self.take_array()?).into())?;
        let client_id = self.take(length)?;
        self.tagged_fields(&[])?;
        Ok(client_id)
    }

    /// Reads an array of strings, or of structures that have only a string.
    pub(crate) fn names(&mut self, are_structures: bool) -> Result<Vec<&'a [u8]>, Malformed> {
        let mut names = Vec::new();
        for _ in 0..self.count()? {
            let length = self.string_length()?;
            names.push(self.take(length)?);
            if are_structures {
                self.tagged_fields(&[])?;
            }
        }
        Ok(names)
    }

    pub(crate) fn structure(&mut self, fields: &[Field]) -> Result<(), Malformed> {
        for field in fields {
            if field.tag.is_none() && field.is_in(self.version) {
                self.value(field.kind)?;
            }
        }
        self.tagged_fields(fields)
    }

    pub(crate) fn value(&mut self, kind: Kind) -> Result<(), Malformed> {
        match kind {
            Kind::Fixed(bytes) => self.take(bytes).map(drop),
            Kind::String => match self.string_length()? {
                length @ ..=STRING_BYTES_MAX => {
                    self.string_bytes += length;
                    self.take(length).map(drop)
                }
                _ => Err(Malformed::StringTooLong),
            },
            Kind::Bytes => self.length().and_then(|length| self.take(length)).map(drop),
            Kind::Values(element) => (0..self.count()?).try_for_each(|_| self.value(element.kind)),
            Kind::Structure(fields) => self.structure(fields),
            Kind::Structures(fields) => (0..self.count()?).try_for_each(|_| self.structure(fields)),
        }
    }

    fn tagged_fields(&mut self, fields: &[Field]) -> Result<(), Malformed> {
        if !self.is_flexible {
            return Ok(());
        }
        for _ in 0..self.varint()? {
            self.spend(TAGGED_FIELD_ELEMENTS)?;
            let (tag, size) = (self.varint()?, self.varint()?);
            let content = self.take(size as usize)?;
            if let Some(field) =
                fields.iter().find(|field| field.tag == Some(tag) && field.is_in(self.version))
            {
                let after = std::mem::replace(&mut self.rest, content);
                self.value(field.kind)?;
                if !std::mem::replace(&mut self.rest, after).is_empty() {
                    return Err(Malformed::Length);
                }
            }
        }
        Ok(())
    }

    fn count(&mut self) -> Result<usize, Malformed> {
        let count = self.length()?;
        if count > self.rest.len() {
            return Err(Malformed::Truncated);
        }
        self.spend(count)?;
        Ok(count)
    }

    fn spend(&mut self, elements: usize) -> Result<(), Malformed> {
        self.elements_left = self.elements_left.checked_sub(elements).ok_or(Malformed::TooManyElements)?;
        Ok(())
    }

    fn string_length(&mut self) -> Result<usize, Malformed> {
        if self.is_flexible { self.length() } else { nullable(i16::from_be_bytes(self.take_array()?).into()) }
    }

    fn length(&mut self) -> Result<usize, Malformed> {
        if self.is_flexible {
            Ok(self.varint()?.saturating_sub(1) as usize)
        } else {
            nullable(i32::from_be_bytes(self.take_array()?))
        }
    }

    fn varint(&mut self) -> Result<u32, Malformed> {
        let mut value = 0;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.take_array()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return u32::try_from(value).map_err(|_| Malformed::Length);
            }
        }
        Err(Malformed::Length)
    }

    fn take_array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (taken, rest) = self.rest.split_first_chunk().ok_or(Malformed::Truncated)?;
        self.rest = rest;
        Ok(*taken)
    }

    fn take(&mut self, bytes: usize) -> Result<&'a [u8], Malformed> {
        self.rest.split_off(..bytes).ok_or(Malformed::Truncated)
    }
}

/// Returns a length, or 0 for null.
fn nullable(length: i32) -> Result<usize, Malformed> {
    if length == -1 { Ok(0) } else { usize::try_from(length).map_err(|_| Malformed::Length) }
}
