//! Counts, renews, empties and retires a queue on the leader of its shard.

use std::time::Duration;

use skein_node_core::broker::{Command, Outcome, Position, Queue};
use skein_node_env::{
    clock::{Clock, millis},
    tasks::boxed,
};
use skein_node_peer::forward::{QueueUse, UseQueueRequest, UseQueueResponse};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, errors,
    resolver::{QueueRef, Resolver},
    router::Router,
    shards::LocalShards,
};
use skein_node_shard::{ReadyCounts, ReadyError, RetireIf};
use skein_proto::{
    ids::{Offset, QueueId},
    names::DEFAULT_GROUP,
    schema::node::Reason,
};
use tokio::time;

use super::refusals;

/// How long the dead letters of a retired queue have to be moved. A client is waiting.
const DEAD_LETTERS_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long a read waits for the dead letters that its client has caused. Moving them takes three replicated writes.
const READ_WAIT_MAX: Duration = Duration::from_secs(2);

/// Makes one attempt at each call. `QUEUE_NOT_FOUND` proves that the queue is retired or deleted: callers delete it
/// from the catalog then.
#[derive(Clone)]
pub(super) struct ShardCalls {
    router: Router,
    resolver: Resolver,
    shards: LocalShards,
    clock: Clock,
}

impl ShardCalls {
    pub(super) fn new(handles: &NodeHandles, router: &Router) -> Self {
        Self {
            router: router.clone(),
            resolver: Resolver::new(handles),
            shards: LocalShards::new(handles),
            clock: handles.clock.clone(),
        }
    }

    /// Makes a call on a queue, whose name and id it fills in.
    #[boxed]
    pub(super) async fn call(
        &self,
        context: &RequestContext,
        queue: &QueueRef,
        request: UseQueueRequest,
    ) -> Result<UseQueueResponse, Error> {
        let request = UseQueueRequest { name: queue.name.clone(), queue_id: queue.id.get(), ..request };
        let local = |request| async move {
            let answer = self.use_here(queue, &request).await.map_err(|error| self.explain(queue, error));
            // The caller deletes a retired queue next, and the dead letters that it still has.
            let _ = time::timeout(DEAD_LETTERS_WAIT_MAX, self.dead_letters_of_retired_moved(queue)).await;
            answer
        };
        self.router.on_shard(context, queue.shard, request, local).await
    }

    /// Waits briefly until a queue has moved the dead letters of all earlier publishes and settlements.
    pub(super) async fn await_dead_letters(&self, context: &RequestContext, queue: &QueueRef) {
        let request =
            UseQueueRequest { action: QueueUse::AwaitDeadLetters.into(), ..UseQueueRequest::default() };
        // The read is of another queue, and must not fail with this one.
        let _ = time::timeout(READ_WAIT_MAX, self.call(context, queue, request)).await;
    }

    /// Serves the call of another node.
    #[boxed]
    pub(super) async fn serve(
        &self,
        context: &RequestContext,
        request: UseQueueRequest,
    ) -> Result<UseQueueResponse, Error> {
        let id = QueueId::new(request.queue_id);
        let known = || self.resolver.known_queue(&request.name).filter(|queue| queue.id == id);
        if known().is_none() && !self.resolver.catch_up_catalog().await {
            return Err(errors::catalog_behind(&request.name));
        }
        let queue = known().ok_or_else(|| refusals::not_found(&request.name))?;
        self.call(context, &queue, request).await
    }

