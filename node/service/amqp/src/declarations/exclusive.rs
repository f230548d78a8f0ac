//! Restricts each exclusive queue to its owning connection, and deletes it when that connection ends.
//!
//! A node deletes the queues of its own connections, also of those before its last start. The catalog's leader deletes
//! the queues of nodes that cannot. Both go by the catalog, so nothing is lost when a leader dies in between.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future;
use skein_node_core::broker::{Catalog, ConnectionId, Settings};
use skein_node_env::{
    tasks::boxed,
    ticks,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use skein_node_peer::{
    PeerHealth, Verdict,
    forward::{QueueToDelete, QueueUse},
};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, errors,
    health::{Health, Pauses},
    resolver::QueueRef,
    retry,
};
use skein_proto::ids::{NodeId, QueueId};
use tokio::time::{self, Instant};

use super::{
    catalog_calls::CatalogCalls,
    connections::OwningConnections,
    refusals,
    shard_calls::{ShardCalls, request},
};

/// How long a node may be silent before its queues are deleted. A node that is cut off closes its connections earlier.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// After so much silence, and so many failure timeouts, a client may take over a queue of a node that is down. If that
/// node still runs, it has closed its connections by then.
const TAKEOVER_SILENCE_MIN: Duration = Duration::from_secs(3);
const TAKEOVER_TIMEOUTS_MIN: u32 = 5;

/// How often the reconciler looks without a reason to, and how soon after a round it looks again.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RECHECK_AFTER: Duration = Duration::from_millis(20);

/// How long one round of deleting may take. The next one goes on.
const ROUND_MAX: Duration = Duration::from_secs(5);

/// How long the queues that have a dead-letter route may take to retire, and how many do so at a time.
const RETIRE_WAIT_MAX: Duration = Duration::from_secs(2);
const RETIRING_MAX: usize = 256;

/// How long a node has to accept a connection, and to answer on it, before it counts as dead.
const PROBE_MAX: Duration = Duration::from_secs(1);

/// How long a declaration waits for the queue of another connection to be deleted: its client may have connected again
/// sooner than its end was noticed. The longer wait is for a node that is sick or away, and includes an election.
const VERDICT_WAIT: Duration = Duration::from_millis(150);
const VERDICT_WAIT_UNREACHABLE: Duration = Duration::from_secs(5);

/// The exclusive queues, as one node sees them.
pub(super) struct ExclusiveQueues {
    handles: Arc<NodeHandles>,
    catalog: CatalogCalls,
    shards: ShardCalls,
    connections: Arc<OwningConnections>,
}

impl ExclusiveQueues {
    pub(super) fn new(handles: &Arc<NodeHandles>, catalog: &CatalogCalls, shards: &ShardCalls) -> Self {
        let connections = OwningConnections::new(handles.node, handles.connections.env().random().u64());
        Self { handles: Arc::clone(handles), catalog: catalog.clone(), shards: shards.clone(), connections }
    }

    /// Returns the id under which the caller's connection owns queues.
    pub(super) fn register(&self, context: &RequestContext) -> Result<ConnectionId, Error> {
        self.connections.register(context).ok_or_else(refusals::no_connection)
    }

    /// Refuses a queue that is exclusive to another connection than the caller's, or to the nodes.
    pub(super) fn check_owner(
        &self,
        context: &RequestContext,
        name: &str,
        settings: &Settings,
    ) -> Result<(), Error> {
        match owner(settings) {
            Some(owner) if self.connections.id_of(context) != Some(owner) => Err(refusals::locked(name)),
            None if settings.is_delay_queue(name) => Err(errors::is_delay_queue(name)),
            _ => Ok(()),
        }
    }

    /// Waits briefly for an exclusive queue to be deleted, since its connection may have ended. Returns whether it is.
    /// A caller that `takes_over` deletes it if its node is down.
    #[boxed]
    pub(super) async fn wait_released(&self, queue: &QueueRef, takes_over: bool) -> bool {
        let Some(owner) = owner(&queue.settings) else { return false };
        let replica = self.handles.groups.catalog().replica();
        let is_deleted = || replica.with_catalog(|catalog| catalog.queue_name(queue.id).is_none());
        let (mut applied, began) = (replica.applied_index(), Instant::now());
        let mut wait = VERDICT_WAIT;
        while !is_deleted() && began.elapsed() < wait {
            let _ = time::timeout(VERDICT_WAIT, applied.changed()).await;
            if self.connections.has_ended(owner)
                || Health::new(&self.handles).is_sick(owner.node)
                || !self.handles.sightings.current().reachable.contains(&owner.node)
            {
                wait = VERDICT_WAIT_UNREACHABLE;
            }
            if takes_over && self.has_lost_clients(owner.node) {
                // If this fails, the next round tries again.
                let _ = self.delete(&self.to_delete(|_| vec![queue.id])).await;
            }
        }
        is_deleted()
    }

