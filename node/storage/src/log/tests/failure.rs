//! Tests that a failed write or fsync stops the log for good, and is reported once, and that a slow one stops nothing.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use skein_node_env::disk::faulty::Fault;

use super::*;

fn check(direct_io: bool, later: u64, fault: Fault, operation: Operation) {
    let disk = FaultyDisk::new(later);
    let failures = Arc::new(AtomicUsize::new(0));
    let counted = failures.clone();
    let options = LogOptions { direct_io, ..small() };
    let log = Log::open(Arc::new(disk.clone()), &dir(), options, move |_| {
        counted.fetch_add(1, Ordering::SeqCst);
    });
    let log = log.unwrap();
    append(&log, A, entries(1..3, 1, 100));
    wait_until_prepared(&disk, 2);
    disk.inject(later, fault);

    let (sender, results) = channel();
    for index in 3..8 {
        let sender = sender.clone();
        let done = Box::new(move |result: Result<(), LogFailure>| sender.send(result).unwrap());
        log.append(A, entries(index..index + 1, 1, 100), done);
    }
    drop(sender);
    let results: Vec<_> = results.iter().collect();
    assert_eq!(results.len(), 5);
    let failed = results.iter().skip_while(|result| result.is_ok()).collect::<Vec<_>>();
    assert!(!failed.is_empty());
    for result in failed {
        let failure = result.as_ref().unwrap_err();
        assert_eq!((failure.operation, &failure.path), (operation, &segment(1)));
    }
    let (done, result) = callback();
    log.save_vote(A, Bytes::from_static(b"vote"), done);
    result.recv().unwrap().unwrap_err();
    log.save_committed(A, Bytes::from_static(b"committed"));
    log.purge(A, id(1, 2));
    log.truncate_after(A, None);
    assert_eq!(log.read(A, 1..3, usize::MAX).unwrap(), entries(1..3, 1, 100), "reads go on");
    drop(log);
    assert_eq!(failures.load(Ordering::SeqCst), 1);
    assert_eq!(disk.writes_after_failure(), 0, "nothing is written after a failure");

    disk.restart();
    let recovered = read_all(&open(&disk), A).unwrap();
    let confirmed = 2 + results.iter().filter(|result| result.is_ok()).count();
    assert!((confirmed..=7).contains(&recovered.len()));
    assert_eq!(recovered, entries(1..recovered.len() as u64 + 1, 1, 100));
}

/// Waits until a segment is prepared. That happens on a separate thread, whose changes would otherwise count for an
/// injected fault. The last of these changes makes the file's name durable.
fn wait_until_prepared(disk: &FaultyDisk, number: u64) {
    while !disk.is_name_durable(&segment(number)) {
        std::thread::yield_now();
    }
}

#[test]
fn a_failed_write_stops_the_log() {
    check(true, 0, Fault::Io, Operation::Write);
    check(false, 0, Fault::Io, Operation::Write);
    check(true, 0, Fault::NoSpace, Operation::Write);
    check(true, 0, Fault::PowerLoss, Operation::Write);
}

#[test]
fn a_failed_sync_stops_the_log() {
    check(false, 1, Fault::Io, Operation::Sync);
    check(false, 1, Fault::PowerLoss, Operation::Sync);
}

/// A quiet log may not need another segment for days.
#[test]
fn a_failure_in_the_directory_stops_the_log_at_once() {
    // The retirement takes two writes; then the file is renamed, and the directory fsynced.
    for later in [2, 3] {
        let disk = FaultyDisk::new(later);
        let (sender, failures) = channel();
        let options = LogOptions { direct_io: true, ..small() };
        let log =
            Log::open(Arc::new(disk.clone()), &dir(), options, move |failure| drop(sender.send(failure)));
        let log = log.unwrap();
        let mut last = 0;
        while log.stats().segment_count < 2 {
            last += 1;
            append(&log, A, vec![entry(last, 1, 5000)]);
        }
        log.purge(A, id(1, last));
        flush(&log);
        wait_until_prepared(&disk, 3);
        disk.inject(later, Fault::Io);
        log.retire(&[log.survey()[0].id]).unwrap();
        let failure = failures.recv_timeout(Duration::from_secs(30)).unwrap();
        assert_eq!((failure.operation, failure.path), (Operation::Retire, segment(1)));
        let (done, result) = callback();
        log.append(A, vec![entry(last + 1, 1, 100)], done);
        result.recv().unwrap().unwrap_err();
    }
}

