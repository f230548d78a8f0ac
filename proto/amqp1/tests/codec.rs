//! Tests of values, addresses and frames, beside the library's codec.
#![cfg(test)]

use bytes::{Bytes, BytesMut};
use fe2o3_amqp_types::{
    definitions::Role,
    messaging::{Accepted, DeliveryState, Modified, Received, Rejected, Released},
    performatives,
    transaction::TransactionalState,
};
use proptest::{collection::vec, option, prelude::*, sample::Index};
use serde_amqp::Value as Owned;
use skein_amqp::Code;
use skein_amqp1::{
    Condition, Error,
    address::{self, Address},
    frame::{self, Body, Disposition, Outcome, Transfer},
    put,
    value::Value,
};

/// Counts the values in the encoding of exactly one.
fn count(mut bytes: &[u8]) -> Option<usize> {
    Value::take(&mut bytes).filter(|_| bytes.is_empty())?.count_values()
}

fn compound(code: u8, count: u32, content: &[u8]) -> Vec<u8> {
    [&[code][..], &(content.len() as u32 + 4).to_be_bytes(), &count.to_be_bytes(), content].concat()
}

fn performative(descriptor: u8, count: u32, fields: &[u8]) -> Vec<u8> {
    [&[0, 0x53, descriptor][..], &compound(0xd0, count, fields)].concat()
}

fn decode(body: &[u8]) -> Result<Body, Code> {
    let bytes = [&(body.len() as u32 + 8).to_be_bytes()[..], &[2, 0, 0, 0], body].concat();
    let decoded = frame::decode(&mut BytesMut::from(&bytes[..]), u32::MAX);
    decoded.map(|frame| frame.unwrap().body).map_err(|exception| exception.code())
}

/// Values, each with the number of those in it.
fn values() -> impl Strategy<Value = (Owned, usize)> {
    let scalars = prop_oneof![
        Just(Owned::Null),
        any::<bool>().prop_map(Owned::from),
        (0..300_u32).prop_map(Owned::from),
        any::<i64>().prop_map(Owned::from),
        (0..300_usize).prop_map(|length| Owned::from("x".repeat(length))),
    ];
    scalars.prop_map(|scalar| (scalar, 1)).prop_recursive(4, 32, 4, |inner| {
        (vec(inner, 0..4), any::<bool>()).prop_map(|(elements, is_map)| {
            let count = 1 + elements.iter().map(|(_, count)| count + usize::from(is_map)).sum::<usize>();
            let (keys, elements) = ((0_u32..).map(Owned::from), elements.into_iter().map(|(value, _)| value));
            (
                if is_map {
                    Owned::Map(keys.zip(elements).collect())
                } else {
                    Owned::List(elements.collect())
                },
                count,
            )
        })
    })
}

proptest! {
    #[test]
    fn values_are_counted_and_copied_unless_they_are_cut_off((value, expected) in values(), cut: Index) {
        let (bytes, mut copy) = (serde_amqp::to_vec(&value).unwrap(), BytesMut::new());
        prop_assert_eq!(count(&bytes), Some(expected));
        prop_assert_eq!(count(&bytes[..cut.index(bytes.len())]), None);
        put::value(&mut copy, Value::take(&mut &bytes[..]).unwrap());
        prop_assert_eq!(copy, bytes);
    }

    #[test]
    fn integers_of_every_width_keep_their_value(wide: i64, shift in 0..64_u32) {
        let read = |value: Owned| Value::take(&mut &serde_amqp::to_vec(&value).unwrap()[..])?.integer();
        let number = wide >> shift;
        prop_assert_eq!(read(Owned::Long(number)), Some(number));
        prop_assert_eq!(read(Owned::Int(number as i32)), Some(i64::from(number as i32)));
        prop_assert_eq!(read(Owned::Short(number as i16)), Some(i64::from(number as i16)));
        prop_assert_eq!(read(Owned::Uint(number as u32)), Some(i64::from(number as u32)));
        prop_assert_eq!(read(Owned::Ulong(number as u64)), (number >= 0).then_some(number));
    }

    #[test]
    fn every_queue_has_an_address(name in ".{1,60}") {
        let parsed = Address::parse(&address::of_queue(&name)).unwrap();
        prop_assert_eq!(parsed.queue(), Some(&name[..]));
    }

    #[test]
    fn the_library_reads_transfers_that_fit_their_frames(
        handle: u32, id: u32, is_settled: bool, length in 1..2_000_usize, frame_max in 512..700_u32,
    ) {
        let message: Vec<_> = (0..length).map(|at| at as u8).collect();
        let transfer = Transfer { handle, delivery_id: Some(id), is_settled, ..Transfer::default() };
        let (mut rest, mut joined) = (&message[..], Vec::new());
        while !rest.is_empty() {
            let mut out = BytesMut::new();
            transfer.encode(&mut out, 7, frame_max, &mut rest);
            let read: performatives::Transfer = serde_amqp::from_slice(&out[8..]).unwrap();
            prop_assert_eq!((read.handle.0, read.delivery_id, read.message_format), (handle, Some(id), Some(0)));
            prop_assert_eq!((read.settled, read.more), (Some(is_settled), !rest.is_empty()));
            let frame = frame::decode(&mut out, frame_max).unwrap().unwrap();
            let (7, Body::Transfer(_, part)) = (frame.channel, frame.body) else { panic!("another frame") };
            joined.extend_from_slice(&part);
        }
        prop_assert_eq!(joined, message);
    }

    #[test]
    fn the_transfers_of_the_library_are_read(
        handle: u32, delivery_id: Option<u32>, settled: Option<bool>, flags: [bool; 4],
        message_format in option::of(0..2_u32),
    ) {
        let [more, resume, aborted, is_transactional] = flags;
        let written = performatives::Transfer {
            handle: handle.into(), delivery_id, delivery_tag: None, message_format, settled, more,
            rcv_settle_mode: None, state: is_transactional.then(transactional), resume, aborted, batchable: false,
        };
        let expected = Transfer {
            handle, delivery_id, is_settled: settled == Some(true), has_more: more, is_aborted: aborted,
            is_unsupported: resume || is_transactional || message_format == Some(1),
        };
        let bytes = [&serde_amqp::to_vec(&written).unwrap()[..], b"part"].concat();
        let Ok(Body::Transfer(read, part)) = decode(&bytes) else { panic!("no transfer") };
        prop_assert_eq!((read, part), (expected, Bytes::from("part")));
    }
}

