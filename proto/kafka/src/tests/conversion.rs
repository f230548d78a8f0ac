//! Records become messages and the same records again, and native messages become records.

use bytes::{Bytes, BytesMut};
use kafka_protocol::records::RecordBatchDecoder;
use proptest::prelude::*;
use prost::Message as _;
use skein_proto::broker::{Message, MessageBatch};

use super::{
    reference::{self, Record, batch, patched, samples},
    seeded,
};
use crate::records::{self, Builder, RecordView, check, to_messages};

fn messages(batch: &[u8]) -> Vec<Message> {
    MessageBatch::decode(to_messages(batch).unwrap()).unwrap().messages
}

fn build(mut builder: Builder, messages: &[(u64, &Message)], last_offset: u64) -> Bytes {
    for (offset, message) in messages {
        builder.push(*offset, 5_000, &message.encode_to_vec());
    }
    let mut out = BytesMut::new();
    builder.finish(last_offset, &mut out);
    out.freeze()
}

fn at_offset(batch: &[u8], base_offset: u64) -> Bytes {
    patched(batch, 0, &base_offset.to_be_bytes())
}

fn headers(pairs: &[(&str, &str)]) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
    pairs.iter().map(|&(name, value)| (name.into(), Some(value.into()))).collect()
}

fn any_records() -> impl Strategy<Value = Vec<Record>> {
    let bytes = || {
        let some = |lengths| prop::collection::vec(any::<u8>(), lengths).prop_map(Some);
        prop_oneof![Just(None), Just(Some(vec![])), some(1..3), some(50..140)]
    };
    let name =
        prop::sample::select(vec![&b""[..], b"a", b"b", "é".as_bytes(), b"\xff", b"a\xc3", b"reply_to"]);
    let timestamp = prop_oneof![any::<i64>(), -2..2_i64, Just(i64::MIN), Just(i64::MAX)];
    let record =
        (timestamp, bytes(), bytes(), prop::collection::vec((name.prop_map(Vec::from), bytes()), 0..4));
    prop::collection::vec(record, 1..5).prop_map(|records| {
        let record = |(offset_delta, (timestamp_ms, key, value, headers))| Record {
            offset_delta,
            timestamp_ms,
            key,
            value,
            headers,
        };
        (0..).zip(records).map(record).collect()
    })
}

proptest! {
    #![proptest_config(seeded(500))]

    #[test]
    fn records_come_back_exactly(sent in any_records()) {
        let batch = batch(&sent);
        prop_assert_eq!(&check(batch.clone()).unwrap().batch, &batch);
        let messages = messages(&batch);
        prop_assert_eq!(to_messages(&batch).unwrap(), MessageBatch { messages: messages.clone() }.encode_to_vec());
        let placed: Vec<_> = (0..).zip(&messages).collect();
        prop_assert_eq!(build(Builder::new(), &placed, 0), batch);
    }

    #[test]
    fn native_consumers_and_compaction_see_what_was_sent(sent in any_records()) {
        let batch = batch(&sent);
        let mut visited = Vec::new();
        records::visit(&batch, &mut |view| {
            visited.push(format!("{:?}", RecordView { offset_delta: 0, ..view }));
            true
        }).unwrap();
        for (at, message) in messages(&batch).iter().enumerate() {
            let Record { timestamp_ms, key, value, headers, .. } = &sent[at];
            prop_assert_eq!(&message.body, value.as_deref().unwrap_or_default());
            prop_assert_eq!(&message.key, key.as_deref().unwrap_or_default());
            let mut mapped = std::collections::BTreeMap::new();
            for (name, value) in headers {
                match (String::from_utf8(name.clone()), value) {
                    (Ok(name), Some(value)) => drop(mapped.insert(name, Bytes::from(value.clone()))),
                    (Ok(name), None) => drop(mapped.remove(&name)),
                    (Err(_), _) => {}
                }
            }
            prop_assert_eq!(&message.headers, &mapped);
            let (key, is_tombstone) = (key.as_deref(), value.is_none());
            let view = RecordView { offset_delta: 0, timestamp_ms: *timestamp_ms, key, is_tombstone };
            let encoded = message.encode_to_vec();
            prop_assert_eq!(records::view_message(&encoded, 5_000), view);
            prop_assert_eq!(&visited[at], &format!("{view:?}"));
        }
    }

    #[test]
    fn append_time_replaces_every_timestamp(mut sent in any_records(), time_ms in 0..i64::MAX) {
        let stamped = records::with_append_time(&batch(&sent), time_ms);
        prop_assert_eq!(records::max_timestamp_ms(&stamped), time_ms);
        prop_assert_eq!(&stamped, &patched(&stamped, reference::ATTRIBUTES_LOW_AT, &[8]));
        for record in &mut sent {
            record.timestamp_ms = time_ms;
        }
        let messages = messages(&stamped);
        let placed: Vec<_> = (0..).zip(&messages).collect();
        let expected = patched(&batch(&sent), reference::ATTRIBUTES_LOW_AT, &[8]);
        prop_assert_eq!(build(Builder::for_append_time(), &placed, 0), expected);
    }
}

