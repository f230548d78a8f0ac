//! Converts between openraft's messages and the plain types of [`wire`](crate::wire).

use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderRequest};
use skein_proto::ids::{NodeId, ShardId};

use crate::{
    codec::metadata,
    types::TypeConfig,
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
    pub(crate) fn from_raft(result: &StreamAppendResult<TypeConfig>) -> Self {
        match result {
            Ok(matched) => Self::Matched(matched.as_ref().map(entry_id)),
            Err(StreamAppendError::Conflict(id)) => Self::Conflict(entry_id(id)),
            Err(StreamAppendError::HigherVote(vote)) => Self::HigherVote((*vote).into()),
        }
    }

    pub(crate) fn into_raft(self) -> StreamAppendResult<TypeConfig> {
        match self {
            Self::Matched(id) => Ok(id.map(log_id)),
            Self::Conflict(id) => Err(StreamAppendError::Conflict(log_id(id))),
            Self::HigherVote(vote) => Err(StreamAppendError::HigherVote(vote.into())),
        }
    }
}

impl VoteRequest {
    pub(crate) fn from_raft(
        shard: ShardId,
        request: &openraft::raft::VoteRequest<TypeConfig>,
        pre_vote: bool,
    ) -> Self {
        Self {
            shard,
            vote: request.vote.into(),
            last: request.last_log_id.as_ref().map(entry_id),
            leadership_transfer: request.leadership_transfer,
            pre_vote,
        }
    }

    pub(crate) fn into_raft(self) -> openraft::raft::VoteRequest<TypeConfig> {
        openraft::raft::VoteRequest {
            vote: self.vote.into(),
            last_log_id: self.last.map(log_id),
            leadership_transfer: self.leadership_transfer,
        }
    }
}

impl VoteResponse {
    pub(crate) fn from_raft(response: &openraft::raft::VoteResponse<TypeConfig>) -> Self {
        Self {
            vote: response.vote.into(),
            granted: response.vote_granted,
            last: response.last_log_id.as_ref().map(entry_id),
        }
    }

    pub(crate) fn into_raft(self) -> openraft::raft::VoteResponse<TypeConfig> {
        openraft::raft::VoteResponse {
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
