//! Tests which entries and records a receiver is spared, and the limits of a long transfer.

use skein_node_core::broker::{Catalog, Command, Settings};
use skein_node_env::clock::Clock;
use skein_node_storage::log::{Entry, EntryId};
use skein_proto::{
    features::FeatureLevel,
    ids::{QueueId, ShardId},
};

use super::*;
use crate::{
    codec::{self, EntryHead, ProposedCommand},
    snapshot::{SnapshotProgress, Throttle},
    state::replica::Machine,
    testing::{payloads, snapshot_without_entries},
    wire::AppendRequest,
};

fn set_level(groups: &RaftGroups, level: FeatureLevel) {
    groups.catalog().replica().replace(Machine::Catalog(Catalog::held_at(level)), None);
}

/// Makes a group apply the entries of a [`snapshot`] up to its batch, entry 2. Entry 3 stays uncommitted.
async fn follow(group: &RaftGroup) {
    let [open, batch] = payloads().try_into().unwrap();
    let payloads = [bytes::Bytes::new(), open.clone(), batch, open];
    let request = AppendRequest {
        shard: SHARD,
        vote: seeds::vote(),
        previous: None,
        leader_commit: Some(EntryId { term: 1, index: 2 }),
        entries: (0..).zip(payloads).map(|(index, payload)| Entry { index, term: 1, payload }).collect(),
    };
    group.handle_append_one(request).await.unwrap();
    group.replica().wait_applied(2).await;
}

#[tokio::test]
async fn only_an_intact_replica_at_level_nine_keeps_its_entries() {
    let node = IsolatedNode::start(None).await;
    follow(node.group()).await;
    let receiver = &node.group().receiver;
    let start = |may_have_lost_write| receiver.resume.begin(may_have_lost_write).staged_index;
    set_level(&node.groups, FeatureLevel::TRANSACTIONS);
    assert_eq!(start(false), 0);
    receiver.resume.advance(&[], 1).await.unwrap();
    assert_eq!(node.log.staging(SHARD), Staging::default());
    set_level(&node.groups, FeatureLevel::INCREMENTAL_SNAPSHOTS);
    assert_eq!([start(false), start(true), start(false)], [2, 0, 2]);
    receiver.store.repairs.report(SHARD, 2);
    assert_eq!(start(false), 0);
    receiver.store.repairs.settle((SHARD, 2), None);
    assert_eq!(start(false), 2);
    receiver.resume.advance(&[], 5).await.unwrap();
    receiver.discard().await.unwrap();
    assert_eq!(start(false), 0, "what was staged continued the discarded state");
}

#[tokio::test]
async fn the_resume_point_goes_before_the_staged_entries_may() {
    let node = IsolatedNode::start(None).await;
    set_level(&node.groups, FeatureLevel::INCREMENTAL_SNAPSHOTS);
    send(node.group(), snapshot()[..2].to_vec()).await.unwrap_err();
    let hold_off = || (node.group().receiver.hold_off(1).is_some(), node.log.staging(SHARD).staged_index);
    assert_eq!(hold_off(), (false, 2));
    node.time.set(RESUME_WITHIN);
    assert_eq!(hold_off(), (true, 0));
}

#[test]
fn whichever_call_to_the_disk_fails_the_base_stays_and_uncommitted_entries_go() {
    let mut purged_at_start = 0;
    for later in 0.. {
        let (disk, store) = (FaultyDisk::new(later), tempfile::tempdir().unwrap());
        let mut was_answered = false;
        live(&disk, store.path(), async |_, groups, group| {
            set_level(groups, FeatureLevel::INCREMENTAL_SNAPSHOTS);
            follow(group).await;
            group.checkpoint().await.unwrap();
            disk.inject(later, Fault::PowerLoss);
            was_answered = send(group, snapshot_without_entries()).await.is_ok();
        });
        let has_failed = disk.fired_count() > 0;
        restart(&disk, store.path());
        live(&disk, store.path(), async |log, groups, group| {
            if *group.replica().applied_index().current() == 2 {
                assert!(!was_answered, "call {later}");
                set_level(groups, FeatureLevel::INCREMENTAL_SNAPSHOTS);
                send(group, snapshot_without_entries()).await.unwrap();
            } else {
                purged_at_start += u32::from(!was_answered);
            }
            group.receiver.store.wait_durable().await.unwrap();
            assert_eq!(log.read_kept(SHARD, 2, usize::MAX).unwrap(), [stored()], "call {later}");
        });
        if !has_failed {
            return assert!(purged_at_start > 0);
        }
    }
}