    async fn use_here(&self, queue: &QueueRef, request: &UseQueueRequest) -> Result<UseQueueResponse, Error> {
        self.shards.open(queue).await?;
        let delivery = self.shards.delivery(queue.shard).await?;
        let refused = |error| from_ready(error, &queue.name);
        let ready_messages = match request.action() {
            QueueUse::AwaitDeadLetters => {
                delivery.flush(queue.id).await.map_err(refused)?;
                let _ = time::timeout(READ_WAIT_MAX, self.present_dead_letters_moved(queue)).await;
                Ok(0)
            }
            action @ (QueueUse::Count | QueueUse::Renew) => {
                let counts = delivery.ready_counts(queue.id, action == QueueUse::Renew).await;
                let ReadyCounts { ready_messages, consumers } = counts.map_err(refused)?;
                let next_offset = self.read(queue, Queue::next_offset).unwrap_or(Offset::ZERO).get();
                return Ok(UseQueueResponse { ready_messages, consumers, next_offset });
            }
            QueueUse::Discard => {
                self.ensure_default_group(queue).await?;
                delivery.discard_ready(queue.id, Offset::new(request.before_offset)).await
            }
            QueueUse::Retire => {
                delivery
                    .retire(queue.id, RetireIf { unused: request.if_unused, empty: request.if_empty })
                    .await
            }
        };
        Ok(UseQueueResponse {
            ready_messages: ready_messages.map_err(refused)?,
            ..UseQueueResponse::default()
        })
    }

    /// A queue that was created natively gets the group on first use.
    async fn ensure_default_group(&self, queue: &QueueRef) -> Result<(), Error> {
        if self.shards.find_group(queue, DEFAULT_GROUP).is_ok() {
            return Ok(());
        }
        let name = DEFAULT_GROUP.to_owned();
        let create =
            Command::CreateGroup { queue: queue.id, name, start: Position::First, filter: Vec::new() };
        match self.shards.propose(queue, create).await? {
            Outcome::GroupCreated { .. } => Ok(()),
            outcome => Err(errors::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Lets the replica alone decide whether a queue is gone. One that it does not have may not be open yet, but then
    /// opening it has not failed as `QUEUE_NOT_FOUND`.
    fn explain(&self, queue: &QueueRef, error: Error) -> Error {
        match self.read(queue, Queue::is_retired) {
            Some(true) => refusals::not_found(&queue.name),
            Some(false) if refusals::is_not_found(&error) => refusals::changing(&queue.name),
            _ => error,
        }
    }

    async fn dead_letters_of_retired_moved(&self, queue: &QueueRef) {
        let Some(group) = self.shards.replica_of(queue.shard) else { return };
        let mut applied = group.replica().applied_index();
        let has_any =
            || self.read(queue, |queue| queue.is_retired() && queue.has_dead_letters()) == Some(true);
        while has_any() && applied.changed().await.is_ok() {}
    }

    /// Does not wait for later dead letters, nor behind one that is stuck.
    async fn present_dead_letters_moved(&self, queue: &QueueRef) -> Option<()> {
        let mut applied = self.shards.replica_of(queue.shard)?.replica().applied_index();
        let oldest_and_count = |queue: &Queue| {
            let group = queue.group_by_name(DEFAULT_GROUP)?;
            Some((group.dead_letters().next()?, group.dead_letter_count()))
        };
        let (mut oldest, count) = self.read(queue, oldest_and_count)??;
        let end = oldest.sequence.get() + count;
        let stuck_before_ms = self.clock.wall_ms().saturating_sub(millis(READ_WAIT_MAX));
        while oldest.sequence.get() < end && oldest.given_up.at_ms >= stuck_before_ms {
            applied.changed().await.ok()?;
            (oldest, _) = self.read(queue, oldest_and_count)??;
        }
        Some(())
    }

    fn read<T>(&self, queue: &QueueRef, read: impl FnOnce(&Queue) -> T) -> Option<T> {
        self.shards.replica_of(queue.shard)?.replica().with_messages(|shard| shard.queue(queue.id).map(read))
    }
}

/// Returns a request for [`ShardCalls::call`].
pub(super) fn request(action: QueueUse) -> UseQueueRequest {
    UseQueueRequest { action: action.into(), ..UseQueueRequest::default() }
}

fn from_ready(error: ReadyError, name: &str) -> Error {
    match error {
        // The next attempt tells a queue that is gone from one that the delivery task has not heard of yet.
        ReadyError::QueueNotFound => refusals::changing(name),
        ReadyError::InUse => refusals::in_use(name),
        ReadyError::NotEmpty => refusals::not_empty(name),
        ReadyError::Ended => errors::leader_moved(),
        ReadyError::OutcomeUnknown => {
            let message = "leadership moved while the call was in flight: it may have taken effect or not";
            Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
        }
    }
}
