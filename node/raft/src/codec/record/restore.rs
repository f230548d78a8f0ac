//! Encodes and decodes the records of a restore, some of which hold other records.

use bytes::Bytes;
use prost::Message;
use skein_node_core::broker::{
    QueueRestore, Record, RecordKey, RestoreHead, RestoreKey, RestoreRecord, RestoreStage, Section,
    StagedQueue,
};
use skein_proto::{
    ids::{QueueId, ShardId},
    schema::storage as wire,
};

use super::{DecodeError, decode_key, decode_record, encode_key, encode_record, kind};
use crate::codec::restore::{selection_from_wire, selection_to_wire};

/// The byte after the kind of a key: which record it is.
mod part {
    pub(super) const HEAD: u8 = 1;
    pub(super) const DEFINITIONS: u8 = 2;
    pub(super) const SECTION: u8 = 3;
    pub(super) const QUEUE: u8 = 4;
    pub(super) const ONE_QUEUE: u8 = 5;
}

pub(in crate::codec) fn keyed_to_wire(key: RecordKey, record: &Record) -> wire::KeyedRecord {
    wire::KeyedRecord { key: encode_key(key).into(), value: encode_record(record).into() }
}

pub(in crate::codec) fn keyed_from_wire(
    keyed: &wire::KeyedRecord,
) -> Result<(RecordKey, Record), DecodeError> {
    // These could nest until the stack ends.
    if let RecordKey::Restore(_) = decode_key(&keyed.key)? {
        return Err(DecodeError::Unknown { field: "key kind", value: kind::RESTORE.into() });
    }
    decode_record(&keyed.key, &keyed.value)
}

pub(super) fn encode_key_of(key: RestoreKey, bytes: &mut Vec<u8>) {
    let (part, id) = match key {
        RestoreKey::Head => (part::HEAD, 0),
        RestoreKey::Definitions(number) => (part::DEFINITIONS, number),
        RestoreKey::Section(source) => (part::SECTION, source.get().into()),
        RestoreKey::Queue(queue) => (part::QUEUE, queue.get()),
        RestoreKey::OneQueue => (part::ONE_QUEUE, 0),
    };
    bytes.extend([kind::RESTORE, part]);
    bytes.extend(id.to_be_bytes());
}

/// Decodes the rest of a key after its kind.
pub(super) fn decode_part(rest: &[u8]) -> Result<RestoreKey, DecodeError> {
    let length = || DecodeError::KeyLength(1 + rest.len());
    let (&part, id) = rest.split_first().ok_or_else(length)?;
    let id = id.try_into().map(u64::from_be_bytes).map_err(|_| length())?;
    match (part, u32::try_from(id)) {
        (part::HEAD, Ok(0)) => Ok(RestoreKey::Head),
        (part::DEFINITIONS, _) => Ok(RestoreKey::Definitions(id)),
        (part::SECTION, Ok(source)) => Ok(RestoreKey::Section(ShardId::new(source))),
        (part::QUEUE, _) => Ok(RestoreKey::Queue(QueueId::new(id))),
        (part::ONE_QUEUE, Ok(0)) => Ok(RestoreKey::OneQueue),
        (unknown, _) => Err(DecodeError::Unknown { field: "restore part", value: unknown.into() }),
    }
}

pub(super) fn encode(record: &RestoreRecord) -> Vec<u8> {
    match *record {
        RestoreRecord::Head(ref head) => wire::RestoreRecord {
            backup_id: head.backup.clone(),
            attempt: head.attempt,
            stage: match head.stage {
                RestoreStage::Defining => wire::RestoreStage::Defining,
                RestoreStage::Defined => wire::RestoreStage::Defined,
                RestoreStage::Finished => wire::RestoreStage::Finished,
            }
            .into(),
            own_producer_ids: head.own_producer_ids,
            users_without_tokens: head.users_without_tokens.clone(),
            is_left_open: head.is_left_open,
        }
        .encode_to_vec(),
        RestoreRecord::OneQueue(ref restore) => wire::QueueRestoreRecord {
            backup_id: restore.backup.clone(),
            selection: Some(selection_to_wire(&restore.selection)),
            queue_ids: restore.ids.iter().map(|(from, to)| (from.get(), to.get())).collect(),
            shard_ids: restore.shards.iter().map(|(from, to)| (from.get(), to.get())).collect(),
            notes: restore.notes.clone(),
        }
        .encode_to_vec(),
        RestoreRecord::Definitions(ref records) => {
            let records = records.iter().map(|(key, record)| keyed_to_wire(*key, record)).collect();
            wire::StagedDefinitionsRecord { records }.encode_to_vec()
        }
        RestoreRecord::Section(Section { attempt, next_piece, is_whole }) => {
            wire::SectionRecord { attempt, next_piece, is_whole }.encode_to_vec()
        }
        RestoreRecord::Queue(StagedQueue { source, message_count, set_back_ms, is_whole }) => {
            wire::StagedQueueRecord { source_shard_id: source.get(), message_count, is_whole, set_back_ms }
                .encode_to_vec()
        }
    }
}

pub(super) fn decode(key: RestoreKey, value: Bytes) -> Result<RestoreRecord, DecodeError> {
    Ok(match key {
        RestoreKey::Head => RestoreRecord::Head(head_from_wire(Message::decode(value)?)?),
        RestoreKey::OneQueue => {
            let wire::QueueRestoreRecord { backup_id, selection, queue_ids, shard_ids, notes } =
                Message::decode(value)?;
            RestoreRecord::OneQueue(Box::new(QueueRestore {
                backup: backup_id,
                selection: selection_from_wire(selection.ok_or(DecodeError::Missing("selection"))?),
                ids: queue_ids.iter().map(|(from, to)| (QueueId::new(*from), QueueId::new(*to))).collect(),
                shards: shard_ids.iter().map(|(from, to)| (ShardId::new(*from), ShardId::new(*to))).collect(),
                notes,
            }))
        }
        RestoreKey::Definitions(_) => {
            let wire::StagedDefinitionsRecord { records } = Message::decode(value)?;
            RestoreRecord::Definitions(records.iter().map(keyed_from_wire).collect::<Result<_, _>>()?)
        }
        RestoreKey::Section(_) => {
            let wire::SectionRecord { attempt, next_piece, is_whole } = Message::decode(value)?;
            RestoreRecord::Section(Section { attempt, next_piece, is_whole })
        }
        RestoreKey::Queue(_) => {
            let wire::StagedQueueRecord { source_shard_id, message_count, is_whole, set_back_ms } =
                Message::decode(value)?;
            let source = ShardId::new(source_shard_id);
            RestoreRecord::Queue(StagedQueue { source, message_count, set_back_ms, is_whole })
        }
    })
}

fn head_from_wire(head: wire::RestoreRecord) -> Result<RestoreHead, DecodeError> {
    let stage = match wire::RestoreStage::try_from(head.stage) {
        Ok(wire::RestoreStage::Defining) => RestoreStage::Defining,
        Ok(wire::RestoreStage::Defined) => RestoreStage::Defined,
        Ok(wire::RestoreStage::Finished) => RestoreStage::Finished,
        Err(_) => return Err(DecodeError::Unknown { field: "stage", value: head.stage.into() }),
    };
    Ok(RestoreHead {
        backup: head.backup_id,
        attempt: head.attempt,
        stage,
        own_producer_ids: head.own_producer_ids,
        users_without_tokens: head.users_without_tokens,
        is_left_open: head.is_left_open,
    })
}
