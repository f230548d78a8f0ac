//! Encodes and decodes Kafka's producers, the commands of coordinators, and the records of feature level 5.

use bytes::Bytes;
use prost::Message;
use skein_node_core::broker::{
    Command, Coordination, KafkaKey, KafkaProducerRecord, KafkaQueueRecord, KafkaStateRecord, PublishedBatch,
    RecordProducer, TimeSpan,
};
use skein_proto::{
    ids::{Offset, QueueId},
    schema::storage::{self as wire, coordinate::Change},
};

use super::{DecodeError, epoch_from_wire, offset_from_wire, offset_to_wire, range_from_wire, range_to_wire};

pub(super) fn producer_to_wire(producer: RecordProducer) -> wire::RecordProducer {
    let RecordProducer { id, epoch, first_sequence } = producer;
    wire::RecordProducer { producer_id: id, epoch: epoch.into(), first_sequence }
}

pub(super) fn producer_from_wire(producer: wire::RecordProducer) -> Result<RecordProducer, DecodeError> {
    let wire::RecordProducer { producer_id: id, epoch, first_sequence } = producer;
    Ok(RecordProducer { id, epoch: epoch_from_wire(epoch)?, first_sequence })
}

pub(super) fn command_to_wire(term: u64, change: &Coordination) -> wire::Coordinate {
    let (group, change) = match change {
        Coordination::Fence => return wire::Coordinate { term, group: String::new(), change: None },
        Coordination::Store { group, state } => (group, Change::Store(state.clone())),
        Coordination::Commit { group, offsets } => {
            let offsets = offsets.iter().map(|(queue, offset)| wire::QueueOffset {
                queue_id: queue.get(),
                offset: Some(offset_to_wire(offset)),
            });
            (group, Change::Commit(wire::CommitOffsets { offsets: offsets.collect() }))
        }
        Coordination::DeleteOffsets { group, queues } => {
            let queue_ids = queues.iter().map(|queue| queue.get()).collect();
            (group, Change::DeleteOffsets(wire::DeleteOffsets { queue_ids }))
        }
        Coordination::DeleteGroup { group } => (group, Change::DeleteGroup(true)),
    };
    wire::Coordinate { term, group: group.clone(), change: Some(change) }
}

pub(super) fn command_from_wire(command: wire::Coordinate) -> Result<Command, DecodeError> {
    let wire::Coordinate { term, group, change } = command;
    let change = match change {
        None => Coordination::Fence,
        // Copied: a slice would keep its whole entry in memory.
        Some(Change::Store(state)) => Coordination::Store { group, state: Bytes::copy_from_slice(&state) },
        Some(Change::Commit(commit)) => {
            let offsets = commit.offsets.into_iter().map(|each| {
                let offset = each.offset.ok_or(DecodeError::Missing("offset"))?;
                Ok((QueueId::new(each.queue_id), offset_from_wire(offset)))
            });
            Coordination::Commit { group, offsets: offsets.collect::<Result<_, DecodeError>>()? }
        }
        Some(Change::DeleteOffsets(delete)) => {
            let queues = delete.queue_ids.into_iter().map(QueueId::new).collect();
            Coordination::DeleteOffsets { group, queues }
        }
        Some(Change::DeleteGroup(_)) => Coordination::DeleteGroup { group },
    };
    Ok(Command::Coordinate { term, change })
}

pub(super) fn encode_record(record: &KafkaStateRecord) -> Vec<u8> {
    match *record {
        KafkaStateRecord::Queue(ref queue) => queue_to_wire(queue).encode_to_vec(),
        KafkaStateRecord::Producer(ref producer) => remembered_to_wire(producer).encode_to_vec(),
        KafkaStateRecord::Coordinator { term, next_number } => {
            wire::CoordinatorRecord { term, next_group_number: next_number }.encode_to_vec()
        }
        KafkaStateRecord::Group { ref name, ref state, stored_at_ms } => {
            wire::CoordinatedGroupRecord { name: name.clone(), state: state.clone(), stored_at_ms }
                .encode_to_vec()
        }
        KafkaStateRecord::Offset(ref offset) => offset_to_wire(offset).encode_to_vec(),
        KafkaStateRecord::ProducerIds { allocated_count } => {
            wire::ProducerIdsRecord { allocated_count }.encode_to_vec()
        }
    }
}

