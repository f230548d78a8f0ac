//! Logs with many segments: what a start reads of them, and how many stay open.

use std::ops::ControlFlow;

use super::{
    super::{index::summary, segment::OPEN_FILES_MAX},
    *,
};

/// Two entries fill a segment.
const PAYLOAD_BYTES: usize = 18_000;
const ENTRIES: u64 = 2 * summary::EVERY_SEGMENTS as u64 + 10;

fn fill(log: &Log) {
    for index in 0..ENTRIES {
        let parts = Parts::whole(entry(index, 1, 10).payload);
        log.keep(B, &[RetainedEntry { index, term: 1, parts }], Box::new(drop));
        append(log, A, vec![entry(index, 1, PAYLOAD_BYTES)]);
    }
}

#[test]
fn a_start_finds_the_same_log_with_a_summary_and_with_a_torn_or_foreign_one() {
    let (disk, other, path) = (FaultyDisk::new(1), FaultyDisk::new(2), dir().join(summary::FILE_NAME));
    let log = open(&disk);
    fill(&log);
    // All of this changes segments that the summary covers.
    log.purge(A, id(1, 20));
    log.truncate_after(A, Some(100));
    append(&log, A, entries(101..104, 2, PAYLOAD_BYTES));
    retire_segments(&log);
    let view = |log: Log| {
        (format!("{:?}", log.survey()), read_all(&log, A).unwrap(), log.read_kept(B, 50, 0).unwrap())
    };
    let expected = view(log);
    assert!(view(open(&disk)) == expected);
    let mut torn = disk.contents(&path);
    torn[100] ^= 1;
    fill(&open(&other));
    for summary in [torn, other.contents(&path)] {
        disk.overwrite(&path, summary);
        assert!(view(open(&disk)) == expected);
    }
    assert!(!disk.names().contains(&path));
}

#[test]
fn a_start_reads_no_old_segment_but_misses_a_lost_one_and_scrubbing_finds_their_damage() {
    let disk = FaultyDisk::new(1);
    fill(&open(&disk));
    (1..=summary::EVERY_SEGMENTS as u64).for_each(|number| disk.overwrite(&segment(number), Vec::new()));
    let log = open(&disk);
    assert_eq!(log.read(A, 0..1, 0).unwrap_err().damaged_index(), Some(0));
    let damaged = log.verify(log.segment_ids()[0], &mut |_| ControlFlow::Continue(())).unwrap();
    assert!(damaged.contains(&DamagedRecord { shard: A, index: 0 }));

    let disk = FaultyDisk::new(1);
    fill(&open(&disk));
    disk.remove(&segment(7)).unwrap();
    assert!(matches!(
        try_open(&disk),
        Err(OpenError::Damaged { damage: Damage::MissingSegment { number: 7 }, .. })
    ));
}

#[cfg(target_os = "linux")]
#[test]
#[allow(clippy::disallowed_methods, reason = "only the system knows which files are open")]
fn few_segments_are_open() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(Arc::new(RealDisk), dir.path(), small(), |_| {}).unwrap();
    fill(&log);
    assert_eq!(read_all(&log, A).unwrap().len() as u64, ENTRIES);
    let open = std::fs::read_dir("/proc/self/fd").unwrap().flatten().flat_map(|file| file.path().read_link());
    let count = open.filter(|path| path.starts_with(dir.path())).count();
    assert!((OPEN_FILES_MAX..OPEN_FILES_MAX + 8).contains(&count), "{count} files are open");
}
