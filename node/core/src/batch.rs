//! A batch of messages in its wire form: checked once when it arrives, then cut and passed on without being decoded.
//!
//! The wire form of `MessageBatch` is `(0x0a, length, message)*`. Checking walks the bytes of every message the way a
//! decoder would, so that every consumer can decode what is stored; it allocates nothing.

mod allowances;
mod fields;
mod runs;
mod wire;

use bytes::Bytes;
use skein_proto::limits;

pub use self::{allowances::Allowances, fields::Fields};
use self::{
    runs::{DeliveryFields, MessageAttributes, Runs},
    wire::{MESSAGE_TAG, skip, take_delimited, take_message, take_tag, take_varint},
};
use crate::broker::{BatchRun, MessageMeta, Properties};

/// Fields of `Message` by number; see the schema.
const FIELD_BODY: u64 = 1;
const FIELD_KEY: u64 = 2;
const FIELD_HEADERS: u64 = 3;
const FIELD_MESSAGE_ID: u64 = 4;
const FIELDS_STRING: std::ops::RangeInclusive<u64> = 4..=7;
const FIELD_TTL_MS: u64 = 8;
const FIELD_DELIVER_AT_MS: u64 = 9;
const FIELD_DELAY_MS: u64 = 10;
const FIELD_PRIORITY: u64 = 11;
const FIELD_TOPIC: u64 = 12;
const FIELD_EXTRA_KEYS: u64 = 13;
const FIELD_AMQP_PROPERTIES: u64 = 14;
const FIELD_DEATHS: u64 = 15;
const FIELD_TOMBSTONE: u64 = 16;
const FIELD_KAFKA: u64 = 17;
const FIELD_AMQP1_SECTIONS: u64 = 18;

/// The most bytes of `amqp_properties`: a frame, and room for what the listener replaces in them.
const AMQP_PROPERTY_BYTES_MAX: usize = skein_amqp::FRAME_BYTES_MAX as usize + 1_024;

/// The limits for messages.
#[derive(Debug, Clone, Copy)]
pub struct MessageLimits {
    /// The largest message, encoded, in bytes.
    pub bytes_max: usize,
    /// The latest time of delivery, in milliseconds since the Unix epoch.
    pub deliver_at_ms_max: u64,
    /// Whether the queue keeps the order of messages with the same key, so that keys must be told apart.
    pub by_key: bool,
    /// Whether each message becomes a run of its own.
    pub one_by_one: bool,
}

impl MessageLimits {
    /// Returns limits that allow messages up to this size, with any time of delivery.
    pub const fn up_to(bytes_max: usize) -> Self {
        Self { bytes_max, deliver_at_ms_max: u64::MAX, by_key: false, one_by_one: false }
    }
}

/// The result of checking a sound batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedBatch {
    /// The number of messages.
    pub count: u32,
    /// Runs of messages that are treated alike. Empty if all messages are ordinary.
    pub runs: Vec<BatchRun>,
}

/// Why a batch is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The batch is empty.
    #[error("the batch has no messages; send at least one")]
    Empty,
    /// The batch is over the limit of bytes.
    #[error("the batch has {bytes} bytes, and {bytes_max} is the most; send smaller batches")]
    TooManyBytes {
        /// Its size.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The batch is over the limit of messages.
    #[error("the batch has more than {messages_max} messages; send smaller batches")]
    TooManyMessages {
        /// The limit.
        messages_max: usize,
    },
    /// One message is over the limit.
    #[error(
        "message {position} of the batch has {bytes} bytes, and {bytes_max} is the most; \
         send a smaller one, or raise limits.message_bytes_max on every node"
    )]
    MessageTooLarge {
        /// The message's position, counted from 0.
        position: usize,
        /// Its size, encoded.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// A number is out of range.
    #[error("message {position} of the batch has {field} {value}, and {value_max} is the most")]
    Property {
        /// The message's position, counted from 0.
        position: usize,
        /// The field with the number.
        field: &'static str,
        /// The number.
        value: u64,
        /// The highest allowed number.
        value_max: u64,
    },
    /// A message is not the protobuf that it should be.
    #[error(
        "message {position} of the batch is not a skein.broker.v1.Message; encode it with the published \
        schema"
    )]
    Malformed {
        /// The message's position, counted from 0.
        position: usize,
    },
}

