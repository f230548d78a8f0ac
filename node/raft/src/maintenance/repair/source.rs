//! Gives entries from this node's log to peers whose own copy is damaged. This needs no running group: of two nodes
//! that start at the same time, each may have an entry that the other cannot start without.

use skein_node_env::tasks;
use skein_node_storage::log::{Log, RetainedEntry};
use skein_proto::ids::ShardId;

use crate::{codec::metadata, state::damage::Repairs};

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
    #[must_use]
    pub fn new(log: &Log, repairs: &Repairs) -> Self {
        Self { log: log.clone(), repairs: repairs.clone() }
    }

    /// Returns this node's retained parts of a committed entry; `None` if it has nothing, or nothing intact. A peer
    /// that knows the entry to be committed passes its term: an entry with the same index and term is the same entry.
    ///
    /// # Errors
    /// If neither this node nor the peer knows whether the entry is committed.
    pub async fn entry(
        &self,
        shard: ShardId,
        index: u64,
        committed_term: Option<u64>,
    ) -> Result<Option<RetainedEntry>, MayBeReplaced> {
        if !is_committed(&self.log, shard, index) {
            match (term_at(&self.log, shard, index), committed_term) {
                (Some(here), Some(committed)) if here == committed => {}
                (Some(_), None) => return Err(MayBeReplaced),
                _ => return Ok(None),
            }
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
    let state = log.shard_state(shard);
    let saved = state.committed.and_then(|bytes| metadata::decode_log_id(&bytes).ok());
    saved.max(state.purged).is_some_and(|committed| {
        // Terms never fall along a log. So an entry of a later term is not the one that was committed: the log lost
        // that one when its last write was damaged.
        index <= committed.index && term_at(log, shard, index).is_none_or(|term| term <= committed.term)
    })
}

/// Returns the term of an entry that is still in raft's log.
pub(super) fn term_at(log: &Log, shard: ShardId, index: u64) -> Option<u64> {
    log.term_at(shard, index).ok().flatten()
}
