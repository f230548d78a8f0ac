//! A leader's side of cold retention: it finds the blocks that are due, reads them, and registers their object.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use skein_node_core::broker::{
    Block, ColdObject, Command, LiveSize, Offload, Queue, QueuePart, Record, RecordKey,
};
use skein_node_storage::log::Part;
use skein_proto::ids::QueueId;

use super::source::{ArchiveSource, SourceError, blocking, failed};
use crate::codec::{self, ProposedCommand};

/// The most queues in one object, which keeps its command far below the size of an entry.
const QUEUES_MAX: usize = 2_048;

/// A queue with so many extents waits until a whole chunk is due. Its state then grows with its bytes, not with time.
const SMALL_EXTENTS_MAX: usize = 64;

/// How long a registration holds snapshots up. Its quorum may depend on one of them.
const REGISTER_WAIT_MAX: Duration = Duration::from_secs(5);

/// A message shard that this node leads.
pub struct Offloader(pub ArchiveSource);

/// The blocks for one object.
#[derive(Default)]
pub struct DueBlocks {
    /// Each has at least one block.
    pub queues: Vec<(QueueId, Vec<Block>)>,
    /// Whether the object has no room for more.
    pub is_full: bool,
}

/// The cold objects of a checkpoint.
#[derive(Default)]
pub struct ColdListing {
    /// An object that was begun below this index, and is not listed, will never be needed again.
    pub floor: u64,
    /// Those that any queue refers to.
    pub objects: BTreeSet<ColdObject>,
}

impl Offloader {
    /// Returns the queues that may have cold blocks, those that have got least far first.
    pub fn queues(&self) -> Vec<QueueId> {
        let mut queues: Vec<_> = self.0.group.replica().with_messages(|shard| {
            let cold =
                shard.queues().filter(|queue| queue.settings().has_cold_retention() && !queue.is_retired());
            cold.map(|queue| (queue.cold_end(), queue.id())).collect()
        });
        queues.sort_unstable();
        queues.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the objects that the shard refers to.
    pub fn objects(&self) -> Vec<ColdObject> {
        self.0.group.replica().with_messages(|shard| {
            shard.queues().flat_map(Queue::cold_extents).map(|extent| extent.object).collect()
        })
    }

    /// Chooses the blocks of the next object. Locks the shard's state for one queue at a time.
    pub async fn due(
        &self,
        now_ms: u64,
        object_bytes: u64,
        chunk_bytes: u64,
        excluded: &BTreeSet<QueueId>,
    ) -> Result<DueBlocks, SourceError> {
        let (group, mut queues) = (Arc::clone(&self.0.group), self.queues());
        queues.retain(|id| !excluded.contains(id));
        blocking(move || {
            let (mut due, mut bytes_left) = (DueBlocks::default(), object_bytes);
            for id in queues {
                let found = group.replica().with_messages(|shard| {
                    let queue = shard.queue(id)?;
                    let may_be_small = queue.cold_extents().nth(SMALL_EXTENTS_MAX).is_none();
                    Some((queue.due_for_offload(now_ms, bytes_left.max(chunk_bytes)), may_be_small))
                });
                let (blocks, may_be_small) = found.unwrap_or_default();
                let size = |block: &Block| u64::from(block.span.length) + LiveSize::PART_OVERHEAD_BYTES;
                let bytes: u64 = blocks.iter().map(size).sum();
                if bytes >= chunk_bytes || (bytes > 0 && may_be_small) {
                    bytes_left = bytes_left.saturating_sub(bytes);
                    due.queues.push((id, blocks));
                }
                due.is_full = bytes_left == 0 || due.queues.len() == QUEUES_MAX;
                if due.is_full {
                    break;
                }
            }
            due
        })
        .await
    }

    /// Reads the blocks of one queue, without those that it has dropped meanwhile. Has damaged ones repaired.
    pub async fn read(&self, queue: QueueId, blocks: Vec<Block>) -> Result<Vec<(Part, Bytes)>, SourceError> {
        let (store, shard) = (self.0.group.handle.store.clone(), self.0.group.shard());
        blocking(move || {
            let part_of =
                |it: &Block| Part { index: it.index, position: it.span.position, length: it.span.length };
            let mut parts: Vec<_> = blocks.iter().map(part_of).collect();
            parts.sort_unstable();
            parts.dedup();
            let mut read = Vec::with_capacity(parts.len());
            for (&part, found) in parts.iter().zip(store.log.read_parts(shard, &parts)) {
                let is_kept =
                    || store.replica.with_messages(|it| it.queue(queue)?.range_of_entry(part.index));
                match found.map_or_else(|| store.log.read_part(shard, part), Ok) {
                    Ok(bytes) => read.push((part, bytes)),
                    Err(_) if is_kept().is_none() => {}
                    Err(error) => {
                        store.repairs.report(shard, part.index);
                        let name = store.replica.with_messages(|it| Some(it.queue(queue)?.name().to_owned()));
                        let name = name.unwrap_or_default();
                        return Err(failed(format!("messages of queue {name:?} cannot go cold: {error}")));
                    }
                }
            }
            Ok(read)
        })
        .await?
    }

    /// Makes the blocks of a stored object cold. After an error that may still happen, so the object must stay.
    pub async fn register(&self, extents: Offload) -> Result<(), SourceError> {
        let _turn = self.0.group.replica().offloads.turn.write().await;
        // A state that was discarded meanwhile would have shown blocks as dropped.
        self.0.confirm(self.0.applied_index()).await?;
        let command = ProposedCommand::for_shard(&Command::Offload(extents));
        let proposed = async { self.0.group.proposals().propose(command).await.map(drop).map_err(failed) };
        let answer = tokio::time::timeout(REGISTER_WAIT_MAX, proposed).await;
        answer.map_err(|_| failed("a cold object was not registered in time"))?
    }
}

impl ColdListing {
    /// Notes a record of the checkpoint.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), SourceError> {
        if let Ok(RecordKey::Shard | RecordKey::Queue { part: QueuePart::Cold(_), .. }) =
            codec::decode_key(key)
        {
            match codec::decode_record(key, value).map_err(failed)?.1 {
                Record::Shard(head) => self.floor = head.cold_floor,
                Record::Cold(extent) => _ = self.objects.insert(extent.object),
                _ => {}
            }
        }
        Ok(())
    }
}
