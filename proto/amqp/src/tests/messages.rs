//! From a publish to a stored message, and from there to a delivery.

use amq_protocol::protocol::{AMQPClass, basic};
use prost::Message as _;
use skein_proto::{
    broker::{KafkaHeader, KafkaRecord, Message, MessageBatch},
    dead_letter::{DEATHS_MAX, HEADER_QUEUE},
    limits::{LARGE_BODY_BYTES_MAX, LARGE_MESSAGE_BYTES_MAX},
};

use super::*;
use crate::{
    Code, Field, Headers, Outgoing, Properties, Published, Table,
    dead_letter::{delay_by_header, is_cycle, record_death},
    encode,
};

fn published(properties: &BasicProperties) -> Published {
    let (exchange, routing_key, body) = ("orders".into(), "key".into(), "body".into());
    Published { exchange, routing_key, mandatory: true, properties: raw(properties), body }
}

fn with_headers<const N: usize>(headers: [(&str, AMQPValue); N]) -> BasicProperties {
    BasicProperties::default().with_headers(table_of(headers))
}

fn stored(published: &Published, is_delayed: bool) -> Message {
    let prepared = published.prepare(is_delayed).unwrap();
    let mut batch = Vec::new();
    assert_eq!(prepared.encode_entry(&mut batch), prepared.message_bytes());
    assert_eq!(batch.len(), prepared.entry_bytes());
    MessageBatch::decode(&batch[..]).unwrap().messages.remove(0)
}

/// Returns what `amq-protocol` reads of a delivery.
fn delivered(message: &Message, delivery_count: u64) -> (basic::Deliver, BasicProperties) {
    let (encoded, mut written) = (message.encode_to_vec(), BytesMut::new());
    let outgoing = Outgoing::of(&encoded).in_queue("queue").with_delivery_count(delivery_count);
    outgoing.encode_deliver(&mut written, FRAMING, "tag", 1, false);
    match &their_frames(&written)[..] {
        [
            AMQPFrame::Method(_, AMQPClass::Basic(basic::AMQPMethod::Deliver(deliver))),
            AMQPFrame::Header(_, header),
            ..,
        ] => (deliver.clone(), header.properties.clone()),
        other => panic!("{other:?}"),
    }
}

fn header(properties: &BasicProperties, name: &str) -> Option<AMQPValue> {
    properties.headers().as_ref()?.inner().get(name).cloned()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn properties_come_back_as_sent_and_are_repeated_natively(properties in any_properties()) {
        let published = published(&properties);
        let message = stored(&published, false);
        let or_empty = |text: &Option<ShortString>| text.as_ref().map_or("", ShortString::as_str).to_owned();
        let expected = Message {
            body: "body".into(),
            key: "key".into(),
            topic: "orders".to_owned(),
            headers: message.headers.clone(),
            message_id: or_empty(properties.message_id()),
            correlation_id: or_empty(properties.correlation_id()),
            reply_to: or_empty(properties.reply_to()),
            content_type: or_empty(properties.content_type()),
            ttl_ms: or_empty(properties.expiration()).parse().map_or(0, |ms: u64| ms.max(1)),
            priority: properties.priority().unwrap_or(0).into(),
            amqp_properties: published.properties,
            ..Message::default()
        };
        prop_assert_eq!(&message, &expected);
        for (name, value) in properties.headers().iter().flatten() {
            let is_nested = matches!(value, AMQPValue::FieldArray(_) | AMQPValue::FieldTable(_));
            prop_assert_eq!(message.headers.contains_key(name.as_str()), !is_nested);
        }
        let (encoded, mut written) = (message.encode_to_vec(), BytesMut::new());
        Outgoing::of(&encoded).encode_get_ok(&mut written, FRAMING, 5, true, 9);
        let (exchange, routing_key) = ("orders".into(), "key".into());
        let get_ok = basic::GetOk { delivery_tag: 5, redelivered: true, exchange, routing_key, message_count: 9 };
        let method = AMQPFrame::Method(7, AMQPClass::Basic(basic::AMQPMethod::GetOk(get_ok)));
        let frames = [method, header_frame(4, &properties), AMQPFrame::Body(7, b"body".to_vec())];
        prop_assert_eq!(&written[..], frames.iter().flat_map(their_bytes).collect::<Vec<_>>());
    }
}

#[test]
fn typed_headers_are_text_to_native_consumers_and_keep_their_types_for_routing() {
    let typed =
        [("i", AMQPValue::ShortInt(-3)), ("b", AMQPValue::Boolean(true)), ("d", AMQPValue::Double(0.5))];
    let message = stored(&published(&with_headers(typed)), false);
    assert_eq!(message.headers.values().collect::<Vec<_>>(), ["true", "0.5", "-3"]);
    assert_eq!(Headers::of(&message.encode_to_vec()).get("i"), Some(Field::Integer(-3)));
    let native = Message { amqp_properties: Bytes::new(), ..message };
    assert_eq!(Headers::of(&native.encode_to_vec()).get("i"), Some(Field::Text(b"-3")));
}

