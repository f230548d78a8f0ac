//! Tests that a backup has nothing of open transactions.

use std::{collections::BTreeMap, convert::Infallible};

use super::*;
use crate::broker::{
    Decision, KafkaStateRecord, SavedRecords, Ticket, TransactionCommand, TransactionId, UndecidedFilter,
};

const TICKET: Ticket = Ticket { id: TransactionId { home: SOURCE, serial: 1 }, open_at: 1, producer: None };

impl SavedRecords for BTreeMap<RecordKey, Record> {
    type Error = Infallible;

    fn at(&self, key: RecordKey) -> Result<Option<Record>, Infallible> {
        Ok(self.get(&key).cloned())
    }

    fn after(&self, key: RecordKey) -> Result<Option<(RecordKey, Record)>, Infallible> {
        Ok(self.range(key..).find(|(next, _)| **next > key).map(|(next, record)| (*next, record.clone())))
    }
}

proptest! {
    #[test]
    fn a_restored_shard_is_like_one_whose_open_transaction_has_aborted(
        mut before in history(),
        are_staged in vec(prop::bool::weighted(0.3), 1..20),
    ) {
        let publishes = before.iter_mut().flat_map(|step| &mut step.commands).filter(|command| match command {
            Command::Change { change, .. } => matches!(change, QueueChange::PublishRecords(_)),
            command => matches!(command, Command::Publish { .. } | Command::PublishEach { .. }),
        });
        for (command, _) in publishes.zip(are_staged.iter().cycle()).filter(|(_, is_staged)| **is_staged) {
            *command = TransactionCommand::Stage { ticket: TICKET, command: command.clone() }.into();
        }
        let (mut source, mut target) = source_and_target(&before);
        let (mut filter, mut records) = (UndecidedFilter::default(), source.store.clone());
        for (key, record) in &mut records {
            let Ok(()) = filter.apply(&source.store, *key, record);
        }
        let time_ms = before[before.len() - 1].time_ms;
        for piece in pieces(SOURCE, &export(records), 9) {
            prop_assert_eq!(stage(&mut target.shard, 100 + piece.number, time_ms, 1, &piece), reached(&piece));
        }
        let abort = TransactionCommand::Resolve { id: TICKET.id, decision: Decision { is_commit: false, at: 2 } };
        apply_one(&mut source.shard, 999, time_ms, abort.into());
        let revive = (1..4).map(|id| Command::ReviveQueue { queue: QueueId::new(id) });
        let commands: Vec<_> = revive.chain(openings(&source.shard)).collect();
        source.shard.apply_entry(meta(1_000, time_ms), &commands);
        target.shard.apply_entry(meta(1_000, time_ms), &commands);
        target.restart();
        let [expected, restored] = [&source.shard, &target.shard].map(|shard| {
            let mut found = behaviour(shard);
            found.records.retain(|(key, _)| !matches!(key, RecordKey::Transaction(_)));
            for (_, record) in &mut found.records {
                if let Record::Kafka(KafkaStateRecord::Queue(kafka)) = record {
                    kafka.leading_hole = None;
                }
            }
            found
        });
        // A hole at the start may be longer, which only keeps more of Kafka's committed offsets in range.
        for (original, restored) in source.shard.stored_queues().zip(target.shard.stored_queues()) {
            prop_assert!(restored.log_start_offset() <= original.log_start_offset());
        }
        prop_assert_eq!(restored, expected);
    }
}
