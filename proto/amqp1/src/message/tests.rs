//! Tests of storing, converting and delivering messages.

use bytes::{Bytes, BytesMut};
use fe2o3_amqp_types::messaging::{self, Body, message::__private::Deserializable};
use proptest::{collection::vec, prelude::*, sample::Index};
use prost::Message as _;
use skein_amqp::{Field, Headers, Properties, Table, dead_letter};
use skein_proto::schema::broker::{KafkaRecord, Message, MessageBatch};

use super::{Outgoing, Sections, sections::*};
use crate::{Condition, address::Address, put, value::Value};

const NULL: Value<'_> = of(0x40, &[]);
const BODY: &[u8] = b"\0\x53\x75\xa0\x04body";
const VALUE_BODY: &[u8] = b"\0\x53\x77\xa1\x02hi";
const FOOTER: &[u8] = b"\0\x53\x78\xc1\x05\x02\xa3\x01f\x41";
const TIME: Value<'_> = of(0x83, &7_000_u64.to_be_bytes());

const fn of(code: u8, payload: &[u8]) -> Value<'_> {
    Value { code, payload }
}

fn string(text: &str) -> Value<'_> {
    of(0xa1, text.as_bytes())
}

fn list(code: u8, fields: &[Value<'_>]) -> BytesMut {
    let mut out = BytesMut::new();
    put::descriptor(&mut out, code);
    put::list(&mut out, |out| {
        fields.iter().for_each(|field| put::value(out, *field));
        fields.len() as u32
    });
    out
}

fn map(code: u8, entries: &[(&str, Value<'_>)]) -> BytesMut {
    let key_code = if code == APPLICATION_PROPERTIES { 0xa1 } else { 0xa3 };
    let fields: Vec<_> =
        entries.iter().flat_map(|(key, value)| [of(key_code, key.as_bytes()), *value]).collect();
    let mut out = list(code, &fields);
    out[3] = 0xd1;
    out
}

/// Publishes to a delayed exchange.
fn publish(parts: &[&[u8]]) -> Result<Message, Condition> {
    let (payload, mut batch) = (parts.concat(), BytesMut::new());
    let address = Address::parse("/exchanges/shop/key").unwrap();
    let keys =
        Sections::parse(&payload).and_then(|sections| sections.encode_entry(&address, true, &mut batch));
    assert_eq!(keys.is_err(), batch.is_empty());
    let keys = keys.map_err(|error| error.condition)?;
    let message = MessageBatch::decode(batch).unwrap().messages.remove(0);
    assert_eq!(message.extra_keys, keys);
    Ok(message)
}

fn encode(message: &Message) -> BytesMut {
    let mut out = BytesMut::new();
    Outgoing { stored: &message.encode_to_vec(), queue: "work", ..Outgoing::default() }.encode(&mut out);
    out
}

/// Encodes a message, and checks that another implementation reads it.
fn deliver(message: &Message) -> BytesMut {
    let out = encode(message);
    serde_amqp::from_slice::<Deserializable<messaging::Message<Body<serde_amqp::Value>>>>(&out).unwrap();
    out
}

/// Skips the header and the annotations.
fn bare(mut delivered: &[u8]) -> &[u8] {
    Value::take(&mut delivered).and(Value::take(&mut delivered)).unwrap();
    delivered
}

fn as_091(message: Message) -> Message {
    Message { amqp1_sections: Bytes::new(), ..message }
}

fn all_properties() -> BytesMut {
    let (id, user, reply_to) = (of(0x98, &[0xab; 16]), of(0xa0, b"ann"), string("/queues/a%20b"));
    let (json, gzip) = (of(0xa3, b"text/json"), of(0xa3, b"gzip"));
    list(PROPERTIES, &[id, user, NULL, NULL, reply_to, string("c"), json, gzip, NULL, TIME, string("group")])
}

fn all_simple_types() -> BytesMut {
    let widths = [(0x40, 0), (0x41, 0), (0x50, 1), (0x51, 1), (0x60, 2), (0x61, 2), (0x70, 4), (0x71, 4)];
    let widths = widths.into_iter().chain([(0x72, 4), (0x81, 8), (0x82, 8), (0xa0, 3)]);
    let values = widths.map(|(code, width)| of(code, &b"\xc1bcdefgh"[..width])).chain([TIME, string("é")]);
    map(APPLICATION_PROPERTIES, &"a b c d e f g h i j k l m n".split(' ').zip(values).collect::<Vec<_>>())
}

#[test]
fn every_kind_of_body_comes_back_as_sent_and_is_stored_once() {
    let several = [BODY, b"\0\xa3\x10amqp:data:binary\xb0\0\0\0\x01!\0\x53\x75\xa0\0", FOOTER].concat();
    let (value, sequences) = ([VALUE_BODY, FOOTER].concat(), b"\0\x53\x76\x45\0\x53\x76\xc0\x02\x01\x41");
    let bodies: [(&[u8], &[u8]); 6] = [
        (BODY, b"body"),
        (b"\0\x53\x77\xa1\x02hi", b"hi"),
        (b"\0\x53\x77\xb0\0\0\0\0", b""),
        (&several, b"body!"),
        (&value, &value),
        (sequences, sequences),
    ];
    for (sent, body) in bodies {
        for properties in [&[][..], &list(PROPERTIES, &[of(0x53, &[1]), NULL, string("to")])] {
            let message = publish(&[&map(0x71, &[("x-hop", NULL)]), properties, sent]).unwrap();
            assert_eq!(message.body, body);
            assert_eq!(message.amqp1_sections.len() + body.len(), properties.len() + sent.len());
            assert_eq!(bare(&encode(&message)), [properties, sent].concat());
        }
    }
}

#[test]
fn repeated_sections_share_the_limit_on_values() {
    let nulls = b"\0\x53\x76\xc0\x05\x01\xe0\x02\xff\x40";
    assert_eq!([4, 5].map(|count| Sections::parse(&nulls.repeat(count)).is_ok()), [true, false]);
}

#[test]
fn properties_and_types_survive_the_way_through_amqp_091() {
    let header = [of(0x41, &[]), of(0x50, &[200]), of(0x70, &[0, 0, 0, 9])];
    let annotations = [("x-basic-type", string("order")), ("x-cc", of(0xd0, b"\0\0\0\x01\xa1\x01k"))];
    let sent = [&all_properties()[..], &all_simple_types(), BODY].concat();
    let message = publish(&[&list(HEADER, &header), &map(ANNOTATIONS, &annotations), &sent]).unwrap();
    assert_eq!(message.message_id, "urn:uuid:abababab-abab-abab-abab-abababababab");
    assert_eq!((message.ttl_ms, message.priority, &message.reply_to[..]), (9, 200, "a b"));
    assert_eq!(message.extra_keys, ["k"]);
    assert_eq!(["c", "d", "m"].map(|name| message.headers[name].clone()), ["193", "-63", "7"]);
    let delivered = deliver(&as_091(message));
    assert_eq!(bare(&delivered), sent);
    let sections = Sections::parse(&delivered).unwrap();
    assert_eq!((sections.header.fields(), sections.user_id()), (Some(header), Some(&b"ann"[..])));
    for (name, value) in annotations {
        assert_eq!(sections.annotations.get(name), Some(value));
    }
}

#[test]
fn annotations_and_unfit_ids_become_headers() {
    let long = "i".repeat(256);
    let annotations =
        [("x-opt-delivery-time", TIME), ("x-opt-traceparent", string("00")), ("x-exchange", NULL)];
    let application = [("CC", string("ann")), ("x-message-id", NULL), (&long, NULL), ("n", of(0x54, &[255]))];
    let ids = list(PROPERTIES, &[of(0xa0, &[1]), NULL, NULL, NULL, NULL, string(&long)]);
    let (annotations, application) =
        (map(ANNOTATIONS, &annotations), map(APPLICATION_PROPERTIES, &application));
    let message = publish(&[&annotations, &ids, &application, BODY]).unwrap();
    let names: Vec<_> = message.headers.keys().collect();
    assert_eq!(
        names,
        ["n", "traceparent", "x-correlation-id", "x-message-id", "x-opt-delivery-time", "x-opt-traceparent"]
    );
    assert_eq!(["n", "traceparent"].map(|name| message.headers[name].clone()), ["-1", "00"]);
    assert_eq!(Headers::of(&message.encode_to_vec()).get("x-message-id"), Some(Field::Bytes(&[1])));
    assert_eq!(message.deliver_at_ms, 7_000);
}

#[test]
fn invalid_messages_are_refused() {
    let (header, text_user) = (list(HEADER, &[]), list(PROPERTIES, &[NULL, string("ann")]));
    let malformed: [&[&[u8]]; 8] = [
        &[&header, FOOTER],
        &[BODY, &header],
        &[&header, &header, BODY],
        &[BODY, VALUE_BODY],
        &[VALUE_BODY, VALUE_BODY],
        &[&BODY[..8]],
        &[&text_user, BODY],
        &[&list(HEADER, &[NULL, NULL, string("5")]), BODY],
    ];
    for parts in malformed {
        assert_eq!(publish(parts), Err(Condition::DECODE_ERROR), "{parts:?}");
    }
    let with = |name, text: &str| publish(&[&map(ANNOTATIONS, &[(name, string(text))]), BODY]);
    assert_eq!(with("x-cc", "key"), Err(Condition::INVALID_FIELD));
    assert_eq!(with("x-opt-delivery-time", "soon"), Err(Condition::INVALID_FIELD));
    assert_eq!(with("x-delay", "999999999999999"), Err(Condition::PRECONDITION_FAILED));
    assert_eq!(with("large", &"x".repeat(128 << 10)), Err(Condition::PRECONDITION_FAILED));
}

#[test]
fn a_dead_letter_tells_its_deaths_and_loses_its_ttl_and_delay() {
    let annotations = [("x-delay", of(0x54, &[5])), ("x-opt-deaths", NULL), ("x-exchange", NULL)];
    let sent = [&list(PROPERTIES, &[of(0x53, &[1])])[..], BODY, FOOTER].concat();
    let header = list(HEADER, &[NULL, NULL, of(0x52, &[9])]);
    let mut message = publish(&[&header, &map(ANNOTATIONS, &annotations), &sent]).unwrap();
    assert_eq!(message.delay_ms, 5);
    dead_letter::add_death(&mut message, "work", "overflow", 7_000);
    assert_eq!(bare(&encode(&message)), sent);
    // The library cannot read an array of maps, which RabbitMQ sends too.
    for delivered in [encode(&message), encode(&as_091(message))] {
        let Sections { header, annotations, .. } = Sections::parse(&delivered).unwrap();
        let [_, _, ttl, is_first] = header.fields().unwrap();
        assert_eq!((ttl, is_first.boolean(), annotations.get("x-death")), (NULL, Some(false), None));
        let get = |name| annotations.get(name).unwrap();
        assert_eq!((get("x-delay").integer(), get("x-exchange")), (Some(-5), string("shop")));
        assert_eq!(get("x-first-death-queue"), string("work"));
        let death = get("x-opt-deaths").list().unwrap().next().unwrap();
        let get = |name| death.get(name).unwrap();
        assert_eq!(
            (get("reason").text(), get("ttl").unsigned(), get("first-time")),
            (Some("maxlen"), Some(9), TIME)
        );
        assert_eq!(get("routing-keys").list().unwrap().next().unwrap().text(), Some("key"));
    }
}

#[test]
fn a_kafka_record_is_converted_and_annotated() {
    let kafka = Some(KafkaRecord { timestamp_ms: 7_001, ..KafkaRecord::default() });
    let headers = [("h".to_owned(), "v".into())].into();
    let stored = &Message { body: "body".into(), headers, kafka, ..Message::default() }.encode_to_vec();
    let mut out = BytesMut::new();
    Outgoing {
        stored,
        queue: "work",
        delivery_count: 2,
        is_redelivered: true,
        stream_offset: Some(3),
        ..Outgoing::default()
    }
    .encode(&mut out);
    let sections = Sections::parse(&out).unwrap();
    let [durable, _, _, is_first, count] = sections.header.fields().unwrap();
    assert_eq!((durable.boolean(), is_first.boolean(), count.unsigned()), (Some(true), Some(false), Some(2)));
    assert_eq!(sections.annotations.get("x-stream-offset").unwrap().integer(), Some(3));
    assert_eq!(sections.annotations.get("x-routing-key"), Some(string("work")));
    assert_eq!(sections.properties.fields::<10>().unwrap()[9].timestamp(), Some(7_001));
    assert_eq!((sections.application_properties.get("h"), sections.body), (Some(string("v")), BODY));
}

#[test]
fn valid_annotations_of_consumers_replace_the_publishers_but_not_the_nodes() {
    let stored =
        &publish(&[&map(ANNOTATIONS, &[("x-a", TIME), ("x-b", TIME)]), BODY]).unwrap().encode_to_vec();
    let added = [("x-a", b"\x50\x07"), ("x-b", b"\xa1\x07"), ("x-delivery-count", b"\x50\x07")];
    let added: std::collections::BTreeMap<_, _> =
        added.into_iter().map(|(name, value)| (name.to_owned(), Bytes::from_static(value))).collect();
    let mut out = BytesMut::new();
    Outgoing {
        stored,
        delivery_count: 3,
        excused_count: 2,
        annotations: Some(&added),
        ..Outgoing::default()
    }
    .encode(&mut out);
    let sections = Sections::parse(&out).unwrap();
    let get = |name| sections.annotations.get(name).unwrap();
    assert_eq!((get("x-a"), get("x-b"), get("x-delivery-count").integer()), (of(0x50, &[7]), TIME, Some(3)));
    assert_eq!(sections.header.fields::<5>().unwrap()[4].unsigned(), Some(1));
}

#[test]
fn sections_that_no_longer_fit_their_message_are_ignored() {
    let properties = list(PROPERTIES, &[NULL, NULL, string("to")]);
    let data = publish(&[&properties, BODY]).unwrap();
    assert_eq!(Sections::parse(&deliver(&data)).unwrap().to(), Some("to"));
    assert_eq!(bare(&deliver(&Message { amqp_properties: Bytes::new(), ..data.clone() })), BODY);
    let bodies = [b"b".to_vec(), [b"body", BODY].concat(), [&all_properties()[..], VALUE_BODY].concat()];
    for message in [data, publish(&[&properties, VALUE_BODY]).unwrap()] {
        for body in &bodies {
            let delivered = deliver(&Message { body: body.clone().into(), ..message.clone() });
            assert_eq!(bare(&delivered), [&BODY[..4], &[body.len() as u8], body].concat());
        }
    }
}

#[test]
fn deep_and_repeated_headers_give_a_valid_map() {
    let nest = |inner: Vec<u8>, _| [&b"\x03x-aF"[..], &(inner.len() as u32).to_be_bytes(), &inner].concat();
    let entries = (0..60).fold(Vec::new(), nest).repeat(2);
    let amqp_properties =
        Properties { headers: Table::parse(&entries), ..Properties::default() }.to_vec().into();
    let delivered = encode(&Message { amqp_properties, ..Message::default() });
    assert_eq!(Sections::parse(&delivered).unwrap().annotations.map().unwrap().count(), 3);
}

proptest! {
    #[test]
    fn a_changed_message_is_refused_or_deliverable(changes in vec(any::<(Index, u8)>(), 1..4)) {
        let change = |bytes: &[u8]| {
            let mut bytes = bytes.to_vec();
            changes.iter().for_each(|(at, byte)| *at.get_mut(&mut bytes) = *byte);
            Bytes::from(bytes)
        };
        let annotations = map(ANNOTATIONS, &[("x-a", of(0xc1, b"\x02\xa1\x01k\xe0\x04\x02\x54\x01\x02"))]);
        let sent = [&annotations[..], &all_properties(), &all_simple_types(), BODY, BODY, FOOTER].concat();
        let stored = publish(&[&sent]).unwrap();
        let mut messages = vec![
            Message { amqp1_sections: change(&stored.amqp1_sections), ..stored.clone() },
            Message { amqp_properties: change(&stored.amqp_properties), ..as_091(stored) },
        ];
        if let Ok(message) = publish(&[&change(&sent)]) {
            prop_assert!(Properties::parse(&message.amqp_properties).is_some());
            prop_assert!(change(&sent).ends_with(bare(&encode(&message))));
            messages.extend([message.clone(), as_091(message)]);
        }
        for message in messages {
            prop_assert!(Sections::parse(&encode(&message)).is_ok());
        }
    }
}