    fn has_lost_clients(&self, node: NodeId) -> bool {
        let health = self.handles.connections.health().current().clone();
        let timeout = health.timeouts.get(&node).copied().unwrap_or_default();
        let silence_min = TAKEOVER_SILENCE_MIN.max(timeout * TAKEOVER_TIMEOUTS_MIN);
        health.verdict(node) == Verdict::Down && Pauses::new(&self.handles).silence(node) >= Some(silence_min)
    }

    /// The probe takes the direct link, so it proves nothing about a node that others still reach.
    async fn is_gone(&self, node: NodeId) -> bool {
        let health = Health::new(&self.handles);
        let is_seen = || health.has_link(node) || self.handles.sightings.current().reachable.contains(&node);
        !is_seen() && self.handles.connections.is_gone(node, PROBE_MAX).await && !is_seen()
    }

    /// Deletes the queues of the caller's connection, which is closing. Failed deletions are left to the reconciler.
    #[boxed]
    pub(super) async fn release(&self, context: &RequestContext) {
        let Some(connection) = self.connections.end(context) else { return };
        let queues = self.to_delete(|catalog| {
            catalog.exclusive_queues(connection..=connection).map(|(_, queue)| queue).collect()
        });
        let context = RequestContext::internal();
        if let Err(error) = retry::across_leaders(&self.handles, &context, || self.delete(&queues)).await {
            tracing::debug!(%error, "the exclusive queues of a connection are not deleted yet");
        }
    }

    /// Deletes the queues whose connections have ended. Never returns.
    #[boxed]
    pub(super) async fn reconcile(&self) {
        let (mut health, mut leadership) =
            (self.handles.sightings.clone(), self.handles.groups.catalog().leadership());
        let (mut outages, mut links) = (Outages::default(), self.handles.connections.health());
        loop {
            outages.observe(&health.current_and_update(), Instant::now());
            leadership.mark_unchanged();
            let is_done = time::timeout(ROUND_MAX, Box::pin(self.round(&mut outages))).await == Ok(true);
            // A stalled catalog keeps showing queues that are deleted.
            let is_done = is_done || Health::new(&self.handles).is_stalled();
            let earliest = Instant::now() + RECHECK_AFTER;
            let due = if is_done { ticks::next(CHECK_INTERVAL) } else { time::sleep(2 * RECHECK_AFTER) };
            tokio::select! {
                () = due => {}
                () = self.connections.next_end() => {}
                Ok(()) = health.changed() => {}
                Ok(()) = links.changed() => {}
                Ok(()) = leadership.changed() => {}
            }
            time::sleep_until(earliest).await;
        }
    }

    /// Returns false if some queues could not be deleted.
    async fn round(&self, outages: &mut Outages) -> bool {
        let catalog = self.handles.groups.catalog();
        // Read before any node is probed: a node that has started again and declared one of these answers the probe.
        let (owned, members): (Vec<_>, BTreeSet<_>) = catalog.replica().with_catalog(|catalog| {
            (catalog.exclusive_queues(..).collect(), catalog.nodes().map(|(node, _)| node).collect())
        });
        let mut lost = BTreeSet::new();
        for node in owned.iter().map(|(owner, _)| owner.node).collect::<BTreeSet<_>>() {
            let is_removed = !members.is_empty() && !members.contains(&node);
            let verdict =
                if is_removed { OwnerLiveness::Lost } else { outages.verdict(node, Instant::now()) };
            let is_lost = catalog.is_leader()
                && match verdict {
                    OwnerLiveness::Alive => false,
                    OwnerLiveness::Suspect => self.is_gone(node).await,
                    OwnerLiveness::Lost => true,
                };
            lost.extend(is_lost.then_some(node));
        }
        let has_ended =
            |owner: &ConnectionId| lost.contains(&owner.node) || self.connections.has_ended(*owner);
        let ended = owned.into_iter().filter(|(owner, _)| has_ended(owner)).map(|(_, queue)| queue).collect();
        let queues = self.to_delete(|_| ended);
        let deleted = self.delete(&queues).await;
        if deleted.is_ok() && !lost.is_empty() && !queues.is_empty() {
            tracing::info!(nodes = ?lost, queues = queues.len(), "deleted the exclusive queues of nodes that are gone");
        }
        deleted.is_ok()
    }

