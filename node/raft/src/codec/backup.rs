//! Encodes the state of a shard or of the catalog as the pieces of a backup.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message as _;
use skein_node_core::broker::{
    BackupItem, BackupTotals, Block, CommittedOffset, Exporter, Record, RecordKey,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{QueueId, ShardId},
    schema::storage::{self as wire, backup_item::Item},
};

use super::record::keyed_to_wire;

/// The size that pieces stay below, unless one item is larger: each becomes an entry when it is restored.
const PIECE_BYTES: usize = 1 << 20;

/// Makes the pieces of one shard, one at a time. It holds no more than one record and one piece.
#[derive(Debug)]
pub struct PieceEncoder {
    shard: ShardId,
    exporter: Exporter,
    /// Items whose messages have not been read yet.
    pending: VecDeque<BackupItem>,
    /// The item that the previous piece had no room for, or those before a failed read.
    carried: Vec<wire::BackupItem>,
    has_all_records: bool,
    /// `None` after the last piece.
    next_number: Option<u64>,
}

impl PieceEncoder {
    /// Creates the encoder for a shard, which may be the catalog.
    pub fn new(shard: ShardId) -> Self {
        Self {
            shard,
            exporter: Exporter::default(),
            pending: VecDeque::new(),
            carried: Vec::new(),
            has_all_records: false,
            next_number: Some(0),
        }
    }

    /// Returns the next piece; `None` after the last. There is at least one.
    ///
    /// `next_record` gives the records of the state at one index, in key order. `read` gives the bytes of a block.
    ///
    /// # Errors
    /// Those of the two functions. After one of `read`, the next call goes on with the same block.
    pub fn encode_next<E>(
        &mut self,
        next_record: &mut dyn FnMut() -> Result<Option<(RecordKey, Record)>, E>,
        read: &mut dyn FnMut(&Block) -> Result<Bytes, E>,
    ) -> Result<Option<Bytes>, E> {
        let Some(number) = self.next_number else { return Ok(None) };
        let mut items = std::mem::take(&mut self.carried);
        let mut bytes: usize = items.iter().map(wire::BackupItem::encoded_len).sum();
        while let Some(item) = self.next_item(next_record)? {
            let item = item_to_wire(&item, read).inspect_err(|_| {
                self.pending.push_front(item);
                self.carried = std::mem::take(&mut items);
            })?;
            bytes += item.encoded_len();
            if bytes > PIECE_BYTES && !items.is_empty() {
                self.carried.push(item);
                break;
            }
            items.push(item);
        }
        let is_last = self.carried.is_empty();
        self.next_number = (!is_last).then_some(number + 1);
        let (shard_id, feature_level) = (self.shard.get(), FeatureLevel::NEWEST.get());
        Ok(Some(wire::BackupPiece { shard_id, number, is_last, items, feature_level }.encode_to_vec().into()))
    }

    /// Returns the totals of all pieces, once the last one is made.
    pub const fn totals(&self) -> BackupTotals {
        self.exporter.totals()
    }

    fn next_item<E>(
        &mut self,
        next_record: &mut dyn FnMut() -> Result<Option<(RecordKey, Record)>, E>,
    ) -> Result<Option<BackupItem>, E> {
        while self.pending.is_empty() && !self.has_all_records {
            let record = next_record()?;
            self.has_all_records = record.is_none();
            self.pending.extend(match record {
                Some((key, record)) => self.exporter.push(key, record),
                None => self.exporter.flush(),
            });
        }
        Ok(self.pending.pop_front())
    }
}

pub(super) fn item_to_wire<E>(
    item: &BackupItem,
    read: &mut dyn FnMut(&Block) -> Result<Bytes, E>,
) -> Result<wire::BackupItem, E> {
    let item = match item {
        BackupItem::Record(key, record) => Item::Record(keyed_to_wire(*key, record)),
        BackupItem::Block(queue, block) => Item::Block(wire::BackupBlock {
            queue_id: queue.get(),
            first_offset: block.first.get(),
            count: block.count,
            published_at_ms: block.published_at_ms,
            ttl_ms: block.properties.ttl_ms,
            deliver_at_ms: block.properties.deliver_at_ms,
            priority: block.properties.priority.into(),
            key_slot: block.properties.key_slot.into(),
            batch: read(block)?,
        }),
        BackupItem::Offsets(group, offsets) => {
            let to_wire = |(queue, committed): &(QueueId, CommittedOffset)| wire::BackupOffset {
                queue_id: queue.get(),
                offset: committed.offset,
                metadata: committed.metadata.clone(),
            };
            let offsets = offsets.iter().map(to_wire).collect();
            Item::Offsets(wire::BackupOffsets { group: group.clone(), offsets })
        }
        BackupItem::Ends(ends) => Item::Ends(wire::QueueEnds {
            next_offsets: ends.iter().map(|(queue, end)| (queue.get(), end.get())).collect(),
        }),
    };
    Ok(wire::BackupItem { item: Some(item) })
}