pub(super) fn decode_record(key: KafkaKey, value: Bytes) -> Result<KafkaStateRecord, DecodeError> {
    Ok(match key {
        KafkaKey::Queue { producer: None, .. } => {
            KafkaStateRecord::Queue(queue_from_wire(Message::decode(value)?))
        }
        KafkaKey::Queue { producer: Some(_), .. } => {
            KafkaStateRecord::Producer(remembered_from_wire(Message::decode(value)?)?)
        }
        KafkaKey::Coordinator => {
            let wire::CoordinatorRecord { term, next_group_number } = Message::decode(value)?;
            KafkaStateRecord::Coordinator { term, next_number: next_group_number }
        }
        KafkaKey::Group { queue: None, .. } => {
            let wire::CoordinatedGroupRecord { name, state, stored_at_ms } = Message::decode(value)?;
            KafkaStateRecord::Group { name, state, stored_at_ms }
        }
        KafkaKey::Group { queue: Some(_), .. } => {
            KafkaStateRecord::Offset(offset_from_wire(Message::decode(value)?))
        }
        KafkaKey::ProducerIds => {
            let wire::ProducerIdsRecord { allocated_count } = Message::decode(value)?;
            KafkaStateRecord::ProducerIds { allocated_count }
        }
    })
}

fn queue_to_wire(record: &KafkaQueueRecord) -> wire::KafkaQueueRecord {
    let times = record.times.iter().map(|&TimeSpan { first, max_timestamp_ms, lead_ms, cost_bytes }| {
        wire::TimeSpan { first_offset: first.get(), max_timestamp_ms, lead_ms, cost_bytes }
    });
    wire::KafkaQueueRecord {
        leading_hole: record.leading_hole.map(range_to_wire),
        cleaned_below: record.cleaned_below.get(),
        times: times.collect(),
        highest_forgotten_producer_id: record.highest_forgotten,
    }
}

fn queue_from_wire(record: wire::KafkaQueueRecord) -> KafkaQueueRecord {
    let times = record.times.into_iter().map(|span| {
        let wire::TimeSpan { first_offset, max_timestamp_ms, lead_ms, cost_bytes } = span;
        TimeSpan { first: Offset::new(first_offset), max_timestamp_ms, lead_ms, cost_bytes }
    });
    KafkaQueueRecord {
        leading_hole: record.leading_hole.map(range_from_wire),
        cleaned_below: Offset::new(record.cleaned_below),
        times: times.collect(),
        highest_forgotten: record.highest_forgotten_producer_id,
    }
}

fn remembered_to_wire(record: &KafkaProducerRecord) -> wire::KafkaProducerRecord {
    let KafkaProducerRecord { epoch, next_sequence, stored_count, used_at_ms, ref recent } = *record;
    let batch =
        |batch: &PublishedBatch| wire::PublishedBatch { first_offset: batch.first.get(), count: batch.count };
    let recent = recent.iter().map(batch).collect();
    wire::KafkaProducerRecord { epoch: epoch.into(), next_sequence, stored_count, used_at_ms, recent }
}

fn remembered_from_wire(record: wire::KafkaProducerRecord) -> Result<KafkaProducerRecord, DecodeError> {
    let wire::KafkaProducerRecord { epoch, next_sequence, stored_count, used_at_ms, recent } = record;
    let batch = |wire::PublishedBatch { first_offset, count }| PublishedBatch {
        first: Offset::new(first_offset),
        count,
    };
    let (epoch, recent) = (epoch_from_wire(epoch)?, recent.into_iter().map(batch).collect());
    Ok(KafkaProducerRecord { epoch, next_sequence, stored_count, used_at_ms, recent })
}
