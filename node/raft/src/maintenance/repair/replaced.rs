//! Finds out that a damaged entry was never committed, and drops it. A leader would replace such an entry, but a node
//! that starts needs all entries of its log before it hears from a leader.

use skein_proto::ids::NodeId;

use super::{
    Repairer,
    source::{is_committed, term_at},
};
use crate::state::replica::Replica;

/// How many entries before a damaged one are compared with those of other replicas. A leader has at most 16 entries in
/// flight, so that no more than that are usually in one log only.
const COMPARED_MAX: usize = 32;

impl Repairer {
    /// Returns the first entry found, up to this one, that is another one in the committed log of another replica. That
    /// entry and all after it were never committed here or anywhere.
    pub(super) async fn first_replaced(&self, replica: &Replica, index: u64) -> Option<u64> {
        for peer in self.peers(replica) {
            if let Some(first) = self.first_replaced_at(replica, peer, index).await {
                return Some(first);
            }
        }
        None
    }

    /// Goes back from the entry, since the peer's log may be shorter, to the newest one that the peer has committed.
    async fn first_replaced_at(&self, replica: &Replica, peer: NodeId, index: u64) -> Option<u64> {
        let shard = replica.shard();
        let (applied, _) = replica.applied();
        let is_known = |at: u64| {
            applied.is_some_and(|applied| at <= applied.index) || is_committed(&self.log, shard, at)
        };
        for at in (0..=index).rev().take_while(|at| !is_known(*at)).take(COMPARED_MAX) {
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
