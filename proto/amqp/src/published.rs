//! Turns what an AMQP client has published into a `Message`.

use std::{borrow::Cow, io::Write as _};

use bytes::{BufMut, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};
use skein_proto::limits::{EXTRA_KEYS_MAX, LONG_DELAY_MS_MAX};

use crate::{
    Code, Exception, FRAME_BYTES_MAX, Field, Properties, Publish, Table, frame::PUBLISH, stored::field,
    table::put_number,
};

/// The headers with further routing keys. Consumers see only the first.
pub(crate) const CC: &[u8] = b"CC";
const BCC: &[u8] = b"BCC";

/// The header by which a delayed exchange delays a message.
pub(crate) const DELAY: &[u8] = b"x-delay";

/// The header that makes a message without a body a tombstone, if it is true.
pub(crate) const TOMBSTONE: &[u8] = b"skein-tombstone";

/// `Message.tombstone` set, whose tag has two bytes.
const TOMBSTONE_FIELD: [u8; 3] = [field::TOMBSTONE << 3, 1, 1];

/// The tag of `MessageBatch.messages`.
const ENTRY_TAG: u8 = 0x0a;

/// A whole published message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Published {
    /// The exchange; empty for the default exchange.
    pub exchange: Bytes,
    /// The routing key, which need not be UTF-8.
    pub routing_key: Bytes,
    /// Whether the message is returned if no queue takes it.
    pub mandatory: bool,
    /// The property flags and the property list.
    pub properties: Bytes,
    /// The body.
    pub body: Bytes,
}

/// The parts of a [`Published`] that are stored, borrowed.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub struct PublishedRef<'a> {
    pub exchange: &'a [u8],
    pub routing_key: &'a [u8],
    pub properties: &'a [u8],
    pub body: &'a [u8],
}

/// A published message that has passed RabbitMQ's checks, and can be written as a `Message`.
#[derive(Debug, Clone)]
pub struct Prepared<'a> {
    message: PublishedRef<'a>,
    /// As they were published.
    properties: Properties<'a>,
    /// As consumers get them.
    encoded: Cow<'a, [u8]>,
    has_extra_keys: bool,
    ttl_ms: u64,
    delay_ms: u64,
}

impl Published {
    /// Puts a method and its content together.
    #[must_use]
    pub fn new(method: Publish, properties: Bytes, body: Bytes) -> Self {
        let Publish { exchange, routing_key, mandatory, immediate: _ } = method;
        Self { exchange, routing_key, mandatory, properties, body }
    }

    /// Returns the name of the exchange. One that is not UTF-8 becomes a name that nothing can have.
    #[must_use]
    pub fn exchange_name(&self) -> &str {
        str::from_utf8(&self.exchange).unwrap_or("\0")
    }

    /// Checks the properties. `is_delayed` tells whether the exchange delays messages by `x-delay`.
    ///
    /// # Errors
    /// If the expiration or the delay is invalid, or CC or BCC is no array or too long.
    pub fn prepare(&self, is_delayed: bool) -> Result<Prepared<'_>, Exception> {
        let Self { exchange, routing_key, properties, body, mandatory: _ } = self;
        let borrowed = PublishedRef { exchange, routing_key, properties, body };
        borrowed.prepare(is_delayed).map_err(|exception| exception.during(PUBLISH.0, PUBLISH.1))
    }

    pub(crate) fn properties_without_bcc(&self) -> Cow<'_, [u8]> {
        let has_bcc = |properties: &Properties<'_>| properties.headers.unwrap_or_default().get(BCC).is_some();
        match Properties::locate(&self.properties).filter(has_bcc) {
            Some(properties) => Cow::Owned(for_consumers(properties, 0)),
            None => Cow::Borrowed(&self.properties),
        }
    }
}

impl<'a> PublishedRef<'a> {
    /// See [`Published::prepare`].
    pub fn prepare(self, is_delayed: bool) -> Result<Prepared<'a>, Exception> {
        let properties = Properties::locate(self.properties)
            .ok_or_else(|| Exception::new(Code::FrameError, "cannot decode the properties"))?;
        if self.properties.len() > FRAME_BYTES_MAX as usize {
            let explanation =
                format!("invalid message: its properties have more than {FRAME_BYTES_MAX} bytes");
            return Err(Exception::new(Code::PreconditionFailed, explanation));
        }
        // A TTL of 0 means none to Skein. 1 stands for AMQP's 0.
        let ttl_ms = properties.expiration.map(parse_expiration).transpose()?.map_or(0, |ms| ms.max(1));
        let (mut has_extra_keys, mut has_bcc, mut delay_ms) = (false, false, 0);
        for (name, value) in properties.headers.unwrap_or_default().iter() {
            match (name, value) {
                (CC | BCC, Field::Array(_)) => {
                    has_extra_keys = true;
                    has_bcc |= name == BCC;
                }
                (CC | BCC, _) => return Err(unacceptable_type(name, value)),
                (DELAY, _) if is_delayed => delay_ms = parse_delay(value)?,
                _ => {}
            }
        }
        let encoded = if has_bcc || delay_ms > 0 {
            Cow::Owned(for_consumers(properties, delay_ms))
        } else {
            Cow::Borrowed(self.properties)
        };
        let prepared = Prepared { message: self, properties, encoded, has_extra_keys, ttl_ms, delay_ms };
        if has_extra_keys && prepared.extra_keys().count() > EXTRA_KEYS_MAX {
            let explanation = format!("invalid message: CC and BCC have more than {EXTRA_KEYS_MAX} keys");
            return Err(Exception::new(Code::PreconditionFailed, explanation));
        }
        Ok(prepared)
    }
}

