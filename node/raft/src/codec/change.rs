//! Encodes and decodes the changes of a queue from feature level 4 on, and the record that they fill.

use skein_node_core::broker::{Command, ConsumerSummary, QueueChange, ReadyRecord};
use skein_proto::{
    ids::{GroupId, Offset, QueueId, Sequence},
    schema::storage::{self as wire, change_queue::Change},
};

use super::{DecodeError, kafka, range_from_wire, range_to_wire, required_range};

/// # Panics
/// If the change is a publish, which is not complete without its batch.
pub(super) fn command_to_wire(queue: QueueId, change: &QueueChange) -> wire::ChangeQueue {
    let change = match change {
        QueueChange::Publish(_) | QueueChange::PublishToGroup { .. } | QueueChange::PublishRecords(_) => {
            panic!("a publish was to be proposed without its batch")
        }
        QueueChange::Summarize { group, summary } => Change::Summarize(summary_to_wire((*group, *summary))),
        QueueChange::Overflow { group, ranges, seek_count } => Change::Overflow(wire::OverflowMessages {
            group_id: group.get(),
            ranges: ranges.iter().copied().map(range_to_wire).collect(),
            seek_count: *seek_count,
        }),
        QueueChange::DeadLettersRouted { group, up_to, unroutable, postponed } => {
            Change::DeadLettersRouted(wire::DeadLettersRouted {
                group_id: group.get(),
                up_to_sequence: up_to.get(),
                unroutable_sequences: unroutable.iter().map(|sequence| sequence.get()).collect(),
                postponed_sequences: postponed.iter().map(|sequence| sequence.get()).collect(),
            })
        }
        QueueChange::Retire { if_ends_at } => {
            Change::Retire(wire::RetireAtEnd { next_offset: if_ends_at.map(Offset::get) })
        }
        QueueChange::Redriven { ranges } => {
            Change::Redriven(wire::Redriven { ranges: ranges.iter().copied().map(range_to_wire).collect() })
        }
        &QueueChange::Measured { range, overhead_bytes } => {
            Change::Measured(wire::OverheadRun { range: Some(range_to_wire(range)), overhead_bytes })
        }
        QueueChange::Failed { group, errors, annotations, seek_count } => {
            Change::Failed(wire::FailedMessages {
                group_id: group.get(),
                errors: errors.iter().map(|(offset, text)| (offset.get(), text.clone())).collect(),
                annotations: annotations
                    .iter()
                    .map(|(offset, bytes)| (offset.get(), bytes.clone()))
                    .collect(),
                seek_count: *seek_count,
            })
        }
        &QueueChange::Pause { group, is_paused } => {
            Change::Pause(wire::PauseGroup { group_id: group.get(), is_paused })
        }
        QueueChange::AnnouncePurge { message_count } => Change::AnnouncePurge(*message_count),
        QueueChange::TrimBefore { offset } => Change::TrimBeforeOffset(offset.get()),
        QueueChange::Compact { dead, cleaned_below } => Change::Compact(wire::Compact {
            dead: dead.iter().copied().map(range_to_wire).collect(),
            cleaned_below: cleaned_below.get(),
        }),
        QueueChange::ResumeProducer(producer) => Change::ResumeProducer(kafka::producer_to_wire(*producer)),
    };
    wire::ChangeQueue { queue_id: queue.get(), change: Some(change) }
}

