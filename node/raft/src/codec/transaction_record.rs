//! Encodes and decodes the checkpoint records of transactions, and their keys.

use bytes::Bytes;
use prost::Message;
use skein_node_core::broker::{
    HeldAcks, HiddenBatch, HomeTransaction, KafkaOwner, NativeOwner, OwnerRecord, OwnerState, PageRecord,
    PendingOffset, QueueTransactions, ResolvedRecord, StagedChanges, StagedTransaction, TransactionId,
    TransactionKey, TransactionRecord,
};
use skein_proto::{
    ids::{GroupId, Offset, QueueId, Sequence, ShardId},
    schema::storage::{self as wire, transaction_owner_record::State},
};

use super::{
    DecodeError, id_from_wire, offset_from_wire, offset_to_wire,
    page::{page_from_wire, page_to_wire},
    range_from_wire, range_to_wire, return_from_wire, return_to_wire,
    transaction::{
        decision_from_wire, decision_to_wire, id_to_wire, optional_producer, owner_from_wire, owner_to_wire,
        producer_to_wire, required_id, required_producer, scope_from_wire, scope_to_wire,
    },
};

/// The byte after the kind of a key: which record it is.
mod part {
    pub(super) const QUEUE: u8 = 1;
    pub(super) const CLOCK: u8 = 2;
    pub(super) const OWNER: u8 = 3;
    pub(super) const HOME: u8 = 4;
    pub(super) const RESOLVED: u8 = 5;
    pub(super) const STAGED: u8 = 6;
}

/// Appends the rest of a key after its kind.
pub(super) fn encode_key(key: TransactionKey, bytes: &mut Vec<u8>) {
    let (part, home, number) = match key {
        TransactionKey::Queue(queue) => (part::QUEUE, None, Some(queue.get())),
        TransactionKey::Clock => (part::CLOCK, None, None),
        TransactionKey::Owner(number) => (part::OWNER, None, Some(number)),
        TransactionKey::Home(serial) => (part::HOME, None, Some(serial)),
        TransactionKey::Resolved => (part::RESOLVED, None, None),
        TransactionKey::Staged(id) => (part::STAGED, Some(id.home.get()), Some(id.serial)),
    };
    bytes.push(part);
    bytes.extend(home.into_iter().flat_map(u32::to_be_bytes));
    bytes.extend(number.into_iter().flat_map(u64::to_be_bytes));
}

/// Decodes the rest of a key after its kind.
pub(super) fn decode_key(rest: &[u8]) -> Option<TransactionKey> {
    let number = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_be_bytes);
    Some(match rest {
        [part::QUEUE, id @ ..] => TransactionKey::Queue(QueueId::new(number(id)?)),
        [part::CLOCK] => TransactionKey::Clock,
        [part::OWNER, id @ ..] => TransactionKey::Owner(number(id)?),
        [part::HOME, id @ ..] => TransactionKey::Home(number(id)?),
        [part::RESOLVED] => TransactionKey::Resolved,
        [part::STAGED, id @ ..] => {
            let (&home, serial) = id.split_first_chunk()?;
            let home = ShardId::new(u32::from_be_bytes(home));
            TransactionKey::Staged(TransactionId { home, serial: number(serial)? })
        }
        _ => return None,
    })
}

pub(super) fn encode(record: &TransactionRecord) -> Vec<u8> {
    match record {
        TransactionRecord::Queue(queue) => queue_to_wire(queue).encode_to_vec(),
        TransactionRecord::Clock(clock) => wire::TransactionClockRecord { clock: *clock }.encode_to_vec(),
        TransactionRecord::Owner(owner) => owner_record_to_wire(owner).encode_to_vec(),
        TransactionRecord::Home(home) => home_to_wire(home).encode_to_vec(),
        TransactionRecord::Resolved(resolved) => resolved_to_wire(resolved).encode_to_vec(),
        TransactionRecord::Staged(staged) => staged_to_wire(staged).encode_to_vec(),
    }
}

pub(super) fn decode(key: TransactionKey, value: Bytes) -> Result<TransactionRecord, DecodeError> {
    Ok(match key {
        TransactionKey::Queue(_) => TransactionRecord::Queue(queue_from_wire(Message::decode(value)?)?),
        TransactionKey::Clock => TransactionRecord::Clock(wire::TransactionClockRecord::decode(value)?.clock),
        TransactionKey::Owner(_) => {
            TransactionRecord::Owner(owner_record_from_wire(Message::decode(value)?)?)
        }
        TransactionKey::Home(_) => TransactionRecord::Home(home_from_wire(Message::decode(value)?)?),
        TransactionKey::Resolved => TransactionRecord::Resolved(resolved_from_wire(Message::decode(value)?)?),
        TransactionKey::Staged(_) => TransactionRecord::Staged(staged_from_wire(Message::decode(value)?)?),
    })
}

