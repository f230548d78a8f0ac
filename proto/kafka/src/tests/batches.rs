//! What the check of a batch accepts, corrects and refuses.

use bytes::{Bytes, BytesMut};
use kafka_protocol::records::RecordBatchDecoder;
use proptest::prelude::*;

use super::{
    allocations,
    compression::{CODECS, compress},
    reference::{self, Record, batch, patched, samples, with_records},
    seeded,
};
use crate::{
    ResponseError,
    records::{self, BatchError, Builder, Checked, Compression, HEADERS_MAX, Producer, check},
};

#[test]
fn a_plain_batch_is_checked_without_allocating() {
    let mut sent = samples(3);
    (sent[0].timestamp_ms, sent[1].key, sent[2].value) = (-1, None, Some(vec![0; 200]));
    let producer = [&7_i64.to_be_bytes()[..], &2_i16.to_be_bytes(), &i32::MAX.to_be_bytes()].concat();
    let batch = patched(&batch(&sent), reference::PRODUCER_AT, &producer);
    let expected = Checked {
        batch: batch.clone(),
        count: 3,
        producer: Some(Producer { id: 7, epoch: 2, first_sequence: i32::MAX as u32 }),
        max_timestamp_ms: 1_002,
        min_timestamp_ms: 1_001,
        inflated_bytes: batch.len() - reference::RECORDS_AT,
        largest_record_bytes: 223,
        has_null_key: true,
        compression: Compression::None,
    };
    assert_eq!(allocations::largest(|| check(batch)), (Ok(expected), 0));
}

#[test]
fn the_greatest_timestamp_and_the_base_offset_are_corrected() {
    let right = batch(&samples(3));
    for wrong in [patched(&right, reference::MAX_TIMESTAMP_AT, &[0xff; 8]), patched(&right, 0, &[0x0a; 8])] {
        assert_eq!(check(wrong).unwrap().batch, right);
    }
    assert!(records::is_record_batch(&right));
    assert_eq!(records::max_timestamp_ms(&right), 1_002);
}

#[test]
fn bad_batches_get_their_errors() {
    let good = batch(&samples(3));
    let attributes = |bits| patched(&good, reference::ATTRIBUTES_LOW_AT, &[bits]);
    let claiming = |count: i32| {
        let batch = patched(&good, reference::COUNT_AT, &count.to_be_bytes());
        patched(&batch, reference::LAST_OFFSET_DELTA_AT, &(count - 1).to_be_bytes())
    };
    let one = |record: &[u8]| with_records(&claiming(1), 0, record);
    let headers = |count| batch(&[Record { headers: vec![(vec![], None); count], ..Record::default() }]);
    let first = BatchError::Record { position: 0 };
    assert!(check(one(&[12, 0, 0, 0, 1, 1, 0])).is_ok() && check(headers(HEADERS_MAX)).is_ok());
    let cases = [
        (Bytes::new(), BatchError::Empty),
        (batch(&[]), BatchError::Empty),
        (good.slice(..10), BatchError::Length),
        (good.slice(..good.len() - 1), BatchError::Length),
        ([&good[..8], &[0xff; 4], &good[12..]].concat().into(), BatchError::Length),
        (good.repeat(2).into(), BatchError::SeveralBatches),
        (patched(&good, 16, &[1]), BatchError::Format(1)),
        ([&good[..good.len() - 1], b"2"].concat().into(), BatchError::Checksum),
        (attributes(5), BatchError::UnknownCompression(5)),
        (attributes(8), BatchError::AppendTime),
        (attributes(16), BatchError::Transactional),
        (attributes(32), BatchError::Control),
        (patched(&good, reference::PRODUCER_AT, &[0]), BatchError::Producer),
        (claiming(2), BatchError::Count),
        (claiming(4), BatchError::Count),
        (claiming(-1), BatchError::Count),
        (claiming(i32::MAX), BatchError::TooManyRecords),
        (patched(&good, reference::LAST_OFFSET_DELTA_AT, &[1]), BatchError::Count),
        (one(&[12, 0, 0, 2, 1, 1, 0]), first), // It is not at offset 0.
        (one(&[14, 0, 0, 0, 1, 1, 0]), first), // It is shorter than it claims.
        (one(&[14, 0, 0, 0, 1, 1, 0, 0]), first), // It is longer than its fields.
        (one(&[12, 0, 0, 0, 3, 1, 0]), first), // Its key has the length -2.
        (one(&[16, 0, 0, 0, 1, 1, 2, 1, 1]), first), // Its header has a null name.
        (one(&[12, 0, 0, 0, 1, 1, 1]), first), // It has -1 headers.
        (headers(HEADERS_MAX + 1), first),
    ];
    for (at, (batch, error)) in cases.into_iter().enumerate() {
        assert_eq!(allocations::largest(|| check(batch)), (Err(error), 0), "case {at}");
    }
    assert_eq!(BatchError::Checksum.code(), ResponseError::CorruptMessage);
    assert_eq!(BatchError::TooManyBytes.code(), ResponseError::MessageTooLarge);
    assert_eq!(first.code(), ResponseError::InvalidRecord);
}

#[test]
fn another_decoder_reads_a_stored_batch_at_its_offset() {
    let mut out = BytesMut::from("earlier");
    records::write_stored(&mut out, &patched(&batch(&samples(2)), 12, &[0; 4]), 1 << 40);
    let read = RecordBatchDecoder::decode(&mut out.split_off("earlier".len())).unwrap().records;
    let read: Vec<_> =
        read.iter().map(|one| (one.offset, one.partition_leader_epoch, one.timestamp)).collect();
    assert_eq!(read, [(1 << 40, -1, 1_000), ((1 << 40) + 1, -1, 1_001)]);
}

#[test]
fn a_visit_ends_when_it_is_told_to() {
    let mut seen = Vec::new();
    let visited = records::visit(&batch(&samples(5)), &mut |record| {
        seen.push(record.offset_delta);
        record.timestamp_ms < 1_002
    });
    assert_eq!((visited, seen), (Ok(()), vec![0, 1, 2]));
}

/// Passes any bytes to all that reads a batch or a message.
fn read_in_every_way(bytes: &Bytes) {
    let is_readable = records::to_messages(bytes).is_ok();
    assert_eq!(records::visit(bytes, &mut |_| true).is_ok(), is_readable);
    assert!(check(bytes.clone()).is_err() || is_readable);
    let _ = (
        records::is_compressed(bytes),
        records::max_timestamp_ms(bytes),
        records::with_append_time(bytes, 1),
    );
    records::write_stored(&mut BytesMut::new(), bytes, 1);

    let (mut builder, mut built) = (Builder::new(), BytesMut::new());
    builder.push(0, u64::MAX, bytes);
    builder.finish(0, &mut built);
    assert_eq!(check(built.freeze()).map(|checked| checked.count), Ok(1));
}

proptest! {
    #![proptest_config(seeded(1_000))]

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..100), compression in 0..5_u8) {
        read_in_every_way(&with_records(&batch(&samples(1)), compression, &bytes));
        read_in_every_way(&bytes.into());
    }

    #[test]
    fn damage_under_a_right_checksum_never_panics(
        codec in 0..CODECS.len(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        static COMPRESSED: std::sync::LazyLock<[Bytes; CODECS.len()]> =
            std::sync::LazyLock::new(|| CODECS.map(|codec| compress(&batch(&samples(3)), codec)));
        let mut damaged = COMPRESSED[codec].clone();
        for (at, byte) in changes {
            damaged = patched(&damaged, at.index(damaged.len()), &[byte]);
        }
        read_in_every_way(&damaged);
    }
}
