//! Runs a node's raft groups without a cluster, for tests of what peers send.

use std::{
    future,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use skein_node_core::broker::{Command, Settings};
use skein_node_env::{
    clock::{Clock, TimeSource},
    disk::faulty::FaultyDisk,
    free_space::DiskState,
};
use skein_node_storage::log::{Log, LogOptions, Parts, RetainedEntry};
use skein_proto::ids::{NodeId, QueueId, ShardId};
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};

use super::{fuzz::seeds, peers::FakePeers};
use crate::{
    RaftGroup, RaftGroups, ReceiveError, RegistryDeps, Repairs, ScrubOptions, Timers,
    codec::{self, EntryHead, ProposedCommand},
    wire::{SnapshotBegin, SnapshotPiece},
};

/// The shard with messages.
pub const SHARD: ShardId = ShardId::new(1);

/// The queue in a [`snapshot`].
pub const QUEUE: QueueId = QueueId::new(1);

/// The size of the batch in a [`snapshot`], in bytes.
pub const BATCH_BYTES: usize = 200 << 10;

/// Longer than any test, so that no node stands for election.
const NEVER: Duration = Duration::from_secs(3_600);

/// A clock that stands still until it is set.
#[derive(Default)]
pub struct SetTime(Mutex<Duration>);

impl SetTime {
    /// Sets both the monotonic and the wall clock.
    pub fn set(&self, time: Duration) {
        *self.0.lock().unwrap() = time;
    }
}

impl TimeSource for SetTime {
    fn monotonic(&self) -> Duration {
        *self.0.lock().unwrap()
    }

    fn wall(&self) -> Duration {
        self.monotonic()
    }
}

/// A node that hears no other node.
pub struct IsolatedNode {
    /// The node's Raft groups.
    pub groups: RaftGroups,
    /// The node's log.
    pub log: Log,
    /// The node's time source, which the test sets.
    pub time: Arc<SetTime>,
    /// The sender through which the test sets the disk state.
    pub disk: watch::Sender<DiskState>,
    _dir: TempDir,
}

impl IsolatedNode {
    /// Starts the node. Its peers have the entry `theirs`.
    pub async fn start(theirs: Option<RetainedEntry>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
        let log = Log::open(Arc::new(FaultyDisk::new(1)), Path::new("log"), options, drop).unwrap();
        let time = Arc::new(SetTime::default());
        let (disk, disk_watch) = watch::channel(DiskState::default());
        let peers = FakePeers::with_entries(theirs.into_iter().collect());
        let clock = Clock::from_source(Arc::clone(&time) as Arc<dyn TimeSource>);
        let parts = RegistryDeps { clock, disk: disk_watch, ..parts(&log, peers) };
        let groups = RaftGroups::open(parts, dir.path()).await.unwrap();
        Self { groups, log, time, disk, _dir: dir }
    }

    /// Forms a cluster of this node alone, which then leads all shards.
    pub async fn lead(&self) {
        for group in self.groups.iter() {
            group.initialize(&[NodeId::new(1)].into()).await.unwrap();
            group.leadership().wait_for(|known| known.leader.is_some()).await.unwrap();
        }
    }

    /// Returns the Raft group of the test shard.
    pub fn group(&self) -> &Arc<RaftGroup> {
        self.groups.get(SHARD).unwrap()
    }
}

/// Returns everything that the groups of a node need. The node never stands for election.
pub(crate) fn parts(log: &Log, peers: FakePeers) -> RegistryDeps {
    RegistryDeps {
        node: NodeId::new(1),
        shard_count: 1,
        timers: Timers { heartbeat: NEVER / 10, election_min: NEVER, election_max: NEVER * 2 },
        log: log.clone(),
        lag_bytes_max: 1 << 30,
        page_memory_bytes: 0,
        snapshot_bytes_per_s: 0,
        scrubbing: ScrubOptions { bytes_per_s: 0, every: NEVER },
        repairs: Repairs::default(),
        transport: Arc::new(peers),
        on_catalog: Box::new(|_| {}),
        clock: Clock::real(),
        disk: watch::channel(DiskState::default()).1,
        failures: mpsc::unbounded_channel().0,
    }
}

/// Returns the entry with the batch of a [`snapshot`], as another replica has it.
pub fn stored() -> RetainedEntry {
    RetainedEntry { index: 2, term: 1, parts: Parts::whole(payloads().remove(1)) }
}

/// Returns a snapshot of a queue with one batch: the begin, the batch's entry, the state, the end.
pub(crate) fn snapshot() -> Vec<SnapshotPiece> {
    let (position, records) = seeds::checkpoint(SHARD, &payloads());
    let record_count = records.len() as u64;
    vec![
        SnapshotPiece::Begin(SnapshotBegin { shard: SHARD, vote: seeds::vote(), position: position.into() }),
        SnapshotPiece::Entries(vec![stored()]),
        SnapshotPiece::Records(records),
        SnapshotPiece::End { entry_count: 1, record_count },
    ]
}

/// Returns a [`snapshot`] that lacks the batch's entry, although the state refers to it.
pub fn snapshot_without_entries() -> Vec<SnapshotPiece> {
    let mut pieces = snapshot();
    pieces.retain(|piece| !matches!(piece, SnapshotPiece::Entries(_)));
    if let Some(SnapshotPiece::End { entry_count, .. }) = pieces.last_mut() {
        *entry_count = 0;
    }
    pieces
}

/// Returns the entries 1 and 2 of a [`snapshot`].
pub(crate) fn payloads() -> Vec<Bytes> {
    let settings = Settings::default();
    let open = Command::OpenQueue { queue: QUEUE, name: "orders".into(), settings, revision: 1 };
    let batch = vec![7; BATCH_BYTES].into();
    let commands =
        [ProposedCommand::for_shard(&open), ProposedCommand::publish(QUEUE, None, 1, batch, &[], 0)];
    let head = EntryHead { leader_time_ms: 1, replicated_index: 0 };
    commands.iter().map(|command| codec::encode_entry(head, std::slice::from_ref(command))).collect()
}

/// Sends a snapshot, or a part of one.
pub async fn send(group: &RaftGroup, pieces: Vec<SnapshotPiece>) -> Result<(), ReceiveError> {
    let mut pieces = pieces.into_iter();
    let Some(SnapshotPiece::Begin(begin)) = pieces.next() else { panic!("a snapshot begins with a begin") };
    let pieces = stream::iter(pieces.map(Ok)).boxed();
    group.receive_snapshot(begin, pieces).try_for_each(|_| future::ready(Ok(()))).await
}