pub(super) fn command_from_wire(command: wire::ChangeQueue) -> Result<Command, DecodeError> {
    let change = match command.change.ok_or(DecodeError::Missing("change"))? {
        Change::Summarize(summary) => {
            let (group, summary) = summary_from_wire(summary);
            QueueChange::Summarize { group, summary }
        }
        Change::Overflow(overflow) => QueueChange::Overflow {
            group: GroupId::new(overflow.group_id),
            ranges: overflow.ranges.into_iter().map(range_from_wire).collect(),
            seek_count: overflow.seek_count,
        },
        Change::DeadLettersRouted(routed) => QueueChange::DeadLettersRouted {
            group: GroupId::new(routed.group_id),
            up_to: Sequence::new(routed.up_to_sequence),
            unroutable: routed.unroutable_sequences.into_iter().map(Sequence::new).collect(),
            postponed: routed.postponed_sequences.into_iter().map(Sequence::new).collect(),
        },
        Change::Retire(retire) => QueueChange::Retire { if_ends_at: retire.next_offset.map(Offset::new) },
        Change::Redriven(redriven) => {
            QueueChange::Redriven { ranges: redriven.ranges.into_iter().map(range_from_wire).collect() }
        }
        Change::Measured(run) => {
            QueueChange::Measured { range: required_range(run.range)?, overhead_bytes: run.overhead_bytes }
        }
        Change::Failed(failed) => QueueChange::Failed {
            group: GroupId::new(failed.group_id),
            errors: failed.errors.into_iter().map(|(offset, text)| (Offset::new(offset), text)).collect(),
            annotations: failed.annotations.into_iter().map(|(at, bytes)| (Offset::new(at), bytes)).collect(),
            seek_count: failed.seek_count,
        },
        Change::Pause(pause) => {
            QueueChange::Pause { group: GroupId::new(pause.group_id), is_paused: pause.is_paused }
        }
        Change::AnnouncePurge(message_count) => QueueChange::AnnouncePurge { message_count },
        Change::TrimBeforeOffset(offset) => QueueChange::TrimBefore { offset: Offset::new(offset) },
        Change::Compact(compact) => QueueChange::Compact {
            dead: compact.dead.into_iter().map(range_from_wire).collect(),
            cleaned_below: Offset::new(compact.cleaned_below),
        },
        Change::ResumeProducer(producer) => QueueChange::ResumeProducer(kafka::producer_from_wire(producer)?),
    };
    Ok(Command::Change { queue: QueueId::new(command.queue_id), change })
}

pub(super) fn record_to_wire(record: &ReadyRecord) -> wire::ReadyRecord {
    let overheads = record.overheads.iter();
    let overheads = overheads.map(|&(range, overhead_bytes)| wire::OverheadRun {
        range: Some(range_to_wire(range)),
        overhead_bytes,
    });
    wire::ReadyRecord {
        summaries: record.summaries.iter().copied().map(summary_to_wire).collect(),
        overheads: overheads.collect(),
    }
}

pub(super) fn record_from_wire(record: wire::ReadyRecord) -> Result<ReadyRecord, DecodeError> {
    let overheads =
        record.overheads.into_iter().map(|run| Ok((required_range(run.range)?, run.overhead_bytes)));
    Ok(ReadyRecord {
        summaries: record.summaries.into_iter().map(summary_from_wire).collect(),
        overheads: overheads.collect::<Result<_, DecodeError>>()?,
    })
}

fn summary_to_wire((group, summary): (GroupId, ConsumerSummary)) -> wire::ConsumerSummary {
    wire::ConsumerSummary {
        group_id: group.get(),
        streams: summary.streams,
        newest_consumer_id: summary.newest,
        active_consumer_id: summary.active,
        is_exclusive: summary.is_exclusive,
        had_consumer: summary.had_consumer,
        window: summary.window,
        delivered_below: summary.delivered_below.get(),
        exempt: summary.exempt,
    }
}

fn summary_from_wire(wire: wire::ConsumerSummary) -> (GroupId, ConsumerSummary) {
    let summary = ConsumerSummary {
        streams: wire.streams,
        newest: wire.newest_consumer_id,
        active: wire.active_consumer_id,
        is_exclusive: wire.is_exclusive,
        had_consumer: wire.had_consumer,
        window: wire.window,
        delivered_below: Offset::new(wire.delivered_below),
        exempt: wire.exempt,
    };
    (GroupId::new(wire.group_id), summary)
}
