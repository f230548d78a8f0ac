//! Reads arbitrary entries, checkpoints and snapshots, and then asks the resulting state everything that a node asks.

pub mod seeds;

use std::collections::BTreeMap;

use bytes::Bytes;
use skein_node_core::broker::{
    BackupItem, Catalog, Command, FittedPublish, PublishPart, QueueChange, Record, RecordKey, RecordsPublish,
    Shard, TransactionCommand,
};
use skein_node_storage::log::{self, Entry};
use skein_proto::ids::{Offset, ShardId};

use crate::{
    adapter::state_machine::snapshot_meta,
    codec::{self, Commands, DecodedEntry, ProposedCommand, metadata},
    snapshot::{last_index, whole},
    state::{
        load,
        replica::{Machine, Replica},
    },
    wire::{AppendRequest, SnapshotPiece, StoredRecord},
};

/// How many dead letters of a group are looked at: one record can stand for 2^64.
const DEAD_LETTERS_MAX: usize = 100;

/// Applies entries with these payloads, as a replica does. Returns whether all of them could be applied.
pub fn entries(shard: ShardId, payloads: &[&[u8]]) -> bool {
    let machine = match shard {
        ShardId::CATALOG => Machine::Catalog(Catalog::new()),
        _ => Machine::Messages(Shard::new()),
    };
    let replica = Replica::new(shard, machine, None);
    let mut are_all_applied = true;
    for (index, payload) in (1..).zip(payloads) {
        let payload = Bytes::copy_from_slice(payload);
        let entry = Entry { index, term: 1, payload };
        if let Ok(read) = metadata::entry_from_log(entry.clone()) {
            let again = metadata::entry_from_log(metadata::entry_to_log(read.clone()));
            assert_eq!(again.expect("it was written from an entry"), read);
        }
        if let Ok(decoded) = codec::decode_entry(&entry.payload) {
            let again = codec::decode_entry(&encode(&decoded, &entry.payload));
            assert_eq!(again.map(without_places), Ok(without_places(decoded)));
        }
        are_all_applied &= replica.apply_commands(&entry).is_ok();
    }
    ask(&replica);
    are_all_applied
}

fn encode(decoded: &DecodedEntry, payload: &Bytes) -> Bytes {
    let proposed: Vec<_> = match &decoded.commands {
        Commands::Shard(commands) => commands.iter().map(|command| propose(command, payload)).collect(),
        Commands::Catalog(commands) => commands.iter().map(ProposedCommand::for_catalog).collect(),
    };
    codec::encode_entry(decoded.head, &proposed)
}

fn propose(command: &Command, payload: &Bytes) -> ProposedCommand {
    match command {
        Command::Publish { queue, producer, count, block, runs, partitions } => {
            let start = block.position as usize;
            let batch = payload.slice(start..start + block.length as usize);
            ProposedCommand::publish(*queue, *producer, *count, batch, runs, *partitions)
        }
        Command::PublishEach { queue, producer, block, messages, routed, partitions } => {
            let start = block.position as usize;
            let batch = payload.slice(start..start + block.length as usize);
            ProposedCommand::publish_each(*queue, *producer, batch, messages, *routed, *partitions)
        }
        Command::PublishTogether { producer, parts } => {
            let batches = parts.iter().map(|PublishPart { queue, count, block, runs }| {
                let start = block.position as usize;
                (*queue, *count, payload.slice(start..start + block.length as usize), runs.clone())
            });
            ProposedCommand::publish_together(*producer, batches.collect())
        }
        Command::Change { queue, change: QueueChange::Publish(publish) } => {
            let FittedPublish { producer, block, messages, routed, partitions, partial, body_lengths } =
                publish;
            let start = block.position as usize;
            let batch = payload.slice(start..start + block.length as usize);
            ProposedCommand::publish_each(*queue, *producer, batch, messages, *routed, *partitions)
                .fitted(*partial, body_lengths.clone())
        }
        Command::Change { queue, change: QueueChange::PublishToGroup { publish, group } } => {
            let change = QueueChange::Publish(publish.clone());
            propose(&Command::Change { queue: *queue, change }, payload).only_for(group)
        }
        Command::Change { queue, change: QueueChange::PublishRecords(records) } => {
            let RecordsPublish { producer, count, max_timestamp_ms, block, messages } = records;
            let start = block.position as usize;
            let batch = payload.slice(start..start + block.length as usize);
            ProposedCommand::publish_records(*queue, *producer, *count, *max_timestamp_ms, batch, messages)
        }
        Command::Restore { attempt, piece } => ProposedCommand::for_restore(*attempt, piece, payload),
        Command::Transaction(step) => match &**step {
            TransactionCommand::Stage { ticket, command } => propose(command, payload).staged(*ticket),
            _ => ProposedCommand::for_shard(command),
        },
        _ => ProposedCommand::for_shard(command),
    }
}