/// Checks a batch, counts its messages, and finds those that must be treated differently.
///
/// # Errors
/// See [`BatchError`].
pub fn check(batch: &[u8], limits: &MessageLimits) -> Result<CheckedBatch, BatchError> {
    check_with(batch, limits, Allowances::default())
}

/// Like [`check`], with the wider ranges of feature level 4.
///
/// # Errors
/// See [`BatchError`].
pub fn check_with(
    batch: &[u8],
    limits: &MessageLimits,
    allowances: Allowances,
) -> Result<CheckedBatch, BatchError> {
    if batch.len() > limits::BATCH_BYTES_MAX && !is_one_large_message(batch, limits, allowances) {
        return Err(BatchError::TooManyBytes { bytes: batch.len(), bytes_max: limits::BATCH_BYTES_MAX });
    }
    let mut rest = batch;
    let mut position = 0;
    let mut runs = Runs::new(limits.one_by_one);
    let native_bytes_max = allowances.bytes_max(limits.bytes_max, false);
    while !rest.is_empty() {
        if position == limits::BATCH_MESSAGES_MAX {
            return Err(BatchError::TooManyMessages { messages_max: limits::BATCH_MESSAGES_MAX });
        }
        let before = rest.len();
        let message = take_message(&mut rest).ok_or(BatchError::Malformed { position })?;
        if message.len() > native_bytes_max {
            let bytes_max = allowances.bytes_max(limits.bytes_max, Fields::of(message).is_from_amqp());
            if message.len() > bytes_max {
                return Err(BatchError::MessageTooLarge { position, bytes: message.len(), bytes_max });
            }
        }
        let (mut delivery, facts) =
            check_message(message, allowances.is_dead_letter).ok_or(BatchError::Malformed { position })?;
        if limits.by_key {
            delivery.key_slot = key_slot(Fields::of(message).key());
        }
        delivery.admit(limits, allowances, facts, position)?;
        runs.push(delivery, before - rest.len());
        position += 1;
    }
    match u32::try_from(position).expect("bounded by BATCH_MESSAGES_MAX") {
        0 => Err(BatchError::Empty),
        count => Ok(CheckedBatch { count, runs: runs.finish() }),
    }
}

/// Describes the messages of a batch that was converted from Kafka records. They have no ids, times or priorities.
pub fn check_converted(batch: &[u8], by_key: bool) -> Vec<MessageMeta> {
    let each = (0..).zip(encoded_messages(batch)).map(|(place, (entry, message))| {
        let key_slot = if by_key { key_slot(Fields::of(message).key()) } else { 0 };
        let length = u32::try_from(entry.len()).expect("a converted batch is far smaller");
        let properties = Properties { key_slot, ..Properties::default() };
        MessageMeta { place, length, properties, delay_ms: 0, id: None }
    });
    each.collect()
}

/// Whether a batch is a single message that may be larger than a batch.
fn is_one_large_message(mut batch: &[u8], limits: &MessageLimits, allowances: Allowances) -> bool {
    take_message(&mut batch).filter(|_| batch.is_empty()).is_some_and(|message| {
        let bytes_max = allowances.bytes_max(limits.bytes_max, Fields::of(message).is_from_amqp());
        allowances.is_level_four && bytes_max > limits::MESSAGE_BYTES_MAX_CEILING
    })
}

/// Returns a key's slot; see [`Properties::key_slot`](crate::broker::Properties::key_slot). Of a thousand keys, some
/// fifteen share their slot with another one, and wait for each other.
fn key_slot(key: &[u8]) -> u16 {
    if key.is_empty() {
        return 0;
    }
    let slot = crc32c::crc32c(key) % u32::from(u16::MAX);
    u16::try_from(slot).expect("a remainder is smaller than the divisor") + 1
}

/// Returns the part of a checked batch that holds `take` messages after the first `skip`. Shares the batch's memory.
/// `None` if the batch has fewer, or was never checked.
pub fn cut(batch: &Bytes, skip: u32, take: u32) -> Option<Bytes> {
    let mut rest = &batch[..];
    for _ in 0..skip {
        take_message(&mut rest)?;
    }
    let start = batch.len() - rest.len();
    for _ in 0..take {
        take_message(&mut rest)?;
    }
    Some(batch.slice(start..batch.len() - rest.len()))
}

/// Returns the messages of a checked batch, one by one. Shares the batch's memory.
pub fn messages(batch: &Bytes) -> impl Iterator<Item = Bytes> {
    let mut rest = &batch[..];
    std::iter::from_fn(move || take_message(&mut rest).map(|message| batch.slice_ref(message)))
}

