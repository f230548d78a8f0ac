//! Deletes queues that expire when they are unused.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_node_core::broker::{Command, Outcome, Queue};
use skein_node_env::watches::{ReadWatch as _, UpdateWatch as _};
use skein_node_raft::{CommandOutcome, ProposedCommand, RaftGroup};
use skein_proto::{ids::QueueId, names};
use tokio::{sync::watch, time};

use super::internal_client::{InternalClient, InternalClientError};

/// The queues that expire when they are unused, and since when they have been unused.
#[derive(Debug, Default)]
pub(super) struct IdleQueues(BTreeMap<QueueId, IdlePeriod>);

#[derive(Debug, Clone, Copy)]
struct IdlePeriod {
    /// By the steady clock, so that a wall clock that jumps deletes nothing.
    since_ms: u64,
    /// The entry by which the queue was last used.
    used_index: u64,
}

/// How long it may take to delete one queue. After a longer wait, it would be uncertain whether the next one should
/// still be deleted.
const DELETE_WAIT_MAX: Duration = Duration::from_secs(2);

/// A queue to delete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UnusedQueue {
    pub(super) name: String,
    pub(super) queue: QueueId,
    used_index: u64,
    /// Whether its shard has retired it already.
    is_retired: bool,
}

impl IdleQueues {
    /// Looks at all queues that may expire, and returns those to delete. A queue that is seen for the first time counts
    /// as used until now: its consumers may still be looking for this leader.
    pub(super) fn check<'a>(
        &mut self,
        queues: impl Iterator<Item = &'a Queue>,
        is_in_use: impl Fn(QueueId) -> bool,
        now_ms: u64,
    ) -> Vec<UnusedQueue> {
        let mut seen = BTreeMap::new();
        let mut unused = Vec::new();
        for queue in queues {
            let settings = queue.settings();
            // A declared queue has a timer of its own.
            let Some(expires_ms) = settings.expires_ms.filter(|_| settings.declaration.is_none()) else {
                continue;
            };
            let (id, used_index, is_retired) = (queue.id(), queue.used_index(), queue.is_retired());
            let is_used = is_in_use(id) || queue.staged_changes().next().is_some();
            let known = self.0.get(&id).filter(|idle| idle.used_index == used_index && !is_used);
            let since_ms = known.map_or(now_ms, |idle| idle.since_ms);
            if is_retired || now_ms.saturating_sub(since_ms) >= expires_ms {
                unused.push(UnusedQueue { name: queue.name().to_owned(), queue: id, used_index, is_retired });
            }
            seen.insert(id, IdlePeriod { since_ms, used_index });
        }
        self.0 = seen;
        unused
    }

    /// Notes that a queue is used now.
    pub(super) fn note_use(&mut self, queue: QueueId, now_ms: u64) {
        if let Some(idle) = self.0.get_mut(&queue) {
            idle.since_ms = now_ms;
        }
    }
}

/// Deletes the queues in `unused`, which holds the result of the newest check. Runs until that closes. Queues that
/// could not be deleted are named again.
pub(super) async fn run(
    group: Arc<RaftGroup>,
    client: Arc<dyn InternalClient>,
    mut unused: watch::Receiver<Vec<UnusedQueue>>,
) {
    while unused.changed().await.is_ok() {
        let named = unused.current_and_update().clone();
        for queue in named {
            // The queues before it took their time, and this one may be used by now.
            if !unused.current().contains(&queue) {
                continue;
            }
            let (namespace, name) = (names::namespace(&queue.name), names::local(&queue.name));
            match time::timeout(DELETE_WAIT_MAX, delete(&group, &*client, &queue)).await {
                Ok(Ok(true)) => {
                    tracing::info!(
                        namespace,
                        queue = name,
                        "deleted: nobody used it for as long as it may be unused"
                    );
                }
                Ok(Ok(false)) => {}
                Ok(Err(error)) => {
                    tracing::debug!(namespace, queue = name, %error, "an unused queue could not be deleted");
                }
                Err(_) => tracing::debug!(namespace, queue = name, "deleting an unused queue timed out"),
            }
        }
    }
}