/// Clears the positions of batches. An entry that is encoded again may have them elsewhere, since there are many ways
/// to write the same protobuf message.
fn without_places(mut entry: DecodedEntry) -> DecodedEntry {
    if let Commands::Shard(commands) = &mut entry.commands {
        commands.iter_mut().for_each(clear_places);
    }
    entry
}

fn clear_places(command: &mut Command) {
    match command {
        Command::Publish { block, .. } | Command::PublishEach { block, .. } => block.position = 0,
        Command::PublishTogether { parts, .. } => parts.iter_mut().for_each(|part| part.block.position = 0),
        Command::Change {
            change: QueueChange::Publish(publish) | QueueChange::PublishToGroup { publish, .. },
            ..
        } => publish.block.position = 0,
        Command::Change { change: QueueChange::PublishRecords(records), .. } => records.block.position = 0,
        Command::Restore { piece, .. } => {
            for item in &mut piece.items {
                if let BackupItem::Block(_, block) = item {
                    block.span.position = 0;
                }
            }
        }
        Command::Transaction(step) => {
            if let TransactionCommand::Stage { command, .. } = &mut **step {
                clear_places(command);
            }
        }
        _ => {}
    }
}

/// Loads a checkpoint. Returns whether it was valid.
pub fn checkpoint(shard: ShardId, position: &[u8], stored: Vec<StoredRecord>) -> bool {
    // The records as the store has them: each key once, in order. The empty key is the position's.
    let stored: BTreeMap<_, _> = stored.into_iter().filter(|(key, _)| !key.is_empty()).collect();
    let position = (!position.is_empty()).then_some(position);
    let Ok((machine, position)) = load::machine_of(shard, position, stored.into_iter().map(Ok), None) else {
        return false;
    };
    if let Some(position) = &position {
        let again = metadata::decode_position(&metadata::encode_position(position));
        assert_eq!(again.expect("it was written from a position"), *position);
        let _ = snapshot_meta(position);
    }
    let _ = machine.holds_messages();
    ask(&Replica::new(shard, machine, position));
    true
}

/// Receives the pieces of a snapshot, as a replica does. Returns whether they were a valid snapshot.
pub fn receive(pieces: Vec<SnapshotPiece>) -> bool {
    let mut pieces = pieces.into_iter();
    let Some(SnapshotPiece::Begin(begin)) = pieces.next() else { return false };
    if metadata::decode_position(&begin.position).is_err() {
        return false;
    }
    let (mut staged, mut stored) = (0, Vec::new());
    let mut begun = Vec::new();
    for piece in pieces {
        match piece {
            SnapshotPiece::Entries(entries) => {
                let Ok(last) = last_index(&entries, staged) else { return false };
                log::fuzz::keep(begin.shard, &entries);
                staged = last;
            }
            SnapshotPiece::ValuePart(part) => begun.extend(part),
            SnapshotPiece::Records(records) => stored.extend(whole(std::mem::take(&mut begun), records)),
            SnapshotPiece::End { .. } => return checkpoint(begin.shard, &begin.position, stored),
            SnapshotPiece::Begin(_) => return false,
        }
    }
    false
}

