//! Tests what peers provide of damaged entries, how a node starts without them, and that lost ones are asked for again.

use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt as _;
use skein_node_core::broker::{Catalog, CatalogCommand, NodeAddresses, NodeCommand, Shard};
use skein_node_env::{clock::TimeSource, watches::ReadWatch as _};
use skein_node_storage::log::{Entry, EntryId, Part, Parts, ShardLoss};

use super::*;
use crate::{
    GroupError, OpenGroupsError, RaftGroups, RegistryDeps,
    codec::{
        self, EntryHead, ProposedCommand,
        metadata::{self, Position},
    },
    state::{damage::RepairCounts, replica::Machine},
    testing::{
        IsolatedNode,
        damaged::{DAMAGED, SHARD, entries, log, log_with_voters, whole_entry},
        fuzz::seeds,
        parts,
        peers::FakePeers,
    },
    wire::{LeaderStatus, TransferRequest, Vote, VoteRequest},
};

/// Opening groups takes milliseconds, but seconds on a busy machine.
const OPEN_WAIT_MAX: Duration = Duration::from_secs(30);

/// A clock by which a minute passes between two looks at it: no test waits for the others to agree.
#[derive(Default)]
struct FastClock(AtomicU64);

impl TimeSource for FastClock {
    fn monotonic(&self) -> Duration {
        Duration::from_secs(60 * self.0.fetch_add(1, Ordering::Relaxed))
    }

    fn wall(&self) -> Duration {
        self.monotonic()
    }
}

fn hasty() -> Clock {
    Clock::from_source(Arc::new(FastClock::default()))
}

async fn open(log: &Log, peers: FakePeers) -> Result<RaftGroups, OpenGroupsError> {
    open_with(RegistryDeps { clock: hasty(), ..parts(log, peers) }).await
}

async fn open_with(parts: RegistryDeps) -> Result<RaftGroups, OpenGroupsError> {
    let dir = tempfile::tempdir().unwrap();
    tokio::time::timeout(OPEN_WAIT_MAX, RaftGroups::open(parts, &dir.path().join("checkpoint")))
        .await
        .expect("it does not wait for ever")
}

#[tokio::test]
async fn a_start_fetches_what_it_needs_and_ends_when_nobody_has_it() {
    // With the damaged entry known to be committed, and not.
    for committed in [DAMAGED, DAMAGED - 1] {
        let lost = open(&log(committed), FakePeers::default()).await.err().expect("the entry is needed");
        let OpenGroupsError::Group(GroupError::EntryLost { shard: SHARD, index: DAMAGED, .. }) = lost else {
            panic!("{lost}")
        };
        assert!(lost.to_string().contains("skein cluster replace 1"), "{lost}");

        let log = log(committed);
        let groups = open(&log, FakePeers::with_entries(vec![whole_entry()])).await.unwrap();
        commit(&log, 1);
        let repaired = async { while !groups.repairs().wait(SHARD, DAMAGED).await {} };
        tokio::time::timeout(OPEN_WAIT_MAX, repaired).await.unwrap();
        assert_eq!(log.read(SHARD, 0..6, usize::MAX).unwrap(), entries());
        groups.shutdown().await;
    }
}

fn commit(log: &Log, term: u64) {
    log.save_committed(SHARD, metadata::encode_log_id(EntryId { term, index: DAMAGED }));
}

