//! The provenance of a received message: its topic, its deaths, and its AMQP or Kafka metadata.

use std::{fmt, mem, str::FromStr, time::SystemTime};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use prost::Message as _;
use skein_proto::schema::broker;

use super::{KafkaRecord, Message, fingerprint::with_headers, whole_ms};
use crate::{
    error::MalformedMessage,
    wire_time::{unix_ms, wall_time},
};

/// How a received message came to its queue. Empty for one that was published to the queue with this library.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Provenance {
    /// The exchange that an AMQP client published it to, or the topic of its dead-letter route. May be empty.
    pub topic: String,
    /// How it came here through dead-letter routes: one entry for each queue and reason, newest first.
    pub deaths: Vec<Death>,
    /// The properties that an AMQP client gave it. [`Producer::republish`](crate::Producer::republish) keeps them.
    pub amqp_properties: Option<AmqpProperties>,
    /// Whether it deletes its key from a queue with compaction. For Kafka clients, that is a null value.
    pub is_tombstone: bool,
    /// Extra fields from a Kafka producer. [`Producer::republish`](crate::Producer::republish) keeps them.
    pub kafka: Option<KafkaRecord>,
    extra_keys: Vec<Bytes>,
}

/// A record that a queue has dead-lettered a message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Death {
    /// The queue.
    pub queue: String,
    /// Why, as [`DeadLetterReason::as_str`](crate::DeadLetterReason::as_str) names it.
    pub reason: String,
    /// How often this queue has dead-lettered the message for this reason.
    pub count: u64,
    /// When it did so first.
    pub time: SystemTime,
    /// The topic that the message had been published to. May be empty.
    pub topic: String,
    /// Its key at that time, and the further keys that consumers could see.
    pub keys: Vec<Bytes>,
    ttl_ms: Option<u64>,
    is_first: bool,
}

/// The properties of an AMQP message, encoded. They contain details that a [`Message`] cannot express, such as the
/// types of headers. They can be written as text, and parsed again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AmqpProperties {
    pub(crate) encoded: Bytes,
    /// Empty unless the message was published by AMQP 1.0.
    sections: Bytes,
    /// A hash of the message fields that duplicate the properties, as they were received.
    fingerprint: u64,
}

impl Provenance {
    /// Returns the provenance that makes a message without a body a tombstone, for
    /// [`Producer::republish`](crate::Producer::republish).
    #[must_use]
    pub fn tombstone() -> Self {
        Self { is_tombstone: true, ..Self::default() }
    }

    /// Splits a wire message into the message and its provenance.
    pub(crate) fn split(mut wire: broker::Message) -> (Message, Self) {
        let topic = mem::take(&mut wire.topic);
        let deaths = mem::take(&mut wire.deaths).into_iter().map(Death::from_wire).collect();
        let extra_keys = mem::take(&mut wire.extra_keys);
        let encoded = mem::take(&mut wire.amqp_properties);
        let sections = mem::take(&mut wire.amqp1_sections);
        let (is_tombstone, kafka) = (wire.tombstone, wire.kafka.take());
        let message = Message::from(wire);
        let kafka = kafka.map(|record| KafkaRecord::of(record, &message));
        let amqp_properties = (!encoded.is_empty()).then(|| AmqpProperties {
            encoded,
            sections,
            fingerprint: fingerprint(&message),
        });
        (message, Self { topic, deaths, amqp_properties, is_tombstone, kafka, extra_keys })
    }

    /// Returns the provenance that a republished message retains.
    pub(crate) fn republished(&self) -> Self {
        let Self { amqp_properties, is_tombstone, kafka, .. } = self;
        Self {
            amqp_properties: amqp_properties.clone(),
            is_tombstone: *is_tombstone,
            kafka: kafka.clone(),
            ..Self::default()
        }
    }