impl<'a> Prepared<'a> {
    /// Returns the properties as they were published, or with the address that [`Self::set_reply_to`] has set.
    #[must_use]
    pub const fn properties(&self) -> &Properties<'a> {
        &self.properties
    }

    /// Returns the keys of CC and BCC.
    pub fn extra_keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let headers = self.properties.headers.filter(|_| self.has_extra_keys).unwrap_or_default();
        let arrays = [CC, BCC].into_iter().filter_map(move |name| match headers.get(name) {
            Some(Field::Array(keys)) => Some(keys),
            _ => None,
        });
        arrays.flat_map(crate::Array::texts)
    }

    /// Replaces the property `reply-to`.
    pub fn set_reply_to(&mut self, address: &'a str) {
        self.properties.reply_to = Some(address.as_bytes());
        self.encoded = Cow::Owned(for_consumers(self.properties, self.delay_ms));
    }

    /// Returns the size of the encoded `Message`.
    #[must_use]
    pub fn message_bytes(&self) -> usize {
        let mut size = Size(0);
        self.write(&mut size);
        size.0
    }

    /// Returns the size of what [`Self::encode_entry`] writes.
    #[must_use]
    pub fn entry_bytes(&self) -> usize {
        delimited_bytes(self.message_bytes())
    }

    /// Appends the message to an encoded `MessageBatch`, and returns the size of the `Message`: the last bytes of
    /// the batch.
    pub fn encode_entry(&self, batch: &mut impl BufMut) -> usize {
        let message_bytes = self.message_bytes();
        batch.put_u8(ENTRY_TAG);
        encode_varint(message_bytes as u64, batch);
        self.encode_message(batch);
        message_bytes
    }

    /// Writes the encoded `Message`.
    pub fn encode_message(&self, out: &mut impl BufMut) {
        self.write(&mut Writer(out));
    }

    fn write(&self, sink: &mut impl Sink) {
        let Self { message, properties, .. } = self;
        sink.unless_empty(field::KEY, message.routing_key);
        for (name, value) in properties.headers.unwrap_or_default().iter() {
            let mut digits = [0; 32];
            if let (Ok(_), Some(text)) = (str::from_utf8(name), as_text(value, &mut digits)) {
                sink.head(field::HEADERS, delimited_bytes(name.len()) + delimited_bytes(text.len()));
                sink.delimited(1, name);
                sink.delimited(2, text);
            }
        }
        let texts = [
            (field::MESSAGE_ID, properties.message_id),
            (field::CORRELATION_ID, properties.correlation_id),
            (field::REPLY_TO, properties.reply_to),
            (field::CONTENT_TYPE, properties.content_type),
            (field::TOPIC, Some(message.exchange)),
        ];
        for (field, text) in texts {
            if let Some(text) = text.filter(|text| str::from_utf8(text).is_ok()) {
                sink.unless_empty(field, text);
            }
        }
        sink.unless_zero(field::TTL_MS, self.ttl_ms);
        sink.unless_zero(field::DELAY_MS, self.delay_ms);
        sink.unless_zero(field::PRIORITY, properties.priority.unwrap_or(0).into());
        if self.has_extra_keys {
            self.extra_keys().for_each(|key| sink.delimited(field::EXTRA_KEYS, key));
        }
        sink.delimited(field::AMQP_PROPERTIES, &self.encoded);
        let header = || properties.headers.unwrap_or_default().get(TOMBSTONE);
        if message.body.is_empty() && matches!(header(), Some(Field::Boolean(true) | Field::Text(b"true"))) {
            sink.bytes(&TOMBSTONE_FIELD);
        }
        // Last, so that whoever reads the other fields finds them in the same few cache lines.
        sink.unless_empty(field::BODY, message.body);
    }
}

/// Returns the properties without BCC. A delay is negated, so that a message that is published again is not delayed
/// again.
pub(crate) fn for_consumers(properties: Properties<'_>, delay_ms: u64) -> Vec<u8> {
    let (mut entries, mut is_negated) = (Vec::new(), false);
    for (name, _, entry) in properties.headers.unwrap_or_default().entries() {
        match name {
            BCC => {}
            DELAY if is_negated => {}
            DELAY if delay_ms > 0 => {
                put_number(&mut entries, DELAY, b'l', -delay_ms.cast_signed());
                is_negated = true;
            }
            _ => entries.extend_from_slice(entry),
        }
    }
    Properties { headers: properties.headers.map(|_| Table(&entries)), ..properties }.to_vec()
}