/// Returns the messages of a checked batch, one by one: each with the tag and length that it has in the batch, and
/// without.
pub fn encoded_messages(batch: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut rest = batch;
    std::iter::from_fn(move || {
        let before = rest;
        let message = take_message(&mut rest)?;
        Some((&before[..before.len() - rest.len()], message))
    })
}

/// Splits a checked batch into parts whose messages all match, or all do not. Shares the batch's memory.
pub fn split(batch: &Bytes, wants: impl Fn(&[u8]) -> bool) -> Vec<(bool, u32, Bytes)> {
    let mut parts: Vec<(bool, u32, std::ops::Range<usize>)> = Vec::new();
    let mut rest = &batch[..];
    while let Some(message) = take_message(&mut rest) {
        let is_wanted = wants(message);
        let end = batch.len() - rest.len();
        match parts.last_mut() {
            Some((last, count, range)) if *last == is_wanted => {
                *count += 1;
                range.end = end;
            }
            last => {
                let start = last.map_or(0, |(_, _, range)| range.end);
                parts.push((is_wanted, 1, start..end));
            }
        }
    }
    parts.into_iter().map(|(is_wanted, count, range)| (is_wanted, count, batch.slice(range))).collect()
}

/// Wraps one encoded message as a batch of one, with more encoded fields at its end.
pub fn single(message: &[u8], more_fields: &[u8]) -> Bytes {
    let mut batch = Vec::with_capacity(message.len() + more_fields.len() + 6);
    batch.push(MESSAGE_TAG);
    prost::encode_length_delimiter(message.len() + more_fields.len(), &mut batch)
        .expect("a Vec has room for ten bytes more");
    batch.extend_from_slice(message);
    batch.extend_from_slice(more_fields);
    batch.into()
}

/// Returns a checked message without the fields of feature level 4 and later. Older versions did not check them.
pub fn without_later_fields(mut rest: &[u8]) -> Vec<u8> {
    let mut retained = Vec::with_capacity(rest.len());
    loop {
        let before = rest;
        let Some((field, wire_type)) = take_tag(&mut rest) else { return retained };
        if skip(&mut rest, wire_type).is_some() && field <= FIELD_PRIORITY {
            retained.extend_from_slice(&before[..before.len() - rest.len()]);
        }
    }
}

/// Returns a message's delivery fields, and the other attributes needed to validate it.
fn check_message(mut rest: &[u8], is_dead_letter: bool) -> Option<(DeliveryFields, MessageAttributes)> {
    let mut delivery = DeliveryFields::default();
    let mut facts = MessageAttributes::default();
    let mut amqp_properties = &[][..];
    while !rest.is_empty() {
        let (field, wire_type) = take_tag(&mut rest)?;
        match (field, wire_type) {
            (FIELD_BODY, 2) => facts.body_bytes = take_delimited(&mut rest)?.len(),
            (FIELD_KEY, 2) => drop(take_delimited(&mut rest)?),
            (FIELD_HEADERS, 2) => check_header(take_delimited(&mut rest)?)?,
            (field, 2) if FIELDS_STRING.contains(&field) => check_string(take_delimited(&mut rest)?)?,
            (FIELD_TTL_MS, 0) => delivery.ttl_ms = take_varint(&mut rest)?,
            (FIELD_DELIVER_AT_MS, 0) => delivery.deliver_at_ms = take_varint(&mut rest)?,
            (FIELD_DELAY_MS, 0) => delivery.delay_ms = take_varint(&mut rest)?,
            (FIELD_PRIORITY, 0) => delivery.priority = take_varint(&mut rest)?,
            (field, _) if field <= FIELD_PRIORITY => return None,
            // A version that did not know the later fields may have accepted it, and it would hold up all behind it.
            (_, wire_type) if is_dead_letter => skip(&mut rest, wire_type)?,
            (FIELD_TOPIC, 2) => check_string(take_delimited(&mut rest)?)?,
            (FIELD_EXTRA_KEYS, 2) => {
                take_delimited(&mut rest)?;
                facts.extra_key_count += 1;
            }
            (FIELD_AMQP_PROPERTIES, 2) => amqp_properties = take_delimited(&mut rest)?,
            (FIELD_DEATHS, 2) => check_death(take_delimited(&mut rest)?)?,
            (FIELD_TOMBSTONE, 0) => facts.is_tombstone = take_varint(&mut rest)? != 0,
            (FIELD_KAFKA, 2) => check_record(take_delimited(&mut rest)?)?,
            // They are checked on delivery.
            (FIELD_AMQP1_SECTIONS, 2) => drop(take_delimited(&mut rest)?),
            (field, _) if field <= FIELD_AMQP1_SECTIONS => return None,
            (_, wire_type) => skip(&mut rest, wire_type)?,
        }
    }
    if amqp_properties.is_empty() {
        return Some((delivery, facts));
    }
    // AMQP consumers get these bytes as they are.
    let is_sound = amqp_properties.len() <= AMQP_PROPERTY_BYTES_MAX
        && skein_amqp::Properties::parse(amqp_properties).is_some();
    is_sound.then_some((delivery, MessageAttributes { is_from_amqp: true, ..facts }))
}

