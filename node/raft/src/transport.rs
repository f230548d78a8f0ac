//! The calls that raft groups make to their peers. `peer` implements them.

pub(super) mod appends;

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

pub use appends::AppendRequests;
use futures::{Stream, StreamExt as _, future::BoxFuture, stream::BoxStream};
use skein_node_storage::log::RetainedEntry;
use skein_proto::ids::{NodeId, ShardId};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::wire::{
    AppendRequest, AppendResult, LeaderStatus, ReplicaLag, ReplicaStatus, SnapshotAnswer, SnapshotPiece,
    StateDigest, TransferRequest, VoteRequest, VoteResponse,
};

/// Why a call to a peer failed.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The peer cannot be reached. Trying again at once is of no use.
    #[error("node {node} cannot be reached: {reason}")]
    Unreachable {
        /// The peer.
        node: NodeId,
        /// The connection's error.
        reason: String,
    },
    /// The peer's disk is too full for what it was sent.
    #[error("node {node} is out of disk space: {reason}")]
    NoRoom {
        /// The peer.
        node: NodeId,
        /// The peer's reason.
        reason: String,
    },
    /// The call broke on its way.
    #[error("the call to node {node} failed: {reason}")]
    Broken {
        /// The peer.
        node: NodeId,
        /// The connection's error.
        reason: String,
    },
}

/// The answers to a stream of appends, in the order of the requests.
pub type AppendResults = BoxStream<'static, Result<AppendResult, TransportError>>;

/// A snapshot on its way to a replica.
pub struct SnapshotPieces(ReceiverStream<SnapshotPiece>);

impl SnapshotPieces {
    pub(crate) fn new(pieces: mpsc::Receiver<SnapshotPiece>) -> Self {
        Self(ReceiverStream::new(pieces))
    }
}

impl Stream for SnapshotPieces {
    type Item = SnapshotPiece;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<SnapshotPiece>> {
        self.0.poll_next_unpin(context)
    }
}

/// The answers to a snapshot's pieces.
pub type SnapshotAnswers = BoxStream<'static, Result<SnapshotAnswer, TransportError>>;

/// The failure detector's view of a peer. It affects only timing and the choice of leaders.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerCondition {
    /// How much longer than usual to wait for the peer, because of recent pauses on either side.
    pub grace: Duration,
    /// The pause that this node itself has just had.
    pub own_pause: Duration,
    /// The round trip on the network, without queueing.
    pub round_trip: Duration,
    /// Whether the peer is silent on every route.
    pub is_silent: bool,
    /// Whether the peer's disk is stalled, unlike those of a quorum.
    pub is_stalled: bool,
    /// How long the peer's current write has waited for its disk.
    pub write_age: Duration,
}

/// Calls to peers.
///
/// 1. `append` sends requests in order on one stream and yields answers in the same order. Any number may be in flight.
/// 2. `append` ends the answers after an error.
/// 3. Calls that get no answer end by themselves, with an error, within the transport's own time limit.
pub trait Transport: Send + Sync + 'static {
    /// The nodes of the cluster, which may include this one.
    fn peers(&self) -> Vec<NodeId>;

    /// The failure detector's last contact with a peer, by the monotonic clock. Peers report every half second.
    fn heard_at(&self, node: NodeId) -> Option<Duration>;

    /// Waits until the failure detector has contact with a peer again.
    fn hear(&self, node: NodeId) -> BoxFuture<'static, ()>;

    /// The condition of a peer. By default, nothing is known.
    fn condition(&self, _node: NodeId) -> PeerCondition {
        PeerCondition::default()
    }

    /// Completes once a peer may have become silent or stalled, or ceased to be, after this call.
    fn conditions_changed(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    /// Opens a stream of appends to a peer.
    fn append(
        &self,
        to: NodeId,
        requests: AppendRequests,
    ) -> BoxFuture<'static, Result<AppendResults, TransportError>>;

    /// Sends one append, usually a heartbeat, and waits for its answer.
    fn append_one(
        &self,
        to: NodeId,
        request: AppendRequest,
    ) -> BoxFuture<'static, Result<AppendResult, TransportError>>;

    /// Asks a peer for its vote.
    fn vote(
        &self,
        to: NodeId,
        request: VoteRequest,
    ) -> BoxFuture<'static, Result<VoteResponse, TransportError>>;

    /// Asks a peer for the status of its replicas of these shards. The answer leaves out replicas that may not lead.
    fn standings(
        &self,
        to: NodeId,
        shards: Vec<ShardId>,
    ) -> BoxFuture<'static, Result<Vec<(ShardId, ReplicaStatus)>, TransportError>>;

    /// Sends a snapshot to a peer, on a connection that nothing else waits for.
    fn snapshot(
        &self,
        to: NodeId,
        pieces: SnapshotPieces,
    ) -> BoxFuture<'static, Result<SnapshotAnswers, TransportError>>;

    /// Asks a peer for its retained parts of an entry; `None` if it has nothing, or nothing intact.
    /// Without the entry's `term`, the peer returns only an entry that it knows to be committed.
    fn fetch_entry(
        &self,
        to: NodeId,
        shard: ShardId,
        index: u64,
        term: Option<u64>,
    ) -> BoxFuture<'static, Result<Option<RetainedEntry>, TransportError>>;

    /// Asks a peer to take over as leader.
    fn transfer_leader(
        &self,
        to: NodeId,
        request: TransferRequest,
    ) -> BoxFuture<'static, Result<(), TransportError>>;

    /// Asks a shard's leader for an index that a reader must have applied.
    fn read_index(&self, to: NodeId, shard: ShardId) -> BoxFuture<'static, Result<u64, TransportError>>;

    /// Asks a shard's leader for its status.
    fn standpoint(
        &self,
        to: NodeId,
        shard: ShardId,
        asking_term: u64,
    ) -> BoxFuture<'static, Result<LeaderStatus, TransportError>>;

    /// Waits until a peer's replica of a shard has applied an entry.
    fn wait_applied(
        &self,
        to: NodeId,
        shard: ShardId,
        index: u64,
    ) -> BoxFuture<'static, Result<(), TransportError>>;

    /// Asks a peer for the newest digests of its replicas of these shards. By default it has none.
    fn digests(
        &self,
        _to: NodeId,
        _shards: Vec<ShardId>,
    ) -> BoxFuture<'static, Result<Vec<StateDigest>, TransportError>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Asks a shard's leader for a snapshot from after an entry. By default its next checkpoint is waited for.
    fn renew_snapshot(
        &self,
        _to: NodeId,
        _shard: ShardId,
        _after_index: u64,
    ) -> BoxFuture<'static, Result<(), TransportError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Asks a shard's leader what a replica lacks that has the entries up to an index. `None` if the leader is too old
    /// to tell, as it is by default.
    #[doc(hidden)]
    fn measure_lag(
        &self,
        _to: NodeId,
        _shard: ShardId,
        _after_index: u64,
    ) -> BoxFuture<'static, Result<Option<ReplicaLag>, TransportError>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Asks a shard's leader for a snapshot instead of the entries after an index.
    #[doc(hidden)]
    fn skip_entries(
        &self,
        to: NodeId,
        shard: ShardId,
        after_index: u64,
    ) -> BoxFuture<'static, Result<(), TransportError>> {
        self.renew_snapshot(to, shard, after_index)
    }
}
