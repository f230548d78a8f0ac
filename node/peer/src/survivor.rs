//! A surviving node's part in a recovery from the loss of a quorum: it reports its replicas, and takes steps on them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use skein_node_core::broker::Queue;
use skein_node_env::{tasks, tasks::boxed, watches::ReadWatch as _};
use skein_node_raft::{ForceError, ForcedQuorum, RaftGroup, RaftGroups, wire::ReplicaSurvey};
use skein_node_storage::log::EntryId;
use skein_proto::ids::{NodeId, QueueId, ShardId};
pub use skein_proto::schema::peer::{
    AcceptLostWrite, ForceQuorum, LogId, RecoverReplicaRequest, RecoverReplicaResponse, ReplicaReport,
    ReplicaSet, ReportReplicasRequest, ReportReplicasResponse, recover_replica_request::Step,
};
use tokio::time;
use tonic::{Code, Status};

use crate::{Connections, Peer, failure_detector::HEARTBEAT_TIMEOUT};

/// How long a node may take to answer. An isolated node closes its clients' connections after 5 s.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(3);

/// No cluster gives out so many ids. The fence needs memory for each id below its highest.
const NODE_ID_MAX: u64 = 1 << 20;

/// Keeps a report small, however far the node's catalog is behind.
const NEWER_QUEUES_MAX: usize = 1_000;

/// Makes and serves the calls of a recovery.
#[derive(Clone, Copy)]
pub struct Survivor<'a> {
    pub connections: &'a Connections,
    pub groups: &'a Arc<RaftGroups>,
}

/// Why a node did not do its part.
#[derive(Debug, thiserror::Error)]
pub enum SurvivorError {
    /// It runs a release that lacks these calls.
    #[error("it runs an older release")]
    TooOld,
    /// It does not answer, or refuses.
    #[error("{0}")]
    Failed(String),
}

/// Calls to any node.
impl Survivor<'_> {
    /// Asks a node for its report.
    ///
    /// # Errors
    /// See [`SurvivorError`].
    #[boxed]
    pub async fn report_of(
        &self,
        node: NodeId,
        request: ReportReplicasRequest,
    ) -> Result<ReportReplicasResponse, SurvivorError> {
        if node == self.connections.node() {
            return answer(self.report(request)).await;
        }
        let mut client = self.client(node)?;
        answer(async move { Ok(client.report_replicas(request).await?.into_inner()) }).await
    }

    /// Has a node take a step on one of its replicas.
    ///
    /// # Errors
    /// See [`SurvivorError`].
    #[boxed]
    pub async fn recover_on(
        &self,
        node: NodeId,
        request: RecoverReplicaRequest,
    ) -> Result<(), SurvivorError> {
        if node == self.connections.node() {
            return answer(self.recover(request)).await.map(drop);
        }
        let mut client = self.client(node)?;
        answer(client.recover_replica(request)).await.map(drop)
    }

    fn client(self, node: NodeId) -> Result<Peer, SurvivorError> {
        self.connections
            .peer(node)
            .ok_or_else(|| SurvivorError::Failed("its address is not known here".to_owned()))
    }
}

async fn answer<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, SurvivorError> {
    match time::timeout(ANSWER_WAIT_MAX, call).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(status)) if status.code() == Code::Unimplemented => Err(SurvivorError::TooOld),
        Ok(Err(status)) => Err(SurvivorError::Failed(status.message().to_owned())),
        Err(_) => Err(SurvivorError::Failed(format!("no answer within {ANSWER_WAIT_MAX:?}"))),
    }
}

