//! The released methods of live types. They are inline, so that only the programs that call them compile them.

use super::{
    BackupItem, CatalogCommand, CatalogOutcome, Command, KafkaProducerRecord, Outcome, Record, RecordKey,
    RestoreError, RestoreOutcome, TopologyCommand, TopologyLimit, TopologyOutcome, freeze, freeze_outcome,
    thaw,
};
use crate::broker::{self as live, Catalog, EntryMeta, Group, Queue, Shard, Spill, TransactionOutcome};
use skein_proto::ids::QueueId;

impl Shard {
    #[inline]
    pub fn apply(&mut self, entry: EntryMeta, commands: &[Command]) -> Vec<Outcome> {
        freeze_outcome(self.apply_entry(entry, &thaw::<Vec<_>>(commands.to_vec())))
    }

    #[inline]
    pub fn records(&self) -> impl Iterator<Item = (RecordKey, Record)> {
        self.all_records().filter_map(freeze)
    }

    #[inline]
    pub fn take_changes(&mut self) -> Vec<(RecordKey, Option<Record>)> {
        self.take_changed_records().into_iter().filter_map(freeze).collect()
    }

    #[inline]
    pub fn restore(records: impl Iterator<Item = (RecordKey, Record)>) -> Result<Self, RestoreError> {
        Self::restore_within(None, records)
    }

    #[inline]
    pub fn restore_within(
        spill: Option<&Spill>,
        records: impl Iterator<Item = (RecordKey, Record)>,
    ) -> Result<Self, RestoreError> {
        Self::from_records_within(spill, records.map(thaw)).map_err(freeze_outcome)
    }
}

impl Catalog {
    #[inline]
    pub fn apply(&mut self, entry: EntryMeta, commands: &[CatalogCommand]) -> Vec<CatalogOutcome> {
        freeze_outcome(self.apply_entry(entry, &thaw::<Vec<_>>(commands.to_vec())))
    }

    #[inline]
    pub fn records(&self) -> Vec<(RecordKey, Record)> {
        self.all_records().into_iter().filter_map(freeze).collect()
    }

    #[inline]
    pub fn take_changes(&mut self) -> Vec<(RecordKey, Option<Record>)> {
        self.take_changed_records().into_iter().filter_map(freeze).collect()
    }

    #[inline]
    pub fn restore(records: impl Iterator<Item = (RecordKey, Record)>) -> Result<Self, RestoreError> {
        Self::from_records(records.map(thaw)).map_err(freeze_outcome)
    }

    #[inline]
    pub fn outcome_without_change(&self, command: &TopologyCommand) -> Option<TopologyOutcome> {
        freeze_outcome(self.outcome_if_unchanged(&thaw(command.clone())))
    }
}

impl Queue {
    #[inline]
    pub fn kafka_producers(&self) -> impl Iterator<Item = (u64, KafkaProducerRecord)> {
        self.kafka_producer_records().filter_map(|(id, record)| Some((id, freeze(record)?)))
    }

    #[inline]
    pub fn redrive_recipient(&self, name: &str) -> Result<Option<&Group>, Outcome> {
        self.group_for_redrive(name).map_err(freeze_outcome)
    }
}

impl Outcome {
    #[inline]
    pub const fn of_transaction(&self) -> Option<TransactionOutcome> {
        if let Self::Restore(RestoreOutcome::Transaction(outcome)) = self { Some(*outcome) } else { None }
    }
}

impl TopologyLimit {
    #[inline]
    pub const fn max(self) -> usize {
        let limit = match self {
            Self::Topics => live::TopologyLimit::Topics,
            Self::Bindings => live::TopologyLimit::Bindings,
            Self::Policies => live::TopologyLimit::Policies,
            Self::Bytes => live::TopologyLimit::Bytes,
        };
        limit.max()
    }
}

impl BackupItem {
    #[inline]
    pub const fn queue(&self) -> Option<QueueId> {
        match self {
            Self::Block(queue, _) => Some(*queue),
            Self::Record(key, _) => {
                let mut key = *key;
                key.queue_mut().copied()
            }
            Self::Offsets(..) | Self::Ends(_) => None,
        }
    }

    #[inline]
    pub fn is_about_redrives(&self) -> bool {
        thaw::<live::BackupItem>(self.clone()).is_about_redrives()
    }

    #[inline]
    pub const fn move_to(&mut self, id: QueueId) {
        let queue = match self {
            Self::Block(queue, _) => Some(queue),
            Self::Record(key, _) => key.queue_mut(),
            Self::Offsets(..) | Self::Ends(_) => None,
        };
        if let Some(queue) = queue {
            *queue = id;
        }
    }
}

impl RecordKey {
    const fn queue_mut(&mut self) -> Option<&mut QueueId> {
        match self {
            Self::Queue { queue, .. }
            | Self::Ready { queue }
            | Self::Kafka(super::KafkaKey::Queue { queue, .. }) => Some(queue),
            _ => None,
        }
    }
}