fn transactional() -> DeliveryState {
    DeliveryState::TransactionalState(TransactionalState { txn_id: vec![1].into(), outcome: None })
}

#[test]
fn sizes_and_counts_must_agree_with_the_content() {
    assert_eq!(count(b"\xc0\x03\x02\x40\x40"), Some(3));
    for (bytes, fault) in [
        (&b"\xc0\x03\x03\x40\x40"[..], "too few elements"),
        (b"\xc0\x03\x01\x40\x40", "too many elements"),
        (b"\xc0\x00", "no count"),
        (b"\xc1\x02\x01\x40", "a key without a value"),
        (b"\xc0\x03\x01\xa0\x01", "an element beyond its list"),
        (b"\xb0\xff\xff\xff\xff", "a binary of 4 GiB"),
        (b"\xe0\x01\x01", "elements without a constructor"),
        (b"\x00\x45", "only a descriptor"),
        (b"\x00\xc0\x01\x00\x40", "a list as a descriptor"),
        (b"\x57\x00", "an unknown format"),
    ] {
        assert_eq!(count(bytes), None, "{fault}");
    }
}

#[test]
fn nesting_and_chains_of_descriptors_are_limited() {
    let lists = |depth| (0..depth).fold(vec![0x40], |inner, _| compound(0xd0, 1, &inner));
    assert_eq!([32, 33].map(|depth| count(&lists(depth))), [Some(33), None]);
    let chain = |length, value: &[u8]| [&b"\x00\x44".repeat(length)[..], value].concat();
    assert_eq!([31, 32, 100_000].map(|length| count(&chain(length, &[0x40]))), [Some(32), None, None]);
    assert_eq!([16, 17].map(|length| count(&chain(length, &lists(16)))), [Some(33), None]);
    assert_eq!(count(&vec![0; 100_000]), None);
}

#[test]
fn elements_without_bytes_share_one_budget() {
    let nulls = |count| compound(0xf0, count, &[0x40]);
    assert_eq!([0, 1_000, u32::MAX].map(|length| count(&nulls(length))), [Some(1), Some(1_001), None]);
    assert_eq!(count(&compound(0xd0, 2, &nulls(1_000).repeat(2))), None);
}

#[test]
fn addresses_have_rabbitmqs_forms_or_are_the_bare_name_of_a_queue() {
    for (text, exchange, key) in [
        ("/queues/a%2Fb+%C3%BC", "", "a/b+ü"),
        ("/exchanges/e", "e", ""),
        ("/exchanges/e/", "e", ""),
        ("/exchanges/e%20f/k.%23", "e f", "k.#"),
        ("a/b%20", "", "a/b%20"),
        ("/amq/queue/a%2Fb", "", "a/b"),
        ("/queue/a", "", "a"),
        ("/exchange/e/k", "e", "k"),
        ("/topic/k", "amq.topic", "k"),
    ] {
        assert_eq!(Address::parse(text), Ok(Address { exchange: exchange.into(), key: key.into() }));
    }
    let bad = "/ /queues/ /queues/a/b /queues/%ff /queue/ /exchange/e /exchanges//k \
               /exchanges/amq.default /exchanges/e/k/l";
    for text in bad.split(' ').chain(["", &"n".repeat(256)]) {
        assert_eq!(
            Address::parse(text).map_err(|error| error.condition),
            Err(Condition::INVALID_FIELD),
            "{text}"
        );
    }
}

