//! A shard whose log has a damaged entry.

use std::{path::Path, sync::Arc};

use skein_node_env::disk::{Disk as _, faulty::FaultyDisk};
use skein_node_storage::log::{Entry, EntryId, Log, LogOptions, Parts, RetainedEntry};
use skein_proto::ids::ShardId;

use super::fuzz::seeds;
use crate::codec::metadata;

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
    let disk = FaultyDisk::new(1);
    let dir = Path::new("log");
    let open = || Log::open(Arc::new(disk.clone()), dir, LogOptions::default(), drop).unwrap();
    let log = open();
    log.save_vote(SHARD, metadata::encode_vote(seeds::vote()), Box::new(drop));
    log.save_committed(SHARD, metadata::encode_log_id(EntryId { term: 1, index: committed }));
    for entry in entries() {
        // Written one after the other: damage can be told from a torn write only if something was written after it.
        let (done, durable) = std::sync::mpsc::channel();
        log.append(SHARD, vec![entry], Box::new(move |result| drop(done.send(result))));
        durable.recv().unwrap().unwrap();
    }
    log.close();
    let payload = entries().swap_remove(DAMAGED as usize).payload;
    let segment = disk.list(dir).unwrap().into_iter().filter(|name| name.ends_with(".seg")).min().unwrap();
    let mut contents = disk.contents(&dir.join(&segment));
    let at = contents.windows(payload.len()).position(|bytes| bytes == payload).unwrap();
    contents[at] ^= 1;
    disk.overwrite(&dir.join(&segment), contents);
    let log = open();
    assert_eq!(log.damaged(), [(SHARD, DAMAGED)]);
    log
}
