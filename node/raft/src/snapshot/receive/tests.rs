//! Tests receiving snapshots: one after the other, on a disk that fills up, and on nodes that are slow.

mod incremental;

use std::path::Path;

use futures::stream;
use skein_node_env::disk::faulty::{Fault, FaultyDisk};
use skein_node_storage::{
    checkpoint::Checkpoint,
    log::{Log, LogOptions},
};
use skein_proto::ids::NodeId;

use super::*;
use crate::{
    RaftGroup, RaftGroups,
    snapshot::{OutgoingSnapshots, SnapshotSender, resume::RESUME_WITHIN, send::SendError},
    testing::{
        BATCH_BYTES, IsolatedNode, QUEUE, SHARD, fuzz::seeds, parts, peers::FakePeers, send, snapshot, stored,
    },
    transport::{SnapshotPieces, TransportError},
};

/// Returns peers that pass snapshots on to this group. When a snapshot ends early, nothing may hold the checkpoint that
/// it came from.
fn passing_on(group: &Arc<RaftGroup>, from: Checkpoint) -> FakePeers {
    let group = Arc::clone(group);
    let take_snapshot = move |mut pieces: SnapshotPieces| {
        let (group, from) = (Arc::clone(&group), from.clone());
        let answers = async move {
            let Some(SnapshotPiece::Begin(begin)) = pieces.next().await else { panic!("it has no begin") };
            group.receive_snapshot(begin, pieces.map(Ok).boxed())
        };
        let answers = stream::once(answers).flatten().map(move |answer| {
            answer.map_err(|error| {
                assert!(from.try_change().is_some(), "{error}, and the checkpoint is held");
                TransportError::Broken { node: NodeId::new(2), reason: error.to_string() }
            })
        });
        answers.boxed()
    };
    FakePeers { take_snapshot: Some(Box::new(take_snapshot)), ..FakePeers::default() }
}

#[tokio::test]
async fn entries_that_take_long_hold_no_checkpoint_and_the_state_follows() {
    let (from, to) = (IsolatedNode::start(None).await, IsolatedNode::start(None).await);
    send(from.group(), snapshot()).await.unwrap();
    let store = from.group().receiver.store.clone();
    let peers = passing_on(to.group(), store.checkpoint.clone());
    let pass_on = async |pin_max: Duration| {
        let snapshot = SnapshotSender { store: store.clone(), shared: OutgoingSnapshots::unthrottled() };
        snapshot.send(&peers, NodeId::new(2), seeds::vote(), pin_max).await
    };
    // The second time, the entries are there already. They must count all the same, or the state would never follow.
    for round in 1..3 {
        let outdated = pass_on(Duration::ZERO).await.unwrap_err();
        assert!(matches!(outdated, SendError::Outdated), "{outdated}");
        assert_eq!(to.group().receiver.resume_index(), 2);
        assert_eq!(to.group().snapshots_installed(), round - 1);
        let before = to.log.stats().bytes_written;
        pass_on(Duration::MAX).await.unwrap();
        assert!(to.log.stats().bytes_written - before < BATCH_BYTES as u64);
        assert_eq!(to.group().snapshots_installed(), round);
    }
}

#[tokio::test]
async fn a_snapshot_does_not_rewrite_the_entries_of_an_earlier_one() {
    let node = IsolatedNode::start(None).await;
    for is_first in [true, false] {
        let before = node.log.stats().bytes_written;
        send(node.group(), snapshot()).await.unwrap();
        let written = node.log.stats().bytes_written - before;
        assert_eq!(written > BATCH_BYTES as u64, is_first, "{written} bytes");
    }
}

#[tokio::test]
async fn a_snapshot_ends_where_the_disk_is_nearly_full_and_goes_on_when_there_is_room() {
    let node = IsolatedNode::start(None).await;
    let low = |free_bytes| DiskState { free_bytes, mark_bytes: 800, is_low: true };
    // The replica is a new one, which leaves a segment above the watermark.
    let floor_bytes = 800 + node.log.segment_bytes();
    node.disk.send_replace(low(floor_bytes - 1));
    let before = node.log.stats().bytes_written;
    let refused = send(node.group(), snapshot()).await.unwrap_err();
    assert!(
        matches!(refused, ReceiveError::NoRoom { free_bytes } if free_bytes == floor_bytes - 1),
        "{refused}"
    );
    assert!(node.log.stats().bytes_written - before < BATCH_BYTES as u64);
    assert!(!node.group().receiver.has_staged());
    node.disk.send_replace(low(floor_bytes));
    send(node.group(), snapshot()).await.unwrap();
    // Entries that are already here need no room.
    node.disk.send_replace(low(0));
    send(node.group(), snapshot()).await.unwrap();
}

