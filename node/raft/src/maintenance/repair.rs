//! Repairs damaged entries of this node's log: fetches them from a peer and writes them again.
//!
//! A replica with a damaged entry that may yet be repaired neither votes, nor stands for election, nor keeps leading:
//! it might be counted on for the damaged entry. If every other replica answers that it cannot help either, the entry
//! is lost. Its messages are refused, and the replica takes part again, since staying away would bring nothing back.
//! The other replicas are still asked again from time to time: one may have received the entry since, or been repaired.

mod source;
#[cfg(test)]
mod tests;
mod uncommitted;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, MutexGuard},
    time::Duration,
};

use skein_node_env::{clock::Clock, lock::Mutex};
use skein_node_storage::log::{Entry, Log, Parts, RetainedEntry};
use skein_proto::ids::{NodeId, ShardId};
use tokio::sync::oneshot;

pub use self::source::{MayBeReplaced, RepairSource};
use self::source::{is_committed, is_final, term_at};
use crate::{
    codec::metadata,
    group::RaftGroup,
    state::{
        damage::{Damage, Repairs},
        replica::Replica,
    },
    transport::{Transport, TransportError},
};

/// How long to wait before asking again if some peers could not be asked.
const RETRY_EVERY: Duration = Duration::from_millis(500);

/// How often peers are asked again for entries that no replica has. Seldom, since there may be many.
const ASK_FOR_LOST_EVERY: Duration = Duration::from_secs(60);

/// How long a node that starts waits, once all others answer, for them to agree on what follows the newest entry that
/// is known to be committed. They may have just started too: they have to open all their groups, and elect a leader.
/// Much longer than groups wait for each other (`START_ALONE_MAX` in the registry).
const AGREE_WAIT_MAX: Duration = Duration::from_secs(120);

/// A peer's answer to a request for an entry.
enum FetchOutcome {
    Entry(RetainedEntry),
    /// The whole entry, which this node does not know to be committed.
    Substitute(Entry),
    /// The peer has purged the entry and kept its messages, but raft's log on this node still needs all of it.
    Messages(RetainedEntry),
    /// The peer does not have the entry, or not all that is needed of it.
    Lacks,
    /// The peer could not be asked, or does not know yet whether its entry is committed.
    NoAnswer(TransportError),
}

/// A shard whose entries can be repaired. Its group may still be starting, and may need a repair in order to start.
struct Subject {
    replica: Arc<Replica>,
    group: Option<Arc<RaftGroup>>,
}

/// Repairs the entries that are reported as damaged.
pub(crate) struct Repairer {
    repairs: Repairs,
    log: Log,
    transport: Arc<dyn Transport>,
    node: NodeId,
    clock: Clock,
    /// Since when all peers have answered every question, by the monotonic clock.
    answered_since: Mutex<Option<Duration>>,
    subjects: Mutex<BTreeMap<ShardId, Subject>>,
}

impl Repairer {
    pub(crate) fn new(
        repairs: Repairs,
        log: Log,
        transport: Arc<dyn Transport>,
        node: NodeId,
        clock: Clock,
    ) -> Self {
        let (answered_since, subjects) = (Mutex::default(), Mutex::default());
        Self { repairs, log, transport, node, clock, answered_since, subjects }
    }

    /// Registers a shard before its group starts.
    pub(crate) fn add_replica(&self, replica: &Arc<Replica>) {
        let subject = Subject { replica: Arc::clone(replica), group: None };
        self.subjects().insert(replica.shard(), subject);
        // Groups start one after the other, and each gives its peers the full time to agree.
        *self.answered_since.lock() = None;
    }

    /// Registers a shard's group once it has started.
    pub(crate) fn add_group(&self, group: &Arc<RaftGroup>) {
        if let Some(subject) = self.subjects().get_mut(&group.shard()) {
            subject.group = Some(Arc::clone(group));
        }
    }

    /// Repairs entries for as long as the node runs.
    pub(crate) async fn run(self: Arc<Self>) {
        let ask_for_lost = async {
            loop {
                tokio::time::sleep(ASK_FOR_LOST_EVERY).await;
                self.ask_for_lost().await;
            }
        };
        tokio::join!(self.repair_pending(), ask_for_lost);
    }

    async fn ask_for_lost(&self) {
        for (shard, index) in self.repairs.unrepairable() {
            if !self.forget_unneeded(shard, index) {
                self.repair(shard, index).await;
            }
        }
    }