/// Returns a node at level 9 whose state has a batch and many queues.
async fn with_queues(count: u64) -> IsolatedNode {
    let open = |id| {
        let (queue, name) = (QueueId::new(id), format!("{id:200}"));
        ProposedCommand::for_shard(&Command::OpenQueue {
            queue,
            name,
            settings: Settings::default(),
            revision: id,
        })
    };
    let (mut payloads, head) = (payloads(), EntryHead { leader_time_ms: 1, replicated_index: 0 });
    payloads.push(codec::encode_entry(head, &(2..=count).map(open).collect::<Vec<_>>()));
    let (_, records) = seeds::checkpoint(SHARD, &payloads);
    let end = SnapshotPiece::End { entry_count: 1, record_count: records.len() as u64 };
    let node = IsolatedNode::start(None).await;
    set_level(&node.groups, FeatureLevel::INCREMENTAL_SNAPSHOTS);
    send(node.group(), [&snapshot()[..2], &[SnapshotPiece::Records(records), end]].concat()).await.unwrap();
    node
}

fn sender(from: &IsolatedNode) -> SnapshotSender {
    let (throttle, catalog) = (Arc::new(Throttle::new(0, Clock::real())), from.groups.catalog().replica());
    let shared = OutgoingSnapshots::new(throttle, Arc::clone(catalog), from.disk.subscribe());
    SnapshotSender { store: from.group().receiver.store.clone(), shared }
}

#[tokio::test]
async fn unchanged_records_are_not_sent() {
    let from = with_queues(3_000).await;
    let mut sent = Vec::new();
    for to in [with_queues(2).await, with_queues(2_999).await] {
        let sender = sender(&from);
        let (shared, peers) =
            (Arc::clone(&sender.shared), passing_on(to.group(), sender.store.checkpoint.clone()));
        sender.send(&peers, NodeId::new(2), seeds::vote(), Duration::MAX).await.unwrap();
        sent.push(shared.throttle.passed_bytes());
    }
    assert!(sent[0] > 600_000 && sent[1] < sent[0] / 30, "{sent:?}");
}

#[tokio::test]
async fn installing_may_take_any_time_but_pins_a_limited_part_of_the_senders_log() {
    let (from, to) = (with_queues(2).await, IsolatedNode::start(None).await);
    let (sender, node) = (sender(&from), NodeId::new(2));
    let (shared, pinned) = (Arc::clone(&sender.shared), sender.store.checkpoint.clone());
    let (peers, own) = (passing_on(to.group(), pinned.clone()), &to.group().receiver.store.checkpoint);
    let blocks_installing = own.hold().await;
    let sent = tasks::spawn(async move { sender.send(&peers, node, seeds::vote(), Duration::MAX).await });
    // Readers queue behind the receiver once it waits to install.
    while futures::poll!(pin!(tokio::task::unconstrained(own.hold()))).is_ready() {
        tokio::task::yield_now().await;
    }
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(300)).await;
    tokio::time::resume();
    let bytes = BATCH_BYTES as u64;
    assert_eq!(shared.progress(node), Some(SnapshotProgress { done_bytes: bytes, total_bytes: bytes }));
    assert!(pinned.try_change().is_none());
    from.log.keep(ShardId::new(99), &vec![stored(); 6], Box::new(drop));
    drop(pinned.change().await);
    drop(blocks_installing);
    sent.await.unwrap().unwrap();
    assert_eq!(shared.progress(node), None);
}

#[tokio::test]
async fn a_sender_whose_disk_is_full_still_sends() {
    let (from, to) = (with_queues(2).await, IsolatedNode::start(None).await);
    from.disk.send_replace(DiskState { free_bytes: 0, mark_bytes: 1 << 30, is_low: true });
    let peers = passing_on(to.group(), sender(&from).store.checkpoint);
    let attempt = |pin_max| sender(&from).send(&peers, NodeId::new(2), seeds::vote(), pin_max);
    assert!(attempt(Duration::ZERO).await.unwrap_err().is_outdated(), "so the next one has longer");
    attempt(Duration::MAX).await.unwrap();
    assert_eq!(to.log.read_kept(SHARD, 2, 0).unwrap()[0].parts.bytes(), BATCH_BYTES);
}
