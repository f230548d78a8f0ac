//! Decodes the pieces of a backup, and encodes and decodes the commands and records with which they are restored.

use std::convert::Infallible;

use bytes::Bytes;
use prost::{Message, encoding};
use skein_node_core::broker::{
    BackupItem, BackupPiece, Block, CatalogCommand, Command, CommittedOffset, QueueSelection, Record,
    RestoreStep,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{Offset, QueueId, ShardId},
    schema::storage::{self as wire, backup_item::Item, catalog_restore::Step},
};

use super::{
    DecodeError, backup::item_to_wire, record::keyed_from_wire, settings::properties_from_wire, span_in,
};

/// The most fields of a piece. Twice as many as fit, and checked first: decoding takes memory for each, however short.
const PIECE_FIELDS_MAX: usize = 1 << 17;

/// Reads a piece of a backup. The positions of its blocks count from the start of `payload`.
pub fn decode_piece(payload: &Bytes) -> Result<BackupPiece, DecodeError> {
    let mut rest = &payload[..];
    for _ in 0..PIECE_FIELDS_MAX {
        if rest.is_empty() {
            return piece_from_wire(&Message::decode(payload.clone())?, payload);
        }
        let (tag, wire_type) = encoding::decode_key(&mut rest)?;
        encoding::skip_field(wire_type, tag, &mut rest, encoding::DecodeContext::default())?;
    }
    Err(DecodeError::Missing("the end of the piece"))
}

/// The blocks of the piece lie in `payload`.
pub(super) fn command_to_wire(attempt: u64, piece: &BackupPiece, payload: &Bytes) -> wire::Restore {
    let mut encoded = piece_to_wire(piece, payload);
    let is_paused = |record: &Record| matches!(record, Record::Group(group) if group.is_paused);
    if piece.items.iter().any(BackupItem::is_about_redrives) {
        encoded.feature_level = FeatureLevel::GROUP_REDRIVE.get();
    }
    if piece.items.iter().any(BackupItem::is_about_erased_messages) {
        encoded.feature_level = FeatureLevel::ERASED_MESSAGES.get();
    }
    if piece.items.iter().any(BackupItem::has_unmeasured_messages) {
        encoded.feature_level = FeatureLevel::MEASURED_BACKLOGS.get();
    }
    if piece.items.iter().any(|item| matches!(item, BackupItem::Record(_, record) if is_paused(record))) {
        encoded.feature_level = FeatureLevel::PAUSED_GROUPS.get();
    }
    let is_annotated =
        |record: &Record| matches!(record, Record::Group(group) if !group.annotations.is_empty());
    if piece.items.iter().any(|item| matches!(item, BackupItem::Record(_, record) if is_annotated(record))) {
        encoded.feature_level = FeatureLevel::AMQP1.get();
    }
    wire::Restore { attempt, piece: Some(encoded) }
}

pub(super) fn command_from_wire(command: &wire::Restore, payload: &Bytes) -> Result<Command, DecodeError> {
    let piece = command.piece.as_ref().ok_or(DecodeError::Missing("piece"))?;
    Ok(Command::Restore { attempt: command.attempt, piece: piece_from_wire(piece, payload)? })
}

pub(super) fn step_to_wire(backup: &str, step: &RestoreStep) -> wire::CatalogRestore {
    let (step, attempt, shard_count) = match *step {
        RestoreStep::Begin => (Step::Begin(true), 0, 0),
        RestoreStep::BeginQueue(ref selection) => (Step::BeginQueue(selection_to_wire(selection)), 0, 0),
        RestoreStep::Define(ref piece) => (Step::Define(piece_to_wire(piece, &Bytes::new())), 0, 0),
        RestoreStep::Finish { attempt, shard_count, is_logged_in } => {
            (Step::Finish(is_logged_in), attempt, shard_count)
        }
        RestoreStep::Abort => (Step::Abort(true), 0, 0),
    };
    wire::CatalogRestore { backup_id: backup.to_owned(), step: Some(step), shard_count, attempt }
}