/// This node's own part.
impl Survivor<'_> {
    /// Fences the lost nodes, if any, and then describes the replicas.
    pub(crate) async fn report(
        self,
        request: ReportReplicasRequest,
    ) -> Result<ReportReplicasResponse, Status> {
        let Self { connections, groups } = self;
        let lost: BTreeSet<_> = request.fence_node_ids.into_iter().map(NodeId::new).collect();
        if lost.contains(&connections.node()) || lost.last() > Some(&NodeId::new(NODE_ID_MAX)) {
            return Err(Status::invalid_argument("the lost nodes must be other members"));
        }
        if !lost.is_empty() {
            let unsaved =
                |error| Status::internal(format!("the list of lost nodes cannot be saved: {error}"));
            connections.fence(&lost).await.map_err(unsaved)?;
        }
        // The lost entries may have finished the restore of a queue.
        let reserved: Vec<_> =
            groups.catalog().replica().with_catalog(|catalog| catalog.reserved_queues().collect());
        let (next_queue, requires_authentication) = groups
            .catalog()
            .replica()
            .with_catalog(|catalog| (catalog.next_queue(), catalog.access().is_authentication_required()));
        let mut replicas = BTreeMap::new();
        for group in groups.iter() {
            let survey = group.survey().await.ok_or_else(|| Status::unavailable("the node is stopping"))?;
            replicas.insert(
                group.shard().get(),
                describe(
                    group,
                    survey,
                    |id| id >= next_queue || reserved.binary_search(&id).is_ok(),
                    connections.is_directory_outdated(),
                ),
            );
        }
        let member_node_ids = ids(connections.members().current().keys());
        Ok(ReportReplicasResponse {
            member_node_ids,
            running_node_ids: ids(&connections.heard_within(HEARTBEAT_TIMEOUT)),
            fenced_node_ids: ids(&connections.fenced()),
            replicas,
            next_queue_id: reserved.first().unwrap_or(&next_queue).get(),
            requires_authentication,
        })
    }

    /// Takes a step on one replica.
    pub(crate) async fn recover(
        self,
        request: RecoverReplicaRequest,
    ) -> Result<RecoverReplicaResponse, Status> {
        let RecoverReplicaRequest { shard_id, term, step } = request;
        let group = self.groups.get(ShardId::new(shard_id)).cloned();
        let (group, step) =
            group.zip(step).ok_or_else(|| Status::invalid_argument("there is no such shard or step"))?;
        let entry = |id: Option<LogId>| id.map(|LogId { term, index }| EntryId { term, index });
        // In a task, since a step must not end halfway if the caller gives up.
        let taken = tasks::spawn(async move {
            match step {
                Step::AcceptLostWrite(AcceptLostWrite { last_log_id }) => {
                    group.accept_lost_write(term, entry(last_log_id)).await;
                    Ok(())
                }
                Step::ForceQuorum(ForceQuorum { expected_log_id, index, surviving_node_ids, is_prefix }) => {
                    let survivors = surviving_node_ids.into_iter().map(NodeId::new).collect();
                    group
                        .force_quorum(&ForcedQuorum {
                            expected: entry(expected_log_id),
                            term,
                            index,
                            survivors,
                            is_prefix,
                        })
                        .await
                }
            }
        });
        match taken.await.map_err(|_| Status::unavailable("the node is stopping"))? {
            Ok(()) => Ok(RecoverReplicaResponse {}),
            Err(error @ ForceError::Changed) => Err(Status::aborted(error.to_string())),
            Err(error @ ForceError::Failed(_)) => Err(Status::internal(error.to_string())),
        }
    }
}

fn describe(
    group: &RaftGroup,
    survey: ReplicaSurvey,
    is_unknown: impl Fn(QueueId) -> bool,
    is_old_copy: bool,
) -> ReplicaReport {
    let ReplicaSurvey { status, replicas, has_state, is_damaged, has_lost_write, lacks_room } = survey;
    let (message_count, last_change_ms, newer_queues) = match group.shard() {
        ShardId::CATALOG => Default::default(),
        _ => group.replica().with_messages(|shard| {
            let newer = shard.queues().filter(|queue| is_unknown(queue.id())).take(NEWER_QUEUES_MAX);
            let newer = newer.map(|queue| (queue.id().get(), queue.message_count())).collect();
            (shard.queues().map(Queue::message_count).sum(), shard.leader_time_ms(), newer)
        }),
    };
    ReplicaReport {
        term: status.vote.term,
        last_log_id: status.last.map(|EntryId { term, index }| LogId { term, index }),
        replicas: Some(ReplicaSet {
            voter_node_ids: ids(&replicas.voters),
            learner_node_ids: ids(&replicas.learners),
            old_voter_node_ids: ids(&replicas.old_voters),
            is_changing: replicas.is_changing,
        }),
        has_state,
        is_damaged,
        has_lost_write,
        is_old_copy,
        lacks_room,
        message_count,
        last_change_ms,
        newer_queues,
    }
}

fn ids<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<u64> {
    nodes.into_iter().map(|node| node.get()).collect()
}
