//! The cache of the newest entries of all shards, which serves every read near the end of the log.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

use skein_proto::ids::ShardId;

use super::{Entry, Log};

/// An entry's cost besides its payload: its struct, its place in a queue, and the payload's reference count.
const ENTRY_OVERHEAD_BYTES: usize = 96;

/// The newest bytes of the log stay even if they are [released](TailCache::release). A new leader looks for the end of
/// each follower's log by bisection, and each halving of this size costs it one more read from disk.
const RESERVED_BYTES: u64 = 4 << 20;

/// How much the log grows between two reports that more entries may be released.
const GROWTH_STEP_BYTES: u64 = 1 << 20;

/// Unused capacity for entries that a shard may keep, besides a share in proportion to its entries: 64 KiB.
const SPARE_ENTRIES_MAX: usize = 1_024;

/// The entries among the newest bytes of the log, except those that were released. Released entries make no room for
/// older ones, because a small entry may pin a large buffer in which it was received together with them.
///
/// Entries that are not on disk yet stay whatever the limit, because they cannot be read from anywhere else.
#[derive(Debug)]
pub(super) struct TailCache {
    /// The entries of each shard, without a gap and up to its newest.
    shards: BTreeMap<ShardId, VecDeque<CachedEntry>>,
    bytes: usize,
    bytes_max: usize,
    /// How many entries were ever added.
    pushed_count: u64,
    /// The bytes of all those entries.
    pushed_bytes: u64,
    /// How many of them are on disk. Entries are written in the order in which they were added.
    written_count: u64,
}

#[derive(Debug)]
struct CachedEntry {
    /// How many entries were added before this one.
    stamp: u64,
    /// The bytes of those entries.
    bytes_before: u64,
    entry: Entry,
}

impl Log {
    /// Waits until the log has grown enough to [release](Self::release_cached) more entries. For one caller at a time.
    pub async fn cache_grown(&self) {
        self.shared.cache_grown.notified().await;
    }

    /// Returns the index of the shard's first cached entry, if it is old enough to be released.
    pub fn first_releasable(&self, shard: ShardId) -> Option<u64> {
        self.shared.lock().cache.first_releasable(shard)
    }

    /// Lets the cache drop the shard's entries before `first_needed`. They can still be read from disk.
    pub fn release_cached(&self, shard: ShardId, first_needed: u64) {
        self.shared.lock().cache.release(shard, first_needed);
    }
}

impl CachedEntry {
    fn bytes(&self) -> usize {
        self.entry.payload.len() + ENTRY_OVERHEAD_BYTES
    }
}

