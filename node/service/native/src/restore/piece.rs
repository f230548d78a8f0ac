//! Prepares a piece of a backup for this cluster: checks the messages, which the core never sees, and changes the ids.

use std::collections::BTreeMap;

use bytes::Bytes;
use skein_kafka::records;
use skein_node_core::{
    batch::{self, Allowances, BatchError, MessageLimits},
    broker::{
        BackupItem, BackupPiece, Block, Catalog, KafkaKey, KafkaStateRecord, Record, RecordKey, RestoreHead,
    },
};
use skein_node_raft::codec;
use skein_node_service_kafka::coordinator_shard;
use skein_proto::{
    features::FeatureLevel,
    ids::ShardId,
    limits::{self, LARGE_BATCH_BYTES_MAX},
    names,
};

/// The largest piece: the largest batch plus its metadata.
const PIECE_BYTES_MAX: usize = LARGE_BATCH_BYTES_MAX + 1_024;

/// The largest piece of the catalog: a topic with the most bindings, twice over.
const DEFINITIONS_BYTES_MAX: usize = 2 * limits::TOPIC_FILTER_BYTES_MAX;

/// Decodes a piece, and makes sure that its messages can be delivered. May decompress them, so it may take a while.
pub(super) fn read(payload: &Bytes) -> Result<BackupPiece, String> {
    if payload.len() > PIECE_BYTES_MAX {
        return Err(format!("a piece has {} bytes, and {PIECE_BYTES_MAX} is the most", payload.len()));
    }
    let piece = codec::decode_piece(payload).map_err(|error| format!("a piece cannot be read: {error}"))?;
    let is_catalog = piece.source == ShardId::CATALOG;
    let is_sound = |item: &BackupItem| match item {
        BackupItem::Record(..) => is_catalog || item.queue().is_some(),
        BackupItem::Block(_, block) => !is_catalog && is_deliverable(block, payload),
        BackupItem::Offsets(group, _) => {
            let (namespace, name) = names::split(group);
            !is_catalog && limits::is_valid_name(namespace) && limits::is_valid_name(name)
        }
        BackupItem::Ends(_) => false,
    };
    if (is_catalog && payload.len() > DEFINITIONS_BYTES_MAX) || !piece.items.iter().all(is_sound) {
        return Err(format!("piece {} of shard {} is malformed", piece.number, piece.source));
    }
    Ok(piece)
}

/// Gives the queues of a message shard's piece their ids in this cluster, and leaves out those that are not defined.
/// Takes Kafka's offsets out of it, and returns them by the shard that coordinates their groups here.
pub(super) fn translate(
    piece: &mut BackupPiece,
    catalog: &Catalog,
    head: &RestoreHead,
    shard_count: u32,
) -> BTreeMap<ShardId, BackupPiece> {
    let mut by_coordinator = BTreeMap::new();
    for mut item in std::mem::take(&mut piece.items) {
        match item {
            BackupItem::Offsets(group, offsets) => {
                let offsets = offsets.into_iter();
                let offsets =
                    offsets.filter_map(|(queue, offset)| Some((catalog.restored_queue(queue)?.0, offset)));
                let offsets: Vec<_> = offsets.collect();
                if !offsets.is_empty() {
                    let shard = coordinator_shard(&group, shard_count);
                    let of_shard = by_coordinator.entry(shard).or_insert_with(|| probe(piece.source));
                    of_shard.items.push(BackupItem::Offsets(group, offsets));
                }
            }
            // A producer of this cluster with the same id would have its first batches taken for duplicates.
            BackupItem::Record(RecordKey::Kafka(KafkaKey::Queue { producer: Some(id), .. }), _)
                if id <= head.own_producer_ids => {}
            _ => {
                let defined = item.queue().and_then(|queue| catalog.restored_queue(queue));
                if let Some((id, _)) = defined.filter(|(_, source)| *source == piece.source) {
                    item.move_to(id);
                    if catalog.feature_level() >= FeatureLevel::GROUP_REDRIVE {
                        make_resumable(&mut item);
                    }
                    piece.items.push(item);
                }
            }
        }
    }
    by_coordinator
}

/// Returns a piece that is never the next of its section. A shard answers it with how much it has.
pub(super) const fn probe(source: ShardId) -> BackupPiece {
    BackupPiece { source, number: u64::MAX, is_last: false, items: Vec::new() }
}

/// A Kafka producer may have gone on since the backup. A gap in its sequence is then no fault of its own.
fn make_resumable(item: &mut BackupItem) {
    if let BackupItem::Record(_, record) = item
        && let Record::Kafka(KafkaStateRecord::Producer(producer)) = &mut **record
    {
        producer.stored_count = 0;
    }
}

/// Whether a block has as many well-formed messages as it says. Limits do not apply: they may have been others.
fn is_deliverable(block: &Block, payload: &Bytes) -> bool {
    let start = block.span.position as usize;
    let stored = payload.slice(start..start + block.span.length as usize);
    if records::is_record_batch(&stored) {
        return records::count_stored(stored).is_ok_and(|count| count == block.count);
    }
    let limits = MessageLimits::up_to(LARGE_BATCH_BYTES_MAX);
    let allowances = Allowances { priority_max: None, is_level_four: true, is_dead_letter: true };
    let (mut count, mut bytes) = (0, 0);
    for (entry, _) in batch::encoded_messages(&stored) {
        if let Err(BatchError::Malformed { .. }) = batch::check_with(entry, &limits, allowances) {
            return false;
        }
        (count, bytes) = (count + 1, bytes + entry.len());
    }
    (count, bytes) == (block.count, stored.len())
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use prost::Message as _;
    use skein_node_core::broker::{BlockSpan, Properties};
    use skein_proto::{ids::Offset, schema::broker::Message};

    use super::*;

    fn passes(stored: &Bytes, count: u32) -> bool {
        let span = BlockSpan { position: 0, length: stored.len() as u32 };
        let properties = Properties::default();
        is_deliverable(
            &Block { index: 0, first: Offset::ZERO, published_at_ms: 0, span, count, properties },
            stored,
        )
    }

    #[test]
    fn a_block_must_hold_the_messages_that_it_says_in_either_format() {
        let message = Message { body: "geese".into(), ..Message::default() }.encode_to_vec();
        let (mut builder, mut sent) = (records::Builder::new(), BytesMut::new());
        (0..2).for_each(|offset| builder.push(offset, 5, &message));
        builder.finish(1, &mut sent);
        let kafka = records::check(sent.freeze()).unwrap().batch;
        let native = Bytes::from(batch::single(&message, &[]).repeat(2));
        for stored in [native, records::with_append_time(&kafka, 9), kafka] {
            assert!(passes(&stored, 2));
            assert!(
                !passes(&stored, 1) && !passes(&stored, 3) && !passes(&stored.slice(..stored.len() - 1), 2)
            );
        }
        assert!(!passes(&batch::single(&[0xff], &[]), 1));
    }
}