/// Reads an expiration, in milliseconds. The explanations are RabbitMQ's.
pub(crate) fn parse_expiration(text: &[u8]) -> Result<u64, Exception> {
    let unsigned = text.strip_prefix(b"-").or_else(|| text.strip_prefix(b"+")).unwrap_or(text);
    let (digits, leftover) =
        unsigned.split_at(unsigned.iter().take_while(|byte| byte.is_ascii_digit()).count());
    let ms =
        digits.iter().fold(0_u64, |ms, digit| ms.saturating_mul(10).saturating_add((digit - b'0').into()));
    let shown = String::from_utf8_lossy;
    let cause = if digits.is_empty() {
        "no_integer".to_owned()
    } else if !leftover.is_empty() {
        format!("{{leftover_string,\"{}\"}}", shown(leftover))
    } else if text[0] == b'-' && ms > 0 {
        format!("{{value_negative,{}}}", shown(text))
    } else if ms > LONG_DELAY_MS_MAX {
        format!("{{value_too_large,{}}}", shown(digits))
    } else {
        return Ok(ms);
    };
    Err(Exception::new(
        Code::PreconditionFailed,
        format_args!("invalid expiration '{}': {cause}", shown(text)),
    ))
}

/// Reads `x-delay`, in milliseconds. Anything but a positive number means no delay.
pub(crate) fn parse_delay(value: Field<'_>) -> Result<u64, Exception> {
    let ms = match value {
        Field::Integer(ms) => u64::try_from(ms).unwrap_or(0),
        Field::Number(ms) => ms as u64,
        Field::Text(text) => str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(0),
        _ => 0,
    };
    if ms > LONG_DELAY_MS_MAX {
        let explanation = format!("invalid x-delay {ms}: {LONG_DELAY_MS_MAX} is the most");
        return Err(Exception::new(Code::PreconditionFailed, explanation));
    }
    Ok(ms)
}

fn unacceptable_type(name: &[u8], value: Field<'_>) -> Exception {
    let kind = match value {
        Field::Void => "void",
        Field::Boolean(_) => "bool",
        Field::Integer(_) => "long",
        Field::Timestamp(_) => "timestamp",
        Field::Number(_) => "double",
        Field::Text(_) => "longstr",
        Field::Bytes(_) => "binary",
        Field::Array(_) => "array",
        Field::Table(_) => "table",
    };
    let name = String::from_utf8_lossy(name);
    let explanation = format!("invalid message: {{unacceptable_type_in_header,\"{name}\",{kind}}}");
    Exception::new(Code::PreconditionFailed, explanation)
}

/// Returns a header's value for native consumers and filters. Arrays and tables have none.
fn as_text<'a>(value: Field<'a>, digits: &'a mut [u8; 32]) -> Option<&'a [u8]> {
    let mut free = &mut digits[..];
    match value {
        Field::Text(text) | Field::Bytes(text) => return Some(text),
        Field::Array(_) | Field::Table(_) => return None,
        Field::Void => Ok(()),
        Field::Boolean(value) => write!(free, "{value}"),
        Field::Integer(value) => write!(free, "{value}"),
        Field::Timestamp(value) => write!(free, "{value}"),
        // With an exponent where the number is long.
        Field::Number(value) => write!(free, "{value:?}"),
    }
    .ok()?;
    let free_bytes = free.len();
    Some(&digits[..digits.len() - free_bytes])
}

/// Returns the size of a length-delimited field whose number is below 16.
fn delimited_bytes(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

/// Takes protobuf fields whose numbers are below 16: to measure a message, and then to write it.
trait Sink {
    fn tagged(&mut self, tag: u8, number: u64);
    fn bytes(&mut self, bytes: &[u8]);

    fn head(&mut self, field: u8, length: usize) {
        self.tagged((field << 3) | 2, length as u64);
    }

    fn delimited(&mut self, field: u8, bytes: &[u8]) {
        self.head(field, bytes.len());
        self.bytes(bytes);
    }

    fn unless_empty(&mut self, field: u8, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.delimited(field, bytes);
        }
    }

    fn unless_zero(&mut self, field: u8, number: u64) {
        if number != 0 {
            self.tagged(field << 3, number);
        }
    }
}

struct Size(usize);

impl Sink for Size {
    fn tagged(&mut self, _: u8, number: u64) {
        self.0 += 1 + encoded_len_varint(number);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }
}

struct Writer<B>(B);

impl<B: BufMut> Sink for Writer<B> {
    fn tagged(&mut self, tag: u8, number: u64) {
        self.0.put_u8(tag);
        encode_varint(number, &mut self.0);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.0.put_slice(bytes);
    }
}
