//! Takes the frames of an AMQP 1.0 client through a node: attaches are answered, and messages stored and filtered.

use bytes::BytesMut;
use prost::Message as _;
use skein_amqp::{FRAME_BYTES_MAX, dead_letter};
use skein_amqp1::{
    address::Address,
    filter::Filter,
    frame::{self, Body},
    message::{Outgoing, Sections},
    serde_amqp,
    value::Value,
};
use skein_node_core::batch::{self, Allowances, MessageLimits};
use skein_proto::{features::FeatureLevel, schema::broker::MessageBatch};

/// Returns whether all bytes were frames, and all filters and messages among them were accepted.
pub(super) fn frames(bytes: &[u8]) -> bool {
    // Stored messages are read without a check of their own.
    delivered(bytes);
    let (mut buffer, mut filters, mut is_valid) = (BytesMut::from(bytes), Vec::new(), true);
    while let Ok(frame) = frame::decode(&mut buffer, FRAME_BYTES_MAX) {
        match frame.map(|frame| frame.body) {
            None => return is_valid && buffer.is_empty(),
            Some(Body::Attach(attach)) => {
                // The answer repeats the client's source and target.
                frame::encode_attach(&mut BytesMut::new(), 0, &attach);
                for (_, entry) in attach.source.and_then(|source| source.filter).into_iter().flatten() {
                    is_valid &= filter(&entry).map(|filter| filters.push(filter)).is_some();
                }
            }
            Some(Body::Transfer(_, payload)) => is_valid &= stored(&payload, &filters).is_some(),
            Some(_) => {}
        }
    }
    false
}

fn filter(entry: &serde_amqp::Value) -> Option<Filter> {
    let serde_amqp::Value::Binary(encoded) = entry else { return None };
    let (descriptor, value) = Value::take(&mut &encoded[..])?.described()?;
    Filter::parse(descriptor, value).ok()?
}

/// Checks that consumers get an accepted message as it was sent, also as a dead letter.
fn stored(payload: &[u8], filters: &[Filter]) -> Option<()> {
    let (sections, mut entry) = (Sections::parse(payload).ok()?, BytesMut::new());
    filters.iter().for_each(|filter| _ = filter.matches(&sections, 1));
    sections.encode_entry(&Address::parse(sections.to().unwrap_or("queue")).ok()?, true, &mut entry).ok()?;
    batch::check_with(&entry, &MessageLimits::up_to(1), Allowances::new(None, FeatureLevel::AMQP1)).ok()?;
    let mut message = MessageBatch::decode(&entry[..]).expect("it was accepted").messages.remove(0);
    assert_eq!(bare(&delivered(&message.encode_to_vec())), bare(payload));
    dead_letter::add_death(&mut message, "queue", "expired", 1);
    assert_eq!(bare(&delivered(&message.encode_to_vec())), bare(payload));
    // A native client may publish it again with another body.
    message.body.truncate(message.body.len() / 2);
    delivered(&message.encode_to_vec());
    Some(())
}

fn delivered(stored: &[u8]) -> BytesMut {
    let mut written = BytesMut::new();
    Outgoing { stored, queue: "queue", ..Outgoing::default() }.encode(&mut written);
    Sections::parse(&written).expect("a delivered message is well-formed");
    written
}

/// Returns the sections that a broker must not change.
fn bare(message: &[u8]) -> &[u8] {
    let mutable = ["amqp:header:list", "amqp:delivery-annotations:map", "amqp:message-annotations:map"];
    (0x70..).zip(mutable).fold(message, |message, (code, name)| {
        let mut rest = message;
        let descriptor = rest.split_off_first().and_then(|_| Value::take(&mut rest));
        let is_it = descriptor.is_some_and(|descriptor| descriptor.is_descriptor(code, name));
        if is_it && Value::take(&mut rest).is_some() { rest } else { message }
    })
}
