//! Tests the batch and block logic that runs without a node.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use skein_kafka::{
    ResponseError,
    records::{self, Builder},
};
use skein_node_core::{
    batch,
    broker::{Block, BlockSlice, BlockSpan, Compaction, Properties, Settings},
};
use skein_proto::{
    ids::{Offset, ShardId},
    schema::broker::{Message, MessageBatch},
};

use super::{
    Compressor, PartitionError, RecordFault,
    intake::BatchRules,
    partitions::check_epoch,
    plan::{Allotment, FetchPlan, Part, fair_shares, slice_from, until_bytes},
    search::{SearchMode, find_in},
    writer::RecordWriter,
};
use crate::epochs::Placement;

const NOW_MS: u64 = 1_000_000;

fn message(key: &'static str) -> Message {
    Message { key: key.into(), body: vec![7; 100].into(), ..Message::default() }
}

/// Returns a Kafka batch with these keys and timestamps. An empty key is null.
fn kafka_batch(records: &[(&'static str, u64)]) -> Bytes {
    let (mut builder, mut out) = (Builder::new(), BytesMut::new());
    for (offset, (key, timestamp_ms)) in (0..).zip(records) {
        builder.push(offset, *timestamp_ms, &message(key).encode_to_vec());
    }
    builder.finish(records.len() as u64 - 1, &mut out);
    out.freeze()
}

fn native_batch(count: usize) -> Vec<u8> {
    MessageBatch { messages: vec![message("key"); count] }.encode_to_vec()
}

fn block(first: u64, count: u32, length: u32) -> Block {
    let (span, properties) = (BlockSpan { position: 0, length }, Properties::default());
    Block { index: 1, first: Offset::new(first), published_at_ms: NOW_MS, span, count, properties }
}

fn part(first: u64, count: u32, length: u32) -> Part {
    Part::Block(slice_from(&block(first, count, length), Offset::ZERO))
}

fn slice(first: u64, count: u32, from: u64) -> BlockSlice {
    slice_from(&block(first, count, 0), Offset::new(from))
}

fn configured(name: &str, value: &str) -> Settings {
    Settings { kafka_config: [(name.to_owned(), value.to_owned())].into(), ..Settings::default() }
}

/// Returns the offsets of the records of each batch.
fn offsets_in(mut batches: &[u8]) -> Vec<Vec<u64>> {
    let mut all = Vec::new();
    while let Some((base, rest)) = batches.split_first_chunk() {
        let length = u32::from_be_bytes(*rest.first_chunk().unwrap()) as usize;
        let (batch, mut offsets) = (batches.split_off(..12 + length).unwrap(), Vec::new());
        records::visit(batch, &mut |record| {
            offsets.push(u64::from_be_bytes(*base) + u64::from(record.offset_delta));
            true
        })
        .unwrap();
        all.push(offsets);
    }
    all
}

#[test]
fn a_batch_is_stored_as_sent_unless_its_queue_treats_messages_one_by_one() {
    let sent = kafka_batch(&[("a", NOW_MS), ("b", NOW_MS)]);
    let accepted = BatchRules::new(&Settings::default(), NOW_MS).accept(sent.clone()).unwrap();
    assert_eq!((&accepted.batch, accepted.messages.len()), (&sent, 0));

    let by_key = Settings { order_by_key: true, ..Settings::default() };
    let accepted = BatchRules::new(&by_key, NOW_MS).accept(sent).unwrap();
    assert_eq!(batch::encoded_messages(&accepted.batch).count(), 2);
    assert_ne!(accepted.messages[0].properties.key_slot, accepted.messages[1].properties.key_slot);
}

#[test]
fn a_refusal_names_the_records_that_the_topic_does_not_allow() {
    let sent = kafka_batch(&[("", NOW_MS), ("a", NOW_MS - 501), ("", NOW_MS - 500), ("b", NOW_MS + 501)]);
    let refusal = |settings: &Settings| BatchRules::new(settings, NOW_MS).accept(sent.clone()).unwrap_err();
    let faulty =
        |fault, positions: &[u32]| PartitionError::BadRecords { fault, positions: positions.to_vec() };
    let compaction = Some(Compaction { tombstone_ms: 1, min_lag_ms: 0 });
    assert_eq!(
        refusal(&Settings { compaction, ..Settings::default() }),
        faulty(RecordFault::NullKey, &[0, 2])
    );
    assert_eq!(
        refusal(&configured("message.timestamp.before.max.ms", "500")),
        faulty(RecordFault::Timestamp, &[1])
    );
    assert_eq!(
        refusal(&configured("message.timestamp.after.max.ms", "500")),
        faulty(RecordFault::Timestamp, &[3])
    );
    assert_eq!(
        refusal(&configured("message.timestamp.difference.max.ms", "500")),
        faulty(RecordFault::Timestamp, &[1, 3])
    );
    let too_large = PartitionError::TooLarge { bytes: sent.len(), bytes_max: 200 };
    assert_eq!(refusal(&configured("max.message.bytes", "200")), too_large);

    let cut = BatchRules::new(&Settings::default(), NOW_MS).accept(sent.slice(..100)).unwrap_err();
    assert!(matches!(cut, PartitionError::BadBatch { code: ResponseError::CorruptMessage, .. }), "{cut}");
}

#[test]
fn the_limit_on_decompressed_records_applies_to_compressed_batches() {
    let accepts = |limit: &str, batch: &[u8]| {
        let rules = BatchRules::new(&configured("max.decompressed.message.bytes", limit), NOW_MS);
        rules.accept(Bytes::copy_from_slice(batch)).is_ok()
    };
    let plain = kafka_batch(&[("a", NOW_MS); 20]);
    let mut compressed = BytesMut::from(&plain[..]);
    records::compress(&mut compressed, records::Compression::Gzip);
    assert_eq!(
        [accepts("99", &plain), accepts("99", &compressed), accepts("200", &compressed)],
        [true, false, true]
    );
}

#[test]
fn append_time_replaces_the_timestamps_of_the_producer() {
    let intake = BatchRules::new(&configured("message.timestamp.type", "LogAppendTime"), NOW_MS);
    let accepted = intake.accept(kafka_batch(&[("a", 5), ("b", u64::from(u32::MAX))])).unwrap();
    assert_eq!(records::max_timestamp_ms(&accepted.batch), NOW_MS.cast_signed());
    assert_eq!(intake.append_time_ms, Some(NOW_MS.cast_signed()));
}

#[test]
fn only_the_first_block_of_a_response_exceeds_its_limits() {
    let blocks = || (0..10).map(|number| part(number * 5, 5, 100));
    let mut plan = FetchPlan::new(450);
    assert_eq!(plan.add(blocks(), 3..50, 10), Allotment::Parts(0..1));
    assert_eq!(plan.add(blocks(), 0..50, 10), Allotment::Nothing);
    assert_eq!((plan.add(blocks(), 0..50, 250), plan.is_full), (Allotment::Parts(1..3), false));
    assert_eq!(
        (plan.add(blocks(), 0..50, 1_000), plan.is_full, plan.bytes),
        (Allotment::Parts(3..4), true, 400)
    );
    assert_eq!(FetchPlan::new(0).add(blocks(), 0..50, 0), Allotment::Parts(0..1));
}

#[test]
fn a_partition_with_more_than_its_limit_counts_with_that_limit() {
    let blocks = |count: u64| (0..count).map(|number| part(number * 5, 5, 100));
    let mut plan = FetchPlan::new(10_000);
    assert_eq!(plan.add(blocks(3), 0..15, 250), Allotment::Parts(0..2));
    assert!(plan.reaches(250) && !plan.reaches(251));
    plan.clear();
    assert_eq!(plan.add(blocks(2), 0..10, 250), Allotment::Parts(0..2));
    assert!(plan.reaches(200) && !plan.reaches(201));
}

#[test]
fn a_full_response_looks_for_no_more_blocks() {
    let mut plan = FetchPlan::new(50);
    assert_eq!(plan.add([part(0, 1, 100)].into_iter(), 0..1, 1_000), Allotment::Parts(0..1));
    let unread = std::iter::from_fn(|| -> Option<Part> { panic!("a block was looked for") });
    assert_eq!(plan.add(unread, 0..1, 1_000), Allotment::Nothing);
}

#[test]
fn a_hole_is_covered_only_where_no_block_follows() {
    let mut plan = FetchPlan::new(1_000);
    assert_eq!(plan.add([part(20, 1, 100)].into_iter(), 3..30, 1_000), Allotment::Parts(0..1));
    assert_eq!(plan.add(std::iter::empty(), 21..30, 1_000), Allotment::Hole(21..30));
    assert_eq!(plan.add(std::iter::empty(), 30..30, 1_000), Allotment::Nothing);
}

#[test]
fn native_blocks_share_a_batch_up_to_the_next_stored_one() {
    let (mut out, settings) = (BytesMut::new(), Settings::default());
    let mut writer = RecordWriter::new(&mut out, 1 << 20, true);
    assert!(writer.push(&slice(0, 3, 1), &native_batch(3), &settings));
    assert!(writer.push(&slice(7, 1, 0), &native_batch(1), &settings));
    assert!(writer.push(&slice(8, 2, 0), &kafka_batch(&[("a", 1), ("b", 2)]), &settings));
    assert!(writer.push(&slice(12, 1, 0), &native_batch(1), &settings));
    writer.finish();
    assert_eq!(offsets_in(&out), [vec![1, 2, 7], vec![8, 9], vec![12]]);
}

#[tokio::test]
async fn large_batches_are_spliced_in_order_and_within_the_limit() {
    let (large, small) = (kafka_batch(&[("a", 1); 30]), kafka_batch(&[("a", 1); 2]));
    let native = Bytes::from(native_batch(3));
    for (may_splice, spliced_count) in [(false, 0), (true, 2)] {
        let (mut out, settings) = (BytesMut::new(), Settings::default());
        let mut writer = RecordWriter::new(&mut out, 3 * large.len(), true);
        writer.may_splice = may_splice;
        for (first, count, block) in [(0, 3, &native), (3, 30, &large), (33, 30, &large), (63, 2, &small)] {
            assert!(writer.splice(&slice(first, count, 0), block.clone(), &settings));
        }
        assert!(!writer.splice(&slice(65, 30, 0), large.clone(), &settings));
        assert_eq!(
            (writer.record_count, writer.bytes() - writer.copied_bytes()),
            (65, spliced_count * large.len())
        );
        let batches = writer.into_batches(&Compressor::new(), 1).await;
        let counts: Vec<_> = batches.unpatched().flat_map(offsets_in).map(|offsets| offsets.len()).collect();
        assert_eq!(counts, [3, 30, 30, 2]);
        assert_eq!(
            batches.unpatched().filter(|bytes| bytes.as_ptr() == large.as_ptr()).count(),
            spliced_count
        );
    }
}

#[test]
fn a_native_block_is_cut_at_the_limit_and_the_first_record_always_fits() {
    let written = |bytes_max, is_first| {
        let mut out = BytesMut::new();
        let mut writer = RecordWriter::new(&mut out, bytes_max, is_first);
        assert!(!writer.push(&slice(0, 50, 0), &native_batch(50), &Settings::default()));
        writer.finish();
        (offsets_in(&out).concat().len(), out.len())
    };
    assert_eq!((written(1, true).0, written(1, false).0), (1, 0));
    let (count, bytes) = written(1_000, false);
    assert!(count > 5 && bytes <= 1_000, "{count} records in {bytes} bytes");
}

#[test]
fn a_search_finds_the_first_or_the_greatest_retained_record() {
    let stored = kafka_batch(&[("a", 900), ("b", 100), ("c", 400), ("d", 250), ("e", 400)]);
    for block in [records::to_messages(&stored).unwrap(), stored] {
        let find = |from, least_ms, goal| {
            let hit = find_in(&slice(10, 5, from), &Default::default(), &block, least_ms, goal).unwrap();
            hit.map(|hit| (hit.offset, hit.timestamp_ms))
        };
        assert_eq!(find(10, 150, SearchMode::First), Some((10, 900)));
        assert_eq!(find(11, 150, SearchMode::First), Some((12, 400)));
        assert_eq!(find(11, 0, SearchMode::Greatest), Some((12, 400)));
        assert_eq!(find(11, 401, SearchMode::First), None);
    }
}

#[test]
fn an_epoch_is_checked_only_if_the_client_knows_one() {
    let placement = Placement { shard: ShardId::new(1), epoch_base: 100 };
    let checks = [-1, 104, 105, 106].map(|epoch| check_epoch(placement, epoch, 5).err());
    assert_eq!(
        checks,
        [None, Some(PartitionError::FencedEpoch(placement)), None, Some(PartitionError::UnknownEpoch)]
    );
}

#[test]
fn a_full_response_is_shared_by_lag_and_starves_no_partition() {
    let shares = |lags: &[u64]| fair_shares(900, lags).collect::<Vec<_>>();
    assert_eq!(shares(&[50, 50, 50]), [300; 3]);
    assert_eq!(shares(&[98, 1, 1, 0]), [882, 300, 300, 300]);
    let count = |bytes_max| until_bytes((0..5).map(|first| part(first, 1, 100)), bytes_max).count();
    assert_eq!([0, 199, 200].map(count), [1, 1, 2]);
}

#[test]
fn a_batch_gets_the_compression_of_its_topic() {
    use records::Compression::{Gzip, Lz4, None, Snappy};
    let stored = |codec, batch: &Bytes| {
        let settings = Settings {
            kafka_config: [("compression.type".to_owned(), String::from(codec))].into(),
            ..Settings::default()
        };
        records::check(BatchRules::new(&settings, NOW_MS).accept(batch.clone()).unwrap().batch).unwrap()
    };
    let plain = kafka_batch(&[("key", NOW_MS); 20]);
    let lz4 = stored("lz4", &plain).batch;
    for (codec, expected) in [("producer", Lz4), ("uncompressed", None), ("snappy", Snappy), ("zstd", Gzip)] {
        let checked = stored(codec, &lz4);
        assert_eq!(checked.compression, expected);
        assert_eq!(stored("uncompressed", &checked.batch).batch, plain);
    }
}
