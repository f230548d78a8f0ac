//! The traces of a message's earlier deliveries: annotations that consumers have added, and failures.

use std::collections::BTreeMap;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use prost::Message as _;
use skein_proto::{
    dead_letter::{HEADER_ANNOTATIONS, HEADER_ANNOTATIONS_BYTES_MAX, HEADER_ATTEMPTS},
    schema::broker::Annotations,
};

use crate::value::Value;

/// Whether a consumer may add an annotation of this name. The specification reserves all others.
#[must_use]
pub fn is_annotation_name(name: &str) -> bool {
    name.starts_with("x-") && name.is_ascii()
}

/// Returns the annotations of a dead letter, and its failures in the queue where it has died.
pub(super) fn before_death(message: &skein_amqp::Outgoing<'_>) -> (BTreeMap<String, Bytes>, u32) {
    let (mut added, mut attempts) = (Annotations::default(), 0_u32);
    for (name, value) in message.native_headers() {
        if name == HEADER_ANNOTATIONS.as_bytes() && value.len() <= HEADER_ANNOTATIONS_BYTES_MAX {
            let encoded = BASE64_STANDARD.decode(value).unwrap_or_default();
            added = Annotations::decode(&encoded[..]).unwrap_or_default();
        } else if name == HEADER_ATTEMPTS.as_bytes() {
            attempts = str::from_utf8(value).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
        }
    }
    (added.values, attempts.saturating_sub(added.excused_attempts))
}

/// Whether an annotation can be delivered. A native client can add any bytes.
pub(super) fn is_valid(name: &str, mut encoded: &[u8]) -> bool {
    is_annotation_name(name)
        && Value::take(&mut encoded).and_then(Value::count_values).is_some()
        && encoded.is_empty()
}
