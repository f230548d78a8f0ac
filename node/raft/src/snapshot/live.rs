//! Reads the parts of entries that a running shard still needs, for a snapshot or the archive.

use std::{cmp::Ordering, collections::BTreeMap, ops::Range};

use skein_node_core::broker::LivePart;
use skein_node_env::tasks;
use skein_node_storage::log::{Part, Parts, ReadError, RetainedEntry};
use skein_proto::ids::ShardId;

use super::PIECE_BYTES;
use crate::state::store::ShardStore;

/// How many entries the state is asked about at a time, while its lock is held.
const LIVE_ENTRIES_MAX: u64 = 4_096;

/// The live parts of a range of applied entries, in order. Parts that lose their last reader meanwhile may be left out.
pub struct LiveEntries {
    store: ShardStore,
    /// The entries that the state has not been asked about yet.
    unasked: Range<u64>,
    remaining: BTreeMap<u64, Vec<LivePart>>,
}

impl LiveEntries {
    pub(crate) const fn new(store: ShardStore, entries: Range<u64>) -> Self {
        Self { store, unasked: entries, remaining: BTreeMap::new() }
    }

    /// Returns the next entries, which may be none; `None` at the end.
    pub async fn read(&mut self) -> Result<Option<Vec<RetainedEntry>>, ReadError> {
        loop {
            if let Some((&index, _)) = self.remaining.first_key_value() {
                return self.read_from(index).await.map(Some);
            }
            let (replica, Range { start, end }) = (&self.store.replica, self.unasked.clone());
            let Some(first) = replica.next_live_index(start).filter(|first| *first < end) else {
                return Ok(None);
            };
            self.unasked.start = end.min(first + LIVE_ENTRIES_MAX);
            self.remaining = by_entry(replica.live_parts(first..self.unasked.start));
        }
    }

    /// Reads the entry at `index` and those of `remaining` that lie near it, and removes them from `remaining`. An
    /// entry that cannot be read is repaired first. If no replica has it any more, it is removed from `remaining` and
    /// left out: the receiver refuses its messages, as this node does. Entries that are no longer live are left out
    /// too.
    async fn read_from(&mut self, index: u64) -> Result<Vec<RetainedEntry>, ReadError> {
        let remaining = &mut self.remaining;
        let shard = self.store.replica.shard();
        let mut repaired = None;
        loop {
            let (log, list) = (self.store.log.clone(), std::mem::take(remaining));
            let read = tasks::spawn_blocking(move || (read_live(&log, shard, index, &list), list));
            let (read, list) = read.await.expect("reading the log does not panic");
            *remaining = list;
            let UnreadableEntry { index: unreadable, error } = match read {
                Ok(found) => {
                    found.iter().for_each(|entry| drop(remaining.remove(&entry.index)));
                    return Ok(found);
                }
                Err(unreadable) => unreadable,
            };
            let needed = self.store.replica.live_parts(unreadable..unreadable + 1);
            if remaining.get(&unreadable) != Some(&needed) {
                // A part that has since lost its last reader may be gone; that is not damage.
                remaining.remove(&unreadable);
                if !needed.is_empty() {
                    remaining.insert(unreadable, needed);
                }
                return Ok(Vec::new());
            }
            self.store.repairs.report(shard, unreadable);
            // An entry that is lost as a whole may still have its messages back.
            let is_settled = self.store.repairs.wait(shard, unreadable).await
                || self.store.repairs.is_lost(shard, unreadable);
            if is_settled && repaired != Some(unreadable) {
                repaired = Some(unreadable);
                continue;
            }
            if !self.store.repairs.is_lost(shard, unreadable) {
                return Err(error);
            }
            tracing::warn!(%shard, index = unreadable, "a snapshot lacks an entry that no replica has any more");
            remaining.remove(&unreadable);
            return Ok(Vec::new());
        }
    }
}

