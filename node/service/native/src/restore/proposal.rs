//! Gets a step of a restore to the leader of its shard, and turns the outcome into an answer.

use skein_node_core::broker::{CatalogOutcome, Outcome, RestoreObstacle, RestoreOutcome};
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{ProposeRestoreRequest, ProposeRestoreResponse};
use skein_node_raft::{CommandOutcome, ProposedCommand};
use skein_node_service_base::{
    Error, ErrorKind, RequestContext, errors, retry::across_leaders, shards::LocalShards,
};
use skein_node_service_writer::WriteCommand;
use skein_proto::{ids::ShardId, schema::node::Reason};

use super::Restorer;

impl Restorer {
    /// Proposes a step through any change of leader. Each step may be repeated.
    #[boxed]
    pub(super) async fn submit_restore(
        &self,
        context: &RequestContext,
        shard: ShardId,
        step: &ProposedCommand,
    ) -> Result<ProposeRestoreResponse, Error> {
        let request = ProposeRestoreRequest { shard_id: shard.get(), command: step.to_bytes() };
        across_leaders(&self.handles, context, || self.propose_restore(context, request.clone())).await
    }

    /// Serves a call of this node or of another.
    pub(crate) async fn propose_restore(
        &self,
        context: &RequestContext,
        request: ProposeRestoreRequest,
    ) -> Result<ProposeRestoreResponse, Error> {
        let shard = ShardId::new(request.shard_id);
        let local = |request: ProposeRestoreRequest| async move {
            let shards = LocalShards::new(&self.handles);
            let group = shards.group(shard)?;
            if shard == ShardId::CATALOG {
                // A backup freezes the catalog last. It must not find a queue of which its shards had only a part.
                group.freezer().allow_removal().await;
            }
            // No quota limits a restore.
            let admitted = self.path.begin(group, None)?.admit(1, request.command.len()).await?;
            let accepted = admitted.check(|| {
                // An entry that replicas cannot decode would stop them all.
                let step = ProposedCommand::restore_from_bytes(shard, &request.command);
                Ok(WriteCommand { command: step.map_err(|error| invalid(&error.to_string()))?, traced: None })
            })?;
            if shard != ShardId::CATALOG {
                shards.delivery(shard).await?;
                shards.server(shard)?.ensure_feature_level().await.map_err(errors::from_propose)?;
            }
            let outcome = match accepted.propose_and_wait().await.map_err(errors::from_propose)? {
                CommandOutcome::Shard(Outcome::Restore(outcome))
                | CommandOutcome::Catalog(CatalogOutcome::Restore(outcome)) => outcome,
                outcome => unreachable!("a step of a restore came out as {outcome:?}"),
            };
            if outcome == RestoreOutcome::Changed {
                self.kafka.adopt_groups(shard);
            }
            answer(outcome)
        };
        self.router.on_shard(context, shard, request, local).await
    }
}

fn answer(outcome: RestoreOutcome) -> Result<ProposeRestoreResponse, Error> {
    let unchanged = ProposeRestoreResponse::default();
    match outcome {
        RestoreOutcome::Changed => Ok(ProposeRestoreResponse { changed: true, ..unchanged }),
        RestoreOutcome::Unchanged => Ok(unchanged),
        RestoreOutcome::Reached { next_piece, is_whole } => {
            Ok(ProposeRestoreResponse { next_piece, is_whole, ..unchanged })
        }
        RestoreOutcome::Surveyed(survey) => Ok(ProposeRestoreResponse {
            queue_ends: survey.ends.iter().map(|(queue, end)| (queue.get(), end.get())).collect(),
            committed_queue_ids: survey.committed.iter().map(|queue| queue.get()).collect(),
            ..unchanged
        }),
        RestoreOutcome::NotEmpty => Err(Error::new(
            ErrorKind::FailedPrecondition,
            Reason::ClusterNotEmpty,
            "the cluster has queues, topics or policies, and nothing was changed; restore into a new cluster, or \
             delete them in all namespaces",
        )),
        RestoreOutcome::InProgress | RestoreOutcome::OutOfOrder => {
            Err(out_of_order("it has not begun, was discarded, or lacks pieces of the catalog"))
        }
        RestoreOutcome::Invalid(what) => Err(invalid(&what)),
        RestoreOutcome::Refused(obstacle, why) => {
            let (kind, reason) = match obstacle {
                RestoreObstacle::OtherRestore => (ErrorKind::FailedPrecondition, Reason::RestoreInProgress),
                RestoreObstacle::NotInBackup => (ErrorKind::InvalidArgument, Reason::BackupInvalid),
                RestoreObstacle::NameTaken => (ErrorKind::AlreadyExists, Reason::QueueExists),
                RestoreObstacle::NoNamespace => (ErrorKind::NotFound, Reason::NamespaceNotFound),
                RestoreObstacle::Quota => (ErrorKind::ResourceExhausted, Reason::QuotaExceeded),
                RestoreObstacle::Settings => (ErrorKind::InvalidArgument, Reason::InvalidSetting),
            };
            Err(Error::new(kind, reason, format!("the queue cannot be restored: {why}")))
        }
    }
}

pub(super) fn invalid(what: &str) -> Error {
    let message = format!("the backup cannot be restored: {what}");
    Error::new(ErrorKind::InvalidArgument, Reason::BackupInvalid, message)
}

pub(super) fn out_of_order(what: &str) -> Error {
    let message = format!("the restore of this backup cannot go on: {what}; run skein restore again");
    Error::new(ErrorKind::FailedPrecondition, Reason::RestoreOutOfOrder, message)
}
