//! Makes large checkpoints quickly: applies and saves publishes as a node does, but without Raft and without bodies.

use std::{path::Path, sync::Arc};

use skein_node_core::broker::{BlockSpan, Command, EntryMeta, Queue};
use skein_node_env::disk::faulty::FaultyDisk;
use skein_node_storage::{
    checkpoint::Checkpoint,
    log::{EntryId, Log, LogOptions, SEGMENT_BYTES_MIN},
};
use skein_proto::ids::ShardId;

use crate::{
    Repairs,
    state::{load, pages::PageMemory, replica::Replica, store::ShardStore},
};

/// The size of each batch.
pub const BATCH_BYTES: u32 = 16 << 10;
/// How many batches an entry has.
pub const ENTRY_BATCHES: u32 = 16;

/// Each save has some 32 pages, as those of a busy shard do.
const SAVE_EVERY_ENTRIES: u64 = 512;

/// Adds `count` entries after `last` to a checkpoint. Their batches go to the shard's queues in turn.
pub fn extend(shard: ShardId, checkpoint: &Checkpoint, last: EntryId, count: u64) {
    let store = open(shard, checkpoint);
    let queues: Vec<_> = store.replica.with_messages(|shard| shard.queues().map(Queue::id).collect());
    let mut queues = queues.into_iter().cycle();
    for index in last.index + 1..=last.index + count {
        let publishes = (0..ENTRY_BATCHES).zip(&mut queues).map(|(place, queue)| {
            let block = BlockSpan { position: place * BATCH_BYTES, length: BATCH_BYTES };
            Command::Publish { queue, producer: None, count: 1, block, runs: Vec::new(), partitions: 0 }
        });
        store.replica.with_messages(|shard| {
            let entry = EntryMeta { index, leader_time_ms: shard.time_ms(), replicated_index: index };
            shard.apply_entry(entry, &publishes.collect::<Vec<_>>())
        });
        if (last.index + count - index).is_multiple_of(SAVE_EVERY_ENTRIES) {
            store.replica.apply_consensus(EntryId { index, ..last }, None);
            store.save(store.replica.take_changes()).unwrap();
        }
    }
}

/// Loads a checkpoint as a node without memory for pages does at its start.
pub(crate) fn open(shard: ShardId, checkpoint: &Checkpoint) -> ShardStore {
    let memory = PageMemory::new(0);
    let (machine, position) = load::machine_from_heads(shard, checkpoint, &memory).unwrap();
    let options = LogOptions { segment_bytes: SEGMENT_BYTES_MIN, ..LogOptions::default() };
    let log = Log::open(Arc::new(FaultyDisk::new(1)), Path::new("log"), options, drop).unwrap();
    let replica = Arc::new(Replica::new(shard, machine, position));
    ShardStore { checkpoint: checkpoint.clone(), replica, log, memory, repairs: Repairs::default() }
}