    /// Leaves out the queues that others need. They are deleted once nobody does.
    fn to_delete(&self, queues: impl FnOnce(&Catalog) -> Vec<QueueId>) -> Vec<QueueRef> {
        self.handles.groups.catalog().replica().with_catalog(|catalog| {
            let known = |queue: QueueId| {
                let name = catalog.queue_name(queue).filter(|name| !catalog.is_needed(name))?;
                Some(QueueRef::new(name, catalog.queue(name)?))
            };
            queues(catalog).into_iter().filter_map(known).collect()
        })
    }

    async fn delete(&self, queues: &[QueueRef]) -> Result<(), Error> {
        // Retiring lets the dead letters out that a queue still has. A shard without a leader holds nothing up.
        let context = RequestContext::internal().with_timeout(Some(RETIRE_WAIT_MAX));
        let with_dead_letters: Vec<_> =
            queues.iter().filter(|queue| queue.settings.moves_dead_letters()).collect();
        for queues in with_dead_letters.chunks(RETIRING_MAX) {
            future::join_all(
                queues.iter().map(|queue| self.shards.call(&context, queue, request(QueueUse::Retire))),
            )
            .await;
        }
        let by_id = |queue: &QueueRef| QueueToDelete {
            name: queue.name.clone(),
            queue_id: queue.id.get(),
            is_retired: false,
        };
        let queues: Vec<_> = queues.iter().map(by_id).collect();
        self.catalog.delete(&queues).await
    }
}

pub(super) fn owner(settings: &Settings) -> Option<ConnectionId> {
    settings.declaration.as_ref()?.exclusive_to
}

/// The liveness of a node that owns queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OwnerLiveness {
    /// It is reachable, or has not been silent for long.
    Alive,
    /// Its heartbeats broke off, as when a process ends. It is dead if nothing answers at its address.
    Suspect,
    Lost,
}

/// Since when this node has not reached the others. Every node keeps track, since any may lead the catalog next.
#[derive(Default)]
struct Outages {
    reachable: BTreeSet<NodeId>,
    /// Since when a node is not reachable, and whether its heartbeats broke off rather than timed out.
    unreachable: BTreeMap<NodeId, (Instant, bool)>,
}

impl Outages {
    fn observe(&mut self, health: &PeerHealth, now: Instant) {
        // A node that reaches nobody cannot tell whose fault that is, so the silence of the others counts from the
        // moment at which it reaches one again.
        if self.reachable.len() <= 1 {
            self.unreachable.values_mut().for_each(|(since, _)| *since = now);
        }
        self.unreachable.retain(|node, _| !health.reachable.contains(node));
        for node in self.reachable.difference(&health.reachable) {
            self.unreachable.insert(*node, (now, !health.silent.contains(node)));
        }
        self.reachable.clone_from(&health.reachable);
    }

    fn verdict(&mut self, node: NodeId, now: Instant) -> OwnerLiveness {
        if self.reachable.contains(&node) {
            return OwnerLiveness::Alive;
        }
        match *self.unreachable.entry(node).or_insert((now, false)) {
            (since, _) if now.duration_since(since) >= SILENCE_MAX => OwnerLiveness::Lost,
            (_, true) => OwnerLiveness::Suspect,
            (_, false) => OwnerLiveness::Alive,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health(reachable: &[u64], silent: &[u64]) -> PeerHealth {
        let nodes = |nodes: &[u64]| nodes.iter().copied().map(NodeId::new).collect();
        PeerHealth { reachable: nodes(reachable), silent: nodes(silent), ..PeerHealth::default() }
    }

    #[tokio::test]
    async fn a_broken_stream_makes_a_suspect_and_silence_takes_its_time() {
        let (mut outages, began) = (Outages::default(), Instant::now());
        let mut verdicts = |health: PeerHealth, seconds| {
            let now = began + Duration::from_secs(seconds);
            outages.observe(&health, now);
            [3, 4, 5].map(|node| outages.verdict(NodeId::new(node), now))
        };
        assert_eq!(verdicts(health(&[1, 2, 3, 4], &[]), 0), [OwnerLiveness::Alive; 3]);
        assert_eq!(
            verdicts(health(&[1, 2], &[4]), 1),
            [OwnerLiveness::Suspect, OwnerLiveness::Alive, OwnerLiveness::Alive]
        );
        assert_eq!(
            verdicts(health(&[1, 2], &[3, 4]), 30),
            [OwnerLiveness::Suspect, OwnerLiveness::Alive, OwnerLiveness::Lost]
        );
        assert_eq!(
            verdicts(health(&[1, 2, 3], &[4]), 31),
            [OwnerLiveness::Alive, OwnerLiveness::Lost, OwnerLiveness::Lost]
        );
        // This node is cut off, and its peers come back one after the other.
        verdicts(health(&[1], &[2, 3, 4]), 32);
        assert_eq!(verdicts(health(&[1, 2], &[3, 4]), 100), [OwnerLiveness::Alive; 3]);
    }
}