/// Appends until that fails or there are five segments. Returns the failure, if any, and the log.
fn fill(disk: &FaultyDisk, refused_count: u64) -> (Option<LogFailure>, Log) {
    let log = open(disk);
    wait_until_prepared(disk, 2);
    disk.refuse_creations(refused_count);
    for index in 1.. {
        let (done, result) = callback();
        log.append(A, vec![entry(index, 1, 5000)], done);
        if let Err(failure) = result.recv().unwrap() {
            return (Some(failure), log);
        }
        if log.stats().segment_count == 5 {
            break;
        }
    }
    (None, log)
}

#[test]
fn a_disk_that_was_full_for_a_while_stops_nothing() {
    let disk = FaultyDisk::new(0);
    let (failure, log) = fill(&disk, 1);
    assert_eq!(failure, None);
    drop(log);
    assert!(read_all(&open(&disk), A).unwrap().len() > 20);
}

#[test]
fn a_disk_that_stays_full_stops_the_log_when_it_needs_a_segment() {
    let disk = FaultyDisk::new(0);
    let (failure, log) = fill(&disk, 2);
    let failure = failure.unwrap();
    assert_eq!((failure.operation, failure.path), (Operation::Prepare, segment(3)));
    assert_eq!(log.stats().segment_count, 2);
    let confirmed = log.stats().live_entry_count - 1;
    drop(log);
    disk.restart();
    assert_eq!(read_all(&open(&disk), A).unwrap(), entries(1..confirmed + 1, 1, 5000));
}

/// Opens a log that fsyncs after each write.
fn open_with_syncs(disk: &FaultyDisk) -> Log {
    let options = LogOptions { direct_io: false, ..small() };
    let log = Log::open(Arc::new(disk.clone()), &dir(), options, |_| {}).unwrap();
    wait_until_prepared(disk, 2);
    log
}

#[test]
fn while_a_sync_is_slow_entries_are_accepted_and_none_is_confirmed() {
    let disk = FaultyDisk::new(0);
    let log = open_with_syncs(&disk);
    let (sender, confirmed) = channel();
    let append = |shard, index| {
        let sender = sender.clone();
        let done =
            Box::new(move |result: Result<(), LogFailure>| sender.send((shard, index, result)).unwrap());
        log.append(shard, entries(index..index + 1, 1, 100), done);
    };
    // The write comes before the fsync.
    let slow = disk.slow_down(1);
    append(A, 1);
    slow.wait();
    for index in 1..10 {
        append(B, index);
        append(A, index + 1);
    }
    assert_eq!(log.read(B, 1..10, usize::MAX).unwrap(), entries(1..10, 1, 100), "they can be read at once");
    assert!(confirmed.try_recv().is_err());
    slow.wait();
    assert_eq!(confirmed.recv().unwrap(), (A, 1, Ok(())));
    for index in 1..10 {
        assert_eq!(confirmed.recv().unwrap(), (B, index, Ok(())));
        assert_eq!(confirmed.recv().unwrap(), (A, index + 1, Ok(())));
    }
}

/// Candidates give up soon, and the disk may have much to write.
#[test]
fn a_vote_waits_for_its_own_shard_only() {
    let disk = FaultyDisk::new(1);
    let log = open_with_syncs(&disk);
    let (sender, confirmed) = channel();
    let done = |what: &'static str| {
        let sender = sender.clone();
        Box::new(move |result: Result<(), LogFailure>| sender.send((what, result)).unwrap())
    };
    let slow = disk.slow_down(1);
    log.append(B, entries(1..2, 1, 100), done("first"));
    slow.wait();
    log.append(B, entries(2..3, 1, 100), done("other"));
    log.append(A, entries(1..2, 1, 100), done("own"));
    log.append(B, entries(3..4, 1, 100), done("another"));
    log.save_vote(A, Bytes::from_static(b"vote"), done("vote"));
    log.save_vote(ShardId::new(3), Bytes::from_static(b"vote"), done("vote alone"));
    slow.wait();
    for what in ["first", "vote alone", "other", "own", "vote", "another"] {
        assert_eq!(confirmed.recv().unwrap(), (what, Ok(())));
    }
    drop(log);
    let log = open(&disk);
    assert_eq!(log.shard_state(A).vote, Some(Bytes::from_static(b"vote")));
    assert_eq!(read_all(&log, A).unwrap(), entries(1..2, 1, 100));
}
