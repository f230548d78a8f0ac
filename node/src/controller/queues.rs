//! Opens and closes queues on the shards that this node leads, as the catalog on this node says.
//!
//! The catalog decides where a queue is; its shard has to open it. A node can fail between the two, so nothing relies
//! on the caller that created the queue: the node that leads the shard opens it. The cluster's feature level reaches a
//! shard in the same way.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{
    StreamExt as _,
    stream::{self},
};
use skein_node_core::broker::{CatalogQueue, Command, Outcome, Queue, Settings};
use skein_node_env::{clock::Clock, watches::ReadWatch as _};
use skein_node_raft::{CommandOutcome, ProposeError, ProposedCommand, RaftGroup, RaftGroups};
use skein_node_shard::raise_of;
use skein_proto::ids::{QueueId, ShardId};
use tokio_stream::wrappers::WatchStream;

/// The pause after a proposal failed, for leadership to settle. Also how soon the settings follow that were changed
/// while their queue was retired, once the queue is kept after all.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// The pause after each round, so that one round covers many changes. A caller that creates a queue and uses it does
/// not wait for this: the API opens the queue at once.
const RECHECK_AFTER: Duration = Duration::from_millis(20);

/// How often to look at all queues, and not only at those that have changed: a queue may have been opened by a node
/// that had not yet applied its deletion.
const FULL_SCAN_EVERY: Duration = Duration::from_secs(10);

/// The same while nothing changes: a piece of a discarded restore may arrive after the last change.
const IDLE_SCAN_EVERY: Duration = Duration::from_secs(600);

/// How long one shard may take before the others are looked at again.
const SHARD_WAIT_MAX: Duration = Duration::from_secs(1);

/// The most proposals of one shard that are in flight together.
const IN_FLIGHT_MAX: usize = 256;

/// The part of the catalog's record of a queue that the queue's shard must know.
type DesiredQueue<'a> = (QueueId, &'a str, &'a CatalogQueue);

/// A queue as its shard has it.
#[derive(Debug, Clone, Copy)]
struct ActualQueue {
    queue: QueueId,
    settings_revision: u64,
    is_retired: bool,
}

/// The changes that bring a shard's queues to the desired state.
#[derive(Debug, Default, PartialEq, Eq)]
struct Difference {
    commands: Vec<Command>,
    /// Queues that should have newer settings, and take none while they are retired. Their shard keeps them after all,
    /// or the catalog deletes them.
    retired: BTreeSet<QueueId>,
}

/// The catalog revision that a shard's queues have been brought to since this node leads the shard.
#[derive(Debug, Clone)]
struct ReconciledRevision {
    term: u64,
    revision: u64,
    /// The queues that are not there yet, because they are retired.
    retired: BTreeSet<QueueId>,
    /// When all queues of the shard were last looked at, by the monotonic clock.
    all_at: Duration,
}

/// Reconciles queues for as long as the future is polled.
pub async fn reconcile_queues(groups: Arc<RaftGroups>, clock: Clock) {
    let catalog = groups.catalog();
    let catalog_changes = WatchStream::new(catalog.replica().applied_index()).map(drop).boxed();
    let leader_changes = WatchStream::from_changes(groups.leader_changes()).map(drop).boxed();
    let mut changes = stream::select_all([leader_changes, catalog_changes]);
    let mut reached = BTreeMap::new();
    while tokio::time::timeout(IDLE_SCAN_EVERY, changes.next()).await != Ok(None) {
        while !reconcile(&groups, &mut reached, clock.monotonic()).await {
            tokio::time::sleep(RETRY_AFTER).await;
        }
        tokio::time::sleep(RECHECK_AFTER).await;
    }
}

/// Returns false if some shard is not as it should be yet.
async fn reconcile(
    groups: &RaftGroups,
    reached: &mut BTreeMap<ShardId, ReconciledRevision>,
    now: Duration,
) -> bool {
    let catalog = groups.catalog();
    let led: Vec<_> = groups.iter().skip(1).filter(|group| group.is_leader()).collect();
    // All shards at once, and each with a time limit: a shard without a quorum holds up no other.
    let shards = led.iter().map(|group| {
        let before = reached.get(&group.shard()).cloned();
        tokio::time::timeout(SHARD_WAIT_MAX, reconcile_shard(catalog, group, before, now))
    });
    let done = futures::future::join_all(shards).await;
    let mut all_done = true;
    for (group, done) in led.iter().zip(done) {
        match done {
            Ok(Some(now)) => {
                all_done &= now.retired.is_empty();
                reached.insert(group.shard(), now);
            }
            Ok(None) | Err(_) => all_done = false,
        }
    }
    all_done
}