fn owner_record_to_wire(record: &OwnerRecord) -> wire::TransactionOwnerRecord {
    let OwnerRecord { ref owner, state, open, has_committed, used_at_ms } = *record;
    let state = match state {
        OwnerState::Kafka(KafkaOwner { current, previous, timeout_ms }) => {
            let (current, previous) = (Some(producer_to_wire(current)), previous.map(producer_to_wire));
            State::Kafka(wire::TransactionalIdState { current, previous, timeout_ms })
        }
        OwnerState::Native(NativeOwner { sequence }) => State::Sequence(sequence.get()),
    };
    let (owner, state) = (Some(owner_to_wire(owner)), Some(state));
    wire::TransactionOwnerRecord { owner, state, open_serial: open, has_committed, used_at_ms }
}

fn owner_record_from_wire(record: wire::TransactionOwnerRecord) -> Result<OwnerRecord, DecodeError> {
    let wire::TransactionOwnerRecord { owner, state, open_serial, has_committed, used_at_ms } = record;
    let state = match state.ok_or(DecodeError::Missing("state"))? {
        State::Kafka(wire::TransactionalIdState { current, previous, timeout_ms }) => {
            let (current, previous) = (required_producer(current)?, optional_producer(previous)?);
            OwnerState::Kafka(KafkaOwner { current, previous, timeout_ms })
        }
        State::Sequence(sequence) => OwnerState::Native(NativeOwner { sequence: Sequence::new(sequence) }),
    };
    Ok(OwnerRecord { owner: owner_from_wire(owner)?, state, open: open_serial, has_committed, used_at_ms })
}

fn home_to_wire(record: &HomeTransaction) -> wire::HomeTransactionRecord {
    let HomeTransaction { ref owner, ref scope, began_at_ms, timeout_ms, decision } = *record;
    let (owner, scope) = (Some(owner_to_wire(owner)), Some(scope_to_wire(scope)));
    let decision = decision.map(decision_to_wire);
    wire::HomeTransactionRecord { owner, scope, began_at_ms, timeout_ms, decision }
}

fn home_from_wire(record: wire::HomeTransactionRecord) -> Result<HomeTransaction, DecodeError> {
    let wire::HomeTransactionRecord { owner, scope, began_at_ms, timeout_ms, decision } = record;
    let (owner, scope) = (owner_from_wire(owner)?, scope_from_wire(scope));
    Ok(HomeTransaction { owner, scope, began_at_ms, timeout_ms, decision: decision.map(decision_from_wire) })
}

fn resolved_to_wire(record: &ResolvedRecord) -> wire::ResolvedTransactionsRecord {
    let resolved = |(id, decided_at)| wire::ResolvedTransaction { id: Some(id_to_wire(id)), decided_at };
    wire::ResolvedTransactionsRecord {
        recent: record.recent.iter().copied().map(resolved).collect(),
        forgotten_up_to: record.forgotten_up_to.iter().map(|(home, at)| (home.get(), *at)).collect(),
    }
}

fn resolved_from_wire(record: wire::ResolvedTransactionsRecord) -> Result<ResolvedRecord, DecodeError> {
    let recent = record.recent.into_iter().map(|each| Ok((required_id(each.id)?, each.decided_at)));
    let forgotten = record.forgotten_up_to.into_iter().map(|(home, at)| (ShardId::new(home), at));
    Ok(ResolvedRecord { recent: try_collect(recent)?, forgotten_up_to: forgotten.collect() })
}

fn staged_to_wire(record: &StagedTransaction) -> wire::StagedTransactionRecord {
    let offsets = record.offsets.iter().map(|(group, offsets)| {
        let offsets = offsets.iter().map(|(queue, PendingOffset { offset, index })| {
            (queue.get(), wire::PendingOffset { offset: Some(offset_to_wire(offset)), index: *index })
        });
        (group.clone(), wire::PendingOffsets { by_queue_id: offsets.collect() })
    });
    wire::StagedTransactionRecord {
        producer: record.producer.map(producer_to_wire),
        since_ms: record.since_ms,
        item_count: record.item_count,
        queue_ids: record.queues.iter().map(|queue| queue.get()).collect(),
        offsets: offsets.collect(),
    }
}

