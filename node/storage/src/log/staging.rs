//! The log's side of receiving a snapshot: how far it has come, and the gap that installing it leaves in the entries.

use std::ops::Range;

use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::ShardId;

use super::{Done, EntryId, Log, RetainedEntry, format::Record, index_block::encode_gaps, state::State};

/// The most gaps in a shard's entries. Every segment and every index repeats them, with 16 bytes each.
const GAPS_MAX: usize = 256;

/// What a shard's log holds for a snapshot that is not installed yet. The default is nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Staging {
    /// The appended entries up to this one are committed, and stay readable after a purge past the end. 0 for none.
    pub base_index: u64,
    /// Kept records have what is needed of the later entries up to this one.
    pub staged_index: u64,
}

impl Log {
    /// Returns what was last [staged](Self::stage), unless a purge past the end has followed.
    pub fn staging(&self, shard: ShardId) -> Staging {
        self.shared.lock().all_metadata.get(&shard).map(|metadata| metadata.staging).unwrap_or_default()
    }

    /// Like [`keep`](Self::keep), and then records the snapshot's progress. Needs feature level 9: earlier versions
    /// cannot open the log afterwards.
    pub fn stage(&self, shard: ShardId, entries: &[RetainedEntry], staging: Staging, done: Done) {
        let mut records = self.kept_records(shard, entries);
        records.push(Record::staged(shard, staging));
        let mut state = self.shared.lock();
        if state.is_writable() {
            state.all_metadata.entry(shard).or_default().staging = staging;
        }
        self.enqueue(state, records, Some(done));
    }

    /// Whether a snapshot may have a base, which adds a gap. One without a base removes all gaps.
    pub fn takes_gap(&self, shard: ShardId) -> bool {
        self.shared.lock().joined_gaps(shard).len() < GAPS_MAX
    }
}

impl State {
    /// Moves a shard's purge point up, and returns the record that says so.
    pub(super) fn purge(&mut self, shard: ShardId, upto: EntryId) -> Record {
        let metadata = self.all_metadata.entry(shard).or_default();
        let (live, base_index) = (metadata.live(), metadata.staging.base_index);
        if base_index == 0 || upto.index < live.end || is_planted(Bug::SnapshotVoidsBase) {
            metadata.purge(upto);
            return Record::purge(shard, upto.index, upto.term);
        }
        let mut gaps = self.joined_gaps(shard);
        gaps.push(base_index.saturating_add(1).clamp(live.start, live.end)..upto.index.saturating_add(1));
        let record = Record::skip(shard, upto, encode_gaps(&gaps));
        self.all_metadata.entry(shard).or_default().skip(upto, gaps).expect("the gap follows the others");
        record
    }

    /// Returns a shard's gaps. Those that have no entries between them any more are joined.
    fn joined_gaps(&self, shard: ShardId) -> Vec<Range<u64>> {
        let mut gaps =
            self.all_metadata.get(&shard).map(|metadata| metadata.gaps.clone()).unwrap_or_default();
        let Some(indexed) = self.index.shard(shard) else { return gaps };
        gaps.dedup_by(|gap, before| {
            // Entries that are still queued are in no span.
            let is_joined = gap.end <= indexed.metadata().live().start
                && !indexed.spans().any(|span| span.first < gap.start && before.end < span.end);
            if is_joined {
                before.end = gap.end;
            }
            is_joined
        });
        gaps
    }
}