#[tokio::test]
async fn a_substitute_is_not_written_before_its_commit_and_never_hides_its_replacement() {
    let (repairs, log) = (Repairs::default(), log(DAMAGED - 1));
    let peers = Arc::new(FakePeers::with_entries(vec![whole_entry()]));
    let repairer = Repairer::new(repairs.clone(), log.clone(), peers, NodeId::new(1), hasty());
    repairer.add_replica(&Arc::new(Replica::new(SHARD, Machine::Messages(Shard::new()), None)));
    repairs.report(SHARD, DAMAGED);
    repairer.repair(SHARD, DAMAGED).await;
    let substitute = repairs.wait_substitute(&log, SHARD, DAMAGED).now_or_never().unwrap();
    assert_eq!(substitute, entries()[DAMAGED as usize]);
    repairer.write_if_committed(SHARD, substitute.clone()).await;
    assert!(!repairs.is_unfit(SHARD) && log.read_kept(SHARD, DAMAGED, 0).is_err());
    let given = RepairSource::new(&log, &repairs).entry(SHARD, DAMAGED, Some(1)).await;
    assert_eq!(given, Ok(Some(whole_entry())), "it may be the last copy");
    // A commit position beyond the log proves nothing about the log's entries.
    log.save_committed(SHARD, metadata::encode_log_id(EntryId { term: 2, index: 9 }));
    repairer.write_if_committed(SHARD, substitute.clone()).await;

    log.truncate_after(SHARD, Some(DAMAGED - 1));
    log.append(SHARD, vec![Entry { index: DAMAGED, term: 2, payload: bytes::Bytes::new() }], Box::new(drop));
    commit(&log, 2);
    assert_eq!(repairs.wait_substitute(&log, SHARD, DAMAGED).now_or_never(), None);
    repairer.write_if_committed(SHARD, substitute).await;
    assert_eq!(repairs.counts(), RepairCounts { damaged: 0, lost: 0, repaired_total: 0 });
}

#[tokio::test]
async fn a_start_drops_a_damaged_entry_that_no_other_node_has_received() {
    let (log, peers) = (log_with_voters(DAMAGED - 1, &[&[1, 2, 3]]), FakePeers::default());
    peers.end_logs_at(Some(EntryId { term: 1, index: DAMAGED - 1 }));
    open_with(parts(&log, peers)).await.unwrap().shutdown().await;
    assert_eq!(log.shard_state(SHARD).live, 0..DAMAGED);
}

#[tokio::test]
async fn a_start_gives_up_a_damaged_entry_that_the_others_have_purged_as_a_lost_write() {
    let led_at = |index| {
        let position = Position { applied: Some(EntryId { term: 1, index }), ..Position::default() };
        let (vote, position) = (seeds::vote(), metadata::encode_position(&position).into());
        FakePeers { leader_status: Some(LeaderStatus { vote, position }), ..FakePeers::default() }
    };
    let log = log_with_voters(DAMAGED - 1, &[&[1, 2, 3]]);
    assert!(open(&log, led_at(DAMAGED - 1)).await.is_err() && log.lost_write().is_none());

    let groups = open(&log, led_at(9)).await.unwrap();
    assert_eq!(log.shard_state(SHARD).live, 0..DAMAGED);
    let lost = log.lost_write().filter(|lost| lost.is_given_up(SHARD)).and_then(|lost| lost.of(SHARD));
    assert_eq!(lost, Some(ShardLoss::EntriesUpTo(EntryId { term: 1, index: 5 })));
    assert!(groups.get(SHARD).unwrap().is_recovering(), "it must not vote for a shorter log");
    groups.shutdown().await;
}

#[tokio::test]
async fn a_start_keeps_a_damaged_entry_that_may_have_had_a_quorum() {
    let keeps = async |why: &str, committed, voter_sets: &[&[u64]], theirs: Option<EntryId>| {
        let (log, peers) = (log_with_voters(committed, voter_sets), FakePeers::default());
        if theirs.is_some() {
            peers.end_logs_at(theirs);
        }
        let lost = open(&log, peers).await.err();
        assert!(
            matches!(lost, Some(OpenGroupsError::Group(GroupError::EntryLost { .. }))),
            "{why}: {lost:?}"
        );
        assert_eq!(log.shard_state(SHARD).live, 0..6, "{why}");
    };
    let (before, at) = (DAMAGED - 1, |index| Some(EntryId { term: 1, index }));
    tokio::join!(
        keeps("it is committed", DAMAGED, &[&[1, 2, 3]], at(before)),
        keeps("the peers' copies are damaged", before, &[&[1, 2, 3]], at(DAMAGED)),
        keeps("the peers do not report their logs", before, &[&[1, 2, 3]], None),
        keeps("this node is the only voter", before, &[&[1]], at(before)),
        keeps("it is about to be the only voter", before, &[&[1, 2, 3], &[1]], at(before)),
    );
}