#[test]
fn records_respect_the_disk_reserve_of_snapshots() {
    const MIB: u64 = 1 << 20;
    let disk = |free_mib: u64| DiskState { free_bytes: free_mib * MIB, mark_bytes: 200 * MIB, is_low: false };
    let new_budget = || DiskBudget { floor_bytes: 100 * MIB, ..DiskBudget::default() };
    let mut budget = new_budget();
    for _ in 0..5 {
        budget.take(5 * MIB, disk(150), 0).unwrap();
    }
    assert!(budget.take(MIB, disk(150), 0).is_err(), "100 MiB must stay free, and each byte counts twice");
    budget.take(MIB, disk(151), 0).unwrap();
    assert!(budget.take(MIB, disk(152), 51 * MIB).is_err(), "spare segments are no room for records");
    new_budget().take(MIB, disk(0), 0).unwrap();
}

#[tokio::test]
async fn what_is_being_installed_is_protected_however_long_that_takes() {
    let node = IsolatedNode::start(None).await;
    let group = Arc::clone(node.group());
    let held = group.receiver.store.checkpoint.hold().await;
    let receiver = Arc::clone(&group.receiver);
    let sent = tasks::spawn(async move { send(&group, snapshot()).await });
    while !receiver.resume.is_protected() {
        tokio::task::yield_now().await;
    }
    node.time.set(RESUME_WITHIN * 2);
    assert!(receiver.has_staged());
    drop(held);
    sent.await.unwrap().unwrap();
    assert!(!receiver.has_staged());
    assert_eq!(node.log.read_kept(SHARD, 2, 0).unwrap().len(), 1);
}

/// Runs a node on what a disk and a checkpoint store hold, until `life` is over or the log fails. Nothing of the node
/// is left then.
fn live(disk: &FaultyDisk, store: &Path, life: impl AsyncFnOnce(&Log, &RaftGroups, &RaftGroup)) {
    let (failure, mut failed) = mpsc::unbounded_channel();
    let options = LogOptions { segment_bytes: 1 << 20, direct_io: false, ..LogOptions::default() };
    let log =
        Log::open(Arc::new(disk.clone()), Path::new("log"), options, move |why| drop(failure.send(why)));
    let log = log.unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let groups = RaftGroups::open(parts(&log, FakePeers::default()), store).await.unwrap();
        tokio::select! {
            () = life(&log, &groups, groups.get(SHARD).unwrap()) => {}
            _ = failed.recv() => {}
        }
    });
    log.close();
}

#[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
fn restart(disk: &FaultyDisk, store: &Path) {
    disk.restart();
    // sled's own threads may hold the store's lock for a moment longer.
    std::fs::File::open(store.join("db")).unwrap().lock().unwrap();
}

#[test]
fn whichever_call_to_the_disk_fails_a_snapshot_is_installed_whole_or_not_at_all() {
    let has_state = |group: &RaftGroup| group.replica().with_messages(|shard| shard.queue(QUEUE).is_some());
    for fault in [Fault::PowerLoss, Fault::Io, Fault::NoSpace] {
        for later in 0.. {
            let (disk, store) = (FaultyDisk::new(later), tempfile::tempdir().unwrap());
            let mut was_installed = false;
            live(&disk, store.path(), async |_, _, group| {
                disk.inject(later, fault);
                was_installed = send(group, snapshot()).await.is_ok();
            });
            let has_failed = disk.fired_count() > 0;
            restart(&disk, store.path());
            live(&disk, store.path(), async |log, _, group| {
                if !has_state(group) {
                    assert!(!was_installed, "{fault:?} at call {later}");
                    send(group, snapshot()).await.unwrap();
                }
                assert!(has_state(group), "{fault:?} at call {later}");
                assert_eq!(log.read_kept(SHARD, 2, 0).unwrap(), [stored()], "{fault:?} at call {later}");
            });
            if !has_failed {
                assert!(later > 2, "the entries, the vote and the purge are written");
                break;
            }
        }
    }
}