/// A `Death`: fields 1, 2 and 5 are strings, 6 is bytes, and the others up to 8 are numbers.
fn check_death(mut rest: &[u8]) -> Option<()> {
    while !rest.is_empty() {
        match take_tag(&mut rest)? {
            (1 | 2 | 5, 2) => check_string(take_delimited(&mut rest)?)?,
            (6, wire_type @ 2) | (3 | 4 | 7 | 8, wire_type @ 0) | (9.., wire_type) => {
                skip(&mut rest, wire_type)?;
            }
            _ => return None,
        }
    }
    Some(())
}

/// A `KafkaRecord`: fields 1 and 2 are numbers, and 3 is a header, whose fields 1 and 2 are bytes.
fn check_record(mut rest: &[u8]) -> Option<()> {
    while !rest.is_empty() {
        match take_tag(&mut rest)? {
            (3, 2) => {
                let mut header = take_delimited(&mut rest)?;
                while !header.is_empty() {
                    let (field, wire_type) = take_tag(&mut header)?;
                    skip(&mut header, wire_type).filter(|()| field > 2 || wire_type == 2)?;
                }
            }
            (1 | 2, wire_type @ 0) | (4.., wire_type) => skip(&mut rest, wire_type)?,
            _ => return None,
        }
    }
    Some(())
}

/// A map entry: field 1 the name, a string; field 2 the value, bytes.
fn check_header(mut rest: &[u8]) -> Option<()> {
    while !rest.is_empty() {
        match take_tag(&mut rest)? {
            (1, 2) => check_string(take_delimited(&mut rest)?)?,
            (2, 2) => drop(take_delimited(&mut rest)?),
            (1 | 2, _) => return None,
            (_, wire_type) => skip(&mut rest, wire_type)?,
        }
    }
    Some(())
}