    async fn repair_pending(&self) {
        loop {
            for (shard, entry) in self.repairs.substitutes() {
                self.write_if_committed(shard, entry).await;
            }
            for (shard, index) in self.repairs.pending() {
                let group = || self.subjects().get(&shard).and_then(|subject| subject.group.clone());
                if !self.forget_unneeded(shard, index) {
                    if let Some(group) = group() {
                        group.transfer.step_back().await;
                    }
                    self.repair(shard, index).await;
                }
                // Also when the entry that the group had stepped back for is no longer needed, and when the group has
                // started only now.
                if let Some(group) = group().filter(|_| !self.repairs.is_unfit(shard)) {
                    group.eligibility.allow();
                }
            }
            if self.repairs.pending().is_empty() && self.repairs.substitutes().is_empty() {
                self.repairs.reported().await;
            } else {
                tokio::time::sleep(RETRY_EVERY).await;
            }
        }
    }

    /// Writes a substitute once its entry is committed, and discards it once raft's log no longer has that entry.
    async fn write_if_committed(&self, shard: ShardId, Entry { index, term, payload }: Entry) {
        // Read before the term, which can change only until the entry is committed.
        let is_final = is_final(&self.log, shard, index);
        let current = term_at(&self.log, shard, index);
        if current != Some(term) {
            // A replacement is intact, but the messages of a purged entry may still need a repair.
            self.repairs.settle((shard, index), current.is_none().then_some(Damage::Pending));
        } else if is_final
            && self.keep(shard, RetainedEntry { index, term, parts: Parts::whole(payload) }).await
        {
            self.repairs.settle_repaired((shard, index));
            tracing::info!(%shard, index, "a damaged entry was repaired");
        }
    }

    /// Forgets damage to an entry that is no longer needed: no leader has to step back for it. Returns whether it did.
    fn forget_unneeded(&self, shard: ShardId, index: u64) -> bool {
        let replica = self.subjects().get(&shard).map(|subject| Arc::clone(&subject.replica));
        let Some(replica) = replica.filter(|replica| !self.is_needed(replica, index)) else { return false };
        self.repairs.settle((shard, index), None);
        tracing::info!(shard = %replica.shard(), index, "a damaged entry is no longer needed");
        true
    }

    async fn repair(&self, shard: ShardId, index: u64) {
        let known = |subject: &Subject| (Arc::clone(&subject.replica), subject.group.is_none());
        let Some((replica, is_opening)) = self.subjects().get(&shard).map(known) else { return };
        // Asked first, so that the answers below are from after the commit.
        let is_passed = is_opening && self.has_leader_passed(&replica, index).await;
        let (mut silent, mut messages) = (Vec::new(), None);
        for peer in self.peers(&replica) {
            match self.fetch(&replica, peer, index).await {
                FetchOutcome::Entry(entry) => {
                    if self.keep(shard, entry).await {
                        self.repairs.settle_repaired((shard, index));
                        tracing::info!(%shard, index, from = %peer, "a damaged entry was repaired");
                        return;
                    }
                }
                FetchOutcome::Substitute(entry) => {
                    self.repairs.settle_substituted(shard, entry);
                    tracing::info!(%shard, index, from = %peer, "a damaged entry is repaired once it is committed");
                    return;
                }
                FetchOutcome::Messages(entry) => messages = Some(entry),
                FetchOutcome::Lacks => {}
                FetchOutcome::NoAnswer(error) => {
                    tracing::debug!(%shard, index, %peer, %error, "a peer cannot say whether it has an entry");
                    silent.push(peer);
                }
            }
        }
        if is_opening && let Some(first) = self.first_never_committed(&replica, index).await {
            self.repairs.settle((shard, index), Some(Damage::Droppable { first }));
            return;
        }
        let everybody_answered = silent.is_empty() || self.have_no_replica(&replica, &silent).await;
        if is_passed && everybody_answered {
            // The group may have started meanwhile, without another damaged entry and all after it.
            let is_opening = self.subjects().get(&shard).is_some_and(|subject| subject.group.is_none());
            if is_opening && self.is_in_raft(shard, index) {
                self.give_up_tail(shard, index).await;
            }
            return;
        }
        // An entry that is not known to be committed may yet be replaced by another one, and so is not lost. But a
        // group that is still starting hears from no leader, and cannot wait for ever.
        let had_time = self.have_answered_long(everybody_answered) && is_opening;
        let is_lost = everybody_answered && (is_committed(&self.log, shard, index) || had_time);
        // The other replicas may lack the entry because it is no longer needed.
        if is_lost && !self.forget_unneeded(shard, index) {
            let has_messages = match messages {
                Some(entry) => self.keep(shard, entry).await,
                None => false,
            };
            let is_new = self.repairs.settle((shard, index), Some(Damage::Lost)) != Some(Damage::Lost);
            if is_new && has_messages {
                tracing::warn!(%shard, index, "no replica has the whole entry any more; its messages were repaired");
            } else if is_new {
                tracing::error!(%shard, index, "no replica has the entry any more; its messages are refused");
            }
        }
    }