pub(super) fn step_from_wire(command: &wire::CatalogRestore) -> Result<CatalogCommand, DecodeError> {
    let step = match command.step.as_ref().ok_or(DecodeError::Missing("step"))? {
        Step::Begin(_) => RestoreStep::Begin,
        Step::BeginQueue(selection) => RestoreStep::BeginQueue(selection_from_wire(selection.clone())),
        Step::Define(piece) => {
            if piece.items.iter().any(|item| matches!(item.item, Some(Item::Block(_)))) {
                return Err(DecodeError::MixedCommands);
            }
            RestoreStep::Define(piece_from_wire(piece, &Bytes::new())?)
        }
        Step::Finish(is_logged_in) => RestoreStep::Finish {
            attempt: command.attempt,
            shard_count: command.shard_count,
            is_logged_in: *is_logged_in,
        },
        Step::Abort(_) => RestoreStep::Abort,
    };
    Ok(CatalogCommand::Restore { backup: command.backup_id.clone(), step })
}

pub(super) fn selection_to_wire(selection: &QueueSelection) -> wire::QueueSelection {
    let QueueSelection { queue, name, sections, shard_count } = selection.clone();
    wire::QueueSelection {
        queue,
        name,
        shard_ids: sections.into_iter().map(ShardId::get).collect(),
        shard_count,
    }
}

pub(super) fn selection_from_wire(selection: wire::QueueSelection) -> QueueSelection {
    let wire::QueueSelection { queue, name, shard_ids, shard_count } = selection;
    QueueSelection { queue, name, sections: shard_ids.into_iter().map(ShardId::new).collect(), shard_count }
}

fn piece_to_wire(piece: &BackupPiece, payload: &Bytes) -> wire::BackupPiece {
    let mut read = |block: &Block| {
        let start = block.span.position as usize;
        Ok::<_, Infallible>(payload.slice(start..start + block.span.length as usize))
    };
    let items = piece.items.iter().filter_map(|item| item_to_wire(item, &mut read).ok()).collect();
    let (shard_id, feature_level) = (piece.source.get(), FeatureLevel::BACKUPS.get());
    wire::BackupPiece { shard_id, number: piece.number, is_last: piece.is_last, items, feature_level }
}

fn piece_from_wire(piece: &wire::BackupPiece, payload: &Bytes) -> Result<BackupPiece, DecodeError> {
    let level = FeatureLevel::new(piece.feature_level);
    if level > FeatureLevel::NEWEST {
        return Err(DecodeError::TooNew(level));
    }
    let items = piece.items.iter().map(|item| item_from_wire(item, payload)).collect::<Result<_, _>>()?;
    Ok(BackupPiece {
        source: ShardId::new(piece.shard_id),
        number: piece.number,
        is_last: piece.is_last,
        items,
    })
}

fn item_from_wire(item: &wire::BackupItem, payload: &Bytes) -> Result<BackupItem, DecodeError> {
    Ok(match item.item.as_ref().ok_or(DecodeError::Missing("item"))? {
        Item::Record(keyed) => {
            let (key, record) = keyed_from_wire(keyed)?;
            BackupItem::Record(key, Box::new(record))
        }
        Item::Block(block) => {
            let wire::BackupBlock { ttl_ms, deliver_at_ms, priority, key_slot, .. } = *block;
            let properties = wire::Properties { ttl_ms, deliver_at_ms, priority, key_slot };
            let stored = Block {
                // The shard puts in that of the entry.
                index: 0,
                first: Offset::new(block.first_offset),
                published_at_ms: block.published_at_ms,
                span: span_in(payload, &block.batch)?,
                count: block.count,
                properties: properties_from_wire(Some(properties))?,
            };
            BackupItem::Block(QueueId::new(block.queue_id), stored)
        }
        Item::Offsets(wire::BackupOffsets { group, offsets }) => {
            let offsets = offsets.iter().map(|each| {
                let metadata = each.metadata.clone();
                let committed = CommittedOffset { offset: each.offset, leader_epoch: -1, metadata, at_ms: 0 };
                (QueueId::new(each.queue_id), committed)
            });
            BackupItem::Offsets(group.clone(), offsets.collect())
        }
        Item::Ends(wire::QueueEnds { next_offsets }) => BackupItem::Ends(
            next_offsets.iter().map(|(queue, end)| (QueueId::new(*queue), Offset::new(*end))).collect(),
        ),
    })
}
