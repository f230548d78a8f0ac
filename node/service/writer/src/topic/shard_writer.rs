//! The leader's part of publishing to a topic: stores the shares of a batch in the unpartitioned queues of one shard.

use std::{collections::BTreeMap, sync::Arc};

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future, stream};
use skein_node_env::tasks;
use skein_node_peer::forward::{PublishSharesRequest, QueueShare};
use skein_node_raft::{CommandOutcome, ProposeError, RaftGroup};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, Requests, Responses, errors,
    partition::retry_while_count_pending,
    resolver::{QueueRef, Resolver},
};
use skein_proto::{
    ids::{QueueId, ShardId},
    limits,
    schema::node::{Confirm, PublishResponse, Routed},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::target::{ConfirmFuture, is_not_found};
use crate::{
    queue_writer::{self, QueueWriter, Submission},
    write_path::BatchOrigin,
};

/// The most queues that a writer remembers as open. Beyond that some were unbound, and it forgets them all.
const OPEN_QUEUES_MAX: usize = limits::TOPIC_BINDINGS_MAX + 1;

/// The fewest remembered queues among which a writer looks for deleted ones.
const SWEEP_AT_MIN: usize = 16;

/// Writes for one producer to a shard that this node leads.
pub(super) struct ShardWriter {
    handles: Arc<NodeHandles>,
    writer: Arc<QueueWriter>,
    group: Arc<RaftGroup>,
    producer: u64,
    open_queues: BTreeMap<QueueId, Arc<QueueRef>>,
    /// The size of `open_queues` at which deleted queues are next removed from it.
    sweep_at: usize,
}

impl ShardWriter {
    /// Creates a writer, unless the shard has no disk space for publishes.
    pub(super) fn open(
        handles: &Arc<NodeHandles>,
        writer: &Arc<QueueWriter>,
        shard: ShardId,
        producer: u64,
    ) -> Result<Self, Error> {
        let group = Arc::clone(handles.groups.get(shard).ok_or_else(|| errors::no_leader(shard))?);
        writer.path().check_stream(&group, None)?;
        let (handles, writer) = (Arc::clone(handles), Arc::clone(writer));
        Ok(Self { handles, writer, group, producer, open_queues: BTreeMap::new(), sweep_at: SWEEP_AT_MIN })
    }

    /// Serves the requests of another node, and answers them in order. The first response is empty.
    pub(super) fn serve(self, requests: Requests<PublishSharesRequest>) -> Responses<PublishResponse> {
        let (pending, waiting) = mpsc::channel::<ConfirmFuture>(limits::PRODUCER_BATCHES_IN_FLIGHT_MAX);
        tasks::spawn(self.take(requests, pending));
        let response = |confirm: Confirm| PublishResponse { opened: None, confirms: vec![confirm] };
        let confirms = ReceiverStream::new(waiting).buffered(1).map_ok(response);
        stream::iter([Ok(PublishResponse::default())]).chain(confirms).boxed()
    }

    /// Takes requests until they end, one is refused, or this node stops leading.
    async fn take(
        mut self,
        mut requests: Requests<PublishSharesRequest>,
        pending: mpsc::Sender<ConfirmFuture>,
    ) {
        let (mut leadership, mut stopping) = (self.group.leadership(), self.handles.stopping.clone());
        let node = self.handles.node;
        let refused = tokio::select! {
            refused = self.take_requests(&mut requests, &pending) => refused,
            _ = leadership.wait_for(|now| now.leader != Some(node)) => Some(errors::leader_moved()),
            _ = stopping.wait_for(|stopping| *stopping) => Some(errors::shutting_down()),
            () = pending.closed() => None,
        };
        if let Some(error) = refused {
            // Fails when the other node is gone.
            let _ = pending.send(future::ready(Err(error)).boxed()).await;
        }
    }

    async fn take_requests(
        &mut self,
        requests: &mut Requests<PublishSharesRequest>,
        pending: &mpsc::Sender<ConfirmFuture>,
    ) -> Option<Error> {
        loop {
            // Reserve capacity first, so that no more is taken from a node that reads no answers.
            let permit = pending.reserve().await.ok()?;
            let PublishSharesRequest { sequence, shares, .. } = requests.next().await?;
            match self.submit(sequence, shares).await {
                Ok(confirmed) => permit.send(confirmed),
                Err(refused) => return Some(refused),
            }
        }
    }

    /// Proposes all shares together, or none if it returns an error. Each queue then stores or refuses its own.
    pub(super) async fn submit(
        &mut self,
        sequence: u64,
        shares: Vec<QueueShare>,
    ) -> Result<ConfirmFuture, Error> {
        let share_count = shares.len();
        let mut queues = Vec::with_capacity(share_count);
        let mut submissions = Vec::with_capacity(share_count);
        for QueueShare { queue_id, follows, places, batch } in shares {
            let id = QueueId::new(queue_id);
            let queue = match self.open_queues.get(&id).cloned() {
                Some(queue) => queue,
                None => match Box::pin(self.open_queue(id)).await {
                    Err(error) if is_not_found(&error) => continue,
                    opened => opened?,
                },
            };
            let copies = u32::try_from(places.len()).unwrap_or(u32::MAX);
            let submission = Submission {
                producer: self.producer,
                sequence,
                batch,
                routed: Some(Routed { follows, places }),
                partitions: 0,
                ignores_ids: false,
                origin: BatchOrigin::Publisher,
            };
            submissions.push((Arc::clone(&queue), submission));
            queues.push((queue, copies));
        }
        let outcomes = self.writer.submit_all(&self.group, submissions, None).await?;
        let confirm = async move {
            let outcomes = outcomes.await.unwrap_or(Err(ProposeError::OutcomeUnknown));
            let confirm = confirm_all(sequence, &queues, outcomes.map_err(errors::from_propose)?)?;
            Ok(Confirm { duplicate: confirm.duplicate && queues.len() == share_count, ..confirm })
        };
        Ok(confirm.boxed())
    }

    /// Makes a queue ready for messages. "Not found" means that it was deleted.
    async fn open_queue(&mut self, id: QueueId) -> Result<Arc<QueueRef>, Error> {
        let resolver = Resolver::new(&self.handles);
        let queue = match resolver.known_queue_with_id(id) {
            Ok(queue) => queue,
            // The catalog of the node that routes may be further on.
            Err(_) => match resolver.catch_up_catalog().await {
                true => resolver.known_queue_with_id(id)?,
                false => return Err(errors::catalog_behind(&format!("#{id}"))),
            },
        };
        if queue.shard != self.group.shard() {
            let message = format!("queue {:?} is not in shard {}", queue.name, self.group.shard());
            return Err(Error::without_reason(ErrorKind::Internal, message));
        }
        let writer: &QueueWriter = &self.writer;
        retry_while_count_pending(|| writer.prepare(&queue, 0)).await?;
        // A publisher may outlive any number of temporary queues.
        if self.open_queues.len() >= self.sweep_at {
            let open_queues = &mut self.open_queues;
            resolver.with_catalog(|catalog| open_queues.retain(|&id, _| catalog.queue_name(id).is_some()));
            self.sweep_at = (2 * open_queues.len()).clamp(SWEEP_AT_MIN, OPEN_QUEUES_MAX);
        }
        if self.open_queues.len() >= OPEN_QUEUES_MAX {
            self.open_queues.clear();
        }
        let queue = Arc::new(queue);
        self.open_queues.insert(id, Arc::clone(&queue));
        Ok(queue)
    }
}

/// Adds up the outcomes of queues, each given with the number of messages in its share. The first refusal counts.
fn confirm_all(
    sequence: u64,
    queues: &[(Arc<QueueRef>, u32)],
    outcomes: Vec<CommandOutcome>,
) -> Result<Confirm, Error> {
    let mut all = Confirm { sequence, duplicate: true, ..Confirm::default() };
    for ((queue, copies), outcome) in queues.iter().zip(outcomes) {
        match queue_writer::confirm(sequence, Ok(outcome), &queue.name) {
            Ok(confirm) => {
                all.duplicate &= confirm.duplicate;
                all.routed_copies += copies;
            }
            Err(error) if is_not_found(&error) => all.duplicate = false,
            Err(error) => return Err(error),
        }
    }
    Ok(all)
}