impl TailCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            shards: BTreeMap::new(),
            bytes: 0,
            bytes_max,
            pushed_count: 0,
            pushed_bytes: 0,
            written_count: 0,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns a number that rises whenever the log has grown by [`GROWTH_STEP_BYTES`].
    pub(super) fn growth_steps(&self) -> u64 {
        self.pushed_bytes / GROWTH_STEP_BYTES
    }

    /// Adds an entry that is not on disk yet. It must follow the shard's newest cached entry, if there is one.
    pub(super) fn push(&mut self, shard: ShardId, entry: Entry) {
        let cached = CachedEntry { stamp: self.pushed_count, bytes_before: self.pushed_bytes, entry };
        self.pushed_count += 1;
        self.pushed_bytes += cached.bytes() as u64;
        self.bytes += cached.bytes();
        self.shards.entry(shard).or_default().push_back(cached);
    }

    /// Notes that the next `count` entries, in the order in which they were added, are on disk.
    pub(super) fn mark_written(&mut self, count: u64) {
        self.written_count += count;
        assert!(self.written_count <= self.pushed_count, "only what was put in is written");
        let horizon = self.horizon(self.bytes_max as u64);
        for entries in self.shards.values_mut() {
            self.bytes -= drop_oldest(entries, |cached| horizon.has_passed(cached));
        }
    }

    /// Drops the shard's entries from `first_removed` on.
    pub(super) fn truncate(&mut self, shard: ShardId, first_removed: u64) {
        let Some(entries) = self.shards.get_mut(&shard) else {
            return;
        };
        while let Some(cached) = entries.pop_back_if(|cached| cached.entry.index >= first_removed) {
            self.bytes -= cached.bytes();
        }
    }

    /// Drops the shard's entries up to `last_removed`.
    pub(super) fn purge(&mut self, shard: ShardId, last_removed: u64) {
        let Some(entries) = self.shards.get_mut(&shard) else {
            return;
        };
        self.bytes -= drop_oldest(entries, |cached| cached.entry.index <= last_removed);
    }

    /// Returns the index of the shard's first cached entry, if [`release`](Self::release) would drop it.
    pub(super) fn first_releasable(&self, shard: ShardId) -> Option<u64> {
        let first = self.shards.get(&shard)?.front()?;
        self.horizon(RESERVED_BYTES).has_passed(first).then_some(first.entry.index)
    }

    /// Drops the shard's entries before `first_needed`, as far as they are on disk and not [reserved](RESERVED_BYTES).
    pub(super) fn release(&mut self, shard: ShardId, first_needed: u64) {
        let horizon = self.horizon(RESERVED_BYTES);
        let Some(entries) = self.shards.get_mut(&shard) else {
            return;
        };
        self.bytes -=
            drop_oldest(entries, |cached| cached.entry.index < first_needed && horizon.has_passed(cached));
    }

    /// Returns the index of the shard's first cached entry.
    pub(super) fn first_index(&self, shard: ShardId) -> Option<u64> {
        self.shards.get(&shard)?.front().map(|cached| cached.entry.index)
    }

    /// Returns the cached entries from the start of `range`, as many as fit into `bytes_max` but at least one. Empty if
    /// the first entry of the range is not cached.
    pub(super) fn read(&self, shard: ShardId, range: Range<u64>, bytes_max: usize) -> Vec<Entry> {
        let Some(entries) = self.shards.get(&shard) else {
            return Vec::new();
        };
        let Some(skipped) = entries.front().and_then(|first| range.start.checked_sub(first.entry.index))
        else {
            return Vec::new();
        };
        let mut bytes: usize = 0;
        entries
            .iter()
            .skip(usize::try_from(skipped).unwrap_or(usize::MAX))
            .map(|cached| &cached.entry)
            .take_while(|entry| {
                let is_first = entry.index == range.start;
                bytes = bytes.saturating_add(entry.payload.len());
                entry.index < range.end && (is_first || bytes <= bytes_max)
            })
            .cloned()
            .collect()
    }

    pub(super) fn entry_count(&self) -> usize {
        self.shards.values().map(VecDeque::len).sum()
    }

    /// Returns the shard's cached entries, oldest first.
    pub(super) fn entries(&self, shard: ShardId) -> impl Iterator<Item = &Entry> {
        self.shards.get(&shard).into_iter().flatten().map(|cached| &cached.entry)
    }

    /// Whether its counters are right, given how many entries are not on disk yet.
    pub(super) fn is_consistent(&self, unwritten_count: u64) -> bool {
        self.written_count + unwritten_count == self.pushed_count
            && self.shards.values().flatten().map(CachedEntry::bytes).sum::<usize>() == self.bytes
    }

    fn horizon(&self, newest_bytes: u64) -> ReleaseBoundary {
        ReleaseBoundary {
            written_count: self.written_count,
            bytes: self.pushed_bytes.saturating_sub(newest_bytes),
        }
    }
}

/// The place in the log before which entries may leave the cache.
#[derive(Clone, Copy)]
struct ReleaseBoundary {
    written_count: u64,
    bytes: u64,
}

impl ReleaseBoundary {
    fn has_passed(self, cached: &CachedEntry) -> bool {
        cached.stamp < self.written_count && cached.bytes_before < self.bytes
    }
}