#[test]
fn a_kafka_record_goes_out_with_its_time_and_tombstones_pass_both_ways() {
    let odd = KafkaHeader { name: Bytes::from_static(b"\xff"), value: None };
    let record = |timestamp_ms| Message {
        key: Bytes::from_static(b"\xfe"),
        headers: [("n".repeat(300), "1".into()), ("huge".to_owned(), vec![0; 1 << 20].into())].into(),
        tombstone: true,
        kafka: Some(KafkaRecord { timestamp_ms, has_empty_key: false, headers: vec![odd.clone()] }),
        ..Message::default()
    };
    let (deliver, properties) = delivered(&record(7_999), 0);
    assert_eq!((deliver.routing_key.as_str(), *properties.timestamp()), ("queue", Some(7)));
    let headers = properties.headers().clone().unwrap();
    assert!(headers.inner().keys().map(ShortString::as_str).eq(["skein-key", "skein-tombstone"]));
    assert_eq!(*delivered(&record(-1), 0).1.timestamp(), None);

    let is_tombstone = |properties: &BasicProperties, body: &'static str| {
        stored(&Published { body: body.into(), ..published(properties) }, false).tombstone
    };
    let flagged = |flag| with_headers([("skein-tombstone", AMQPValue::Boolean(flag))]);
    assert!(is_tombstone(&properties, "") && is_tombstone(&flagged(true), ""));
    assert!(!is_tombstone(&properties, "body") && !is_tombstone(&flagged(false), ""));
}

#[test]
fn invalid_properties_are_refused_with_rabbitmqs_texts() {
    let expiring = |text: &str| BasicProperties::default().with_expiration(text.into());
    let refused = [
        (expiring(""), "invalid expiration '': no_integer"),
        (expiring("10s"), "invalid expiration '10s': {leftover_string,\"s\"}"),
        (expiring("-1"), "invalid expiration '-1': {value_negative,-1}"),
        (expiring("315360000001"), "invalid expiration '315360000001': {value_too_large,315360000001}"),
        (with_headers([("CC", text("a"))]), "invalid message: {unacceptable_type_in_header,\"CC\",longstr}"),
        (
            with_headers([("BCC", array(vec![text(""); 1_001]))]),
            "invalid message: CC and BCC have more than 1000 keys",
        ),
    ];
    for (properties, explanation) in refused {
        let exception = published(&properties).prepare(false).unwrap_err();
        assert_eq!(exception.text(), format!("PRECONDITION_FAILED - {explanation}"));
        assert_eq!(exception.method(), (60, 40));
    }
    assert_eq!(stored(&published(&expiring("0")), false).ttl_ms, 1);
}

#[test]
fn nobody_sees_bcc_and_a_delay_is_negated() {
    let cc = || ("CC", array([text("c"), AMQPValue::LongInt(1)]));
    let delay = ("x-delay", AMQPValue::LongInt(50));
    let published = published(&with_headers([cc(), ("BCC", array([text("b")])), delay.clone()]));
    let mut message = stored(&published, false);
    assert_eq!((message.extra_keys.clone(), message.delay_ms), (vec!["c".into(), "b".into()], 0));
    assert_eq!(delivered(&message, 0).1, with_headers([cc(), delay.clone()]));
    let mut returned = BytesMut::new();
    encode::returned(&mut returned, FRAMING, Code::NoRoute, &published);
    assert_eq!(their_frames(&returned)[1], header_frame(4, &with_headers([cc(), delay])));

    delay_by_header(&mut message);
    for delayed in [stored(&published, true), message] {
        assert_eq!(delayed.delay_ms, 50);
        assert_eq!(delivered(&delayed, 0).1, with_headers([cc(), ("x-delay", AMQPValue::LongLongInt(-50))]));
    }
}

#[test]
fn a_reply_address_replaces_both_copies() {
    let published = published(&BasicProperties::default().with_reply_to("old".into()));
    let (mut prepared, mut encoded) = (published.prepare(false).unwrap(), Vec::new());
    prepared.set_reply_to("address");
    prepared.encode_message(&mut encoded);
    let message = Message::decode(&encoded[..]).unwrap();
    assert_eq!(message.reply_to, "address");
    assert_eq!(delivered(&message, 0).1, BasicProperties::default().with_reply_to("address".into()));
}

