//! Converts between protobuf's peer messages and the plain types of [`raft::wire`](skein_node_raft::wire).

use std::collections::BTreeSet;

use skein_node_core::broker::PartitionProgress;
use skein_node_raft::{
    LeaderAnnouncement, ReplicaSet,
    wire::{AppendRequest, AppendResult, ReplicaStatus, TransferRequest, Vote, VoteRequest, VoteResponse},
};
use skein_node_storage::log::{Entry, EntryId};
use skein_proto::{
    ids::{NodeId, ShardId},
    schema::peer,
};

/// The error for a peer's message that lacks a required field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a peer's {message} lacks its {field}; do all nodes run the same version?")]
pub(super) struct MissingField {
    message: &'static str,
    field: &'static str,
}

pub(super) fn required<T>(
    value: Option<T>,
    message: &'static str,
    field: &'static str,
) -> Result<T, MissingField> {
    value.ok_or(MissingField { message, field })
}

pub(super) fn vote_to_proto(vote: Vote) -> peer::Vote {
    peer::Vote { term: vote.term, node_id: vote.node.get(), committed: vote.committed }
}

pub(super) fn vote_from_proto(vote: peer::Vote) -> Vote {
    Vote { term: vote.term, node: NodeId::new(vote.node_id), committed: vote.committed }
}

fn id_to_proto(id: EntryId) -> peer::LogId {
    peer::LogId { term: id.term, index: id.index }
}

fn id_from_proto(id: peer::LogId) -> EntryId {
    EntryId { term: id.term, index: id.index }
}

pub(super) fn append_to_proto(request: AppendRequest) -> peer::AppendRequest {
    let entry = |entry: Entry| peer::LogEntry {
        id: Some(peer::LogId { term: entry.term, index: entry.index }),
        payload: entry.payload,
    };
    peer::AppendRequest {
        shard_id: request.shard.get(),
        vote: Some(vote_to_proto(request.vote)),
        prev_log_id: request.previous.map(id_to_proto),
        leader_commit: request.leader_commit.map(id_to_proto),
        entries: request.entries.into_iter().map(entry).collect(),
    }
}

pub(super) fn append_from_proto(request: peer::AppendRequest) -> Result<AppendRequest, MissingField> {
    let message = "AppendRequest";
    let entry = |entry: peer::LogEntry| {
        let id = required(entry.id, message, "entries.id")?;
        Ok(Entry { index: id.index, term: id.term, payload: entry.payload })
    };
    Ok(AppendRequest {
        shard: ShardId::new(request.shard_id),
        vote: vote_from_proto(required(request.vote, message, "vote")?),
        previous: request.prev_log_id.map(id_from_proto),
        leader_commit: request.leader_commit.map(id_from_proto),
        entries: request.entries.into_iter().map(entry).collect::<Result<_, _>>()?,
    })
}

pub(super) fn append_result_to_proto(result: AppendResult) -> peer::AppendResponse {
    use peer::append_response::Result as Proto;
    let result = match result {
        AppendResult::Matched(id) => Proto::Matched(peer::AppendMatched { log_id: id.map(id_to_proto) }),
        AppendResult::Conflict(id) => Proto::Conflict(id_to_proto(id)),
        AppendResult::HigherVote(vote) => Proto::HigherVote(vote_to_proto(vote)),
    };
    peer::AppendResponse { result: Some(result) }
}

pub(super) fn append_result_from_proto(response: peer::AppendResponse) -> Result<AppendResult, MissingField> {
    use peer::append_response::Result as Proto;
    Ok(match required(response.result, "AppendResponse", "result")? {
        Proto::Matched(matched) => AppendResult::Matched(matched.log_id.map(id_from_proto)),
        Proto::Conflict(id) => AppendResult::Conflict(id_from_proto(id)),
        Proto::HigherVote(vote) => AppendResult::HigherVote(vote_from_proto(vote)),
    })
}

pub(super) fn vote_request_to_proto(request: VoteRequest) -> peer::VoteRequest {
    peer::VoteRequest {
        shard_id: request.shard.get(),
        vote: Some(vote_to_proto(request.vote)),
        last_log_id: request.last.map(id_to_proto),
        leadership_transfer: request.leadership_transfer,
        pre_vote: request.pre_vote,
    }
}

pub(super) fn vote_request_from_proto(request: peer::VoteRequest) -> Result<VoteRequest, MissingField> {
    Ok(VoteRequest {
        shard: ShardId::new(request.shard_id),
        vote: vote_from_proto(required(request.vote, "VoteRequest", "vote")?),
        last: request.last_log_id.map(id_from_proto),
        leadership_transfer: request.leadership_transfer,
        pre_vote: request.pre_vote,
    })
}