/// Reconciles a shard's queues with the current catalog. Checks the queues that have changed since `before` and the
/// retired ones, or all queues if the changes are not known. `None` if a proposal failed.
async fn reconcile_shard(
    catalog: &RaftGroup,
    group: &RaftGroup,
    before: Option<ReconciledRevision>,
    now: Duration,
) -> Option<ReconciledRevision> {
    let term = group.leadership().current().term;
    let before = before.filter(|before| before.term == term && now < before.all_at + FULL_SCAN_EVERY);
    let (changed, revision) = catalog.replica().with_catalog(|catalog| {
        let changed_since = |before: &ReconciledRevision| {
            let changed = catalog.queues_changed_since(before.revision)?;
            Some(&changed | &before.retired)
        };
        (before.as_ref().and_then(changed_since), catalog.revision())
    });
    // The shard is read before the catalog, so that the catalog is the newer of the two: opening an open queue and
    // closing a closed one do no harm.
    let actual: Vec<_> = group.replica().with_messages(|shard| match &changed {
        Some(changed) => {
            changed.iter().filter_map(|queue| shard.queue(*queue)).map(ActualQueue::of).collect()
        }
        // A queue that a restore has staged has the oldest settings: it is opened if it is wanted, or else closed.
        None => shard.stored_queues().map(ActualQueue::of).collect(),
    });
    let shard = group.shard();
    let Difference { commands, retired } = catalog.replica().with_catalog(|catalog| match &changed {
        Some(changed) => {
            let name_of = |queue: &QueueId| catalog.queue_name(*queue);
            let known =
                changed.iter().filter_map(name_of).filter_map(|name| Some((name, catalog.queue(name)?)));
            difference(known.filter_map(|queue| desired_in(shard, queue)), &actual, |id| {
                catalog.has_created(id)
            })
        }
        None => {
            let desired = catalog.queues().filter_map(|queue| desired_in(shard, queue));
            difference(desired, &actual, |id| catalog.has_created(id))
        }
    });
    let commands: Vec<_> = raise_of(group).into_iter().chain(commands).collect();
    let outcomes = stream::iter(
        commands.iter().map(ProposedCommand::for_shard).map(|proposed| group.proposals().propose(proposed)),
    )
    .buffered(IN_FLIGHT_MAX)
    .collect::<Vec<_>>()
    .await;
    let all_at = before.filter(|_| changed.is_some()).map_or(now, |before| before.all_at);
    outcomes.iter().all(is_done).then_some(ReconciledRevision { term, revision, retired, all_at })
}

/// Whether a command took effect. A queue may have been retired just before it, which the next look finds.
fn is_done(outcome: &Result<CommandOutcome, ProposeError>) -> bool {
    outcome.as_ref().is_ok_and(|outcome| *outcome != CommandOutcome::Shard(Outcome::Retired))
}

impl ActualQueue {
    const fn of(queue: &Queue) -> Self {
        Self {
            queue: queue.id(),
            settings_revision: queue.settings_revision(),
            is_retired: queue.is_retired(),
        }
    }
}

/// Returns a queue's desired state in this shard. `None` if the queue belongs to another shard.
fn desired_in<'a>(shard: ShardId, (name, queue): (&'a str, &'a CatalogQueue)) -> Option<DesiredQueue<'a>> {
    (queue.shard == shard).then_some((queue.queue, name, queue))
}

