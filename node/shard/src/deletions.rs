//! Timers for the deletion of declared queues, and the deletions of retired queues that are under way.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use skein_node_core::broker::{Queue, Shard};
use skein_node_env::tasks;
use skein_node_raft::RaftGroup;
use skein_proto::{ids::QueueId, names};
use tokio::time;

use super::internal_client::InternalClient;

/// No more timers go off while this many queues are being retired or deleted: about one entry of the catalog.
const UNDER_WAY_MAX: usize = 256;

/// How long the dead letters of a retired queue have to be moved. A client may be waiting for the deletion.
const DEAD_LETTERS_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long the catalog may take to delete a queue. It is asked again after that.
const DELETE_WAIT_MAX: Duration = Duration::from_secs(2);

/// The pause before a queue is looked at again that could not be deleted, or that a caller is deleting.
const RETRY_AFTER_MS: u64 = 1_000;

/// The queues of a shard that are to be deleted some time. All times are by the steady clock.
pub(super) struct Deletions {
    group: Arc<RaftGroup>,
    client: Arc<dyn InternalClient>,
    queues: BTreeMap<QueueId, Candidate>,
    timers: BTreeSet<(u64, QueueId)>,
    retiring: BTreeSet<QueueId>,
    deleting: BTreeSet<QueueId>,
    running: FuturesUnordered<BoxFuture<'static, QueueId>>,
}

#[derive(Debug, Default)]
struct Candidate {
    /// `None` while it has consumers, and before it is first looked at.
    unused_since_ms: Option<u64>,
    not_before_ms: u64,
    timer_ms: Option<u64>,
}

impl Deletions {
    pub(super) fn new(group: Arc<RaftGroup>, client: Arc<dyn InternalClient>) -> Self {
        Self {
            group,
            client,
            queues: BTreeMap::new(),
            timers: BTreeSet::new(),
            retiring: BTreeSet::new(),
            deleting: BTreeSet::new(),
            running: FuturesUnordered::new(),
        }
    }

    /// Notes that a queue is used now.
    pub(super) fn note_use(&mut self, queue: QueueId) {
        if let Some(candidate) = self.queues.get_mut(&queue) {
            candidate.unused_since_ms = None;
        }
    }

    /// Returns since when a queue is unused that has no consumers now.
    pub(super) fn unused_since_ms(&mut self, queue: QueueId, now_ms: u64) -> u64 {
        *self.queues.entry(queue).or_default().unused_since_ms.get_or_insert(now_ms)
    }

    /// Sets when a queue is to be deleted; `None` if it is not. Returns true if that is now.
    pub(super) fn schedule(&mut self, queue: QueueId, at_ms: Option<u64>, now_ms: u64) -> bool {
        if let Some(timer_ms) = self.queues.get_mut(&queue).and_then(|candidate| candidate.timer_ms.take()) {
            self.timers.remove(&(timer_ms, queue));
        }
        let Some(at_ms) = at_ms else {
            self.queues.remove(&queue);
            return false;
        };
        let candidate = self.queues.entry(queue).or_default();
        let at_ms = at_ms.max(candidate.not_before_ms);
        candidate.timer_ms = (at_ms > now_ms).then_some(at_ms);
        self.timers.extend(candidate.timer_ms.map(|at_ms| (at_ms, queue)));
        at_ms <= now_ms
    }

    /// Leaves a queue alone for a while.
    pub(super) fn postpone(&mut self, queue: QueueId, now_ms: u64) {
        self.queues.entry(queue).or_default().not_before_ms = now_ms + RETRY_AFTER_MS;
        self.schedule(queue, Some(now_ms), now_ms);
    }

    /// Returns when the next timer goes off.
    pub(super) fn next_ms(&self) -> Option<u64> {
        self.timers.first().filter(|_| self.free_slots() > 0).map(|&(at_ms, _)| at_ms)
    }

    /// Takes the queues whose timers have gone off.
    pub(super) fn take_due(&mut self, now_ms: u64) -> Vec<QueueId> {
        let mut due = Vec::new();
        while let Some(&(at_ms, queue)) = self.timers.first()
            && at_ms <= now_ms
            && due.len() < self.free_slots()
        {
            self.timers.pop_first();
            due.push(queue);
        }
        due
    }

    /// Whether a queue must stay because others name it.
    pub(super) fn is_needed(&self, name: &str) -> bool {
        self.client.is_needed(name)
    }

    /// Notes whether a command to retire a queue is on its way.
    pub(super) fn set_retiring(&mut self, queue: QueueId, is_retiring: bool) {
        if is_retiring {
            self.retiring.insert(queue);
        } else {
            self.retiring.remove(&queue);
        }
    }

    pub(super) fn is_retiring(&self, queue: QueueId) -> bool {
        self.retiring.contains(&queue)
    }

    /// Whether a queue is being retired or deleted.
    pub(super) fn is_under_way(&self, queue: QueueId) -> bool {
        self.is_retiring(queue) || self.deleting.contains(&queue)
    }

    /// Begins to delete a retired queue from the catalog.
    pub(super) fn delete(&mut self, queue: QueueId, name: String) {
        let (group, client) = (Arc::clone(&self.group), Arc::clone(&self.client));
        self.deleting.insert(queue);
        let deletion = tasks::spawn(async move {
            // Dead letters that cannot be moved are deleted with the queue.
            let _ = time::timeout(DEAD_LETTERS_WAIT_MAX, dead_letters_moved(&group, queue)).await;
            let deleted = time::timeout(DELETE_WAIT_MAX, client.delete(name.clone(), queue)).await;
            let (namespace, name) = (names::namespace(&name), names::local(&name));
            match deleted {
                Ok(Ok(())) => tracing::debug!(namespace, queue = name, "deleted a retired queue"),
                Ok(Err(error)) => {
                    tracing::debug!(namespace, queue = name, %error, "a retired queue could not be deleted");
                }
                Err(_) => tracing::debug!(namespace, queue = name, "deleting a retired queue timed out"),
            }
        });
        self.running.push(deletion.map(move |_| queue).boxed());
    }

    /// Waits until a deletion has ended, whether or not it has worked. `None` if there is none. Cancel safe.
    pub(super) async fn ended(&mut self) -> Option<QueueId> {
        let queue = self.running.next().await?;
        self.deleting.remove(&queue);
        Some(queue)
    }

    fn free_slots(&self) -> usize {
        UNDER_WAY_MAX.saturating_sub(self.retiring.len() + self.deleting.len())
    }
}

async fn dead_letters_moved(group: &RaftGroup, queue: QueueId) {
    let mut applied = group.replica().applied_index();
    let has_any = |shard: &mut Shard| shard.queue(queue).is_some_and(Queue::has_dead_letters);
    while group.replica().with_messages(has_any) && applied.changed().await.is_ok() {}
}
