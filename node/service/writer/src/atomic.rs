//! Atomic publish to several queues of one shard: all batches are stored, or none.

use std::collections::BTreeSet;

use bytes::Bytes;
use skein_node_core::{
    batch::{self, CheckedBatch, MessageLimits},
    broker::{BatchRun, Outcome, PublishedBatch},
};
use skein_node_raft::{CommandOutcome, ProposeError, ProposedCommand};
use skein_node_service_base::{
    Error, ErrorKind, errors,
    resolver::{QueueRef, Resolver},
};
use skein_proto::{
    ids::{ProducerId, QueueId, Sequence},
    limits::{self, ATOMIC_QUEUES_MAX},
    names,
    schema::node::{Confirm, Reason, SendRequest, SendResponse},
};

use super::{
    queue_writer::{QueueRules, QueueWriter, require_keys},
    write_path::{BatchOrigin, WriteCommand},
};

/// Publishes a batch to each of several queues, of which `first` is one. This node leads their shard.
pub(super) async fn send(
    writer: &QueueWriter,
    resolver: &Resolver,
    first: &QueueRef,
    request: SendRequest,
) -> Result<SendResponse, Error> {
    let SendRequest { producer_id, sequence, ignore_message_ids, partitions, .. } = request;
    if partitions != 0 {
        return Err(errors::invalid_setting(
            "partitions is not looked at with batches for several queues; leave it out",
        ));
    }
    let queues = queues_of(resolver, first, &request).await?;
    for queue in &queues[1..] {
        writer.prepare(queue, 0).await?;
    }
    let batches: Vec<_> =
        [request.batch].into_iter().chain(request.also.into_iter().map(|also| also.batch)).collect();
    let bytes: usize = batches.iter().map(Bytes::len).sum();
    if bytes > limits::BATCH_BYTES_MAX {
        return Err(too_large());
    }
    let group = writer.prepare(first, 0).await?;
    let within_quota =
        writer.path().begin(group, queues.iter().map(|queue| (queue, BatchOrigin::Publisher)))?;
    let check = || {
        let mut parts = Vec::with_capacity(queues.len());
        for (queue, batch) in queues.iter().zip(batches) {
            let rules = writer.rules(group, queue, writer.message_bytes_max, ignore_message_ids);
            parts.push(part(queue, batch, &rules)?);
        }
        if parts.iter().map(|(_, count, ..)| *count as usize).sum::<usize>() > limits::BATCH_MESSAGES_MAX {
            return Err(too_large());
        }
        let producer = (producer_id != 0).then(|| (ProducerId::new(producer_id), Sequence::new(sequence)));
        Ok(WriteCommand { command: ProposedCommand::publish_together(producer, parts), traced: None })
    };
    let outcome = within_quota.admit(1, bytes).await?.check(check)?.propose().await;
    let outcome = outcome.await.unwrap_or(Err(ProposeError::OutcomeUnknown));
    match outcome.map_err(errors::from_propose)? {
        CommandOutcome::Shard(Outcome::PublishedTogether { batches, duplicate }) => {
            let mut confirms = batches.into_iter().map(|PublishedBatch { first, count }| Confirm {
                sequence,
                first_offset: first.get(),
                count,
                duplicate,
                ..Confirm::default()
            });
            Ok(SendResponse { confirm: confirms.next(), also: confirms.collect() })
        }
        CommandOutcome::Shard(Outcome::RefusedTogether { place, because }) => {
            let queue = queues.get(place).map_or("", |queue| &queue.name);
            Err(errors::from_outcome(&because, queue))
        }
        outcome => unreachable!("publishing to several queues came out as {outcome:?}"),
    }
}

/// Returns the queues that a call publishes to, which must be different ones in the same shard.
async fn queues_of(
    resolver: &Resolver,
    first: &QueueRef,
    request: &SendRequest,
) -> Result<Vec<QueueRef>, Error> {
    if request.also.len() >= ATOMIC_QUEUES_MAX {
        let message =
            format!("the call is for {} queues; {ATOMIC_QUEUES_MAX} are the most", request.also.len() + 1);
        return Err(errors::invalid_setting(message));
    }
    let mut named = BTreeSet::from([first.name.as_str()]);
    let mut queues = vec![first.clone()];
    for also in &request.also {
        let queue = resolver.find_queue(&also.queue).await?;
        if !named.insert(&also.queue) {
            let message = format!("queue {:?} is named twice; put its messages into one batch", also.queue);
            return Err(errors::invalid_setting(message));
        }
        if queue.shard != first.shard {
            let message = format!(
                "queue {:?} is in shard {}, and {:?} in shard {}: Send needs them in one. Use a transaction \
                 (Transactions.Commit), or create them together (skein queue create --colocated-with={})",
                first.name,
                first.shard,
                queue.name,
                queue.shard,
                errors::shell_word(names::local(&first.name))
            );
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::NotColocated, message));
        }
        queues.push(queue);
    }
    Ok(queues)
}

/// The batches become one log entry, which the other replicas must be able to take.
fn too_large() -> Error {
    let (bytes_max, messages_max) = (limits::BATCH_BYTES_MAX, limits::BATCH_MESSAGES_MAX);
    let message = format!(
        "the batches have more than {bytes_max} bytes or {messages_max} messages together; send fewer at once"
    );
    Error::new(ErrorKind::InvalidArgument, Reason::BatchTooLarge, message)
}

/// Returns one queue's part of the proposal.
fn part(
    queue: &QueueRef,
    batch: Bytes,
    rules: &QueueRules,
) -> Result<(QueueId, u32, Bytes, Vec<BatchRun>), Error> {
    if rules.limits.one_by_one {
        let message = format!(
            "queue {:?} looks at the ids of messages (dedup_window_ms), which is not done with batches for several \
             queues; set ignore_message_ids, or publish to it by itself",
            queue.name
        );
        return Err(errors::invalid_setting(message));
    }
    // Each run becomes a block.
    let limits = MessageLimits { one_by_one: rules.compacts, ..rules.limits };
    let CheckedBatch { count, runs } =
        batch::check_with(&batch, &limits, rules.allowances).map_err(errors::from_batch)?;
    if rules.compacts {
        require_keys(&batch, &queue.name)?;
    }
    Ok((queue.id, count, batch, runs))
}
