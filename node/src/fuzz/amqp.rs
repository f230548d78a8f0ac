//! Takes what an AMQP client sends all the way to a consumer: decodes it, stores it, dead-letters it, and delivers it.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use skein_amqp::{
    FRAME_BYTES_MAX, FRAME_BYTES_MIN, Framing, Headers, Outgoing, Payload, Published, arguments, dead_letter,
    decode, encode,
    protocol::{AMQPClass, queue},
};
use skein_node_core::batch::{self, Allowances, MessageLimits};
use skein_proto::{features::FeatureLevel, schema::broker::MessageBatch};

const FRAMING: Framing = Framing { channel: 1, frame_max: FRAME_BYTES_MIN };

/// Returns whether all bytes were frames, and all messages among them were accepted.
pub(super) fn frames(bytes: &[u8]) -> bool {
    // Stored messages are read without a check of their own.
    delivered(bytes);
    let (mut buffer, mut message, mut is_valid) = (BytesMut::from(bytes), Published::default(), true);
    loop {
        match decode(&mut buffer, FRAME_BYTES_MAX).map(|frame| frame.map(|frame| frame.payload)) {
            Ok(None) => return is_valid && buffer.is_empty(),
            Err(bad) if bad.was_skipped => is_valid = false,
            Err(_) => return false,
            Ok(Some(Payload::Publish(method))) => {
                message = Published::new(method, Bytes::new(), Bytes::new());
            }
            Ok(Some(Payload::Header(header))) => message.properties = header.properties,
            Ok(Some(Payload::Body(body))) => {
                message.body = body;
                is_valid &= stored(&message, false) && stored(&message, true);
            }
            Ok(Some(Payload::Method(method))) => {
                encode::method(&mut BytesMut::new(), FRAMING.channel, &method);
                if let AMQPClass::Queue(queue::AMQPMethod::Declare(declare)) = method {
                    let _ = arguments::to_table(&arguments::from_table(&declare.arguments));
                }
            }
            Ok(Some(Payload::Deliver(_) | Payload::Ack(_) | Payload::Heartbeat)) => {}
        }
    }
}

/// Checks that a queue takes whatever the listener accepts, and that consumers get it as it was sent.
fn stored(published: &Published, is_delayed: bool) -> bool {
    let Ok(prepared) = published.prepare(is_delayed) else { return false };
    let mut entry = Vec::new();
    let message_bytes = prepared.encode_entry(&mut entry);
    assert_eq!(entry.len(), prepared.entry_bytes());
    let checked =
        batch::check_with(&entry, &MessageLimits::up_to(1), Allowances::new(None, FeatureLevel::AMQP));
    assert_eq!(checked.map(|checked| checked.count), Ok(1));
    let (properties, body) = delivered(&entry[entry.len() - message_bytes..]);
    assert_eq!(body, published.body);
    let has_bcc = prepared.properties().headers.is_some_and(|headers| headers.get(b"BCC").is_some());
    assert!(is_delayed || has_bcc || properties == Some(published.properties.clone()));

    let mut message = MessageBatch::decode(&entry[..]).expect("it was accepted").messages.remove(0);
    dead_letter::add_death(&mut message, "queue", "expired", 1);
    dead_letter::apply_delay_header(&mut message);
    assert!(delivered(&message.encode_to_vec()).0.is_some());
    true
}

/// Delivers an encoded message, and returns what a consumer reads: the properties if they are sound, and the body.
fn delivered(message: &[u8]) -> (Option<Bytes>, Vec<u8>) {
    let _ = Headers::of(message).get("CC");
    let mut written = BytesMut::new();
    Outgoing::of(message).encode_deliver(&mut written, FRAMING, "tag", 1, false);
    let (mut properties, mut body) = (None, Vec::new());
    while !written.is_empty() {
        match decode(&mut written, u32::MAX).map(|frame| frame.expect("frames are whole").payload) {
            Ok(Payload::Header(header)) => properties = Some(header.properties),
            Ok(Payload::Body(part)) => body.extend_from_slice(&part),
            Ok(_) => {}
            Err(bad) => assert!(bad.was_skipped, "{bad}"),
        }
    }
    (properties, body)
}
