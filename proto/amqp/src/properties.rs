//! The properties of a message in their wire form: flags, then the values that the flags announce.

use bytes::BufMut;

use crate::{
    Table,
    table::{put_long, put_short, take, take_byte, take_long, take_short},
};

/// The properties of the class `basic`, borrowed from a content header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the specification's names")]
pub struct Properties<'a> {
    pub content_type: Option<&'a [u8]>,
    pub content_encoding: Option<&'a [u8]>,
    pub headers: Option<Table<'a>>,
    pub delivery_mode: Option<u8>,
    pub priority: Option<u8>,
    pub correlation_id: Option<&'a [u8]>,
    pub reply_to: Option<&'a [u8]>,
    pub expiration: Option<&'a [u8]>,
    pub message_id: Option<&'a [u8]>,
    pub timestamp: Option<u64>,
    pub kind: Option<&'a [u8]>,
    pub user_id: Option<&'a [u8]>,
    pub app_id: Option<&'a [u8]>,
    pub cluster_id: Option<&'a [u8]>,
}

/// Takes the values that the flags announce, highest flag first.
struct Reader<'a> {
    flags: u16,
    rest: &'a [u8],
    is_sound: bool,
}

impl<'a> Reader<'a> {
    fn next<T>(&mut self, take: impl FnOnce(&mut &'a [u8]) -> Option<T>) -> Option<T> {
        let is_present = self.flags & 0x8000 != 0;
        self.flags <<= 1;
        if !is_present {
            return None;
        }
        let value = take(&mut self.rest);
        self.is_sound &= value.is_some();
        value
    }
}

impl<'a> Properties<'a> {
    /// Reads flags and a property list. `None` if they are malformed, or their headers are nested too deeply.
    #[must_use]
    pub fn parse(encoded: &'a [u8]) -> Option<Self> {
        Self::locate(encoded).filter(|found| found.headers.unwrap_or_default().count_values().is_some())
    }

    /// Finds the properties, and does not look into the headers. For those that were checked before.
    pub(crate) fn locate(mut rest: &'a [u8]) -> Option<Self> {
        let mut reader = Reader { flags: u16::from_be_bytes(take(&mut rest)?), rest, is_sound: true };
        let properties = Self {
            content_type: reader.next(take_short),
            content_encoding: reader.next(take_short),
            headers: reader.next(take_long).map(Table),
            delivery_mode: reader.next(take_byte),
            priority: reader.next(take_byte),
            correlation_id: reader.next(take_short),
            reply_to: reader.next(take_short),
            expiration: reader.next(take_short),
            message_id: reader.next(take_short),
            timestamp: reader.next(take).map(u64::from_be_bytes),
            kind: reader.next(take_short),
            user_id: reader.next(take_short),
            app_id: reader.next(take_short),
            cluster_id: reader.next(take_short),
        };
        (reader.is_sound && reader.flags == 0 && reader.rest.is_empty()).then_some(properties)
    }

    /// Writes the flags and the property list.
    pub fn encode(&self, out: &mut impl BufMut) {
        let first = [self.content_type, self.content_encoding];
        let octets = [self.delivery_mode, self.priority];
        let middle = [self.correlation_id, self.reply_to, self.expiration, self.message_id];
        let last = [self.kind, self.user_id, self.app_id, self.cluster_id];
        let present = (first.iter().map(Option::is_some))
            .chain([self.headers.is_some()])
            .chain(octets.iter().map(Option::is_some))
            .chain(middle.iter().map(Option::is_some))
            .chain([self.timestamp.is_some()])
            .chain(last.iter().map(Option::is_some));
        out.put_u16(present.fold(0, |flags, is_present| (flags << 1) | u16::from(is_present)) << 2);
        first.into_iter().flatten().for_each(|text| put_short(out, text));
        if let Some(headers) = self.headers {
            put_long(out, headers.0);
        }
        octets.into_iter().flatten().for_each(|octet| out.put_u8(octet));
        middle.into_iter().flatten().for_each(|text| put_short(out, text));
        if let Some(timestamp) = self.timestamp {
            out.put_u64(timestamp);
        }
        last.into_iter().flatten().for_each(|text| put_short(out, text));
    }

    /// Returns the flags and the property list.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        let mut encoded = Vec::with_capacity(128 + self.headers.unwrap_or_default().0.len());
        self.encode(&mut encoded);
        encoded
    }
}