/// Returns the changes that turn the actual queues, sorted by id, into the desired ones. Closes only queues that the
/// catalog has created: the others are being restored, or are newer than the state that this node knows.
fn difference<'a>(
    desired: impl Iterator<Item = DesiredQueue<'a>>,
    actual: &[ActualQueue],
    has_created: impl Fn(QueueId) -> bool,
) -> Difference {
    let mut open = Vec::new();
    let mut retired = BTreeSet::new();
    let mut surplus: BTreeSet<_> =
        actual.iter().map(|actual| actual.queue).filter(|&queue| has_created(queue)).collect();
    for (queue, name, CatalogQueue { settings, settings_revision, .. }) in desired {
        surplus.remove(&queue);
        let place = actual.binary_search_by_key(&queue, |actual| actual.queue);
        match place.map(|place| actual[place]) {
            Ok(actual) if actual.settings_revision >= *settings_revision => {}
            Ok(ActualQueue { is_retired: true, .. }) => drop(retired.insert(queue)),
            _ => {
                let (name, settings) = (name.to_owned(), Settings::clone(settings));
                open.push(Command::OpenQueue { queue, name, settings, revision: *settings_revision });
            }
        }
    }
    let close = surplus.into_iter().map(|queue| Command::CloseQueue { queue });
    Difference { commands: close.chain(open).collect(), retired }
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::CatalogCommand;
    use skein_node_raft::testing::{IsolatedNode, QUEUE, SHARD};
    use skein_proto::ids::ShardId;

    use super::*;

    const SOON: Duration = Duration::from_secs(30);

    #[test]
    fn queues_are_opened_or_changed_or_closed_but_not_those_the_catalog_has_not_heard_of() {
        let queue = |id| QueueId::new(id);
        let as_known = |(id, settings_revision)| {
            let (shard, settings) = (ShardId::new(1), Arc::default());
            let queue = queue(id);
            let known = CatalogQueue { queue, shard, settings, settings_revision, partitions_before: 0 };
            (format!("queue-{id}"), known)
        };
        let known = [(1, 0), (2, 7), (4, 3), (5, 4), (6, 9)].map(as_known);
        let desired = known.iter().map(|(name, known)| (known.queue, name.as_str(), known));
        let actual = [(2, 8, true), (3, 0, true), (5, 1, true), (6, 2, false), (7, 0, false)];
        let actual = actual.map(|(id, settings_revision, is_retired)| ActualQueue {
            queue: queue(id),
            settings_revision,
            is_retired,
        });
        let open = |id, revision| Command::OpenQueue {
            queue: queue(id),
            name: format!("queue-{id}"),
            settings: Settings::default(),
            revision,
        };
        let commands = vec![Command::CloseQueue { queue: queue(3) }, open(1, 0), open(4, 3), open(6, 9)];
        let expected = Difference { commands, retired: BTreeSet::from([queue(5)]) };
        assert_eq!(difference(desired, &actual, |id| id < queue(7)), expected);
    }

    async fn change_catalog(groups: &RaftGroups, command: CatalogCommand) {
        groups.catalog().proposals().propose(ProposedCommand::for_catalog(&command)).await.unwrap();
    }

    /// The clock stands still, so that nobody looks at all queues again.
    #[tokio::test]
    async fn a_retired_queue_gets_its_new_settings_once_it_is_kept_after_all() {
        let node = IsolatedNode::start(None).await;
        node.lead().await;
        let (groups, clock) = (Arc::new(node.groups), Clock::from_source(node.time));
        let shard = groups.get(SHARD).unwrap();
        let settings = Settings { expires_ms: Some(1), ..Settings::default() };
        let create = |name: &str| CatalogCommand::CreateQueue {
            name: name.to_owned(),
            settings: settings.clone(),
            shard_count: 1,
            colocated_with: None,
        };
        let propose =
            async |command| shard.proposals().propose(ProposedCommand::for_shard(&command)).await.unwrap();
        let used = async {
            change_catalog(&groups, create("orders")).await;
            shard.replica().wait_open(QUEUE, 1).await;
            let used_index = shard.replica().with_messages(|shard| shard.queue(QUEUE).unwrap().used_index());
            let retired = propose(Command::RetireQueue { queue: QUEUE, used_index }).await;
            assert_eq!(retired, CommandOutcome::Shard(Outcome::Retired));
            let update = CatalogCommand::UpdateQueue {
                name: "orders".to_owned(),
                expected: settings.clone(),
                settings: Settings { max_messages: Some(7), ..settings.clone() },
                shard_count: 1,
            };
            change_catalog(&groups, update).await;
            // Whoever opens this queue has also seen that the other one has changed.
            change_catalog(&groups, create("later")).await;
            shard.replica().wait_open(QueueId::new(2), 3).await;
            propose(Command::ReviveQueue { queue: QUEUE }).await;
            shard.replica().wait_open(QUEUE, 2).await;
        };
        tokio::select! {
            () = reconcile_queues(Arc::clone(&groups), clock) => unreachable!("it runs for ever"),
            used = tokio::time::timeout(SOON, used) => used.expect("the settings did not arrive"),
        }
    }
}
