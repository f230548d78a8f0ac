//! The versions of the share APIs that are one above those of `kafka-protocol`. Each only adds fields of fixed size.
//!
//! A request loses them: the acquire mode, since the record limit is always kept, and the flag of a renewal, which its
//! acknowledgements show. A response has its added field among its tagged fields until it is encoded.

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::protocol::Encodable as _;

use crate::{
    AnyResponse, Malformed,
    apis::Api,
    messages::{ApiKey, DescribeShareGroupOffsetsResponse, ShareAcknowledgeResponse},
    shape::Walker,
};

/// The tag for the lock timeout of a `ShareAcknowledgeResponse`, and for the lag of a partition of a
/// `DescribeShareGroupOffsetsResponse`. The value is big-endian.
#[doc(hidden)]
pub const ADDED_FIELD: i32 = -1;

/// Returns the version in which `kafka-protocol` handles this one.
pub(crate) fn known_version(api: ApiKey, version: i16) -> i16 {
    match api {
        ApiKey::ShareFetch | ApiKey::ShareAcknowledge => 1,
        ApiKey::DescribeShareGroupOffsets => 0,
        _ => version,
    }
}

/// Returns the body of a request in its [`known_version`].
pub(crate) fn downgrade(api: &Api, version: i16, body: Bytes) -> Result<Bytes, Malformed> {
    let known = known_version(api.key, version);
    if known == version {
        return Ok(body);
    }
    let (mut walker, mut older, mut at) = (Walker::new(&body, version, true), BytesMut::new(), 0);
    for field in api.shape {
        walker.value(field.kind)?;
        let end = body.len() - walker.remaining_bytes();
        if field.is_in(known) {
            older.put_slice(&body[at..end]);
        }
        at = end;
    }
    older.put_slice(&body[at..]);
    Ok(older.freeze())
}

/// Appends the body of a response, in any version that is served.
pub(crate) fn encode(response: &mut AnyResponse, version: i16, out: &mut BytesMut) -> Result<(), String> {
    let known = known_version(response.api(), version);
    let added = match response {
        AnyResponse::ShareAcknowledge(body) => take_lock_timeout(body),
        AnyResponse::DescribeShareGroupOffsets(body) => take_lags(body)?,
        _ => Vec::new(),
    };
    if known == version || added.is_empty() {
        return response.encode(known, out);
    }
    let (mut older, mut at) = (BytesMut::new(), 0);
    response.encode(known, &mut older)?;
    for (position, value) in added {
        out.put_slice(&older[at..position]);
        out.put_slice(&value);
        at = position;
    }
    out.put_slice(&older[at..]);
    Ok(())
}

/// Returns the added field with its position in version 1: after the throttle time and the error.
fn take_lock_timeout(body: &mut ShareAcknowledgeResponse) -> Vec<(usize, Bytes)> {
    let value = body.unknown_tagged_fields.remove(&ADDED_FIELD).unwrap_or(Bytes::from_static(&[0; 4]));
    vec![(6 + string_bytes(body.error_message.as_deref().unwrap_or_default()), value)]
}

/// Returns the added fields with their positions in version 0: after each partition's index, offset and epoch.
fn take_lags(body: &mut DescribeShareGroupOffsetsResponse) -> Result<Vec<(usize, Bytes)>, String> {
    let (mut lags, mut group_at) = (Vec::new(), 4 + length_bytes(body.groups.len()));
    for group in &mut body.groups {
        let mut topic_at = group_at + string_bytes(&group.group_id) + length_bytes(group.topics.len());
        for topic in &mut group.topics {
            let mut at =
                topic_at + string_bytes(&topic.topic_name) + 16 + length_bytes(topic.partitions.len());
            for partition in &mut topic.partitions {
                let lag = partition.unknown_tagged_fields.remove(&ADDED_FIELD);
                lags.push((at + 16, lag.unwrap_or(Bytes::from_static(&[0xff; 8]))));
                at += partition.compute_size(0).map_err(|error| error.to_string())?;
            }
            topic_at += topic.compute_size(0).map_err(|error| error.to_string())?;
        }
        group_at += group.compute_size(0).map_err(|error| error.to_string())?;
    }
    Ok(lags)
}

const fn string_bytes(text: &str) -> usize {
    length_bytes(text.len()) + text.len()
}

/// Returns the size of the varint that holds a length plus one.
pub(crate) const fn length_bytes(length: usize) -> usize {
    (length + 1).ilog2() as usize / 7 + 1
}
