//! Frames in both directions, and what is refused.

use amq_protocol::protocol::{AMQPClass, basic, channel, connection, exchange, queue};

use super::*;
use crate::{
    Ack, BadFrame, Code, ContentHeader, Deliver, Exception, Field, Payload, Properties, Publish, Published,
    Table, arguments, encode, missing_bytes,
};

fn framed(frame_type: u8, payload: &[u8]) -> Vec<u8> {
    [&[frame_type, 0, 1][..], &(payload.len() as u32).to_be_bytes(), payload, &[0xce]].concat()
}

fn refusal(bytes: &[u8]) -> (u16, bool) {
    let mut buffer = BytesMut::from(bytes);
    let BadFrame { exception, was_skipped } = decode(&mut buffer, FRAME_BYTES_MAX).unwrap_err();
    assert_eq!(buffer.is_empty(), was_skipped);
    (exception.code().number(), was_skipped)
}

fn basic_frame(method: basic::AMQPMethod) -> AMQPFrame {
    AMQPFrame::Method(FRAMING.channel, AMQPClass::Basic(method))
}

fn bytes_of(text: &ShortString) -> Bytes {
    Bytes::copy_from_slice(text.as_str().as_bytes())
}

/// Returns every method that has a table.
fn with_table(table: &FieldTable) -> [AMQPClass; 9] {
    use {connection::AMQPMethod as C, exchange::AMQPMethod as E, queue::AMQPMethod as Q};
    let (table, name) = (|| table.clone(), || ShortString::from("name"));
    [
        AMQPClass::Connection(C::Start(connection::Start {
            server_properties: table(),
            ..Default::default()
        })),
        AMQPClass::Connection(C::StartOk(connection::StartOk {
            client_properties: table(),
            ..Default::default()
        })),
        AMQPClass::Exchange(E::Declare(exchange::Declare {
            kind: name(),
            arguments: table(),
            ..Default::default()
        })),
        AMQPClass::Exchange(E::Bind(exchange::Bind {
            source: name(),
            arguments: table(),
            ..Default::default()
        })),
        AMQPClass::Exchange(E::Unbind(exchange::Unbind {
            source: name(),
            arguments: table(),
            ..Default::default()
        })),
        AMQPClass::Queue(Q::Declare(queue::Declare {
            queue: name(),
            arguments: table(),
            ..Default::default()
        })),
        AMQPClass::Queue(Q::Bind(queue::Bind { queue: name(), arguments: table(), ..Default::default() })),
        AMQPClass::Queue(Q::Unbind(queue::Unbind {
            queue: name(),
            arguments: table(),
            ..Default::default()
        })),
        AMQPClass::Basic(basic::AMQPMethod::Consume(basic::Consume {
            arguments: table(),
            ..Default::default()
        })),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_publish_is_written_and_read_as_the_oracle_does_in_pieces_of_any_size(
        (exchange, routing_key, mandatory) in (any_short(), any_short(), any::<bool>()),
        properties in any_properties(),
        body_bytes in prop_oneof![0..3_usize, 4_086..4_090_usize, 9_000..9_001_usize],
        piece_bytes in 1..5_000_usize,
    ) {
        let body: Bytes = (0..body_bytes).map(|at| at as u8).collect();
        let (name, key) = (bytes_of(&exchange), bytes_of(&routing_key));
        let method = Publish { exchange: name, routing_key: key, mandatory, immediate: false };
        let mut written = BytesMut::new();
        encode::publish(&mut written, FRAMING, &Published::new(method.clone(), raw(&properties), body.clone()));
        let theirs = basic::Publish { exchange, routing_key, mandatory, immediate: false };
        let mut frames = vec![basic_frame(basic::AMQPMethod::Publish(theirs)), header_frame(body_bytes, &properties)];
        frames.extend(body.chunks(4_088).map(|part| AMQPFrame::Body(FRAMING.channel, part.to_vec())));
        prop_assert_eq!(&written[..], frames.iter().flat_map(their_bytes).collect::<Vec<_>>());

        let (mut buffer, mut read) = (BytesMut::new(), Vec::new());
        for piece in written.chunks(piece_bytes) {
            buffer.extend_from_slice(piece);
            while let Some(frame) = decode(&mut buffer, FRAMING.frame_max).unwrap() {
                prop_assert_eq!(frame.channel, FRAMING.channel);
                read.push(frame.payload);
            }
            prop_assert!((1..=FRAMING.frame_max as usize).contains(&missing_bytes(&buffer)));
        }
        let header = ContentHeader { body_bytes: body_bytes as u64, properties: raw(&properties) };
        let mut expected = vec![Payload::Publish(method), Payload::Header(header)];
        expected.extend(body.chunks(4_088).map(|part| Payload::Body(body.slice_ref(part))));
        prop_assert_eq!(read, expected);
    }

    #[test]
    fn deliveries_and_settlements_are_those_of_the_oracle(
        [consumer_tag, exchange, routing_key] in [any_short(), any_short(), any_short()],
        (delivery_tag, multiple, requeue) in any::<(u64, bool, bool)>(),
    ) {
        let ours = Deliver {
            consumer_tag: bytes_of(&consumer_tag),
            delivery_tag,
            redelivered: requeue,
            exchange: bytes_of(&exchange),
            routing_key: bytes_of(&routing_key),
        };
        let theirs = basic::Deliver { consumer_tag, delivery_tag, redelivered: requeue, exchange, routing_key };
        let deliver = their_bytes(&basic_frame(basic::AMQPMethod::Deliver(theirs)));
        prop_assert_eq!(our_frame(&deliver).payload, Payload::Deliver(ours));
        let mut written = BytesMut::new();
        encode::ack(&mut written, FRAMING.channel, delivery_tag, multiple);
        prop_assert_eq!(our_frame(&written).payload, Payload::Ack(Ack { delivery_tag, multiple }));
        encode::nack(&mut written, FRAMING.channel, delivery_tag, multiple, requeue);
        encode::heartbeat(&mut written);
        let ack = basic_frame(basic::AMQPMethod::Ack(basic::Ack { delivery_tag, multiple }));
        let nack = basic_frame(basic::AMQPMethod::Nack(basic::Nack { delivery_tag, multiple, requeue }));
        prop_assert_eq!(their_frames(&written), [ack, nack, AMQPFrame::Heartbeat]);
    }

    #[test]
    fn tables_are_walked_as_the_oracle_decodes_them(table in any_table()) {
        let properties = raw(&BasicProperties::default().with_headers(table.clone()));
        let ours = Properties::parse(&properties).unwrap().headers.unwrap();
        let arguments = arguments::from_table(&table);
        prop_assert_eq!(ours.iter().count(), arguments.values.len());
        for (name, value) in &arguments.values {
            prop_assert!(ours.get(name.as_bytes()).unwrap().equals(value), "{name}");
        }
        prop_assert_eq!(arguments::from_table(&arguments::to_table(&arguments)), arguments);
        for method in with_table(&table) {
            let mut written = BytesMut::new();
            encode::method(&mut written, 0, &method);
            prop_assert_eq!(our_frame(&written).payload, Payload::Method(method));
        }
    }

    #[test]
    fn accepted_properties_are_written_back_unchanged(
        properties in any_properties(),
        flips in collection::vec(any::<(prop::sample::Index, u8)>(), 0..3),
    ) {
        let mut bytes = raw(&properties).to_vec();
        for (at, value) in &flips {
            *at.get_mut(&mut bytes) = *value;
        }
        match Properties::parse(&bytes) {
            Some(parsed) => prop_assert_eq!(&parsed.to_vec(), &bytes),
            None => prop_assert!(!flips.is_empty()),
        }
    }
}

#[test]
fn field_types_are_read_as_rabbitmq_reads_them() {
    let table =
        Table::parse(b"\x01ss\xff\xfe\x01LL\xff\xff\xff\xff\xff\xff\xff\xff\x01xx\0\0\0\x01\xff").unwrap();
    let fields: Vec<_> = table.iter().map(|(_, field)| field).collect();
    assert_eq!(fields, [Field::Integer(-2), Field::Integer(-1), Field::Bytes(&[0xff])]);
    assert_eq!(Table::parse(b"\x01UU\0\x01"), None);
    let one =
        arguments::from_table(&table_of([("one", AMQPValue::LongInt(1))])).values.remove("one").unwrap();
    for other in [Field::Integer(2), Field::Number(1.0), Field::Text(b"1"), Field::Boolean(true), Field::Void]
    {
        assert!(!other.equals(&one), "{other:?}");
    }
}

#[test]
fn bad_frames_get_their_codes() {
    assert_eq!(refusal(&[3, 0, 1, 0xff, 0xff, 0xff, 0xff]), (501, false));
    assert_eq!(refusal(&[3, 0, 1, 0, 0, 0, 0, 0xcd]), (501, false));
    assert_eq!(refusal(&framed(9, b"?")), (501, true));
    assert_eq!(refusal(&framed(8, b"?")), (501, true));
    assert_eq!(refusal(&framed(1, &[0, 60])), (501, true));
    assert_eq!(refusal(&framed(1, &[0, 60, 0, 40, 0, 0, 9])), (501, true));
    assert_eq!(refusal(&framed(1, &[0, 60, 0, 80])), (501, true));
    assert_eq!(refusal(&framed(1, &[0, 99, 0, 10])), (501, true));
    assert_eq!(refusal(&framed(1, &[0, 60, 0, 30, 1, 0, 0])), (501, true), "a consumer tag with a NUL");
    assert_eq!(refusal(&framed(1, &[0, 60, 0, 10, 0, 0, 0, 1, 0, 0, 0])), (540, true), "a prefetch size");
    assert_eq!(refusal(&framed(2, &[0, 60])), (501, true));
    assert_eq!(
        refusal(&framed(2, b"\0\x3c\0\x28\0\0\0\x0brouting key\0")),
        (505, true),
        "a publish as a header"
    );
    assert_eq!(refusal(&framed(2, &[0, 50, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])), (505, true));
    assert_eq!(refusal(&framed(2, &[0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x80, 0])), (501, true));
}

#[test]
fn tables_that_cost_much_are_refused() {
    for method in with_table(&table_of([("many", array(vec![AMQPValue::Void; 1_024]))])) {
        let mut written = BytesMut::new();
        encode::method(&mut written, 0, &method);
        assert_eq!(
            refusal(&written),
            (501, true),
            "{:?}",
            (method.get_amqp_class_id(), method.get_amqp_method_id())
        );
    }
    let nested = |depth: u32| -> Vec<u8> {
        let levels = (0..depth).rev().flat_map(|below| [&b"\0F"[..], &(6 * below).to_be_bytes()].concat());
        levels.collect()
    };
    assert!(Table::parse(&nested(63)).is_some());
    assert!(Table::parse(&nested(64)).is_none());
    assert!(Table::parse(&nested(20_000)).is_none());
}

#[test]
fn an_exception_closes_what_its_code_says_with_a_text_that_fits() {
    let closed = |exception: &Exception| {
        let mut written = BytesMut::new();
        encode::close(&mut written, 7, exception);
        their_frames(&written).remove(0)
    };
    let soft = Exception::new(Code::NotFound, "no queue 'a\0\n'").during(50, 10).during(60, 40);
    let reply_text = ShortString::from("NOT_FOUND - no queue 'a??'");
    let close = channel::Close { reply_code: 404, reply_text, class_id: 50, method_id: 10 };
    assert_eq!(closed(&soft), AMQPFrame::Method(7, AMQPClass::Channel(channel::AMQPMethod::Close(close))));
    for hard in [soft.hard(), Exception::new(Code::NotAllowed, "é".repeat(200))] {
        let AMQPFrame::Method(0, AMQPClass::Connection(connection::AMQPMethod::Close(close))) = closed(&hard)
        else {
            panic!("{hard} does not close the connection");
        };
        assert_eq!(close.reply_text.as_str(), hard.text());
    }
}