#[tokio::test]
async fn a_start_without_the_state_that_a_purged_log_led_to_waits_for_a_snapshot() {
    let log = log(DAMAGED);
    log.purge(SHARD, EntryId { term: 1, index: 1 });
    let groups = open(&log, FakePeers::with_entries(vec![whole_entry()])).await.unwrap();
    let group = groups.get(SHARD).unwrap();
    assert!(groups.was_store_damaged() && group.is_rebuilding());
    assert_eq!(group.replica_status().await, None, "it may not lead");
    assert_eq!(*group.replica().applied_index().current(), 0, "nobody may read its empty state");
    groups.shutdown().await;
}

/// Returns a leader's blank entry of term 2.
fn of_next_leader(index: u64) -> RetainedEntry {
    RetainedEntry { index, term: 2, parts: Parts::whole(bytes::Bytes::new()) }
}

#[tokio::test]
async fn a_start_drops_a_damaged_entry_that_others_have_replaced() {
    // The next leader has replaced the damaged entry itself, or one before it, where its log ended.
    for replaced in [DAMAGED, DAMAGED - 1] {
        let log = log(replaced - 1);
        let groups = open(&log, FakePeers::with_entries(vec![of_next_leader(replaced)])).await.unwrap();
        let kept = entries().into_iter().take_while(|entry| entry.index < replaced).collect::<Vec<_>>();
        assert_eq!(log.shard_state(SHARD).live, 0..replaced);
        assert_eq!(log.read(SHARD, 0..replaced, usize::MAX).unwrap(), kept);
        assert_eq!(groups.repairs().counts().damaged, 0);
        groups.shutdown().await;
    }
}

#[tokio::test]
async fn a_start_drops_nothing_that_is_known_to_be_committed() {
    let log = log(DAMAGED);
    let lost = open(&log, FakePeers::with_entries(vec![of_next_leader(DAMAGED)])).await.err();
    assert!(matches!(lost, Some(OpenGroupsError::Group(GroupError::EntryLost { .. }))), "{lost:?}");
    assert_eq!(log.shard_state(SHARD).live, 0..6);
}

#[tokio::test]
async fn a_start_gets_repairs_from_nodes_that_only_the_catalog_names() {
    let log = log(DAMAGED);
    let found = NodeCommand::Found { nodes: vec![(NodeId::new(4), NodeAddresses::default())] };
    let head = EntryHead { leader_time_ms: 1, replicated_index: 0 };
    let payload = codec::encode_entry(head, &[ProposedCommand::for_catalog(&CatalogCommand::Node(found))]);
    let blank = Entry { index: 0, term: 1, payload: bytes::Bytes::new() };
    log.save_vote(ShardId::CATALOG, metadata::encode_vote(seeds::vote()), Box::new(drop));
    log.append(ShardId::CATALOG, vec![blank, Entry { index: 1, term: 1, payload }], Box::new(drop));
    log.save_committed(ShardId::CATALOG, metadata::encode_log_id(EntryId { term: 1, index: 1 }));

    let (peers, told) = (Arc::new(FakePeers::default()), Arc::new(Mutex::new(Vec::new())));
    let (transport, seen) = (Arc::clone(&peers) as Arc<dyn Transport>, Arc::clone(&told));
    let on_catalog = move |catalog: &Catalog| {
        let nodes: Vec<_> = catalog.nodes().map(|(id, _)| id.get()).collect();
        if nodes == [4] {
            peers.entries.lock().unwrap().push(whole_entry());
        }
        seen.lock().push(nodes);
    };
    let parts = parts(&log, FakePeers::default());
    let groups = open_with(RegistryDeps { transport, on_catalog: Box::new(on_catalog), ..parts }).await;
    assert_eq!(*told.lock(), [vec![], vec![4]], "before its group started, and after");
    groups.unwrap().shutdown().await;
}