#[test]
fn the_headers_that_grow_most_leave_room_for_the_largest_body() {
    for entry in [&b"\0t\0"[..], b"\0b\x80", b"\0f\xbd\xcc\xcc\xcd", b"\0D\xf0\x80\0\0\x07"] {
        let entries = entry.repeat((FRAME_BYTES_MAX as usize - 6) / entry.len());
        let properties =
            Properties { headers: Table::parse(&entries), ..Properties::default() }.to_vec().into();
        let bytes = Published { properties, ..Published::default() }.prepare(false).unwrap().message_bytes();
        assert!(
            (2 * entries.len()..LARGE_MESSAGE_BYTES_MAX - LARGE_BODY_BYTES_MAX - 4_096).contains(&bytes),
            "{bytes}"
        );
    }
}

#[test]
fn a_native_message_goes_out_with_what_fits() {
    let long = "n".repeat(256);
    let headers = [("big", vec![7; 4_096]), (long.as_str(), vec![]), ("small", b"x".to_vec())];
    let message = Message {
        headers: headers.map(|(name, value)| (name.to_owned(), value.into())).into(),
        key: vec![0xff].into(),
        message_id: long.clone(),
        content_type: "text/plain".to_owned(),
        ttl_ms: 60,
        priority: 3,
        ..Message::default()
    };
    let (deliver, properties) = delivered(&message, 0);
    assert_eq!((deliver.exchange.as_str(), deliver.routing_key.as_str()), ("", "queue"));
    let key = AMQPValue::LongString(vec![0xff].into());
    let expected =
        with_headers([("small", text("x")), ("skein-key", key), ("skein-message-id", text(&long))]);
    let expected = expected.with_content_type("text/plain".into()).with_expiration("60".into());
    assert_eq!(properties, expected.with_priority(3).with_delivery_mode(2));
}

#[test]
fn deaths_are_told_as_rabbitmq_tells_them() {
    let forged = ("x-death", array([text("from an earlier life")]));
    let keys = [("CC", array([text("c")])), ("BCC", array([text("b")])), forged.clone()];
    let mut message = stored(&published(&with_headers(keys).with_expiration("0".into())), false);
    assert_eq!(header(&delivered(&message, 0).1, "x-death"), Some(forged.1));
    record_death(&mut message, "work", "max_deliveries", 5_000);
    (message.topic, message.key) = ("retry".to_owned(), "later".into());
    record_death(&mut message, "wait", "overflow", 6_000);
    record_death(&mut message, "work", "max_deliveries", 7_000);
    record_death(&mut message, "wait", "overflow", 8_000);
    let death = |queue, reason, time, exchange, key| {
        table_of([
            ("count", AMQPValue::LongLongInt(2)),
            ("queue", text(queue)),
            ("reason", text(reason)),
            ("time", AMQPValue::Timestamp(time)),
            ("exchange", text(exchange)),
            ("routing-keys", array([text(key), text("c")])),
        ])
    };
    let mut first = death("work", "delivery_limit", 5, "orders", "key");
    first.insert("original-expiration".into(), text("0"));
    let expected = with_headers([
        ("CC", array([text("c")])),
        ("x-death", array([death("wait", "maxlen", 6, "retry", "later"), first].map(AMQPValue::FieldTable))),
        ("x-first-death-queue", text("work")),
        ("x-first-death-reason", text("delivery_limit")),
        ("x-first-death-exchange", text("orders")),
        ("x-last-death-queue", text("wait")),
        ("x-last-death-reason", text("maxlen")),
        ("x-last-death-exchange", text("retry")),
        ("x-delivery-count", AMQPValue::LongLongInt(4)),
    ]);
    assert_eq!((delivered(&message, 4).1, message.ttl_ms), (expected, 0));
    assert_eq!(Headers::of(&message.encode_to_vec()).get("x-first-death-queue"), Some(Field::Text(b"work")));

    let headers = [(HEADER_QUEUE.to_owned(), Bytes::new())].into();
    let (_, native) = delivered(&Message { amqp_properties: Bytes::new(), headers, ..message }, 0);
    assert_eq!(
        (header(&native, HEADER_QUEUE), header(&native, "x-last-death-queue")),
        (None, Some(text("wait")))
    );
}

#[test]
fn a_cycle_ends_unless_a_consumer_takes_part() {
    let mut message = Message::default();
    let mut die = |queue: &str, reason| {
        record_death(&mut message, queue, reason, 0);
        ["a", "b", "c"].map(|target| is_cycle(&message.deaths, target))
    };
    assert_eq!(die("a", "expired"), [true, false, false]);
    assert_eq!(die("b", "rejected"), [false, false, false]);
    assert_eq!(die("c", "overflow"), [false, false, true]);
    assert_eq!(die("b", "expired"), [false, true, true]);
    for queue in 0..DEATHS_MAX {
        die(&queue.to_string(), "expired");
    }
    assert_eq!((message.deaths.len(), message.deaths[DEATHS_MAX - 1].queue.as_str()), (DEATHS_MAX, "a"));
}