#[test]
fn dispositions_agree_with_the_library() {
    let annotations = [("x-opt-delivery-time", Owned::Timestamp(9.into())), ("x-opt-why", "late".into())];
    let message_annotations = Some(annotations.into_iter().map(|(key, value)| (key.into(), value)).collect());
    let modified = Modified { delivery_failed: Some(true), undeliverable_here: None, message_annotations };
    let (delivery_time_ms, annotations) = (Some(9), "x-opt-why: late".to_owned());
    let delayed = Outcome::Modified {
        is_failed: true,
        is_undeliverable: false,
        delivery_time_ms,
        annotations,
        entries: b"\xa3\x09x-opt-why\xa1\x04late".to_vec(),
    };
    let error = Some(Error::new(Condition::NOT_FOUND, "gone").into());
    for (state, outcome) in [
        (DeliveryState::Received(Received { section_number: 0, section_offset: 0 }), None),
        (DeliveryState::Accepted(Accepted {}), Some(Outcome::Accepted)),
        (DeliveryState::Released(Released {}), Some(Outcome::Released)),
        (DeliveryState::Rejected(Rejected { error }), Some(Outcome::Rejected("amqp:not-found: gone".into()))),
        (DeliveryState::Modified(modified), Some(delayed)),
        (transactional(), Some(Outcome::Unsupported)),
    ] {
        let (role, state) = (Role::Receiver, Some(state));
        let written =
            performatives::Disposition { role, first: 3, last: None, settled: true, state, batchable: false };
        let Ok(Body::Disposition(read)) = decode(&serde_amqp::to_vec(&written).unwrap()) else {
            panic!("{written:?}")
        };
        assert_eq!(read, Disposition { is_receiver: true, first: 3, last: 3, is_settled: true, outcome });
    }
    let mut out = BytesMut::new();
    Disposition::encode_accepted(&mut out, 0, 3, 300);
    let read: performatives::Disposition = serde_amqp::from_slice(&out[8..]).unwrap();
    assert_eq!((read.role, read.first, read.last, read.settled), (Role::Receiver, 3, Some(300), true));
    assert!(matches!(read.state, Some(DeliveryState::Accepted(_))));
}

#[test]
fn a_frame_is_judged_by_its_header_before_its_body_arrives() {
    let is_whole = |bytes: &[u8]| frame::decode(&mut bytes.into(), 512).ok().map(|frame| frame.is_some());
    assert_eq!(is_whole(&[0, 0, 2, 0, 2, 0, 0, 0]), Some(false));
    assert_eq!(is_whole(&[0, 0, 0, 12, 3, 0, 0, 0, 9, 9, 9, 9]), Some(true));
    for header in [[0, 0, 2, 1, 2, 0, 0, 0], [0, 0, 0, 7, 2, 0, 0, 0], [0, 0, 0, 8, 1, 0, 0, 0]] {
        assert_eq!(is_whole(&header), None, "{header:?}");
    }
}

#[test]
fn performatives_are_limited_in_bytes_and_values_and_may_be_named() {
    let refusal = |tag: &[u8]| decode(&performative(0x14, 3, &[b"\x43\x43", tag].concat())).err();
    let expected = [None, Some(Code::SyntaxError)];
    assert_eq!([1_000, 1_024].map(|count| refusal(&compound(0xf0, count, &[0x40]))), expected);
    assert_eq!([32_000, 33_000].map(|bytes| refusal(&compound(0xb0, 0, &vec![0; bytes]))), expected);
    assert!(matches!(decode(b"\x00\xa3\x0famqp:close:list\x45"), Ok(Body::Close(_))));
}

/// A decoder that takes the constructor for the next value reads bytes in a way that was not checked.
#[test]
fn an_empty_array_ends_after_its_constructor() {
    let open = decode(&performative(0x10, 9, b"\xa1\x01c\x40\x40\x40\x40\x40\xe0\x02\x00\xa3\xa3\x01x\x40"));
    let Ok(Body::Open(open)) = open else { panic!("{open:?}") };
    assert_eq!(open.offered_capabilities.unwrap()[0].as_str(), "x");
}
