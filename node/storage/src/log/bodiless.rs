//! Adds segments to a closed log that have their headers and indexes, and holes in place of their entries, so that a
//! benchmark can have a larger log than its disk.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "only a benchmark runs this, on sparse files"
)]

use std::{fs::File, os::unix::fs::FileExt as _, path::Path, sync::Arc};

use bytes::Bytes;
use skein_node_env::disk::RealDisk;
use skein_proto::ids::ShardId;

use super::{
    Entry, EntryId,
    files::SegmentFiles,
    format::{BATCH_HEADER_BYTES, BLOCK_BYTES, Record, SegmentHeader, encode_batch, pad_to_block},
    index::summary,
    index_block::encode_sealing_batch,
    recovery::{RecoveredLog, recover},
    segment::{IndexLocation, Slot},
};
use crate::checkpoint::Checkpoints;

/// Room for the metadata at each end of a segment.
const MARGIN_BYTES: u64 = 128 << 10;

/// Appends and purges `count` entries for each of these shards. Returns the entries that they follow.
pub fn extend(dir: &Path, shards: &[ShardId], count: u64, entry_bytes: usize) -> Vec<EntryId> {
    let mut files = SegmentFiles::to_read(Arc::new(RealDisk), dir);
    let mut log = recover(&mut files).unwrap().unwrap();
    let last = |shard: &ShardId| log.index.shard(*shard).unwrap().metadata().state().last.unwrap();
    let lasts: Vec<_> = shards.iter().map(last).collect();
    let (payload, segment_bytes) =
        (Bytes::from(vec![0; entry_bytes]), log.slots[&log.index.active()].segment.bytes);
    let mut offset = segment_bytes;
    for number in 1..=count {
        for (&shard, last) in shards.iter().zip(&lasts) {
            if offset + entry_bytes as u64 + MARGIN_BYTES > segment_bytes {
                roll(&files, &mut log);
                offset = MARGIN_BYTES;
            }
            let entry = Entry { index: last.index + number, term: last.term, payload: payload.clone() };
            for record in [Record::entry(shard, &entry), Record::purge(shard, entry.index, entry.term)] {
                log.index.apply(&record, u32::try_from(offset).unwrap()).unwrap();
                offset += record.encoded_bytes() as u64;
            }
        }
    }
    roll(&files, &mut log);
    lasts
}

/// Seals the active segment and starts the next one, as the writer does.
fn roll(files: &SegmentFiles, log: &mut RecoveredLog) {
    let slot = log.slots.get_mut(&log.index.active()).unwrap();
    let (batch, offset) = encode_sealing_batch(&log.index, &slot.segment, log.next_batch).unwrap();
    File::options().write(true).open(&slot.segment.path).unwrap().write_all_at(&batch, offset).unwrap();
    slot.index = IndexLocation::OnDisk { offset };
    let (log_id, number, first_batch) = (log.log_id, log.index.active().next(), log.next_batch + 1);
    let segment = Arc::new(files.segment(log_id, number, slot.segment.bytes));
    if let Some(summary) = summary::encode_if_due(log_id, first_batch, &log.index, &log.slots) {
        summary::save(files, &summary);
    }
    let records = log.index.state_records(number);
    let batch_bytes = BATCH_HEADER_BYTES + records.iter().map(Record::encoded_bytes).sum::<usize>();
    let mut out = vec![0; BLOCK_BYTES + pad_to_block(batch_bytes)];
    SegmentHeader { log_id, segment: number, first_batch, segment_bytes: segment.bytes }
        .encode(&mut out[..BLOCK_BYTES]);
    encode_batch(&mut out[BLOCK_BYTES..], segment.seed, first_batch, records.iter());
    let file = File::create(&segment.path).unwrap();
    file.set_len(segment.bytes).and_then(|()| file.write_all_at(&out, 0)).unwrap();
    log.next_batch = first_batch + 1;
    log.index.begin_segment(number);
    log.slots.insert(number, Slot { segment, index: IndexLocation::Active });
}

/// Opens a node's checkpoints in a program that lacks the hooks for sled, without making copies.
pub fn open_checkpoints(dir: &Path) -> Checkpoints {
    Checkpoints::open_on(Arc::new(Checkpoints::config().path(dir).open().unwrap()), dir).unwrap()
}
