//! Answers requests that are not served with an error code, for clients that ignore ApiVersions.
//!
//! The responses are written from a table of their fields: `kafka-protocol` lacks some, and is slow to compile.

use bytes::{Buf as _, BufMut as _};

use self::Part::{Code, EachName, EachNamed, Empty, Message, Name, NoElements, Null, Zeros};
use crate::{ResponseError, shape::Walker};

/// A longer request is not answered name by name. This bounds a response to about 128 KiB.
const NAMES_BYTES_MAX: usize = 4 << 10;

const MESSAGE: &str = "Skein does not support this request; use only what ApiVersions lists";

/// One or more fields of a response.
#[derive(Clone, Copy)]
enum Part {
    Code,
    Message,
    /// Numbers, flags or UUIDs of so many bytes in all.
    Zeros(usize),
    /// An empty string.
    Empty,
    /// An empty array, or no bytes.
    NoElements,
    /// A null structure.
    Null,
    /// A structure for each string of the array that the request begins with.
    EachName(&'static [Part]),
    /// The same, if each string is a structure of its own.
    EachNamed(&'static [Part]),
    /// That string.
    Name,
}

const THROTTLE: Part = Zeros(4);

/// Returns the response to a frame whose API or version is known, but not served. Both are without their length.
#[doc(hidden)]
#[must_use]
pub fn refusal(frame: &[u8]) -> Option<Vec<u8>> {
    let (mut fixed, rest) = frame.split_at_checked(8)?;
    let (key, version) = (fixed.get_i16(), fixed.get_i16());
    let (flexible_since, parts) = response_of(key, version)?;
    let error = match key {
        38..=41 => ResponseError::DelegationTokenAuthDisabled,
        _ => ResponseError::UnsupportedVersion,
    };
    let is_flexible = version >= flexible_since;
    // The response's header is the correlation id, with tagged fields like a structure.
    let mut writer =
        Writer { out: fixed.to_vec(), request: Walker::new(rest, version, is_flexible), is_flexible, error };
    writer.request.header().ok()?;
    writer.structure(&[], b"")?;
    writer.structure(parts, b"")?;
    Some(writer.out)
}

/// Returns the API's first flexible version, and the fields of the response.
#[rustfmt::skip]
#[allow(clippy::match_same_arms, reason = "one row for each API")]
const fn response_of(key: i16, version: i16) -> Option<(i16, &'static [Part])> {
    Some(match (key, version) {
        (1, 17..=18) => (12, &[THROTTLE, Code, Zeros(4), NoElements]), // Fetch
        (22, 6) => (2, &[THROTTLE, Code, Zeros(20)]), // InitProducerId
        (24, 4..=5) => (3, &[THROTTLE, Code, NoElements]), // AddPartitionsToTxn
        (35, 5) => (2, &[THROTTLE, Code, NoElements]), // DescribeLogDirs
        (42, 3) => (2, &[THROTTLE, EachName(&[Name, Code, Empty])]), // DeleteGroups
        // DescribeGroups
        (15, 6) => (5, &[THROTTLE, EachName(&[Code, Empty, Name, Empty, Empty, Empty, NoElements, Zeros(4)])]),
        // DescribeTopicPartitions
        (75, 0) => (0, &[THROTTLE, EachNamed(&[Code, Name, Zeros(17), NoElements, Zeros(4)]), Null]),
        // Delegation tokens
        (38, 1..=2) => (2, &[Code, Empty, Empty, Zeros(24), Empty, NoElements, THROTTLE]),
        (38, 3) => (2, &[Code, Empty, Empty, Empty, Empty, Zeros(24), Empty, NoElements, THROTTLE]),
        (39 | 40, 1..=2) => (2, &[Code, Zeros(8), THROTTLE]),
        (41, 1..=3) => (2, &[Code, NoElements, THROTTLE]),
        // Telemetry
        (71, 0) => (0, &[THROTTLE, Code, Zeros(20), NoElements, Zeros(9), NoElements]),
        (72, 0) => (0, &[THROTTLE, Code]),
        // Streams groups
        (88, 0) => (0, &[THROTTLE, Code, Message, Empty, Zeros(16), NoElements, NoElements, NoElements, NoElements,
            Zeros(4), NoElements]),
        (88, 1) => (0, &[THROTTLE, Code, Message, Empty, Zeros(20), NoElements, NoElements, NoElements, NoElements,
            Zeros(5), NoElements]),
        (89, 0) => (0, &[THROTTLE, EachName(&[Code, Empty, Name, Empty, Zeros(8), Null, NoElements, Zeros(4)])]),
        (89, 1) => (0, &[THROTTLE, EachName(&[Code, Empty, Name, Empty, Zeros(8), Null, NoElements, Zeros(4), Null,
            Zeros(1), Empty])]),
        (93, 0) => (0, &[THROTTLE, Code, Message]),
        // Registering and removing controllers, voters and brokers
        (64 | 70 | 81 | 94, 0) | (80, 0..=1) => (0, &[THROTTLE, Code, Message]),
        // What only Kafka's brokers and controllers send
        (52, 0..=2) => (0, &[Code, NoElements]),
        (53 | 54, 0..=1) => (1, &[Code, NoElements]),
        (56, 2..=3) | (59, 0..=1) | (73, 0) => (0, &[THROTTLE, Code, NoElements]),
        (58, 0) => (0, &[NoElements, Code]),
        (62, 0..=4) => (0, &[THROTTLE, Code, Zeros(8)]),
        (63, 0..=2) => (0, &[THROTTLE, Code, Zeros(3)]),
        (67, 0) => (0, &[THROTTLE, Code, Zeros(12)]),
        (82, 0) => (0, &[THROTTLE, Code]),
        _ => return None,
    })
}

struct Writer<'a> {
    out: Vec<u8>,
    request: Walker<'a>,
    is_flexible: bool,
    error: ResponseError,
}

impl Writer<'_> {
    fn structure(&mut self, parts: &[Part], name: &[u8]) -> Option<()> {
        for part in parts {
            match *part {
                Code => self.out.put_i16(self.error.code()),
                Message => self.string(MESSAGE.as_bytes()),
                Zeros(bytes) => self.out.put_bytes(0, bytes),
                Empty => self.string(b""),
                NoElements => self.length(0, 4),
                Null => self.out.put_i8(-1),
                Name => self.string(name),
                EachName(_) | EachNamed(_) if self.request.remaining_bytes() > NAMES_BYTES_MAX => {
                    return None;
                }
                EachName(element) | EachNamed(element) => {
                    let names = self.request.names(matches!(part, EachNamed(_))).ok()?;
                    self.length(names.len(), 4);
                    names.into_iter().try_for_each(|name| self.structure(element, name))?;
                }
            }
        }
        self.out.extend(self.is_flexible.then_some(0_u8)); // No tagged fields.
        Some(())
    }

    fn string(&mut self, text: &[u8]) {
        self.length(text.len(), 2);
        self.out.extend(text);
    }

    fn length(&mut self, length: usize, fixed_bytes: usize) {
        if self.is_flexible {
            prost::encoding::encode_varint(length as u64 + 1, &mut self.out);
        } else {
            self.out.put_uint(length as u64, fixed_bytes);
        }
    }
}
