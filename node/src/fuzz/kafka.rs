//! Decodes what a Kafka client sends, and takes its records to a native consumer and back.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use skein_kafka::{
    AnyRequest, Request, decode_any_request,
    records::{self, Builder},
};
use skein_node_core::batch;
use skein_proto::schema::broker::MessageBatch;

/// Where a batch has its CRC, which covers all that follows.
const CRC: std::ops::Range<usize> = 17..21;

/// Returns whether the bytes were a request without its length, and all batches in it were accepted.
pub(super) fn request(bytes: &[u8]) -> bool {
    // Stored messages are read without a check of their own.
    Builder::new().push(0, 0, bytes);
    match decode_any_request(Bytes::copy_from_slice(bytes)) {
        Ok((_, AnyRequest::Basic(Request::Produce(request)))) => {
            let partitions = request.topic_data.iter().flat_map(|topic| &topic.partition_data);
            partitions.filter_map(|partition| partition.records.as_deref()).all(record_batch)
        }
        decoded => decoded.is_ok(),
    }
}

fn record_batch(sent: &[u8]) -> bool {
    // The fuzzer would never guess the CRC.
    let mut sent = sent.to_vec();
    if let Some(crc) = sent.get(CRC.end..).map(crc32c::crc32c) {
        sent[CRC].copy_from_slice(&crc.to_be_bytes());
    }
    let Ok(checked) = records::check(sent.into()) else { return false };
    assert!(records::is_record_batch(&checked.batch));
    assert_eq!(records::max_timestamp_ms(&checked.batch), checked.max_timestamp_ms);

    let messages = records::to_messages(&checked.batch).expect("it was accepted");
    let decoded = MessageBatch::decode(messages.clone()).expect("consumers can decode it");
    assert_eq!(decoded.messages.len(), checked.count as usize);

    let (mut builder, mut built) = (Builder::new(), BytesMut::new());
    for (offset, message) in (0..).zip(batch::messages(&messages)) {
        builder.push(offset, 0, &message);
    }
    builder.finish(u64::from(checked.count) - 1, &mut built);
    // Counted from another base, the timestamps can take the records past the limit.
    match records::to_messages(&built) {
        Err(records::BatchError::TooManyBytes) => assert!(built.len() > records::INFLATED_BYTES_MAX),
        again => assert_eq!(again, Ok(messages)),
    }
    true
}
