//! Fuzzes the decoding of batches: reads made-up bytes as records, and encodes again what was decoded.

mod directory;
pub mod seeds;

use std::{path::Path, sync::Arc};

use bytes::Bytes;
pub use directory::directory;
use skein_node_env::disk::faulty::FaultyDisk;
use skein_proto::ids::ShardId;

use super::{
    Log, LogOptions, Parts, RetainedEntry, SEGMENT_BYTES_MIN,
    format::{
        BATCH_HEADER_BYTES, BatchHeader, Kind, Record, Seed, SegmentNumber, decode_batch, encode_batch,
        pad_to_block, testing::reseal_batch,
    },
    index::Index,
    index_block::{self, decode_metadata, encode_metadata},
    recovery::read_record,
};

/// The id of the log that made-up segments belong to.
const LOG_ID: u64 = 7;

/// Decodes a batch, as it is and with corrected checksums. Returns whether the corrected one was valid.
pub fn record(bytes: &[u8]) -> bool {
    let seed = Seed::new(LOG_ID, SegmentNumber::FIRST);
    batch(bytes, seed);
    batch(&reseal_batch(bytes, seed), seed)
}

fn batch(bytes: &[u8], seed: Seed) -> bool {
    let Some(header) = BatchHeader::decode(bytes, seed) else { return false };
    let Ok((placed, damaged)) = decode_batch(bytes, &header, seed) else { return false };
    let whole = Bytes::copy_from_slice(bytes);
    let records: Vec<_> = placed.iter().map(|(at, header)| read_record(header, &whole, *at)).collect();
    if damaged.is_empty() {
        let used = BATCH_HEADER_BYTES + records.iter().map(Record::encoded_bytes).sum::<usize>();
        let mut again = vec![0; pad_to_block(used)];
        encode_batch(&mut again, seed, header.number, records.iter());
        assert_eq!(BatchHeader::decode(&again, seed), Some(header));
        assert_eq!(decode_batch(&again, &header, seed), Ok((placed, damaged)));
    }
    records.iter().for_each(payload);
    index(&records);
    true
}

/// Checks that a decoded payload is the same after it was encoded and decoded again.
fn payload(record: &Record) {
    match record.kind {
        Kind::Kept => {
            if let Some(parts) = Parts::decode(&record.payload) {
                assert_eq!(parts.encode(), record.payload);
                assert!(parts.iter().all(|(at, bytes)| parts.get(at, bytes.len() as u32).is_some()));
            }
        }
        Kind::State => {
            if let Some(metadata) = decode_metadata(&record.payload) {
                assert_eq!(decode_metadata(&encode_metadata(&metadata)), Some(metadata));
            }
        }
        Kind::Index => {
            if let Some(block) = index_block::decode(&record.payload) {
                let mut index = Index::new(SegmentNumber::new(0));
                index.begin_segment(SegmentNumber::FIRST);
                if index.apply_sealed(&block).is_ok() {
                    check_next_segment(index);
                }
                drop(block.into_positions());
            }
        }
        Kind::Entry | Kind::Vote | Kind::Committed | Kind::Truncate | Kind::Purge => {}
        Kind::Retire | Kind::Segments | Kind::Staged | Kind::Skip => {}
    }
}

/// Applies the records to an index, as recovery does.
fn index(records: &[Record]) {
    let mut index = Index::new(SegmentNumber::new(0));
    index.begin_segment(SegmentNumber::FIRST);
    for (offset, record) in (0..).zip(records) {
        if index.apply(record, offset).is_err() {
            return;
        }
    }
    check_next_segment(index);
}

/// Starts the next segment with an accepted index, and checks that the index agrees with the records written there.
fn check_next_segment(mut index: Index) {
    if index.first_missing().is_some() {
        return;
    }
    for (shard, metadata) in index.all_metadata() {
        let (state, live) = (metadata.state(), metadata.live());
        assert_eq!(state.last.is_some(), metadata.last().is_some());
        for at in [live.start, live.end, live.start.saturating_sub(1), live.end.saturating_sub(1)] {
            assert!(!live.contains(&at) || metadata.term_at(at).is_some(), "entry {at} of {shard}");
        }
    }
    let next = index.active().next();
    let records = index.state_records(next);
    index.begin_segment(next);
    for (offset, record) in (0..).zip(&records) {
        index.apply(record, offset).expect("a segment begins with what was known");
    }
    assert_eq!(index.first_missing(), None);
}

/// Writes entries that a peer sent to a log, and reads them back.
pub fn keep(shard: ShardId, entries: &[RetainedEntry]) {
    let disk = FaultyDisk::new(0);
    // No input is larger than half a segment.
    let options = LogOptions { segment_bytes: 4 * SEGMENT_BYTES_MIN, ..options() };
    let open = || Log::open(Arc::new(disk.clone()), dir(), options, |failure| panic!("{failure}"));
    let read = |log: &Log| {
        for entry in entries {
            let found = log.read_kept(shard, entry.index, 0).expect("it was kept");
            assert_eq!(found.first(), Some(entry));
        }
    };
    let log = open().expect("the disk is sound");
    log.keep(shard, entries, Box::new(|retained| retained.expect("the disk is sound")));
    log.close();
    read(&open().expect("the log is sound"));
}

fn options() -> LogOptions {
    LogOptions {
        segment_bytes: SEGMENT_BYTES_MIN,
        cache_bytes: 8 << 10,
        spare_segments_max: 2,
        direct_io: true,
    }
}

fn dir() -> &'static Path {
    Path::new("/log")
}