#[tokio::test]
async fn an_entry_is_given_if_it_is_committed_or_has_the_requested_term() {
    let repairs = Repairs::default();
    let source = RepairSource::new(&log(3), &repairs);
    let given = async |index, term| {
        source.entry(SHARD, index, term).await.map(|entry| entry.map(|entry| entry.index))
    };
    assert_eq!(given(3, None).await, Ok(Some(3)));
    assert_eq!(given(4, None).await, Err(MayBeReplaced));
    assert_eq!(given(4, Some(1)).await, Ok(Some(4)));
    assert_eq!(given(4, Some(2)).await, Ok(None), "it is another one");
    assert_eq!((given(9, None).await, given(9, Some(1)).await), (Ok(None), Ok(None)));
    let elsewhere = source.entry(ShardId::new(7), 1, None).await;
    assert!(elsewhere.is_ok_and(|entry| entry.is_none()), "this node has nothing of that shard");
    assert_eq!((given(DAMAGED, None).await, repairs.counts().damaged), (Ok(None), 1));
}

#[tokio::test]
async fn the_replacement_of_a_lost_committed_entry_does_not_count_as_committed() {
    let log = log(4);
    log.truncate_after(SHARD, Some(3));
    log.append(SHARD, vec![Entry { index: 4, term: 2, payload: bytes::Bytes::new() }], Box::new(drop));
    let source = RepairSource::new(&log, &Repairs::default());
    assert!(source.entry(SHARD, 3, None).await.is_ok_and(|entry| entry.is_some()));
    assert_eq!(source.entry(SHARD, 4, None).await.err(), Some(MayBeReplaced));
}

#[tokio::test]
async fn messages_are_repaired_from_peers_that_have_purged_the_rest_of_their_entry() {
    let messages = whole_entry().parts.get(1, 4).unwrap();
    let kept = RetainedEntry { parts: Parts::new(vec![(1, messages.clone())]).unwrap(), ..whole_entry() };
    let (log, peers) = (log(3), Arc::new(FakePeers::with_entries(vec![kept])));
    let repairer = Repairer::new(Repairs::default(), log.clone(), peers, NodeId::new(1), hasty());
    repairer.add_replica(&Arc::new(Replica::new(SHARD, Machine::Messages(Shard::new()), None)));
    repairer.repair(SHARD, DAMAGED).await;
    assert_eq!(log.read_part(SHARD, Part { index: DAMAGED, position: 1, length: 4 }).unwrap(), messages);
}

#[tokio::test]
async fn lost_entries_are_requested_again() {
    let (repairs, log, peers) = (Repairs::default(), log(3), Arc::new(FakePeers::default()));
    let transport: Arc<dyn Transport> = Arc::clone(&peers) as _;
    let repairer = Repairer::new(repairs.clone(), log, transport, NodeId::new(1), hasty());
    repairer.add_replica(&Arc::new(Replica::new(SHARD, Machine::Messages(Shard::new()), None)));
    repairs.report(SHARD, DAMAGED);
    repairer.repair(SHARD, DAMAGED).await;
    repairer.ask_for_lost().await;
    assert_eq!(repairs.counts(), RepairCounts { damaged: 1, lost: 1, repaired_total: 0 });

    peers.entries.lock().unwrap().push(whole_entry());
    repairer.ask_for_lost().await;
    assert_eq!(repairs.counts(), RepairCounts { damaged: 0, lost: 0, repaired_total: 1 });
}

#[tokio::test]
async fn a_replica_neither_votes_nor_takes_over_while_a_repair_is_pending() {
    let node = IsolatedNode::start(None).await;
    let (group, shard) = (node.group(), node.group().shard());
    let vote = Vote { term: 7, node: NodeId::new(2), committed: false };
    let request = VoteRequest { shard, vote, last: None, leadership_transfer: true, pre_vote: false };
    let transfer = TransferRequest { shard, from: vote, to: group.node(), last: None };
    // Unlike a report, this does not wake the repairer.
    group.repairs().settle((shard, 1), Some(Damage::Pending));
    assert_eq!(group.handle_vote(request).await, None);
    assert_eq!(group.replica_status().await, None);
    assert!(!group.handle_transfer(transfer).await);
    group.repairs().settle((shard, 1), None);
    assert!(group.handle_vote(request).await.unwrap().granted);
    assert!(group.replica_status().await.is_some());
    assert!(group.handle_transfer(transfer).await);
}