fn check_string(bytes: &[u8]) -> Option<()> {
    std::str::from_utf8(bytes).ok().map(drop)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{collection, prelude::*};
    use prost::Message as _;
    use skein_proto::schema::broker::{Death, KafkaHeader, KafkaRecord, Message, MessageBatch};

    use super::*;

    const ANY: MessageLimits = MessageLimits { deliver_at_ms_max: 1_000, ..MessageLimits::up_to(1 << 20) };

    fn any_message() -> impl Strategy<Value = Message> {
        let bytes = || collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from);
        let headers = collection::btree_map(".{0,8}", bytes(), 0..4);
        let numbers = prop_oneof![
            3 => Just((0, 0, 0, 0)),
            1 => (0..3_u64, 0..3_u64, 0..3_u64, 0..3_u32),
        ];
        let death = (".{0,4}", any::<u64>(), collection::vec(bytes(), 0..2), any::<Option<u64>>()).prop_map(
            |(queue, count, keys, ttl_ms)| Death { queue, count, keys, ttl_ms, ..Death::default() },
        );
        let routing = (".{0,4}", collection::vec(bytes(), 0..2), collection::vec(death, 0..2));
        let header =
            (bytes(), prop::option::of(bytes())).prop_map(|(name, value)| KafkaHeader { name, value });
        let record = (any::<(i64, bool)>(), collection::vec(header, 0..2)).prop_map(
            |((timestamp_ms, has_empty_key), headers)| KafkaRecord { timestamp_ms, has_empty_key, headers },
        );
        (bytes(), bytes(), headers, ".{0,8}", numbers, routing, prop::option::of(record)).prop_map(
            |(body, key, headers, message_id, numbers, (topic, extra_keys, deaths), kafka)| {
                let (ttl_ms, deliver_at_ms, delay_ms, priority) = numbers;
                let message = Message { body, key, headers, message_id, kafka, ..Message::default() };
                Message { ttl_ms, deliver_at_ms, delay_ms, priority, topic, extra_keys, deaths, ..message }
            },
        )
    }

    /// Returns why a batch is refused.
    fn refused(batch: &[u8], bytes_max: usize) -> Option<BatchError> {
        check(batch, &MessageLimits { bytes_max, ..ANY }).err()
    }

    /// Returns how each message of a batch is treated, according to its runs.
    fn treated(batch: &Bytes) -> Vec<(Message, Properties, u64)> {
        let CheckedBatch { count, runs } = check(batch, &ANY).unwrap();
        let whole =
            BatchRun { count, length: batch.len() as u32, properties: Properties::default(), delay_ms: 0 };
        let mut rest = batch.clone();
        let mut treated = Vec::new();
        for run in if runs.is_empty() { vec![whole] } else { runs } {
            let messages = MessageBatch::decode(rest.split_to(run.length as usize)).unwrap().messages;
            assert_eq!(messages.len(), run.count as usize);
            treated.extend(messages.into_iter().map(|message| (message, run.properties, run.delay_ms)));
        }
        assert!(rest.is_empty());
        treated
    }

    proptest! {
        #[test]
        fn a_client_encoded_batch_is_accepted_and_sliced_unchanged(
            messages in collection::vec(any_message(), 1..20),
            at in any::<(prop::sample::Index, prop::sample::Index)>(),
        ) {
            let bytes = Bytes::from(MessageBatch { messages: messages.clone() }.encode_to_vec());
            let checked = check(&bytes, &ANY).unwrap();
            prop_assert_eq!(checked.count, messages.len() as u32);
            let expected: Vec<_> = messages.iter().cloned().map(|message| {
                let Message { ttl_ms, deliver_at_ms, delay_ms, priority, .. } = message;
                let properties = Properties { ttl_ms, deliver_at_ms, priority: priority as u8, key_slot: 0 };
                (message, properties, delay_ms)
            }).collect();
            prop_assert_eq!(treated(&bytes), expected);
            let ordinary = |message: &Message| {
                (message.ttl_ms, message.deliver_at_ms, message.delay_ms, message.priority) == (0, 0, 0, 0)
            };
            prop_assert_eq!(checked.runs.is_empty(), messages.iter().all(ordinary));
            let skip = at.0.index(messages.len());
            let take = at.1.index(messages.len() - skip + 1);
            let part = cut(&bytes, skip as u32, take as u32).unwrap();
            prop_assert_eq!(&MessageBatch::decode(part).unwrap().messages[..], &messages[skip..skip + take]);
            let mut rest = &messages[..];
            for (is_wanted, count, part) in split(&bytes, |message| Fields::of(message).key().len().is_multiple_of(2)) {
                let (expected, after) = rest.split_at(count as usize);
                prop_assert_eq!(&MessageBatch::decode(part).unwrap().messages[..], expected);
                prop_assert!(expected.iter().all(|message| message.key.len().is_multiple_of(2) == is_wanted));
                rest = after;
            }
            prop_assert!(rest.is_empty());
            for message in &messages {
                let encoded = message.encode_to_vec();
                for (name, value) in &message.headers {
                    prop_assert_eq!(Fields::of(&encoded).header(name), Some(&value[..]));
                }
                prop_assert_eq!(Fields::of(&encoded).header("no such header"), None);
            }
        }

        #[test]
        fn an_accepted_batch_decodes(
            messages in collection::vec(any_message(), 1..4),
            flips in collection::vec(any::<(prop::sample::Index, u8)>(), 0..6),
        ) {
            let mut bytes = MessageBatch { messages }.encode_to_vec();
            for (at, value) in flips {
                let at = at.index(bytes.len());
                bytes[at] = value;
            }
            if let Ok(checked) = check(&bytes, &ANY) {
                let decoded = MessageBatch::decode(&bytes[..]);
                prop_assert_eq!(decoded.map(|batch| batch.messages.len() as u32), Ok(checked.count));
            }
        }
    }

    #[test]
    fn each_limit_has_its_error() {
        let batch = |messages: Vec<Message>| MessageBatch { messages }.encode_to_vec();
        let body = |bytes: usize| Message { body: vec![7; bytes].into(), ..Message::default() };
        assert_eq!(refused(&[], 10), Some(BatchError::Empty));
        assert_eq!(
            refused(&batch(vec![body(1), body(9)]), 10),
            Some(BatchError::MessageTooLarge { position: 1, bytes: 11, bytes_max: 10 })
        );
        assert_eq!(
            refused(&batch(vec![Message::default(); limits::BATCH_MESSAGES_MAX + 1]), 10),
            Some(BatchError::TooManyMessages { messages_max: limits::BATCH_MESSAGES_MAX })
        );
        assert!(matches!(
            refused(&vec![0; limits::BATCH_BYTES_MAX + 1], 10),
            Some(BatchError::TooManyBytes { .. })
        ));
        assert_eq!(refused(b"GET / HTTP/1.1", 10), Some(BatchError::Malformed { position: 0 }));
    }

    #[test]
    fn kafka_fields_are_checked_and_count_towards_the_size() {
        let one = |message: Message| single(&message.encode_to_vec(), &[]);
        let tombstone = Message { key: "k".into(), tombstone: true, ..Message::default() };
        assert_eq!(refused(&one(tombstone.clone()), 10), None);
        let with_body = refused(&one(Message { body: "b".into(), ..tombstone }), 10);
        assert!(matches!(with_body, Some(BatchError::Property { value: 1, .. })));
        let headers = vec![KafkaHeader { name: vec![0xff; 20].into(), value: None }];
        let record =
            one(Message { kafka: Some(KafkaRecord { headers, ..Default::default() }), ..Message::default() });
        assert_eq!(refused(&record, 100), None);
        assert!(matches!(refused(&record, 20), Some(BatchError::MessageTooLarge { .. })));
        // A tombstone of bytes, a record that is a number, and a header whose name is a number.
        for junk in [&[0x82, 1, 0][..], &[0x88, 1, 1], &[0x8a, 1, 4, 0x1a, 2, 0x08, 1]] {
            assert_eq!(
                refused(&single(junk, &[]), 100),
                Some(BatchError::Malformed { position: 0 }),
                "{junk:?}"
            );
        }
        // Readers would take it for a Kafka batch.
        assert_eq!(refused(&[0; 70], 100), Some(BatchError::Malformed { position: 0 }));
    }

    #[test]
    fn an_empty_key_counts_only_if_kafka_has_sent_it() {
        let key_of =
            |message: Message| Fields::of(&message.encode_to_vec()).compaction_key().map(<[u8]>::len);
        let record = |has_empty_key| Message {
            kafka: Some(KafkaRecord { has_empty_key, timestamp_ms: 1, ..KafkaRecord::default() }),
            ..Message::default()
        };
        let messages =
            [Message::default(), record(false), record(true), Message { key: "k".into(), ..record(false) }];
        assert_eq!(messages.map(key_of), [None, None, Some(0), Some(1)]);
    }

    #[test]
    fn a_number_out_of_range_is_named() {
        let ordinary = Message::default();
        let wrong = [
            ("ttl_ms", Message { ttl_ms: u64::MAX, ..ordinary.clone() }),
            ("deliver_at_ms", Message { deliver_at_ms: 1_001, ..ordinary.clone() }),
            ("delay_ms", Message { delay_ms: limits::DELAY_MS_MAX + 1, ..ordinary.clone() }),
            ("priority", Message { priority: 10, ..ordinary.clone() }),
        ];
        for (wrong_field, message) in wrong {
            let batch = MessageBatch { messages: vec![ordinary.clone(), message] }.encode_to_vec();
            match refused(&batch, 100) {
                Some(BatchError::Property { position: 1, field, .. }) => assert_eq!(field, wrong_field),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn fields_added_at_the_end_join_the_message() {
        let headers = |name: &str| BTreeMap::from([(name.to_owned(), Bytes::from_static(b"x"))]);
        let message = Message { body: "b".into(), headers: headers("one"), ..Message::default() };
        let more = Message { headers: headers("two"), ..Message::default() };
        let batch = single(&message.encode_to_vec(), &more.encode_to_vec());
        assert_eq!(check(&batch, &ANY), Ok(CheckedBatch { count: 1, runs: Vec::new() }));
        let joined = MessageBatch::decode(batch).unwrap().messages.remove(0);
        assert_eq!(joined.body, "b");
        assert_eq!(joined.headers.len(), 2);
    }
}