fn by_entry(parts: Vec<LivePart>) -> BTreeMap<u64, Vec<LivePart>> {
    let mut entries: BTreeMap<u64, Vec<LivePart>> = BTreeMap::new();
    for part in parts {
        entries.entry(part.index).or_default().push(part);
    }
    entries
}

/// An entry that should be in the log, but cannot be read.
struct UnreadableEntry {
    index: u64,
    error: ReadError,
}

/// Reads the live parts of the entry at `first`, and of those in `list` that the same read of the log returns.
fn read_live(
    log: &skein_node_storage::log::Log,
    shard: ShardId,
    first: u64,
    list: &BTreeMap<u64, Vec<LivePart>>,
) -> Result<Vec<RetainedEntry>, UnreadableEntry> {
    let unreadable = |index| move |error| UnreadableEntry { index, error };
    let mut live = Vec::new();
    let mut remaining = list.range(first..).peekable();
    for stored in log.read_kept(shard, first, PIECE_BYTES).map_err(unreadable(first))? {
        // The read may leave out entries that lie elsewhere. Stop at a gap: the receiver takes entries in order.
        let Some((index, parts)) = remaining.peek() else { break };
        match stored.index.cmp(index) {
            Ordering::Less => continue,
            Ordering::Greater => break,
            Ordering::Equal => {}
        }
        let slices = parts.iter().map(|part| {
            let LivePart { index, position, length } = *part;
            let bytes = match stored.parts.get(position, length) {
                Some(bytes) => bytes,
                // Another copy of the entry has more of it, with this part.
                None => log.read_part(shard, Part { index, position, length }).map_err(unreadable(index))?,
            };
            Ok((position, bytes))
        });
        let slices = slices.collect::<Result<Vec<_>, UnreadableEntry>>()?;
        let parts = Parts::new(slices).expect("the state's parts of an entry rise and do not overlap");
        live.push(RetainedEntry { index: stored.index, term: stored.term, parts });
        remaining.next();
    }
    Ok(live)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skein_node_core::broker::Shard;
    use skein_node_env::clock::Clock;
    use skein_node_storage::checkpoint::Checkpoints;
    use skein_proto::ids::NodeId;

    use super::*;
    use crate::{
        maintenance::repair::Repairer,
        state::{
            damage::Repairs,
            pages::PageMemory,
            replica::{Machine, Replica},
        },
        testing::{
            damaged::{DAMAGED, SHARD, entries, log, whole_entry},
            peers::FakePeers,
        },
    };

    /// Returns the indexes of the entries that a snapshot contains when its sender's peers have these entries.
    async fn sent(peers: Vec<RetainedEntry>) -> Vec<u64> {
        let dir = tempfile::tempdir().unwrap();
        let (log, repairs) = (log(5), Repairs::default());
        let replica = Arc::new(Replica::new(SHARD, Machine::Messages(Shard::new()), None));
        for entry in &entries()[1..4] {
            replica.apply_commands(entry).unwrap();
        }
        let transport = Arc::new(FakePeers::with_entries(peers));
        let repairer = Repairer::new(repairs.clone(), log.clone(), transport, NodeId::new(1), Clock::real());
        repairer.add_replica(&replica);
        tasks::spawn(Arc::new(repairer).run());
        let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(SHARD).unwrap();
        let store = ShardStore { checkpoint, replica, log, memory: PageMemory::new(0), repairs };
        let (mut live, mut found) = (LiveEntries::new(store, 0..9), Vec::new());
        while let Some(read) = live.read().await.unwrap() {
            found.extend(read);
        }
        found.into_iter().map(|entry| entry.index).collect()
    }

    #[tokio::test]
    async fn a_damaged_entry_is_repaired_and_sent_or_left_out_when_nobody_has_it() {
        assert_eq!(sent(vec![whole_entry()]).await, [DAMAGED, 3]);
        assert_eq!(sent(Vec::new()).await, [3]);
    }
}
