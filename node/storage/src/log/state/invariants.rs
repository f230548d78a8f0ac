//! The invariants of the log, which the writer of a debug build checks at its start and between batches: the index, the
//! cache and the queue together hold the log that its users see.

use std::sync::atomic::Ordering;

use skein_proto::ids::ShardId;

use super::{Index, Item, ShardMetadata, Shared, State};
use crate::log::format::Kind;

/// How many entries, records and spans are checked per batch on average: a few microseconds.
const ITEMS_PER_BATCH: usize = 64;

type Verdict = Result<(), &'static str>;

impl Shared {
    /// Panics if an invariant is broken. The writer must have written all that it took. Returns how many batches to
    /// leave unchecked, so that the cost per batch is constant.
    pub(in crate::log) fn check_invariants(&self) -> usize {
        let state = self.lock();
        let verdict = state.verify(self.waiting_bytes.load(Ordering::Relaxed));
        let item_count =
            state.cache.entry_count() + state.queue.len() + state.all_metadata.len() * state.slots.len();
        // A panicking writer needs the lock to report its failure.
        drop(state);
        if let Err(broken) = verdict {
            panic!("broken invariant in the log at {}: {broken}", self.dir.display());
        }
        item_count / ITEMS_PER_BATCH
    }
}

impl State {
    fn verify(&self, waiting_bytes: u64) -> Verdict {
        if self.failure.is_some() {
            // Queued records were discarded.
            return Ok(());
        }
        verify_index(&self.index)?;
        require(
            self.index.segments().iter().eq(self.slots.keys().copied()),
            "the open segments are not those of the index",
        )?;
        let (mut bytes, mut entry_count) = (0, 0);
        for item in &self.queue {
            if let Item::Record(record) = item {
                bytes += record.encoded_bytes() as u64;
                entry_count += u64::from(record.kind == Kind::Entry);
            }
        }
        require(bytes == waiting_bytes, "the waiting bytes are miscounted")?;
        require(self.cache.is_consistent(entry_count), "the cache miscounts its entries")?;
        self.all_metadata.iter().try_for_each(|(&shard, metadata)| self.verify_shard(shard, metadata))
    }

    fn verify_shard(&self, shard: ShardId, metadata: &ShardMetadata) -> Verdict {
        let live = metadata.live();
        let starts = metadata.terms().map(|run| run.first).chain([live.end]);
        require(starts.is_sorted_by(|one, next| one < next), "runs of terms are out of order")?;
        let cached_from = self.cache.first_index(shard).unwrap_or(live.end);
        let cached = self.cache.entries(shard).map(|entry| (entry.index, Some(entry.term)));
        let tail = (cached_from.max(live.start)..live.end).map(|index| (index, metadata.term_at(index)));
        require(cached.eq(tail), "the cache is not the tail of the log")?;
        let unwritten = ShardMetadata::default();
        let on_disk = self.index.shard(shard).map_or(&unwritten, |indexed| indexed.metadata());
        if cached_from > live.start {
            let is_on_disk = |index| on_disk.term_at(index) == metadata.term_at(index);
            require(
                is_on_disk(live.start) && is_on_disk(cached_from - 1),
                "an entry is neither cached nor on disk",
            )?;
        }
        // Commit positions are written later.
        let mut expected = metadata.clone();
        expected.committed.clone_from(&on_disk.committed);
        require(!self.queue.is_empty() || expected == *on_disk, "a change is neither queued nor on disk")
    }
}

fn verify_index(index: &Index) -> Verdict {
    require(index.segments().newest() == Some(index.active()), "the active segment is not the newest")?;
    require(index.first_missing().is_none(), "a live entry is in no segment")?;
    for (shard, indexed) in index.shards() {
        let are_ordered =
            indexed.spans().is_sorted_by(|span, next| span.end <= next.first && span.segment <= next.segment);
        require(are_ordered, "spans overlap or are out of order")?;
        let mut segments =
            indexed.spans().map(|span| span.segment).chain(indexed.retained().map(|(number, _)| number));
        require(
            segments.all(|number| index.segments().contains(number)),
            "the index refers to a retired segment",
        )?;
        if let Some(span) = indexed.spans().next_back().filter(|span| span.segment == index.active()) {
            let entries = index.positions().shards.get(&shard).map(|positions| &positions.entries);
            let are_placed =
                entries.is_some_and(|entries| entries.first <= span.first && span.end <= entries.end());
            require(are_placed, "an entry of the active segment has no position")?;
        }
    }
    Ok(())
}

const fn require(holds: bool, broken: &'static str) -> Verdict {
    if holds { Ok(()) } else { Err(broken) }
}

#[cfg(test)]
mod tests {
    use skein_node_env::disk::faulty::FaultyDisk;

    use crate::log::tests::{A, append, entries, open};

    #[test]
    fn half_a_truncation_and_wrong_counts_are_found() {
        let log = open(&FaultyDisk::new(1));
        append(&log, A, entries(1..5, 1, 10));
        log.clone().close();
        let mut state = log.shared.lock();
        assert_eq!(state.verify(0), Ok(()));
        assert_eq!(state.verify(1), Err("the waiting bytes are miscounted"));
        state.all_metadata.get_mut(&A).unwrap().truncate(3);
        assert_eq!(state.verify(0), Err("the cache is not the tail of the log"));
        state.cache.truncate(A, 3);
        assert_eq!(state.verify(0), Err("a change is neither queued nor on disk"));
        state.slots.clear();
        assert_eq!(state.verify(0), Err("the open segments are not those of the index"));
    }
}