/// Converts a leader's request to openraft's types and back.
pub fn append(request: AppendRequest) {
    let shard = request.shard;
    if let Ok(request) = request.into_raft() {
        let again = AppendRequest::from_raft(shard, request.clone()).into_raft();
        let again = again.expect("it was made from openraft's");
        assert_eq!(
            (again.vote, again.prev_log_id, again.leader_commit),
            (request.vote, request.prev_log_id, request.leader_commit)
        );
        assert_eq!(again.entries, request.entries);
    }
}

/// Reads everything that can be read of a state, and checks that the records it saves make the same state again.
fn ask(replica: &Replica) {
    let shard = replica.shard();
    let ranges = [0..10, 5..u64::MAX, 7..7];
    let _ = (replica.live_parts(0..u64::MAX), replica.live_in(&ranges), replica.next_live_index(0));
    let _ = (replica.applied(), replica.replicated_index());
    let saved = if shard == ShardId::CATALOG {
        replica.with_catalog(|catalog| {
            for (name, queue) in catalog.queues() {
                assert_eq!(catalog.queue(name), Some(queue));
            }
            assert_eq!(
                catalog.queues_after("").count(),
                catalog.queues().filter(|(name, _)| !name.is_empty()).count()
            );
            encode_records(catalog.all_records())
        })
    } else {
        replica.with_messages(|shard| {
            ask_queues(shard);
            encode_records(shard.all_records())
        })
    };
    let stored = saved.iter().cloned().map(Ok);
    let (machine, _) = load::machine_of(shard, None, stored, None).expect("it is what a state saves");
    let again = match machine {
        Machine::Catalog(catalog) => encode_records(catalog.all_records()),
        Machine::Messages(shard) => encode_records(shard.all_records()),
    };
    assert_eq!(again, saved);
    drop(replica.take_changes());
}

fn ask_queues(shard: &Shard) {
    for queue in shard.queues() {
        let (first, next) = (queue.first_offset(), queue.next_offset());
        let mut kept = 0;
        for block in queue.blocks() {
            kept += u64::from(block.count);
            let slice = queue.locate(block.first.max(first), u32::MAX).expect("it lies in a block");
            assert_eq!(slice.block_first, block.first);
        }
        assert!(queue.message_count() <= kept && queue.message_count() <= next.since(first));
        let _ = (queue.kept_bytes(), queue.next_kept(first), queue.next_kept(next));
        let _ = (queue.locate(next, 1), queue.locate(Offset::new(u64::MAX), 1));
        for group in queue.groups() {
            assert!(queue.group(group.id()).is_some() && queue.group_by_name(group.name()).is_some());
            assert!(group.unacked_count(next) <= next.since(first));
            assert_eq!(
                group.dead_letters().take(DEAD_LETTERS_MAX).count() == 0,
                group.dead_letter_count() == 0
            );
            let _ = (group.deliverable().len(), group.returned_count(), group.untouched_from());
            let _ = (group.dead_lettered_total(), group.dropped_total());
            assert_eq!(group.backlog_count(next) + group.parked_count(), group.unacked_count(next));
        }
    }
}

fn encode_records(records: impl IntoIterator<Item = (RecordKey, Record)>) -> Vec<StoredRecord> {
    records.into_iter().map(|(key, record)| (codec::encode_key(key), codec::encode_record(&record))).collect()
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{MessageMeta, Properties, QueueDeclaration, Settings};
    use skein_proto::ids::QueueId;

    use super::*;

    #[test]
    fn a_fitted_publish_is_encoded_again_with_its_batch() {
        let (queue, declaration) = (QueueId::new(1), Some(QueueDeclaration::default()));
        let settings =
            Settings { declaration, limits_spare_leased: true, max_bytes: Some(9), ..Settings::default() };
        let open = ProposedCommand::for_shard(&Command::OpenQueue {
            queue,
            name: "a".into(),
            settings,
            revision: 1,
        });
        let message =
            MessageMeta { place: 0, length: 5, properties: Properties::default(), delay_ms: 0, id: None };
        let publish = ProposedCommand::publish_each(queue, None, "hello".into(), &[message], None, 0)
            .fitted(true, vec![3]);
        let head = codec::EntryHead { leader_time_ms: 1, replicated_index: 0 };
        assert!(entries(ShardId::new(1), &[&codec::encode_entry(head, &[open, publish])[..]]));
    }
}
