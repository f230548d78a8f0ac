//! Entries that a snapshot or a truncation has voided stay void, and those before them stay readable.

use super::*;

/// Purges past the end, as a snapshot with this base does.
fn skip(log: &Log, base_index: u64, index: u64) {
    log.stage(A, &[], Staging { base_index, staged_index: index }, Box::new(drop));
    log.purge(A, id(2, index));
    flush(log);
}

fn readable(log: &Log) -> Vec<u64> {
    (0..40).filter(|index| log.read_kept(A, *index, 0).is_ok()).collect()
}

/// Fills the active segment with purged entries of another shard, and returns it.
fn seal(log: &Log) -> SegmentId {
    let active = || log.survey().pop().unwrap().id;
    let sealed = active();
    while active() == sealed {
        let index = log.shard_state(B).live.end;
        append(log, B, vec![entry(index, 1, 9_000)]);
        log.purge(B, id(1, index));
    }
    flush(log);
    sealed
}

#[test]
fn a_gap_outlives_the_segment_that_recorded_it_until_a_snapshot_has_no_base() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk);
    append(&log, A, entries(1..6, 1, 100));
    skip(&log, 3, 10);
    let recorded_in = seal(&log);
    assert_eq!(log.retire(&[recorded_in]).unwrap(), [recorded_in]);
    append(&log, A, entries(11..14, 2, 100));
    skip(&log, 12, 20);
    drop(log);
    let log = open(&disk);
    assert_eq!(readable(&log), [1, 2, 3, 11, 12]);
    assert_eq!(log.read_kept(A, 1, usize::MAX).unwrap().len(), 3);
    skip(&log, 0, 30);
    assert_eq!(readable(&log), [0; 0]);
}

#[test]
fn gaps_are_limited_and_join_when_the_entries_between_them_are_gone() {
    let log = open(&FaultyDisk::new(1));
    for index in (1..).step_by(2).take(256) {
        assert!(log.takes_gap(A));
        append(&log, A, vec![entry(index, 2, 1)]);
        skip(&log, index, index + 1);
    }
    assert!(!log.takes_gap(A));
    retire_segments(&log);
    assert!(log.takes_gap(A));
}

#[test]
fn truncated_entries_are_not_read_after_the_segment_with_the_truncation_is_retired() {
    let disk = FaultyDisk::new(1);
    let log = open(&disk);
    append(&log, A, entries(1..5, 1, 100));
    seal(&log);
    log.truncate_after(A, Some(2));
    append(&log, A, entries(3..5, 2, 100));
    log.purge(A, id(2, 4));
    let second = seal(&log);
    let mut live = |shard, indexes: Range<u64>| {
        indexes.filter(|_| shard == A).map(|index| Part { index, position: 1, length: 99 }).collect()
    };
    log.rewrite(second, &mut live, &mut |_| std::ops::ControlFlow::Continue(())).unwrap();
    assert_eq!(log.retire(&[second]).unwrap(), [second]);
    drop(log);
    let read = open(&disk).read_kept(A, 1, usize::MAX).unwrap();
    assert_eq!(read.iter().map(|entry| (entry.index, entry.term)).collect::<Vec<_>>(), [(1, 1), (2, 1)]);

    // Nor in place of a damaged kept record.
    let log = open(&disk);
    let (mut bytes, kept) = (disk.contents(&segment(3)), entry(3, 2, 100).payload.slice(1..));
    let at = bytes.windows(kept.len()).rposition(|window| window == kept).unwrap();
    bytes[at] ^= 1;
    disk.overwrite(&segment(3), bytes);
    assert!(matches!(log.read_kept(A, 3, 0), Err(ReadError::Damaged { .. })));
    let part = log.read_part(A, Part { index: 3, position: 1, length: 99 });
    assert!(matches!(part, Err(ReadError::Damaged { .. })));
}