/// Deletes a queue unless it is used or needed after all, and returns whether it did. Its shard retires it first: a
/// publish is either in the log before that, and the queue stays, or it finds no queue. After a failure in between, the
/// next leader continues from there.
async fn delete(
    group: &RaftGroup,
    client: &dyn InternalClient,
    unused: &UnusedQueue,
) -> Result<bool, InternalClientError> {
    let &UnusedQueue { ref name, queue, used_index, is_retired } = unused;
    let propose = async |command| {
        let outcome = group.proposals().propose(ProposedCommand::for_shard(&command)).await;
        outcome.map_err(|error| InternalClientError(error.to_string()))
    };
    if client.is_needed(name) {
        if is_retired {
            propose(Command::ReviveQueue { queue }).await?;
        }
        return Ok(false);
    }
    if !is_retired {
        let outcome = propose(Command::RetireQueue { queue, used_index }).await?;
        if outcome != CommandOutcome::Shard(Outcome::Retired) {
            return Ok(false);
        }
    }
    client.delete(name.clone(), queue).await.map(|()| true)
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{EntryMeta, Settings, Shard};

    use super::*;

    fn open(shard: &mut Shard, queues: &[(u64, Option<u64>)]) {
        let open = |&(id, expires_ms): &(u64, Option<u64>)| Command::OpenQueue {
            queue: QueueId::new(id),
            name: format!("queue-{id}"),
            settings: Settings { expires_ms, ..Settings::default() },
            revision: 0,
        };
        let commands: Vec<_> = queues.iter().map(open).collect();
        shard.apply_entry(EntryMeta { index: 1, leader_time_ms: 500, replicated_index: 0 }, &commands);
    }

    fn ids(unused: &[UnusedQueue]) -> Vec<u64> {
        unused.iter().map(|unused| unused.queue.get()).collect()
    }

    #[test]
    fn an_unused_queue_expires_after_its_period() {
        let mut shard = Shard::new();
        open(&mut shard, &[(1, Some(100)), (2, Some(100)), (3, None)]);
        let mut idle = IdleQueues::default();
        let mut check = |now_ms, in_use: &[u64]| {
            let is_in_use = |queue: QueueId| in_use.contains(&queue.get());
            ids(&idle.check(shard.queues(), is_in_use, now_ms))
        };
        assert!(check(1_000, &[]).is_empty(), "they were opened long ago, but this is the first check");
        assert!(check(1_050, &[2]).is_empty());
        assert_eq!(check(1_100, &[]), [1]);
        assert_eq!(check(1_149, &[]), [1], "it could not be deleted");
        assert_eq!(check(1_150, &[]), [1, 2]);
    }

    #[test]
    fn a_consumer_that_is_gone_before_anybody_looks_has_used_the_queue() {
        let mut shard = Shard::new();
        open(&mut shard, &[(1, Some(100))]);
        let mut idle = IdleQueues::default();
        for now_ms in (1_000..2_000).step_by(60) {
            assert!(idle.check(shard.queues(), |_| false, now_ms).is_empty());
            idle.note_use(QueueId::new(1), now_ms + 30);
        }
        assert_eq!(ids(&idle.check(shard.queues(), |_| false, 2_100)), [1]);
    }

    #[test]
    fn who_follows_a_leader_that_failed_in_between_goes_on() {
        let mut shard = Shard::new();
        open(&mut shard, &[(1, Some(100))]);
        let retire = Command::RetireQueue { queue: QueueId::new(1), used_index: 1 };
        shard.apply_entry(EntryMeta { index: 2, leader_time_ms: 500, replicated_index: 0 }, &[retire]);
        let shard = Shard::from_records(shard.all_records()).unwrap();
        let unused = IdleQueues::default().check(shard.queues(), |_| false, 1_000);
        assert!(matches!(unused[..], [UnusedQueue { is_retired: true, .. }]), "{unused:?}");
    }
}
