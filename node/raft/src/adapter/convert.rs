//! Converts between openraft's messages and the plain types of [`wire`](crate::wire).

use openraft::raft::{self, AppendEntriesRequest, AppendError, ConflictHint, TransferLeaderRequest};
use skein_node_storage::log::EntryId;
use skein_proto::ids::{NodeId, ShardId};

use crate::{
    codec::metadata,
    types::{RaftVote, TypeConfig},
    wire::{AppendRequest, AppendResult, TransferRequest, VoteRequest, VoteResponse, entry_id, log_id},
};

impl AppendRequest {
    pub(crate) fn from_raft(shard: ShardId, request: AppendEntriesRequest<TypeConfig>) -> Self {
        Self {
            shard,
            vote: request.vote.into(),
            previous: request.prev_log_id.as_ref().map(entry_id),
            leader_commit: request.leader_commit.as_ref().map(entry_id),
            entries: request.entries.into_iter().map(metadata::entry_to_log).collect(),
        }
    }

    pub(crate) fn into_raft(self) -> Result<AppendEntriesRequest<TypeConfig>, metadata::RecordError> {
        Ok(AppendEntriesRequest {
            vote: self.vote.into(),
            prev_log_id: self.previous.map(log_id),
            leader_commit: self.leader_commit.map(log_id),
            entries: self.entries.into_iter().map(metadata::entry_from_log).collect::<Result<_, _>>()?,
        })
    }
}

impl AppendResult {
    pub(crate) fn from_raft(result: &raft::AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(matched) => Self::Matched(matched.as_ref().map(entry_id)),
            Err(AppendError::Conflict { log_id, .. }) => Self::Conflict(entry_id(log_id)),
            Err(AppendError::HigherVote(vote)) => Self::HigherVote((*vote).into()),
        }
    }

    /// After a conflict, openraft probes next where `log_end` says that the follower's log ends.
    pub(crate) fn into_raft(self, log_end: Option<EntryId>) -> raft::AppendResult<TypeConfig> {
        match self {
            Self::Matched(id) => Ok(id.map(log_id)),
            Self::Conflict(id) => {
                let hint = log_end.map(|last| ConflictHint::new(vec![log_id(last)]));
                Err(AppendError::Conflict { log_id: log_id(id), hint })
            }
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        }
    }
}

impl VoteRequest {
    pub(crate) fn from_raft(shard: ShardId, request: &raft::VoteRequest<TypeConfig>, pre_vote: bool) -> Self {
        Self {
            shard,
            vote: request.vote.into(),
            last: request.last_log_id.as_ref().map(entry_id),
            leadership_transfer: request.leadership_transfer_from.is_some(),
            pre_vote,
        }
    }

    /// openraft lets a transfer override the lease only of the leader that it names. That protects reads under a lease,
    /// which Skein never does, so the request does not name one, and overrides that of the receiver's `own_vote`.
    pub(crate) fn into_raft(self, own_vote: RaftVote) -> raft::VoteRequest<TypeConfig> {
        raft::VoteRequest {
            vote: self.vote.into(),
            last_log_id: self.last.map(log_id),
            leadership_transfer_from: self.leadership_transfer.then_some(own_vote),
        }
    }
}

impl VoteResponse {
    pub(crate) fn from_raft(response: &raft::VoteResponse<TypeConfig>) -> Self {
        Self {
            vote: response.vote.into(),
            granted: response.vote_granted,
            last: response.last_log_id.as_ref().map(entry_id),
        }
    }

    pub(crate) fn into_raft(self) -> raft::VoteResponse<TypeConfig> {
        raft::VoteResponse {
            vote: self.vote.into(),
            vote_granted: self.granted,
            last_log_id: self.last.map(log_id),
        }
    }
}

impl TransferRequest {
    pub(crate) fn from_raft(shard: ShardId, request: &TransferLeaderRequest<TypeConfig>) -> Self {
        Self {
            shard,
            from: (*request.from_leader()).into(),
            to: NodeId::new(*request.to_node_id()),
            last: request.last_log_id().map(entry_id),
        }
    }

    pub(crate) fn into_raft(self) -> TransferLeaderRequest<TypeConfig> {
        TransferLeaderRequest::new(self.from.into(), self.to.get(), self.last.map(log_id))
    }
}