    /// Returns the AMQP properties, unless the fields that duplicate them have changed: AMQP consumers would not see
    /// the changes.
    pub(crate) fn properties_for(&self, message: &Message) -> Option<&AmqpProperties> {
        let properties = self.amqp_properties.as_ref()?;
        (properties.fingerprint == fingerprint(message)).then_some(properties)
    }

    /// Encodes the fields that follow those of the message.
    pub(super) fn encode(&self, message: &Message, properties: Option<&AmqpProperties>) -> Vec<u8> {
        let (amqp_properties, amqp1_sections) = properties.map(AmqpProperties::to_wire).unwrap_or_default();
        let wire = broker::Message {
            topic: self.topic.clone(),
            extra_keys: self.extra_keys.clone(),
            amqp_properties,
            amqp1_sections,
            deaths: self.deaths.iter().cloned().map(Death::into_wire).collect(),
            tombstone: self.is_tombstone && message.body.is_empty(),
            kafka: self.kafka.as_ref().and_then(|record| record.wire_for(message)),
            ..broker::Message::default()
        };
        wire.encode_to_vec()
    }
}

#[doc(hidden)]
impl From<broker::Message> for Provenance {
    fn from(wire: broker::Message) -> Self {
        Self::split(wire).1
    }
}

impl From<skein_proto::broker::Message> for Provenance {
    fn from(released: skein_proto::broker::Message) -> Self {
        Self::split(released.into()).1
    }
}

impl Death {
    fn from_wire(wire: broker::Death) -> Self {
        let broker::Death { queue, reason, count, time_ms, topic, keys, ttl_ms, is_first } = wire;
        Self { queue, reason, count, time: wall_time(time_ms), topic, keys, ttl_ms, is_first }
    }

    fn into_wire(self) -> broker::Death {
        let Self { queue, reason, count, time, topic, keys, ttl_ms, is_first } = self;
        broker::Death { queue, reason, count, time_ms: unix_ms(time), topic, keys, ttl_ms, is_first }
    }
}

impl AmqpProperties {
    /// Returns the fields `amqp_properties` and `amqp1_sections`.
    pub(crate) fn to_wire(&self) -> (Bytes, Bytes) {
        (self.encoded.clone(), self.sections.clone())
    }
}

impl fmt::Display for AmqpProperties {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [&self.fingerprint.to_be_bytes()[..], &self.encoded[..]].concat();
        f.write_str(&BASE64_STANDARD.encode(bytes))?;
        if !self.sections.is_empty() {
            write!(f, ".{}", BASE64_STANDARD.encode(&self.sections))?;
        }
        Ok(())
    }
}

impl FromStr for AmqpProperties {
    type Err = MalformedMessage;

    fn from_str(text: &str) -> Result<Self, MalformedMessage> {
        let decode = |text: &str| BASE64_STANDARD.decode(text).map_err(|_| MalformedMessage);
        let (properties, sections) = text.split_once('.').unwrap_or((text, ""));
        let (bytes, sections) = (decode(properties)?, decode(sections)?.into());
        let (fingerprint, encoded) = bytes.split_first_chunk().ok_or(MalformedMessage)?;
        Ok(Self {
            encoded: Bytes::copy_from_slice(encoded),
            sections,
            fingerprint: u64::from_be_bytes(*fingerprint),
        })
    }
}