#[test]
fn plain_headers_are_stored_once() {
    let message = &messages(&batch(&samples(1)))[0];
    assert_eq!((message.headers.len(), message.kafka.as_ref().unwrap().headers.len()), (1, 0));
}

#[test]
fn a_native_message_has_its_publish_time_and_its_properties_as_headers() {
    let message = Message {
        headers: [("reply_to".into(), "mine".into()), ("empty".into(), "".into())].into(),
        message_id: "1".into(),
        correlation_id: "2".into(),
        reply_to: "3".into(),
        content_type: "4".into(),
        ..Message::default()
    };
    let pairs = [
        ("empty", ""),
        ("reply_to", "mine"),
        ("message_id", "1"),
        ("correlation_id", "2"),
        ("content_type", "4"),
    ];
    let expected =
        Record { timestamp_ms: 5_000, value: Some(vec![]), headers: headers(&pairs), ..Record::default() };
    assert_eq!(build(Builder::new(), &[(0, &message)], 0), batch(&[expected]));
}

#[test]
fn headers_that_a_dead_letter_gains_follow_the_records_own() {
    let mut record = Record { headers: headers(&[("b", "1"), ("a", "2"), ("b", "3")]), ..Record::default() };
    let mut encoded = messages(&batch(&[record.clone()]))[0].encode_to_vec();
    let added = [("a".into(), "changed".into()), ("reason".into(), "rejected".into())].into();
    encoded.extend(Message { headers: added, ..Message::default() }.encode_to_vec());
    let (mut builder, mut out) = (Builder::new(), BytesMut::new());
    builder.push(0, 0, &encoded);
    let length = builder.len();
    builder.finish(0, &mut out);
    record.headers.extend(headers(&[("a", "changed"), ("reason", "rejected")]));
    assert_eq!((out.len(), out.freeze()), (length, batch(&[record])));
}

#[test]
fn offsets_may_have_gaps_of_any_size() {
    let message = Message { tombstone: true, ..Message::default() };
    let record = |offset_delta| Record { offset_delta, timestamp_ms: 5_000, ..Record::default() };
    let ending =
        |batch: &[u8], delta: i32| patched(batch, reference::LAST_OFFSET_DELTA_AT, &delta.to_be_bytes());

    let mut built = build(Builder::new(), &[(10, &message), (14, &message)], 19);
    assert_eq!(built, at_offset(&ending(&batch(&[record(0), record(4)]), 9), 10));
    let read = RecordBatchDecoder::decode(&mut built).unwrap().records;
    assert_eq!(read.iter().map(|record| record.offset).collect::<Vec<_>>(), [10, 14]);

    let (one, none) = (batch(&[record(0)]), batch(&[]));
    let expected =
        [one.clone(), at_offset(&ending(&one, i32::MAX), 1 << 32), at_offset(&ending(&none, 0), 1 << 40)];
    assert_eq!(build(Builder::new(), &[(0, &message), (1 << 32, &message)], 1 << 40), expected.concat());
    assert_eq!(build(Builder::new(), &[], 7), "");

    for (first, last, delta) in [(3, 8, 5), (0, 1 << 40, i32::MAX)] {
        let mut out = BytesMut::new();
        records::write_empty(&mut out, first, last);
        assert_eq!(out, at_offset(&ending(&none, delta), last - delta as u64));
    }
}

#[test]
fn each_append_time_gets_its_own_batch() {
    let sent = samples(2);
    let messages = messages(&batch(&sent));
    let alone = |at: usize| {
        let batch = batch(&[Record { offset_delta: 0, ..sent[at].clone() }]);
        at_offset(&patched(&batch, reference::ATTRIBUTES_LOW_AT, &[8]), at as u64)
    };
    let built = build(Builder::for_append_time(), &[(0, &messages[0]), (1, &messages[1])], 1);
    assert_eq!(built, [alone(0), alone(1)].concat());
}
