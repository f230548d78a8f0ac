//! The pieces of a backup, and the commands and records that feature level 6 has added.

use std::convert::Infallible;

use prost::Message as _;
use skein_node_core::broker::{
    BackupItem, BackupPiece, Catalog, EntryMeta, QueueSelection, RestoreKey, RestoreStep, Shard,
};
use skein_proto::{ids::ShardId, schema::storage as wire};

use super::*;
use crate::codec::{PieceEncoder, decode_piece};

const QUEUE: QueueId = QueueId::new(1);
const SHARD: ShardId = ShardId::new(1);
const HEAD: EntryHead = EntryHead { leader_time_ms: 1, replicated_index: 0 };

/// Returns the pieces of a state, whose entry with index `n` is `log[n]`.
fn pieces_of(shard: ShardId, records: Vec<(RecordKey, Record)>, log: &[Bytes]) -> Vec<Bytes> {
    let (mut encoder, mut records) = (PieceEncoder::new(shard), records.into_iter());
    let mut next_record = || Ok::<_, Infallible>(records.next());
    let mut read = |block: &Block| Ok::<_, Infallible>(body(block, log));
    std::iter::from_fn(|| encoder.encode_next(&mut next_record, &mut read).ok().flatten()).collect()
}

fn body(block: &Block, log: &[Bytes]) -> Bytes {
    let start = block.span.position as usize;
    log[block.index as usize].slice(start..start + block.span.length as usize)
}

/// Appends a command to a log, and applies it.
fn append(shard: &mut Shard, log: &mut Vec<Bytes>, proposed: ProposedCommand) {
    let payload = encode_entry(HEAD, &[proposed]);
    let Ok(Commands::Shard(commands)) = decode_entry(&payload).map(|entry| entry.commands) else {
        panic!("it is no entry of a message shard");
    };
    shard.apply_entry(HEAD.at(log.len() as u64), &commands);
    log.push(payload);
}

fn assert_saved_alike(records: Vec<(RecordKey, Record)>) {
    assert!(records.iter().any(|(key, _)| matches!(key, RecordKey::Restore(_))));
    assert!(records.is_sorted_by_key(|(key, _)| encode_key(*key)));
    for (key, record) in records {
        assert_eq!(decode_record(&encode_key(key), &encode_record(&record)), Ok((key, record)));
    }
}

#[test]
fn messages_of_any_size_reach_the_log_of_another_cluster() {
    let open =
        Command::OpenQueue { queue: QUEUE, name: "a".into(), settings: Settings::default(), revision: 1 };
    let bodies = [10, 700_000, 700_000, 16 << 20, 20].map(|bytes| Bytes::from(vec![bytes as u8; bytes]));
    let (mut source, mut log) = (Shard::new(), Vec::new());
    append(&mut source, &mut log, ProposedCommand::for_shard(&open));
    for batch in &bodies {
        append(&mut source, &mut log, ProposedCommand::publish(QUEUE, None, 1, batch.clone(), &[], 0));
    }
    let pieces = pieces_of(SHARD, source.all_records().collect(), &log);
    assert_eq!(pieces.len(), 4, "each ends before the block that takes it over its size");

    let (mut target, mut log) = (Shard::new(), Vec::new());
    for payload in &pieces {
        let sent = ProposedCommand::for_restore(1, &decode_piece(payload).unwrap(), payload).to_bytes();
        assert!(ProposedCommand::restore_from_bytes(ShardId::CATALOG, &sent).is_err());
        let proposed = ProposedCommand::restore_from_bytes(SHARD, &sent).unwrap();
        assert_eq!(proposed.cluster_level_needed(), FeatureLevel::BACKUPS);
        append(&mut target, &mut log, proposed);
        assert_saved_alike(target.all_records().collect());
    }
    append(&mut target, &mut log, ProposedCommand::for_shard(&open));
    assert!(target.queue(QUEUE).unwrap().blocks().map(|block| body(&block, &log)).eq(bodies));
}

