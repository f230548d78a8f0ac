//! Encodes a Fetch response around its batches, which `kafka-protocol` would copy.

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::protocol::Encodable;

use super::{EncodeError, fit_fetch, write_frame};
use crate::{
    AnyResponse, Header,
    messages::{FetchResponse, fetch_response::PartitionData},
    newer::length_bytes,
    spliced::{Batches, SplicedBuffer},
};

/// The first versions with an error code and a session, and with varints and tagged fields.
const SESSIONS_FROM: i16 = 7;
const FLEXIBLE_FROM: i16 = 12;

/// Like [`encode_any_response`](super::encode_any_response), with the records of each partition in `batches`.
///
/// # Errors
/// See [`EncodeError`]. `out` is then as it was.
pub fn encode_fetch_response(
    header: &Header,
    response: FetchResponse,
    batches: Vec<Batches>,
    out: &mut SplicedBuffer,
) -> Result<(), EncodeError> {
    splice(header, response, batches, out).map_err(|reason| EncodeError {
        api: header.api,
        version: header.version,
        reason,
    })
}

/// Encodes the response with empty records, and replaces each of those.
fn splice(
    header: &Header,
    mut response: FetchResponse,
    batches: Vec<Batches>,
    out: &mut SplicedBuffer,
) -> Result<(), String> {
    let version = header.version;
    fit_fetch(&mut response, version);
    let (positions, mut skeleton) = (clear_records(&mut response, version)?, BytesMut::new());
    if positions.len() != batches.len() {
        return Err(format!("it has {} partitions, and records for {}", positions.len(), batches.len()));
    }
    write_frame(header, &mut AnyResponse::from(response), &mut skeleton)?;
    let empty_bytes = prefix_bytes(0, version);
    let (mut length, mut copied_bytes) = (skeleton.len() - 4, skeleton.len());
    for records in &batches {
        let growth = prefix_bytes(records.len(), version) - empty_bytes;
        length += growth + records.len();
        copied_bytes += growth + records.copied_bytes_max();
    }
    let length = i32::try_from(length).map_err(|_| "it has more than 2 GiB".to_owned())?;
    out.buffer.reserve(copied_bytes);
    out.buffer.put_i32(length);
    let mut from = 4;
    for (position, records) in positions.into_iter().zip(batches) {
        out.buffer.put_slice(&skeleton[from..position]);
        put_prefix(&mut out.buffer, records.len(), version);
        records.write(out);
        from = position + empty_bytes;
    }
    out.buffer.put_slice(&skeleton[from..]);
    Ok(())
}

/// Empties the records of each partition, and returns where their lengths will be in the frame.
fn clear_records(response: &mut FetchResponse, version: i16) -> Result<Vec<usize>, String> {
    let no_tags_bytes = usize::from(version >= FLEXIBLE_FROM);
    // The records end a partition, and the partitions a topic, but for tagged fields.
    let tail_bytes = prefix_bytes(0, version) + no_tags_bytes;
    // The frame's length, its header, and the fields before the topics.
    let mut at = 8 + no_tags_bytes + if version >= SESSIONS_FROM { 10 } else { 4 };
    at += prefix_bytes(response.responses.len(), version);
    let mut positions = Vec::new();
    for topic in &mut response.responses {
        let mut partitions = std::mem::take(&mut topic.partitions);
        topic.unknown_tagged_fields.clear();
        at += size(&*topic, version)? - tail_bytes + prefix_bytes(partitions.len(), version);
        for partition in &mut partitions {
            partition.records = Some(Bytes::new());
            let untagged =
                PartitionData::default().with_aborted_transactions(partition.aborted_transactions.clone());
            positions.push(at + size(&untagged, version)? - tail_bytes);
            at += size(&*partition, version)?;
        }
        topic.partitions = partitions;
        at += no_tags_bytes;
    }
    Ok(positions)
}

fn size(part: &impl Encodable, version: i16) -> Result<usize, String> {
    part.compute_size(version).map_err(|error| error.to_string())
}

/// Returns the size of the length before an array or before bytes.
const fn prefix_bytes(length: usize, version: i16) -> usize {
    if version >= FLEXIBLE_FROM { length_bytes(length) } else { 4 }
}

fn put_prefix(out: &mut BytesMut, length: usize, version: i16) {
    if version < FLEXIBLE_FROM {
        return out.put_u32(length as u32);
    }
    let mut rest = length + 1;
    while rest >= 0x80 {
        out.put_u8(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.put_u8(rest as u8);
}
