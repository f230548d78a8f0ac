//! A participant's leader checks, admits and stages its part of a transaction, as it does ordinary publishes.

use std::sync::Arc;

use prost::Message as _;
use skein_node_core::{
    broker::{Command, Outcome, TRANSACTION_ITEMS_MAX, Ticket, TransactionId, TransactionOutcome},
    dispatch::{GroupKey, GroupRun},
    offsets::{OffsetRange, OffsetSet},
};
use skein_node_peer::forward::{
    AcksToStage, ShareToStage, StageSharesRequest, StageSharesResponse, StagedShare,
};
use skein_node_raft::{CommandOutcome, ProposeError, ProposedCommand};
use skein_node_service_base::{
    Error, ErrorKind, errors, feature_levels::require_level, resolver::QueueRef, shards::LocalShards,
};
use skein_node_shard::LeaseToken;
use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, Offset, QueueId, ShardId},
    schema::node::{Confirm, Reason, TransactionAcks},
};

use super::{interrupted, malformed_token, not_open, other_run, too_large, too_many};
use crate::{
    publish::Parts,
    queue_writer::{self, Submission},
    write_path::BatchOrigin,
};

/// Stages acks and shares with one log entry.
pub(super) async fn on_leader(
    node: &Parts,
    request: StageSharesRequest,
) -> Result<StageSharesResponse, Error> {
    // This node's catalog may lag behind that of the client's node.
    require_level(&node.handles, FeatureLevel::TRANSACTIONS, "a transaction").await?;
    let StageSharesRequest { shard_id, home_shard_id, serial, open_at, acks, shares } = request;
    let ticket =
        Ticket { id: TransactionId { home: ShardId::new(home_shard_id), serial }, open_at, producer: None };
    let shards = LocalShards::new(&node.handles);
    let group = shards.group(ShardId::new(shard_id))?;
    let (mut queues, mut settles, mut submissions) = (Vec::new(), Vec::new(), Vec::new());
    for acks in acks {
        let queue = find_queue(node, acks.queue_id).await?;
        shards.open(&queue).await?;
        if let Some(settle) = settle(&shards, &queue, acks).await? {
            settles.push(ProposedCommand::for_shard(&settle));
            queues.push(queue);
        }
    }
    for ShareToStage { queue_id, batch, partitions, ignore_message_ids: ignores_ids } in shares {
        let (queue, origin) = (find_queue(node, queue_id).await?, BatchOrigin::Publisher);
        node.writer.prepare(&queue, partitions).await?;
        let submission =
            Submission { producer: 0, sequence: 0, batch, routed: None, partitions, ignores_ids, origin };
        submissions.push((Arc::clone(&queue), submission));
        queues.push(queue);
    }
    let outcomes = node.writer.submit_all(group, submissions, Some((ticket, settles))).await?;
    let outcomes = outcomes.await.unwrap_or(Err(ProposeError::OutcomeUnknown));
    let mut shares = Vec::new();
    for (queue, outcome) in queues.iter().zip(outcomes.map_err(errors::from_propose)?) {
        shares.extend(staged(outcome, &queue.name)?);
    }
    Ok(StageSharesResponse { shares })
}

async fn find_queue(node: &Parts, id: u64) -> Result<Arc<QueueRef>, Error> {
    let known = || node.resolver.known_queue_with_id(QueueId::new(id)).map(Arc::new);
    if let Ok(queue) = known() {
        return Ok(queue);
    }
    node.resolver.catch_up_catalog().await;
    known()
}

/// Returns the command for one group's acks; `None` if all are skipped.
async fn settle(shards: &LocalShards, queue: &QueueRef, acks: AcksToStage) -> Result<Option<Command>, Error> {
    let AcksToStage { acks, skips_settled, .. } = acks;
    let acks = TransactionAcks::decode(acks).map_err(|error| {
        Error::without_reason(ErrorKind::Internal, format!("forwarded acks are malformed: {error}"))
    })?;
    let group = match acks.run {
        Some(run) if acks.group.is_empty() => GroupId::new(run.group_id),
        _ => shards.find_group(queue, &acks.group)?,
    };
    let (seek_count, messages) = match acks.run {
        None => leased(shards, queue, group, &acks.lease_tokens).await?,
        Some(run) if (run.queue_id, run.group_id) == (queue.id.get(), group.get()) => {
            let ranges = acks
                .ranges
                .iter()
                .map(|range| OffsetRange::new(Offset::new(range.first), range.count.into()));
            (run.seek_count, ranges.collect())
        }
        Some(_) => return Err(other_run(&queue.name)),
    };
    let acks: Option<Vec<_>> = shards.group(queue.shard)?.replica().with_messages(|shard| {
        let known = shard.queue(queue.id)?.group(group).filter(|known| known.seek_count() == seek_count)?;
        Some(match skips_settled {
            true => messages.iter().flat_map(|range| known.open_in(range)).collect(),
            false => messages.iter().collect(),
        })
    });
    if acks.is_none() && !skips_settled {
        return Err(other_run(&queue.name));
    }
    let (queue, returns, expired) = (queue.id, Vec::new(), Vec::new());
    let acks = acks.filter(|acks| !acks.is_empty());
    Ok(acks.map(|acks| Command::Settle { queue, group, acks, returns, expired, seek_count }))
}

/// Returns the seek count under which the tokens were given, and their messages. Only a current lease can tell.
async fn leased(
    shards: &LocalShards,
    queue: &QueueRef,
    group: GroupId,
    tokens: &[String],
) -> Result<(u32, OffsetSet), Error> {
    let delivery = shards.delivery(queue.shard).await?;
    let (mut leases, mut messages) = (Vec::new(), OffsetSet::new());
    for token in tokens {
        let LeaseToken { term, consumer, offset } =
            token.parse().map_err(|_| malformed_token(&queue.name))?;
        if term != delivery.term() || offset.get() == u64::MAX {
            return Err(lease_lost(&queue.name));
        }
        leases.push((consumer, offset));
        messages.insert(OffsetRange::new(offset, 1));
    }
    let run = delivery
        .run_of_leases(GroupKey { queue: queue.id, group }, leases)
        .await
        .map_err(errors::from_settle)?;
    let GroupRun { seek_count, .. } = run.ok_or_else(|| lease_lost(&queue.name))?;
    Ok((seek_count, messages))
}

/// Translates the outcome of a staged command; `None` for acks.
fn staged(outcome: CommandOutcome, queue: &str) -> Result<Option<StagedShare>, Error> {
    let refusal = match outcome {
        CommandOutcome::Shard(Outcome::Settled) => return Ok(None),
        CommandOutcome::Shard(Outcome::Transaction(refusal)) => refusal,
        outcome => {
            let Confirm { first_offset, discarded_messages, .. } =
                queue_writer::confirm(0, Ok(outcome), queue)?;
            return Ok(Some(StagedShare { first_offset, discarded_messages }));
        }
    };
    Err(match refusal {
        TransactionOutcome::NotAckable => lease_lost(queue),
        TransactionOutcome::AckHeld => interrupted("another open transaction acks the same message"),
        TransactionOutcome::TooLarge => {
            too_large(TRANSACTION_ITEMS_MAX, "batches, message ids and ranges in one shard")
        }
        TransactionOutcome::TooMany => too_many(),
        _ => not_open(),
    })
}

fn lease_lost(queue: &str) -> Error {
    let message = format!(
        "a message of queue {queue:?} cannot be acked: it is acked already, was given up or removed, or its lease has \
         ended; unsettled messages are delivered again"
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::LeaseLost, message)
}
