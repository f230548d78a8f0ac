//! Compares the codec with `amq-protocol`, and the mapping of messages with RabbitMQ's rules.

mod frames;
mod messages;

use amq_protocol::{
    frame::{AMQPContentHeader, AMQPFrame, gen_frame, parse_frame},
    protocol::BasicProperties,
    types::{AMQPValue, DecimalValue, FieldTable, ShortString},
};
use bytes::{Bytes, BytesMut};
use proptest::{collection, option, prelude::*};

use crate::{FRAME_BYTES_MAX, FRAME_BYTES_MIN, Frame, Framing, decode};

const FRAMING: Framing = Framing { channel: 7, frame_max: FRAME_BYTES_MIN };

fn any_short() -> impl Strategy<Value = ShortString> {
    "[^\0]{0,12}".prop_map(ShortString::from)
}

fn table_of(entries: impl IntoIterator<Item = (impl Into<ShortString>, AMQPValue)>) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in entries {
        table.insert(name.into(), value);
    }
    table
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn array(values: impl IntoIterator<Item = AMQPValue>) -> AMQPValue {
    AMQPValue::FieldArray(values.into_iter().collect::<Vec<_>>().into())
}

fn any_table() -> impl Strategy<Value = FieldTable> {
    let leaf = (0..15, any::<u64>()).prop_map(|(kind, bits)| match kind {
        0 => AMQPValue::Void,
        1 => AMQPValue::Boolean(bits & 1 == 1),
        2 => AMQPValue::ShortShortInt(bits as i8),
        3 => AMQPValue::ShortShortUInt(bits as u8),
        4 => AMQPValue::ShortInt(bits as i16),
        5 => AMQPValue::ShortUInt(bits as u16),
        6 => AMQPValue::LongInt(bits as i32),
        7 => AMQPValue::LongUInt(bits as u32),
        8 => AMQPValue::LongLongInt(bits as i64),
        9 => AMQPValue::Float(f32::from(bits as i16) / 7.0),
        10 => AMQPValue::Double(f64::from(bits as i32) * 1e290 / 7.0),
        11 => AMQPValue::DecimalValue(DecimalValue { scale: bits as u8, value: (bits >> 8) as u32 }),
        12 => AMQPValue::Timestamp(bits),
        13 => AMQPValue::LongString(bits.to_be_bytes()[bits as usize % 9..].to_vec().into()),
        _ => AMQPValue::ByteArray(bits.to_be_bytes().to_vec().into()),
    });
    let value = leaf.prop_recursive(3, 12, 3, |value| {
        prop_oneof![
            collection::vec(value.clone(), 0..3).prop_map(array),
            collection::vec((any_short(), value), 0..3)
                .prop_map(|entries| AMQPValue::FieldTable(table_of(entries))),
        ]
    });
    // These two names have a meaning.
    let name = any_short().prop_filter("routes", |name| !["CC", "BCC"].contains(&name.as_str()));
    collection::vec((name, value), 0..6).prop_map(table_of)
}

fn any_properties() -> impl Strategy<Value = BasicProperties> {
    let texts = collection::vec(option::of(any_short()), 9);
    let numbers = any::<(Option<u8>, Option<u8>, Option<u64>, Option<u32>)>();
    (texts, option::of(any_table()), numbers).prop_map(|(texts, headers, (mode, priority, time, ttl_ms))| {
        fn set<T>(
            all: &mut BasicProperties,
            value: Option<T>,
            with: fn(BasicProperties, T) -> BasicProperties,
        ) {
            if let Some(value) = value {
                *all = with(all.clone(), value);
            }
        }
        let setters = [
            BasicProperties::with_content_type,
            BasicProperties::with_content_encoding,
            BasicProperties::with_correlation_id,
            BasicProperties::with_reply_to,
            BasicProperties::with_message_id,
            BasicProperties::with_type,
            BasicProperties::with_user_id,
            BasicProperties::with_app_id,
            BasicProperties::with_cluster_id,
        ];
        let mut all = BasicProperties::default();
        texts.into_iter().zip(setters).for_each(|(text, with)| set(&mut all, text, with));
        set(&mut all, headers, BasicProperties::with_headers);
        set(&mut all, mode, BasicProperties::with_delivery_mode);
        set(&mut all, priority, BasicProperties::with_priority);
        set(&mut all, time, BasicProperties::with_timestamp);
        set(&mut all, ttl_ms.map(|ms| ms.to_string().into()), BasicProperties::with_expiration);
        all
    })
}

/// Encodes a frame with `amq-protocol`.
fn their_bytes(frame: &AMQPFrame) -> Vec<u8> {
    gen_frame(frame)(Vec::new().into()).unwrap().write
}

/// Decodes frames with `amq-protocol`.
fn their_frames(mut bytes: &[u8]) -> Vec<AMQPFrame> {
    let mut frames = Vec::new();
    while !bytes.is_empty() {
        let (rest, frame) = parse_frame(bytes).unwrap();
        frames.push(frame);
        bytes = rest;
    }
    frames
}

fn header_frame(body_bytes: usize, properties: &BasicProperties) -> AMQPFrame {
    let header =
        AMQPContentHeader { class_id: 60, body_size: body_bytes as u64, properties: properties.clone() };
    AMQPFrame::Header(FRAMING.channel, header)
}

/// Encodes flags and a property list with `amq-protocol`.
fn raw(properties: &BasicProperties) -> Bytes {
    let frame = their_bytes(&header_frame(0, properties));
    Bytes::copy_from_slice(&frame[7 + 12..frame.len() - 1])
}

fn our_frame(bytes: &[u8]) -> Frame {
    let mut buffer = BytesMut::from(bytes);
    let frame = decode(&mut buffer, FRAME_BYTES_MAX).unwrap().unwrap();
    assert!(buffer.is_empty());
    frame
}
