//! Finds out that a damaged entry was never committed, and drops it. A leader would replace such an entry, but a node
//! that starts needs all entries of its log before it hears from a leader.
//!
//! If the others have purged the entry, nobody can tell any more. It is then dropped as a lost write.

use std::collections::BTreeSet;

use futures::future::join_all;
use skein_node_env::tasks;
use skein_node_storage::log::EntryId;
use skein_proto::ids::{NodeId, ShardId};

use super::{
    Repairer,
    source::{is_committed, term_at},
};
use crate::{
    codec::metadata,
    state::{damage::Damage, replica::Replica},
    wire::VoteRequest,
};

/// How many entries before a damaged one are compared with those of other replicas. A leader has at most 16 entries in
/// flight, so that no more than that are usually in one log only.
const COMPARED_MAX: usize = 32;

impl Repairer {
    /// Returns an entry, up to this one, that was never committed, and so neither were those after it: another replica
    /// has committed another entry in its place, or no other replica has received it.
    pub(super) async fn first_never_committed(&self, replica: &Replica, index: u64) -> Option<u64> {
        for peer in self.peers(replica) {
            if let Some(first) = self.first_replaced_at(replica, peer, index).await {
                return Some(first);
            }
        }
        self.lacks_quorum(replica, index).await.then_some(index)
    }

    /// Whether the shard's leader has applied an entry at this index, which this node does not know to be committed.
    pub(super) async fn has_leader_passed(&self, replica: &Replica, index: u64) -> bool {
        if self.is_known_committed(replica, index) {
            return false;
        }
        for peer in self.peers(replica) {
            if let Ok(status) = self.transport.standpoint(peer, replica.shard(), 0).await
                && let Ok(position) = metadata::decode_position(&status.position)
            {
                return position.applied.is_some_and(|applied| applied.index >= index);
            }
        }
        false
    }

    /// Lets the log drop its entries from an index on. A quorum may have counted on them, so that is a lost write: the
    /// replica votes for no shorter log until it has caught up.
    pub(super) async fn give_up_tail(&self, shard: ShardId, index: u64) {
        let log = self.log.clone();
        let Some(last) = log.shard_state(shard).last else { return };
        let noted = tasks::spawn_blocking(move || log.note_lost_entries(shard, last)).await;
        match noted.expect("writing a file does not panic") {
            Ok(()) => drop(self.repairs.settle((shard, index), Some(Damage::Droppable { first: index }))),
            // The entry stays pending, so this is repeated.
            Err(error) => tracing::warn!(%shard, index, %error, "a damaged entry cannot be dropped yet"),
        }
    }

    /// Whether the logs of all other nodes end before the entry, and this node cannot have committed it alone.
    async fn lacks_quorum(&self, replica: &Replica, index: u64) -> bool {
        let shard = replica.shard();
        let (Some(applied), membership) = replica.applied() else { return false };
        let Some(term) = term_at(&self.log, shard, index) else { return false };
        // Later voters take over only after a committed joint membership has named them. So the applied membership
        // shows a single voter in time, once all committed entries are applied.
        let is_replayed = !self.is_known_committed(replica, applied.index + 1);
        let fewest_voters = membership.get_joint_config().iter().map(BTreeSet::len).min();
        if index <= applied.index || !is_replayed || fewest_voters < Some(2) {
            return false;
        }
        let query = VoteRequest::status_query(shard, self.node);
        let answers =
            join_all(self.peers(replica).into_iter().map(|peer| self.transport.vote(peer, query))).await;
        answers
            .into_iter()
            .all(|answer| answer.is_ok_and(|answer| answer.last < Some(EntryId { term, index })))
    }

    fn is_known_committed(&self, replica: &Replica, index: u64) -> bool {
        let (applied, _) = replica.applied();
        applied.is_some_and(|applied| index <= applied.index)
            || is_committed(&self.log, replica.shard(), index)
    }

    /// Goes back from the entry, since the peer's log may be shorter, to the newest one that the peer has committed.
    async fn first_replaced_at(&self, replica: &Replica, peer: NodeId, index: u64) -> Option<u64> {
        let shard = replica.shard();
        for at in (0..=index).rev().take_while(|at| !self.is_known_committed(replica, *at)).take(COMPARED_MAX)
        {
            let term = term_at(&self.log, shard, at)?;
            // Without a term, a peer returns only entries that it knows to be committed.
            match self.transport.fetch_entry(peer, shard, at, None).await {
                Ok(Some(entry)) if entry.index == at => return (entry.term != term).then_some(at),
                Ok(_) => {}
                Err(_) => return None,
            }
        }
        None
    }
}
