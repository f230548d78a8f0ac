//! Reads of parts under the checksums of their blocks, and the zeros that follow small batches.

use super::*;
use crate::{buffers::BufferPool, log::block_checksums::table_bytes};

const SEGMENT_BYTES: u64 = 4 << 20;
const ENTRY_BYTES: usize = 100_000;
const ENTRY_COUNT: u64 = 50;

fn open_large(disk: &FaultyDisk) -> Log {
    Log::open(Arc::new(disk.clone()), &dir(), LogOptions { segment_bytes: SEGMENT_BYTES, ..small() }, drop)
        .unwrap()
}

/// Returns a log with a sealed segment and an active one.
fn filled(disk: &FaultyDisk) -> Log {
    let log = open_large(disk);
    for index in 0..ENTRY_COUNT {
        append(&log, A, vec![entry(index, 1, ENTRY_BYTES)]);
        append(&log, B, vec![entry(index, 2, 700)]);
    }
    assert_eq!(log.stats().segment_count, 2);
    log
}

fn expected(Part { index, position, length }: Part, term: u64) -> Option<Bytes> {
    Some(entry(index, term, (position + length) as usize).payload.slice(position as usize..))
}

/// Changes a byte of an entry's payload on disk.
fn damage(disk: &FaultyDisk, log: &Log, index: u64, position: usize) {
    let number = log.shared.lock().index.shard(A).unwrap().span(index).unwrap().segment;
    let found = log.shared.with_positions(number, |_, positions| positions.shards[&A].entries.get(index));
    let at = found.unwrap().flatten().unwrap().start() + format::RECORD_HEADER_BYTES + position;
    let mut bytes = disk.contents(&segment(number.get()));
    bytes[at] ^= 1;
    disk.overwrite(&segment(number.get()), bytes);
}

#[test]
fn parts_are_the_same_with_and_without_the_checksums_of_their_blocks() {
    let disk = FaultyDisk::new(1);
    let spans = [(0, 1), (1, 4_096), (10, 20), (9_000, 16_000), (60_000, 5), (70_000, 30_000)];
    let parts: Vec<_> = (0..ENTRY_COUNT)
        .flat_map(|index| spans.map(|(position, length)| Part { index, position, length }))
        .collect();
    let all: Vec<_> = parts.iter().map(|part| expected(*part, 1)).collect();
    assert!(filled(&disk).read_parts(A, &parts) == all);
    // Those of the active segment are forgotten.
    assert!(open_large(&disk).read_parts(A, &parts) == all);

    let mut bytes = disk.contents(&segment(1));
    let table_end = bytes.len() - BLOCK_BYTES;
    let table = &mut bytes[table_end - table_bytes(SEGMENT_BYTES)..table_end];
    assert!(table.iter().any(|byte| *byte != 0));
    table.fill(0);
    disk.overwrite(&segment(1), bytes);
    let log = open_large(&disk);
    assert!(log.read_parts(A, &parts) == all);
    let missing =
        [Part { index: 3, position: 99_999, length: 2 }, Part { index: 99, position: 0, length: 1 }];
    assert_eq!(log.read_parts(A, &missing), [None, None]);
}

#[test]
fn only_the_blocks_of_a_part_are_read_and_damage_in_them_is_noticed() {
    let disk = FaultyDisk::new(1);
    let check = |log: &Log, index| {
        let [intact, damaged] = [100, 50_000].map(|position| Part { index, position, length: 16_000 });
        assert!(log.read_parts(A, &[intact, damaged]) == [expected(intact, 1), None], "entry {index}");
        assert!(matches!(log.read_part(A, intact), Err(ReadError::Damaged { .. })));
    };
    let log = filled(&disk);
    for index in [5, ENTRY_COUNT - 2] {
        damage(&disk, &log, index, 65_999);
        check(&log, index);
    }
    drop(log);
    check(&open_large(&disk), 5);
}

#[tokio::test]
async fn reads_reuse_their_buffers_and_still_notice_damage() {
    let (disk, pool) = (FaultyDisk::new(1), BufferPool::new(1 << 20));
    let log = filled(&disk);
    pool.keep_alive();
    damage(&disk, &log, 30, 5_000);
    for index in 0..ENTRY_COUNT - 1 {
        // Five blocks, wherever it begins.
        let part = Part { index, position: 100, length: 16_385 };
        let read = log.read_parts_into(&pool, A, &[part]).remove(0).map(|read| read.bytes);
        assert!(read == expected(part, 1).filter(|_| index != 30), "entry {index}");
    }
    assert_eq!(pool.allocation_count(), 1);
}

#[test]
fn an_entry_that_is_being_replaced_is_not_read_from_disk() {
    let disk = FaultyDisk::new(1);
    let log = filled(&disk);
    let writing = disk.slow_down(0);
    log.truncate_after(A, Some(45));
    writing.wait();
    log.append(A, vec![entry(46, 2, ENTRY_BYTES)], Box::new(drop));
    let parts = [45, 46].map(|index| Part { index, position: 10, length: 10 });
    let read = log.read_parts(A, &parts);
    writing.wait();
    assert_eq!(read, [expected(parts[0], 1), expected(parts[1], 2)]);
}

#[test]
fn zeros_follow_a_small_batch_and_spare_what_was_written_before_a_restart() {
    let disk = FaultyDisk::new(1);
    drop(open_large(&disk));
    let mut bytes = disk.contents(&segment(1));
    bytes[2 * BLOCK_BYTES..].fill(1);
    disk.overwrite(&segment(1), bytes);
    for index in 0..2 {
        append(&open_large(&disk), A, vec![entry(index, 1, 100)]);
    }
    let bytes = disk.contents(&segment(1));
    assert_eq!((bytes[10 * BLOCK_BYTES], bytes[1 << 20]), (0, 1));
    assert_eq!(read_all(&open_large(&disk), A).unwrap(), entries(0..2, 1, 100));
}

#[test]
fn a_snapshots_entry_takes_precedence_before_the_purge_is_written() {
    let log = open_large(&FaultyDisk::new(1));
    append(&log, A, entries(0..3, 1, 20_000));
    let (done, kept) = callback();
    log.keep(
        A,
        &[RetainedEntry { index: 1, term: 2, parts: Parts::whole(entry(1, 2, 20_000).payload) }],
        done,
    );
    kept.recv().unwrap().unwrap();
    let parts = [0, 1].map(|index| Part { index, position: 10, length: 10 });
    assert_eq!(log.read_parts(A, &parts), [expected(parts[0], 1), expected(parts[1], 2)]);
    assert_eq!(log.read_kept(A, 0, usize::MAX).unwrap().len(), 1);
}