#[test]
fn the_steps_of_the_catalog_and_what_they_stage_are_read_as_they_were_written() {
    let pieces = pieces_of(ShardId::CATALOG, Catalog::with_queues(&["a"]).all_records(), &[]);
    let define = RestoreStep::Define(decode_piece(&pieces[0]).unwrap());
    let mut target = Catalog::new();
    let finish = RestoreStep::Finish { attempt: target.revision() + 1, shard_count: 4, is_logged_in: true };
    for step in [RestoreStep::Begin, define, finish, RestoreStep::Abort] {
        let command = CatalogCommand::Restore { backup: "b".into(), step };
        let proposed = ProposedCommand::for_catalog(&command);
        assert_eq!(proposed.cluster_level_needed(), FeatureLevel::BACKUPS);
        let decoded = decode_entry(&encode_entry(HEAD, &[proposed])).unwrap();
        assert_eq!(decoded.commands, Commands::Catalog(vec![command.clone()]));
        target.apply_entry(EntryMeta { index: 1, leader_time_ms: 1, replicated_index: 0 }, &[command]);
        assert_saved_alike(target.all_records());
    }
    assert!(target.queue("a").is_some());
}

#[test]
fn a_restore_of_one_queue_needs_its_level_and_is_read_as_it_was_written() {
    let (mut source, mut target) = (Catalog::with_queues(&["other"]), Catalog::new());
    source.declare_queue("a", Settings { expires_ms: Some(1), ..Settings::default() });
    let selection =
        QueueSelection { queue: "a".into(), name: "copy".into(), sections: [SHARD].into(), shard_count: 4 };
    let begin = CatalogCommand::Restore { backup: "b".into(), step: RestoreStep::BeginQueue(selection) };
    let proposed = ProposedCommand::for_catalog(&begin);
    assert_eq!(proposed.cluster_level_needed(), FeatureLevel::QUEUE_RESTORE);
    let decoded = decode_entry(&encode_entry(HEAD, &[proposed])).unwrap();
    assert_eq!(decoded.commands, Commands::Catalog(vec![begin.clone()]));
    target.run(begin);
    let head = target.restore_head().unwrap().clone();
    let piece = decode_piece(&pieces_of(ShardId::CATALOG, source.all_records(), &[])[0]).unwrap();
    let finish = RestoreStep::Finish { attempt: head.attempt, shard_count: 4, is_logged_in: true };
    for step in [RestoreStep::Define(piece), finish] {
        target.run(CatalogCommand::Restore { backup: head.backup.clone(), step });
        assert_saved_alike(target.all_records());
    }
    assert_eq!(target.queue_restore().unwrap().notes.len(), 1);
}

#[test]
fn the_ends_of_restored_queues_are_read_as_they_were_written() {
    let items = vec![BackupItem::Ends(vec![(QUEUE, Offset::ZERO), (QueueId::new(7), Offset::new(9))])];
    let piece = BackupPiece { source: ShardId::CATALOG, number: 0, is_last: true, items };
    let decoded =
        decode_entry(&encode_entry(HEAD, &[ProposedCommand::for_restore(3, &piece, &Bytes::new())])).unwrap();
    assert_eq!(decoded.commands, Commands::Shard(vec![Command::Restore { attempt: 3, piece }]));
}

#[test]
fn a_piece_of_a_newer_version_or_with_records_of_a_restore_is_refused() {
    let decoded = |piece: wire::BackupPiece| decode_piece(&piece.encode_to_vec().into());
    let empty = BackupPiece { source: ShardId::CATALOG, number: 0, is_last: false, items: Vec::new() };
    assert_eq!(decoded(wire::BackupPiece::default()), Ok(empty));

    let later = FeatureLevel::new(FeatureLevel::NEWEST.get() + 1);
    let newer = wire::BackupPiece { feature_level: later.get(), ..Default::default() };
    assert_eq!(decoded(newer), Err(DecodeError::TooNew(later)));

    let key = encode_key(RecordKey::Restore(RestoreKey::Definitions(0))).into();
    let item = Some(wire::backup_item::Item::Record(wire::KeyedRecord { key, value: vec![1].into() }));
    let nested = wire::BackupPiece { items: vec![wire::BackupItem { item }], ..Default::default() };
    assert!(matches!(decoded(nested), Err(DecodeError::Unknown { field: "key kind", .. })));
}