/// Drops entries from the front for as long as they are `unwanted`, and returns their bytes.
fn drop_oldest(entries: &mut VecDeque<CachedEntry>, unwanted: impl Fn(&CachedEntry) -> bool) -> usize {
    let mut bytes = 0;
    while let Some(cached) = entries.pop_front_if(|cached| unwanted(cached)) {
        bytes += cached.bytes();
    }
    if entries.capacity() > SPARE_ENTRIES_MAX + 4 * entries.len() {
        entries.shrink_to(SPARE_ENTRIES_MAX + entries.len());
    }
    bytes
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const A: ShardId = ShardId::new(1);
    const B: ShardId = ShardId::new(2);

    fn entry(index: u64) -> Entry {
        Entry { index, term: 1, payload: Bytes::from(vec![0; 100]) }
    }

    fn indexes(entries: &[Entry]) -> Vec<u64> {
        entries.iter().map(|entry| entry.index).collect()
    }

    #[test]
    fn the_oldest_written_entry_goes_first_whatever_its_shard() {
        let mut cache = TailCache::new(3 * (100 + ENTRY_OVERHEAD_BYTES));
        for (shard, index) in [(A, 1), (B, 1), (A, 2), (B, 2)] {
            cache.push(shard, entry(index));
        }
        assert_eq!(
            indexes(&cache.read(A, 1..9, usize::MAX)),
            [1, 2],
            "nothing is written, so everything stays"
        );
        cache.mark_written(1);
        assert!(cache.read(A, 1..9, usize::MAX).is_empty());
        assert_eq!(indexes(&cache.read(A, 2..9, usize::MAX)), [2]);
        cache.push(A, entry(3));
        cache.mark_written(1);
        assert_eq!(indexes(&cache.read(B, 2..9, usize::MAX)), [2]);
        assert_eq!(cache.bytes(), 3 * (100 + ENTRY_OVERHEAD_BYTES));
    }

    #[test]
    fn reads_stop_at_the_byte_bound_but_give_one_entry() {
        let mut cache = TailCache::new(usize::MAX);
        (1..=5).for_each(|index| cache.push(A, entry(index)));
        assert_eq!(indexes(&cache.read(A, 2..9, 1)), [2]);
        assert_eq!(indexes(&cache.read(A, 2..9, 250)), [2, 3]);
        assert_eq!(indexes(&cache.read(A, 2..4, usize::MAX)), [2, 3]);
        assert!(cache.read(A, 3..3, usize::MAX).is_empty());
        assert!(cache.read(A, 6..9, usize::MAX).is_empty());
    }

    #[test]
    fn truncation_and_purge_give_their_bytes_back() {
        let mut cache = TailCache::new(usize::MAX);
        (1..=5).for_each(|index| cache.push(A, entry(index)));
        cache.truncate(A, 4);
        cache.purge(A, 1);
        assert_eq!(indexes(&cache.read(A, 2..9, usize::MAX)), [2, 3]);
        cache.purge(A, 9);
        assert_eq!(cache.bytes(), 0);
    }

    /// Returns an entry that counts as 1 MiB.
    fn large(index: u64) -> Entry {
        Entry { index, term: 1, payload: Bytes::from(vec![0; (1 << 20) - ENTRY_OVERHEAD_BYTES]) }
    }

    #[test]
    fn a_release_spares_what_is_unwritten_needed_or_reserved() {
        let mut cache = TailCache::new(usize::MAX);
        (1..=10).for_each(|index| cache.push(A, large(index)));
        assert_eq!((cache.first_releasable(A), cache.growth_steps()), (None, 10));
        cache.mark_written(2);
        cache.release(A, 11);
        assert_eq!(cache.first_index(A), Some(3));
        cache.mark_written(8);
        cache.release(A, 5);
        assert_eq!(cache.first_releasable(A), Some(5));
        cache.release(A, 11);
        assert_eq!((cache.first_releasable(A), cache.bytes() as u64), (None, RESERVED_BYTES));
    }

    #[test]
    fn released_entries_make_no_room_for_older_ones() {
        let mut cache = TailCache::new(8 << 20);
        cache.push(B, entry(1));
        cache.mark_written(1);
        for index in 1..=8 {
            assert_eq!(cache.first_index(B), Some(1));
            cache.push(A, large(index));
            cache.mark_written(1);
            cache.release(A, index);
        }
        assert_eq!(cache.first_index(B), None);
    }

    #[test]
    fn excess_capacity_is_released() {
        let mut cache = TailCache::new(usize::MAX);
        (1..=10_000).for_each(|index| cache.push(A, entry(index)));
        cache.purge(A, 10_000);
        assert!(cache.shards[&A].capacity() <= SPARE_ENTRIES_MAX);
    }
}