/// Hashes the fields that duplicate AMQP properties.
fn fingerprint(message: &Message) -> u64 {
    let numbers = [message.ttl.map_or(0, whole_ms), message.priority.into()].map(u64::to_be_bytes);
    let texts = [&message.message_id, &message.correlation_id, &message.reply_to, &message.content_type];
    let fields = numbers.iter().map(|number| &number[..]).chain(texts.iter().map(|text| text.as_bytes()));
    with_headers(fields, message)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::BytesMut;
    use skein_proto::dead_letter::HEADER_QUEUE;

    use super::*;
    use crate::message::EncodableMessage;

    fn dead_amqp_message() -> broker::Message {
        let death = broker::Death {
            queue: "orders".into(),
            reason: "expired".into(),
            count: 2,
            time_ms: 7,
            topic: "shop".into(),
            keys: vec!["k".into()],
            ttl_ms: Some(0),
            is_first: true,
        };
        broker::Message {
            body: "body".into(),
            headers: [("n".to_owned(), "1".into()), (HEADER_QUEUE.to_owned(), "orders".into())].into(),
            priority: 200,
            topic: "dead".into(),
            extra_keys: vec!["cc".into()],
            amqp_properties: "properties".into(),
            amqp1_sections: "sections".into(),
            deaths: vec![death],
            ..broker::Message::default()
        }
    }

    fn sent(message: Message, provenance: &Provenance) -> broker::Message {
        let mut batch = BytesMut::new();
        EncodableMessage::with_provenance(message, provenance).append_to(&mut batch);
        broker::MessageBatch::decode(batch.freeze()).unwrap().messages.remove(0)
    }

    #[test]
    fn a_message_keeps_all_or_only_what_still_holds() {
        let wire = dead_amqp_message();
        let (message, provenance) = Provenance::split(wire.clone());
        assert_eq!(sent(message.clone(), &provenance), wire);
        let anew =
            broker::Message { topic: String::new(), extra_keys: Vec::new(), deaths: Vec::new(), ..wire };
        assert_eq!(sent(message, &provenance.republished()), anew);
    }

    #[test]
    fn properties_go_when_what_repeats_them_is_changed() {
        let (message, provenance) = Provenance::split(dead_amqp_message());
        let keeps = |message: Message| !sent(message, &provenance).amqp_properties.is_empty();
        let mut revived = Message { body: "other".into(), ..message.clone().key("other") };
        revived.headers.remove(HEADER_QUEUE);
        assert!(keeps(revived));
        let changes: [fn(Message) -> Message; 8] = [
            |message| message.header("n", "2"),
            |message| message.header("m", ""),
            |message| message.message_id("x"),
            |message| message.correlation_id("x"),
            |message| message.reply_to("x"),
            |message| message.content_type("x"),
            |message| message.ttl(Duration::from_secs(1)),
            |message| message.priority(1),
        ];
        assert_eq!(changes.map(|change| keeps(change(message.clone()))), [false; 8]);
    }

    #[test]
    fn a_kafka_record_outlasts_republishing_but_no_change_of_key_or_headers() {
        let headers = vec![broker::KafkaHeader { name: "n".into(), value: None }];
        let kafka = Some(broker::KafkaRecord { timestamp_ms: 7, has_empty_key: true, headers });
        let wire = broker::Message { body: Bytes::new(), tombstone: true, kafka, ..dead_amqp_message() };
        let (message, provenance) = Provenance::split(wire.clone());
        let record = provenance.kafka.clone().unwrap();
        assert_eq!((record.timestamp(), provenance.is_tombstone), (Some(wall_time(7)), true));
        assert_eq!(record.to_string().parse(), Ok(record));

        let mut revived = message.clone();
        revived.headers.remove(HEADER_QUEUE);
        let again = sent(revived, &provenance.republished());
        assert_eq!((&again.kafka, again.tombstone), (&wire.kafka, true));
        assert_eq!(sent(message.clone().key("k"), &provenance).kafka, None);
        assert_eq!(sent(message.clone().header("m", ""), &provenance).kafka, None);
        assert!(!sent(Message { body: "back".into(), ..message }, &provenance).tombstone);
    }

    #[test]
    fn properties_are_parsed_as_they_are_written() {
        let properties = Provenance::split(dead_amqp_message()).1.amqp_properties.unwrap();
        assert_eq!(properties.to_string().parse(), Ok(properties));
        assert_eq!("AAAA".parse::<AmqpProperties>(), Err(MalformedMessage));
    }
}