    /// Whether the shard's leader says that none of these nodes has a replica. They may have been removed without this
    /// node's knowledge, and would then never answer.
    async fn have_no_replica(&self, replica: &Replica, nodes: &[NodeId]) -> bool {
        for peer in self.peers(replica).into_iter().filter(|peer| !nodes.contains(peer)) {
            if let Ok(status) = self.transport.standpoint(peer, replica.shard(), 0).await
                && let Ok(position) = metadata::decode_position(&status.position)
            {
                return position.membership.nodes().all(|(id, _)| !nodes.contains(&NodeId::new(*id)));
            }
        }
        false
    }

    /// Notes whether all peers have answered just now. Returns whether they have done so for long enough to agree on
    /// what is committed.
    fn have_answered_long(&self, everybody_answered: bool) -> bool {
        let now = self.clock.monotonic();
        let mut since = self.answered_since.lock();
        *since = since.or(Some(now)).filter(|_| everybody_answered);
        since.is_some_and(|since| now - since >= AGREE_WAIT_MAX)
    }

    /// Returns all other nodes that may have a replica, according to the list of the cluster's nodes and to the shard
    /// itself, since either may be behind. The repair waits for a node that cannot be reached, so those with the most
    /// recent contact come first.
    fn peers(&self, replica: &Replica) -> Vec<NodeId> {
        let (_, membership) = replica.applied();
        let members = membership.nodes().map(|(id, _)| NodeId::new(*id));
        let peers: BTreeSet<_> =
            members.chain(self.transport.peers()).filter(|peer| *peer != self.node).collect();
        let mut peers: Vec<_> = peers.into_iter().collect();
        peers.sort_by_key(|peer| Reverse(self.transport.heard_at(*peer)));
        peers
    }

    /// Whether the entry is still needed: raft needs unpurged entries, and the state needs messages that some consumer
    /// group may still read.
    fn is_needed(&self, replica: &Replica, index: u64) -> bool {
        self.is_in_raft(replica.shard(), index) || !replica.live_parts(index..index + 1).is_empty()
    }

    fn is_in_raft(&self, shard: ShardId, index: u64) -> bool {
        self.log.shard_state(shard).live.contains(&index)
    }

    async fn fetch(&self, replica: &Replica, peer: NodeId, index: u64) -> FetchOutcome {
        let shard = replica.shard();
        let is_final = is_final(&self.log, shard, index);
        let term = term_at(&self.log, shard, index);
        let entry = match self.transport.fetch_entry(peer, shard, index, term).await {
            Ok(Some(entry)) if entry.index == index => entry,
            Ok(_) => return FetchOutcome::Lacks,
            Err(error) => return FetchOutcome::NoAnswer(error),
        };
        if !is_final && let Some(term) = term {
            let payload = entry.parts.as_whole().filter(|_| entry.term == term).cloned();
            return payload.map_or(FetchOutcome::Lacks, |payload| {
                FetchOutcome::Substitute(Entry { index, term, payload })
            });
        }
        let live = replica.live_parts(index..index + 1);
        let has_live = live.iter().all(|part| entry.parts.get(part.position, part.length).is_some());
        // Raft needs the whole entry, and exactly the one that was there.
        let is_same = term.is_none_or(|term| term == entry.term);
        let suits_raft = entry.parts.is_whole() && is_same;
        match has_live && (suits_raft || !self.is_in_raft(shard, index)) {
            true => FetchOutcome::Entry(entry),
            false if has_live && is_same => FetchOutcome::Messages(entry),
            false => FetchOutcome::Lacks,
        }
    }

    async fn keep(&self, shard: ShardId, entry: RetainedEntry) -> bool {
        let (done, durable) = oneshot::channel();
        self.log.keep(shard, &[entry], Box::new(move |result| drop(done.send(result))));
        // If writing fails, the log itself stops the node.
        matches!(durable.await, Ok(Ok(())))
    }

    fn subjects(&self) -> MutexGuard<'_, BTreeMap<ShardId, Subject>> {
        self.subjects.lock()
    }
}