fn staged_from_wire(record: wire::StagedTransactionRecord) -> Result<StagedTransaction, DecodeError> {
    let offsets = record.offsets.into_iter().map(|(group, offsets)| {
        let offsets =
            offsets.by_queue_id.into_iter().map(|(queue, wire::PendingOffset { offset, index })| {
                let offset = offset.map(offset_from_wire).ok_or(DecodeError::Missing("offset"))?;
                Ok((QueueId::new(queue), PendingOffset { offset, index }))
            });
        Ok((group, try_collect(offsets)?))
    });
    Ok(StagedTransaction {
        producer: optional_producer(record.producer)?,
        since_ms: record.since_ms,
        item_count: record.item_count,
        queues: record.queue_ids.into_iter().map(QueueId::new).collect(),
        offsets: try_collect(offsets)?,
    })
}

fn queue_to_wire(record: &QueueTransactions) -> wire::QueueTransactionsRecord {
    let (mut blocks, mut markers) = (Vec::new(), Vec::new());
    for (offset, batch) in &record.hidden {
        match *batch {
            HiddenBatch::Aborted(block) => blocks.push(block),
            HiddenBatch::Marker { producer, is_commit, at_ms } => {
                let producer = Some(producer_to_wire(producer));
                markers.push(wire::TransactionMarker { offset: offset.get(), producer, is_commit, at_ms });
            }
        }
    }
    let open = record.open.iter().map(|(id, changes)| changes_to_wire(*id, changes)).collect();
    wire::QueueTransactionsRecord { open, aborted: Some(page_to_wire(&PageRecord { blocks })), markers }
}

fn queue_from_wire(record: wire::QueueTransactionsRecord) -> Result<QueueTransactions, DecodeError> {
    let blocks = page_from_wire(record.aborted.unwrap_or_default())?.blocks;
    let aborted = blocks.into_iter().map(|block| Ok((block.first, HiddenBatch::Aborted(block))));
    let markers = record.markers.into_iter().map(|marker| {
        let wire::TransactionMarker { offset, producer, is_commit, at_ms } = marker;
        let producer = required_producer(producer)?;
        Ok((Offset::new(offset), HiddenBatch::Marker { producer, is_commit, at_ms }))
    });
    let open = try_collect(record.open.into_iter().map(changes_from_wire))?;
    Ok(QueueTransactions { open, hidden: try_collect(aborted.chain(markers))? })
}

fn changes_to_wire(id: TransactionId, changes: &StagedChanges) -> wire::StagedChanges {
    let ids = changes.ids.iter().map(|(offset, hash)| wire::StagedId {
        offset: offset.get(),
        id_hash: Bytes::copy_from_slice(&hash.0),
    });
    let acks = changes.acks.iter().map(|(group, held)| {
        let messages = held.messages.iter().map(range_to_wire).collect();
        let deferred = held.deferred.iter().copied().map(return_to_wire).collect();
        (group.get(), wire::HeldAcks { messages, deferred })
    });
    let messages = changes.messages.iter().map(range_to_wire).collect();
    wire::StagedChanges { id: Some(id_to_wire(id)), messages, ids: ids.collect(), acks: acks.collect() }
}

fn changes_from_wire(changes: wire::StagedChanges) -> Result<(TransactionId, StagedChanges), DecodeError> {
    let wire::StagedChanges { id, messages, ids, acks } = changes;
    let ids = ids.into_iter().map(|each| Ok((Offset::new(each.offset), id_from_wire(&each.id_hash)?)));
    let acks = acks.into_iter().map(|(group, held)| {
        let messages = held.messages.into_iter().map(range_from_wire).collect();
        let deferred = try_collect(held.deferred.into_iter().map(return_from_wire))?;
        Ok((GroupId::new(group), HeldAcks { messages, deferred }))
    });
    let messages = messages.into_iter().map(range_from_wire).collect();
    Ok((required_id(id)?, StagedChanges { messages, ids: try_collect(ids)?, acks: try_collect(acks)? }))
}

fn try_collect<T, C: FromIterator<T>>(
    items: impl Iterator<Item = Result<T, DecodeError>>,
) -> Result<C, DecodeError> {
    items.collect()
}
