//! A shard whose log has a damaged entry.

use std::{path::Path, sync::Arc};

use openraft::{EntryPayload, entry::RaftEntry as _};
use skein_node_env::disk::{Disk as _, faulty::FaultyDisk};
use skein_node_storage::log::{Entry, EntryId, Log, LogOptions, Parts, RetainedEntry};
use skein_proto::ids::ShardId;

use super::fuzz::seeds;
use crate::{
    codec::metadata,
    types::{Membership, RaftEntry},
    wire::log_id,
};

/// The shard.
pub(crate) const SHARD: ShardId = ShardId::new(1);

/// The entry that is damaged. It has messages.
pub(crate) const DAMAGED: u64 = 2;

/// Returns the shard's entries, all of term 1.
pub(crate) fn entries() -> Vec<Entry> {
    let payloads = [bytes::Bytes::new()].into_iter().chain(seeds::shard_entries());
    (0..).zip(payloads).map(|(index, payload)| Entry { index, term: 1, payload }).collect()
}

/// Returns the damaged entry as it was.
pub(crate) fn whole_entry() -> RetainedEntry {
    let Entry { index, term, payload } = entries().swap_remove(DAMAGED as usize);
    RetainedEntry { index, term, parts: Parts::whole(payload) }
}

/// Returns a log with these entries. They are known to be committed up to `committed`, and [`DAMAGED`] is damaged.
pub(crate) fn log(committed: u64) -> Log {
    log_of(entries(), committed)
}

/// Like [`log`], but the first entry names these voters.
pub(crate) fn log_with_voters(committed: u64, voter_sets: &[&[u64]]) -> Log {
    let voter_sets = voter_sets.iter().map(|voters| voters.iter().copied().collect()).collect();
    let membership = EntryPayload::Membership(Membership::new_with_defaults(voter_sets, []));
    let mut entries = entries();
    entries[0] = metadata::entry_to_log(RaftEntry::new(log_id(EntryId { term: 1, index: 0 }), membership));
    log_of(entries, committed)
}

fn log_of(entries: Vec<Entry>, committed: u64) -> Log {
    let payload = entries[DAMAGED as usize].payload.clone();
    let disk = FaultyDisk::new(1);
    let dir = Path::new("log");
    let open = || Log::open(Arc::new(disk.clone()), dir, LogOptions::default(), drop).unwrap();
    let log = open();
    log.save_vote(SHARD, metadata::encode_vote(seeds::vote()), Box::new(drop));
    log.save_committed(SHARD, metadata::encode_log_id(EntryId { term: 1, index: committed }));
    for entry in entries {
        // Written one after the other: damage can be told from a torn write only if something was written after it.
        let (done, durable) = std::sync::mpsc::channel();
        log.append(SHARD, vec![entry], Box::new(move |result| drop(done.send(result))));
        durable.recv().unwrap().unwrap();
    }
    log.close();
    let segment = disk.list(dir).unwrap().into_iter().filter(|name| name.ends_with(".seg")).min().unwrap();
    let mut contents = disk.contents(&dir.join(&segment));
    let at = contents.windows(payload.len()).position(|bytes| bytes == payload).unwrap();
    contents[at] ^= 1;
    disk.overwrite(&dir.join(&segment), contents);
    let log = open();
    assert_eq!(log.damaged(), [(SHARD, DAMAGED)]);
    log
}
