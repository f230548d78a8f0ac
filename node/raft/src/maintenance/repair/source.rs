//! Gives entries from this node's log to peers whose own copy is damaged. This needs no running group: of two nodes
//! that start at the same time, each may have an entry that the other cannot start without.

use skein_node_env::tasks;
use skein_node_storage::log::{Entry, EntryId, Log, Parts, RetainedEntry};
use skein_proto::ids::{NodeId, ShardId};

use crate::{
    codec::metadata,
    state::damage::Repairs,
    wire::{Vote, VoteRequest, VoteResponse},
};

/// Gives entries to peers whose own copy is damaged. Cheap to clone.
#[derive(Clone)]
pub struct RepairSource {
    log: Log,
    repairs: Repairs,
}

/// The entry is here, but may yet be replaced by another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this node does not know yet whether the entry is committed")]
pub struct MayBeReplaced;

impl RepairSource {
    /// Makes a source that reads from `log`, and reports damage that it finds there.
    pub fn new(log: &Log, repairs: &Repairs) -> Self {
        Self { log: log.clone(), repairs: repairs.clone() }
    }

    /// Answers a status query from the log, for a replica that is starting or damaged: its repair may depend on the
    /// node that asks. `None` for any other request.
    #[doc(hidden)]
    pub fn answer_status_query(&self, request: VoteRequest) -> Option<VoteResponse> {
        if !request.is_status_query() {
            return None;
        }
        let state = self.log.shard_state(request.shard);
        let saved = state.vote.map(|bytes| metadata::decode_vote(&bytes)).transpose().ok()?;
        let (term, node) = saved.map_or((0, NodeId::new(0)), |vote| (vote.term, vote.node));
        // A committed vote for this node would claim that it leads.
        Some(VoteResponse { vote: Vote { term, node, committed: false }, granted: false, last: state.last })
    }

    /// Returns this node's retained parts of an entry that is committed or has this term; `None` if it has nothing, or
    /// nothing intact. An entry with the same index and term is the same entry.
    ///
    /// # Errors
    /// If no term is given, and this node does not know whether the entry is committed.
    pub async fn entry(
        &self,
        shard: ShardId,
        index: u64,
        term: Option<u64>,
    ) -> Result<Option<RetainedEntry>, MayBeReplaced> {
        if !is_committed(&self.log, shard, index) {
            match (term_at(&self.log, shard, index), term) {
                (Some(here), Some(wanted)) if here == wanted => {}
                (Some(_), None) => return Err(MayBeReplaced),
                _ => return Ok(None),
            }
        }
        if let Some(Entry { term, payload, .. }) = self.repairs.substitute(shard, index, term) {
            return Ok(Some(RetainedEntry { index, term, parts: Parts::whole(payload) }));
        }
        let log = self.log.clone();
        let read = tasks::spawn_blocking(move || log.read_kept(shard, index, 0));
        Ok(match read.await.expect("reading the log does not panic") {
            Ok(entries) => entries.into_iter().next(),
            Err(error) => {
                if let Some(index) = error.damaged_index() {
                    self.repairs.report(shard, index);
                }
                None
            }
        })
    }
}

/// Whether an entry is committed according to this node's log.
pub(super) fn is_committed(log: &Log, shard: ShardId, index: u64) -> bool {
    last_committed(log, shard).is_some_and(|committed| {
        // Terms never fall along a log. So an entry of a later term is not the one that was committed: the log lost
        // that one when its last write was damaged.
        index <= committed.index && term_at(log, shard, index).is_none_or(|term| term <= committed.term)
    })
}

/// Whether the log's entry at this index can never be replaced: the log has a committed entry there or later.
pub(super) fn is_final(log: &Log, shard: ShardId, index: u64) -> bool {
    last_committed(log, shard)
        .is_some_and(|last| index <= last.index && term_at(log, shard, last.index) == Some(last.term))
}

fn last_committed(log: &Log, shard: ShardId) -> Option<EntryId> {
    let state = log.shard_state(shard);
    state.committed.and_then(|bytes| metadata::decode_log_id(&bytes).ok()).max(state.purged)
}

/// Returns the term of an entry that is still in raft's log.
pub(super) fn term_at(log: &Log, shard: ShardId, index: u64) -> Option<u64> {
    log.term_at(shard, index).ok().flatten()
}
