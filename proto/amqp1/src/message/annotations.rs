//! The message annotations that a node adds on delivery.

use std::collections::BTreeMap;

use bytes::{BufMut as _, Bytes, BytesMut};
use skein_amqp::dead_letter::{reason, summary_headers};
use skein_proto::schema::broker::Death;

use super::{from_091::text, sections::ANNOTATIONS};
use crate::{put, value::Value};

const DEATHS: &str = "x-opt-deaths";

/// The added annotations, which replace a publisher's of the same name.
pub(super) struct Added<'a> {
    pub(super) texts: [(&'static str, &'a [u8]); 2],
    pub(super) numbers: [(&'static str, Option<i64>); 3],
    pub(super) deaths: &'a [Death],
    /// The encoded values from consumers, which replace none of the above.
    pub(super) returned: BTreeMap<String, Bytes>,
}

impl Added<'_> {
    pub(super) fn replaces(&self, name: &str) -> bool {
        self.is_own(name) || self.returned.contains_key(name)
    }

    fn is_own(&self, name: &str) -> bool {
        self.texts.iter().any(|(own, _)| *own == name)
            || self.numbers.iter().any(|(own, number)| *own == name && number.is_some())
            || (!self.deaths.is_empty() && [DEATHS, "x-death"].contains(&name))
            || summary_headers(self.deaths).any(|(own, _)| own == name)
    }

    /// Writes the section. `published` writes the publisher's entries, and returns their number.
    pub(super) fn put_section(&self, out: &mut BytesMut, published: impl FnOnce(&mut BytesMut) -> u32) {
        put::descriptor(out, ANNOTATIONS);
        put::map(out, |out| {
            let mut map = Entries { count: published(out), out };
            for (name, encoded) in self.returned.iter().filter(|(name, _)| !self.is_own(name)) {
                map.key(name).put_slice(encoded);
            }
            for (name, bytes) in self.texts {
                put::value(map.key(name), text(bytes));
            }
            for (name, number) in self.numbers {
                if let Some(number) = number {
                    put::value(map.key(name), Value { code: 0x81, payload: &number.to_be_bytes() });
                }
            }
            if !self.deaths.is_empty() {
                summary_headers(self.deaths).for_each(|(name, text)| put::string(map.key(name), text));
                put_array(map.key(DEATHS), 0xd1, self.deaths.iter().map(death_map));
            }
            map.count
        });
    }
}

/// Counts the entries of a map as they are written.
struct Entries<'a> {
    out: &'a mut BytesMut,
    count: u32,
}

impl Entries<'_> {
    /// Writes a key, and returns the buffer for its value.
    fn key(&mut self, name: &str) -> &mut BytesMut {
        self.count += 1;
        put::symbol(self.out, name);
        self.out
    }
}

/// Returns a death as a map, without the format code and the size.
fn death_map(death: &Death) -> BytesMut {
    let mut encoded = BytesMut::new();
    put::map(&mut encoded, |out| {
        let mut map = Entries { out, count: 0 };
        if let Some(ttl_ms) = death.ttl_ms {
            put::uint(map.key("ttl"), ttl_ms.try_into().unwrap_or(u32::MAX));
        }
        put::string(map.key("queue"), &death.queue);
        put::symbol(map.key("reason"), &reason(death).replace(|letter: char| !letter.is_ascii(), "?"));
        put::value(map.key("count"), Value { code: 0x80, payload: &death.count.to_be_bytes() });
        // Only the first time is recorded.
        for name in ["first-time", "last-time"] {
            put::value(map.key(name), Value { code: 0x83, payload: &death.time_ms.to_be_bytes() });
        }
        put::string(map.key("exchange"), &death.topic);
        let keys = death.keys.iter().map(|key| String::from_utf8_lossy(key).into_owned());
        put_array(map.key("routing-keys"), 0xb1, keys);
        map.count
    });
    encoded.split_off(5)
}

/// Writes an array of a format whose sizes have four bytes.
fn put_array(out: &mut BytesMut, code: u8, elements: impl ExactSizeIterator<Item = impl AsRef<[u8]>>) {
    let mut payload = Vec::new();
    payload.put_u32(elements.len() as u32);
    payload.put_u8(code);
    for element in elements {
        payload.put_u32(element.as_ref().len() as u32);
        payload.put_slice(element.as_ref());
    }
    put::value(out, Value { code: 0xf0, payload: &payload });
}