pub(super) fn vote_response_to_proto(response: VoteResponse) -> peer::VoteResponse {
    peer::VoteResponse {
        vote: Some(vote_to_proto(response.vote)),
        vote_granted: response.granted,
        last_log_id: response.last.map(id_to_proto),
    }
}

pub(super) fn vote_response_from_proto(response: peer::VoteResponse) -> Result<VoteResponse, MissingField> {
    Ok(VoteResponse {
        vote: vote_from_proto(required(response.vote, "VoteResponse", "vote")?),
        granted: response.vote_granted,
        last: response.last_log_id.map(id_from_proto),
    })
}

pub(super) fn transfer_to_proto(request: TransferRequest) -> peer::TransferLeaderRequest {
    peer::TransferLeaderRequest {
        shard_id: request.shard.get(),
        from_leader: Some(vote_to_proto(request.from)),
        to_node_id: request.to.get(),
        last_log_id: request.last.map(id_to_proto),
    }
}

pub(super) fn transfer_from_proto(
    request: peer::TransferLeaderRequest,
) -> Result<TransferRequest, MissingField> {
    Ok(TransferRequest {
        shard: ShardId::new(request.shard_id),
        from: vote_from_proto(required(request.from_leader, "TransferLeaderRequest", "from_leader")?),
        to: NodeId::new(request.to_node_id),
        last: request.last_log_id.map(id_from_proto),
    })
}

pub(super) fn announcement_to_proto(led: LeaderAnnouncement) -> peer::LedShard {
    let ids = |nodes: BTreeSet<NodeId>| nodes.into_iter().map(NodeId::get).collect();
    let ReplicaSet { voters, learners, old_voters, is_changing } = led.replicas;
    let replicas = peer::ReplicaSet {
        voter_node_ids: ids(voters),
        learner_node_ids: ids(learners),
        old_voter_node_ids: ids(old_voters),
        is_changing,
    };
    peer::LedShard {
        shard_id: led.shard.get(),
        term: led.term,
        replicas: Some(replicas),
        caught_up_node_ids: ids(led.caught_up),
    }
}

pub(super) fn announcement_from_proto(led: peer::LedShard) -> LeaderAnnouncement {
    let ids = |nodes: Vec<u64>| nodes.into_iter().map(NodeId::new).collect();
    let peer::ReplicaSet { voter_node_ids, learner_node_ids, old_voter_node_ids, is_changing } =
        led.replicas.unwrap_or_default();
    let replicas = ReplicaSet {
        voters: ids(voter_node_ids),
        learners: ids(learner_node_ids),
        old_voters: ids(old_voter_node_ids),
        is_changing,
    };
    let caught_up = ids(led.caught_up_node_ids);
    LeaderAnnouncement { shard: ShardId::new(led.shard_id), term: led.term, replicas, caught_up }
}

pub(super) fn progress_to_proto(progress: PartitionProgress) -> peer::PartitionLook {
    let PartitionProgress { partitions, has_grown, is_done, has_group, has_unacked, groups, counts_before } =
        progress;
    let group = |(name, filter): (String, Vec<u8>)| peer::PartitionGroup { name, filter: filter.into() };
    let groups = groups.into_iter().map(group).collect();
    peer::PartitionLook { partitions, has_grown, is_done, has_group, has_unacked, groups, counts_before }
}

pub(super) fn progress_from_proto(progress: peer::PartitionLook) -> PartitionProgress {
    let peer::PartitionLook { partitions, has_grown, is_done, has_group, has_unacked, groups, counts_before } =
        progress;
    let group = |group: peer::PartitionGroup| (group.name, group.filter.to_vec());
    let groups = groups.into_iter().map(group).collect();
    PartitionProgress { partitions, has_grown, is_done, has_group, has_unacked, groups, counts_before }
}

pub(super) fn replica_status_to_proto(shard: ShardId, standing: ReplicaStatus) -> peer::Standing {
    peer::Standing {
        shard_id: shard.get(),
        vote: Some(vote_to_proto(standing.vote)),
        last_log_id: standing.last.map(id_to_proto),
    }
}

pub(super) fn replica_status_from_proto(
    standing: peer::Standing,
) -> Result<(ShardId, ReplicaStatus), MissingField> {
    let vote = vote_from_proto(required(standing.vote, "Standing", "vote")?);
    let last = standing.last_log_id.map(id_from_proto);
    Ok((ShardId::new(standing.shard_id), ReplicaStatus { vote, last }))
}
