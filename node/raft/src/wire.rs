//! The messages between raft groups, in plain types: openraft's types stay inside `raft`, protobuf's inside `peer`.

use bytes::Bytes;
use openraft::alias;
/// A record of a checkpoint.
pub use skein_node_storage::checkpoint::StoredRecord;
use skein_node_storage::log::{Entry, EntryId, RetainedEntry};
use skein_proto::ids::{NodeId, ShardId};

use super::{
    topology::ReplicaSet,
    types::{RaftLogId, RaftVote, TypeConfig},
};

/// A vote for a node to lead in a term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vote {
    /// The term voted in.
    pub term: u64,
    /// The node voted for.
    pub node: NodeId,
    /// Whether a quorum granted it.
    pub committed: bool,
}

/// Entries for a follower, or a heartbeat when there are none.
#[derive(Debug, Clone)]
pub struct AppendRequest {
    /// The shard.
    pub shard: ShardId,
    /// The leader's vote.
    pub vote: Vote,
    /// The entry before the first one sent.
    pub previous: Option<EntryId>,
    /// The newest committed entry the leader knows of.
    pub leader_commit: Option<EntryId>,
    /// The entries, as they lie in the log.
    pub entries: Vec<Entry>,
}

/// A follower's answer to an [`AppendRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendResult {
    /// Everything up to this entry is on the follower's disk.
    Matched(Option<EntryId>),
    /// The follower's log does not have this entry.
    Conflict(EntryId),
    /// The follower has a higher vote than the leader.
    HigherVote(Vote),
}

/// A candidate's request for a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoteRequest {
    /// The shard.
    pub shard: ShardId,
    /// The vote asked for.
    pub vote: Vote,
    /// The end of the candidate's log.
    pub last: Option<EntryId>,
    /// The leader asked for this election: grant it though the leader's lease has not ended.
    pub leadership_transfer: bool,
    /// A pre-vote: only asks whether the vote would be granted.
    pub pre_vote: bool,
}

impl VoteRequest {
    /// Asks for a replica's vote and the end of its log. A pre-vote changes nothing, and every version answers it.
    pub(crate) const fn status_query(shard: ShardId, from: NodeId) -> Self {
        let vote = Vote { term: 0, node: from, committed: false };
        Self { shard, vote, last: None, leadership_transfer: false, pre_vote: true }
    }

    /// Whether it only asks for the replica's vote and the end of its log.
    #[doc(hidden)]
    pub fn is_status_query(&self) -> bool {
        *self == Self::status_query(self.shard, self.vote.node)
    }
}

/// The answer to a [`VoteRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoteResponse {
    /// The highest vote the answering replica knows.
    pub vote: Vote,
    /// Whether the vote is granted.
    pub granted: bool,
    /// The end of the answering replica's log.
    pub last: Option<EntryId>,
}

/// A replica's vote and the end of its log, which decide whether it can win an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The highest vote that the replica knows.
    pub vote: Vote,
    /// The end of the replica's log.
    pub last: Option<EntryId>,
}

/// Deprecated name of [`ReplicaStatus`].
#[deprecated(note = "use `ReplicaStatus`")]
pub type Standing = ReplicaStatus;

/// The digest of a replica's state after an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateDigest {
    /// The shard.
    pub shard: ShardId,
    /// The entry's index.
    pub index: u64,
    /// The same on all replicas that have the same state.
    pub digest: u64,
}

/// A shard's position, according to its leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderStatus {
    /// The leader's vote.
    pub vote: Vote,
    /// The last entry that the leader has applied, and which nodes have a replica as of that entry; encoded.
    pub position: Bytes,
}

/// Deprecated name of [`LeaderStatus`].
#[deprecated(note = "use `LeaderStatus`")]
pub type Standpoint = LeaderStatus;

/// A replica's lag in bytes, and the state of its shard's quorum, according to the leader.
#[doc(hidden)]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaLag {
    /// The disk space that a complete replica takes.
    pub live_bytes: u64,
    /// The part of it that the replica does not have.
    pub missing_bytes: u64,
    /// Whether the leader's entries wait for a quorum.
    pub lacks_quorum: bool,
    /// The shard's voters.
    pub voters: Vec<NodeId>,
}

/// A leader's request to a follower to take over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferRequest {
    /// The shard.
    pub shard: ShardId,
    /// The leader's vote.
    pub from: Vote,
    /// The node that should lead.
    pub to: NodeId,
    /// The last entry that the new leader must have on disk.
    pub last: Option<EntryId>,
}

/// A piece of a snapshot on its way to a replica: a begin, entries by rising index, records by rising key, an end.
#[derive(Debug, Clone)]
pub enum SnapshotPiece {
    /// The first piece.
    Begin(SnapshotBegin),
    /// The parts that are still needed of entries that the state covers.
    Entries(Vec<RetainedEntry>),
    /// A part of the next record's value, which is too large for one piece.
    ValuePart(Bytes),
    /// Records of the state.
    Records(Vec<StoredRecord>),
    /// The last piece, with the counts of the items sent on this stream.
    End {
        /// Entries.
        entry_count: u64,
        /// Records.
        record_count: u64,
    },
}

/// The first piece of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotBegin {
    /// The shard.
    pub shard: ShardId,
    /// The leader's vote.
    pub vote: Vote,
    /// The position of the state, encoded.
    pub position: Bytes,
}

/// A replica's answer while it receives a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotAnswer {
    /// The replica has everything on disk that is needed of the entries up to this one.
    Staged {
        /// The entry's index.
        index: u64,
    },
    /// The snapshot is now the replica's state, unless the replica's vote, given here, is higher than the leader's.
    Installed(Vote),
}

/// The state of a replica, for a recovery from the loss of a quorum. The flags are those of
/// [`skein_node_core::planner::recovery::Replica`].
#[doc(hidden)]
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the conditions are independent")]
pub struct ReplicaSurvey {
    pub status: ReplicaStatus,
    /// As of the end of its log.
    pub replicas: ReplicaSet,
    pub has_state: bool,
    pub is_damaged: bool,
    pub has_lost_write: bool,
    pub lacks_room: bool,
}

impl From<RaftVote> for Vote {
    fn from(vote: RaftVote) -> Self {
        Self {
            term: vote.leader_id.term,
            node: NodeId::new(vote.leader_id.voted_for),
            committed: vote.committed,
        }
    }
}

impl From<Vote> for RaftVote {
    fn from(vote: Vote) -> Self {
        let leader_id = alias::LeaderIdOf::<TypeConfig> { term: vote.term, voted_for: vote.node.get() };
        Self { leader_id, committed: vote.committed }
    }
}

pub(crate) fn entry_id(id: &RaftLogId) -> EntryId {
    EntryId { term: id.committed_leader_id().term, index: id.index() }
}

pub(crate) fn log_id(id: EntryId) -> RaftLogId {
    RaftLogId::new(alias::CommittedLeaderIdOf::<TypeConfig>::new(id.term), id.index)
}
