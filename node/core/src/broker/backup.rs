//! Turns the records of a shard or of the catalog into the items of a backup: what another cluster needs of them.

use std::collections::BTreeSet;

use skein_proto::ids::{Offset, QueueId};

use super::{
    AccessKey, Block, CommittedOffset, GroupRecord, KafkaKey, KafkaStateRecord, LogTime, QueuePart,
    QueueRecord, Record, RecordKey, Settings,
    queue::{ERASED_RECORD, REDRIVEN_RECORD, UNMEASURED},
};

/// The most ranges of each kind in one record of a group: together less than 1 MiB.
const GROUP_RANGES_MAX: usize = 4_096;

/// The most annotated messages in one record of a group: 256 KiB.
const GROUP_ANNOTATIONS_MAX: usize = 64;

/// The most committed offsets in one item: 1 MiB with the longest metadata.
const OFFSETS_MAX: usize = 256;

/// One part of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupItem {
    /// A record. Later records of a group add ranges to its first one. Remembered ids have ages instead of times.
    Record(RecordKey, Box<Record>),
    /// Messages of a queue. The block says where they lie in the log that is being read or written.
    Block(QueueId, Block),
    /// Offsets of the Kafka group with this qualified name.
    Offsets(String, Vec<(QueueId, CommittedOffset)>),
    /// The next offsets of restored queues, to which Kafka's offsets are lowered. Only a restore makes these.
    Ends(Vec<(QueueId, Offset)>),
}

impl BackupItem {
    /// Returns the queue of a message shard that it is a part of.
    pub const fn queue(&self) -> Option<QueueId> {
        match *self {
            Self::Block(queue, _)
            | Self::Record(
                RecordKey::Queue { queue, .. }
                | RecordKey::Ready { queue }
                | RecordKey::Kafka(KafkaKey::Queue { queue, .. }),
                _,
            ) => Some(queue),
            _ => None,
        }
    }

    /// Whether it tells which messages were redriven, which needs feature level 7.
    pub fn is_about_redrives(&self) -> bool {
        matches!(self, Self::Record(RecordKey::Queue { part, .. }, _) if *part == QueuePart::Group(REDRIVEN_RECORD))
    }

    /// Whether it tells which messages compaction has erased, which needs feature level 11.
    pub fn is_about_erased_messages(&self) -> bool {
        matches!(self, Self::Record(RecordKey::Queue { part, .. }, _) if *part == QueuePart::Group(ERASED_RECORD))
    }

    /// Whether it marks a backlog for measuring, which needs feature level 11.
    pub fn has_unmeasured_messages(&self) -> bool {
        let Self::Record(_, record) = self else { return false };
        matches!(&**record, Record::Ready(ready) if ready.overheads.iter().any(|(_, bytes)| *bytes == UNMEASURED))
    }

    /// Makes a part of a queue belong to the queue with this id.
    pub const fn move_to(&mut self, id: QueueId) {
        if let Self::Block(queue, _)
        | Self::Record(
            RecordKey::Queue { queue, .. }
            | RecordKey::Ready { queue }
            | RecordKey::Kafka(KafkaKey::Queue { queue, .. }),
            _,
        ) = self
        {
            *queue = id;
        }
    }
}

/// The totals of one shard's section of a backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackupTotals {
    /// The time of the shard's newest entry; 0 for the catalog.
    pub time_ms: u64,
    /// How many queues and partitions.
    pub queues: u64,
    /// How many messages.
    pub messages: u64,
    /// The size of their blocks.
    pub message_bytes: u64,
}

/// Takes the records of one state in key order, after an [`UndecidedFilter`](super::UndecidedFilter).
#[derive(Debug, Default)]
pub struct Exporter {
    time: LogTime,
    /// The first offset and the first remembered id of the current queue. Saved pages may begin before them.
    starts: Option<(Offset, u64)>,
    /// These end with their connections, so they are left out.
    exclusive: BTreeSet<QueueId>,
    /// The current Kafka group, and its offsets that are in no item yet.
    kafka_group: String,
    offsets: Vec<(QueueId, CommittedOffset)>,
    totals: BackupTotals,
}

impl Exporter {
    /// Returns the items for the next record.
    pub fn push(&mut self, key: RecordKey, record: Record) -> Vec<BackupItem> {
        let whole = |record| vec![BackupItem::Record(key, Box::new(record))];
        match (key, record) {
            (_, Record::Shard(head)) => {
                (self.time, self.totals.time_ms) = (head.time, head.time.highest_ms);
                Vec::new()
            }
            (RecordKey::Queue { queue, .. }, Record::Queue(head)) => self.head(queue, head),
            (RecordKey::Queue { queue, part }, record) => self.part(queue, part, record),
            (RecordKey::Ready { queue } | RecordKey::Kafka(KafkaKey::Queue { queue, .. }), _)
                if self.exclusive.contains(&queue) =>
            {
                Vec::new()
            }
            (_, Record::Ready(mut ready)) => {
                // Consumers do not come along. A queue that goes with its last one must not think that it has left.
                ready.summaries.clear();
                if ready.overheads.is_empty() { Vec::new() } else { whole(Record::Ready(ready)) }
            }
            (_, Record::Kafka(KafkaStateRecord::Group { name, .. })) => {
                let items = self.flush();
                self.kafka_group = name;
                items
            }
            (
                RecordKey::Kafka(KafkaKey::Group { queue: Some(queue), .. }),
                Record::Kafka(KafkaStateRecord::Offset(offset)),
            ) => {
                // Clients would wait for the new cluster to reach the old one's leader epoch.
                self.offsets.push((queue, CommittedOffset { leader_epoch: -1, at_ms: 0, ..offset }));
                if self.offsets.len() >= OFFSETS_MAX { self.flush() } else { Vec::new() }
            }
            (_, Record::CatalogQueue(queue)) => {
                self.totals.queues += u64::from(!is_exclusive(&queue.settings));
                whole(Record::CatalogQueue(queue))
            }
            (
                RecordKey::Catalog
                | RecordKey::CatalogNode { .. }
                | RecordKey::Invitation { .. }
                | RecordKey::Layout
                | RecordKey::Access(AccessKey::DecoySecret | AccessKey::FormerPasswords(_))
                | RecordKey::Kafka(KafkaKey::Coordinator)
                | RecordKey::Transaction(_)
                | RecordKey::Restore(_),
                _,
            ) => Vec::new(),
            (_, record) => whole(record),
        }
    }

    /// Returns the items that were held back. Call it after the last record.
    pub fn flush(&mut self) -> Vec<BackupItem> {
        if self.offsets.is_empty() {
            return Vec::new();
        }
        vec![BackupItem::Offsets(self.kafka_group.clone(), std::mem::take(&mut self.offsets))]
    }

    /// Returns the totals of the backup so far.
    pub const fn totals(&self) -> BackupTotals {
        self.totals
    }

    fn head(&mut self, queue: QueueId, head: QueueRecord) -> Vec<BackupItem> {
        if is_exclusive(&head.settings) {
            self.starts = None;
            self.exclusive.insert(queue);
            return Vec::new();
        }
        self.starts = Some((head.first_offset, head.first_id));
        self.totals.queues += 1;
        self.totals.messages += head.message_count;
        let key = RecordKey::Queue { queue, part: QueuePart::Head };
        vec![BackupItem::Record(key, Box::new(Record::Queue(head)))]
    }

    fn part(&mut self, queue: QueueId, part: QueuePart, record: Record) -> Vec<BackupItem> {
        let Some((first_offset, first_id)) = self.starts else { return Vec::new() };
        let item = |record| BackupItem::Record(RecordKey::Queue { queue, part }, Box::new(record));
        match record {
            Record::Group(group) => split(group).into_iter().map(Record::Group).map(item).collect(),
            Record::Page(mut page) => {
                page.blocks.retain(|block| block.end() > first_offset);
                self.totals.message_bytes +=
                    page.blocks.iter().map(|block| u64::from(block.span.length)).sum::<u64>();
                page.blocks.into_iter().map(|block| BackupItem::Block(queue, block)).collect()
            }
            Record::Ids(mut page) => {
                let retained = (page.first_number..).zip(page.ids).filter(|(number, _)| *number >= first_id);
                page.ids = retained
                    .map(|(_, (at_ms, id))| (self.time.passed_ms.saturating_sub(at_ms), id))
                    .collect();
                vec![item(Record::Ids(page))]
            }
            // Native producers never change clusters. Those of dead letters and redrives have derived ids, and would
            // take new messages for duplicates wherever their source goes back to an earlier state.
            _ => Vec::new(),
        }
    }
}

pub(super) fn is_exclusive(settings: &Settings) -> bool {
    settings.declaration.as_ref().is_some_and(|declaration| declaration.exclusive_to.is_some())
}

/// Cuts a group into records of bounded size, at least one.
fn split(mut group: GroupRecord) -> Vec<GroupRecord> {
    // They are only for diagnosis, and would be repeated in each record.
    group.errors.clear();
    let mut acked = std::mem::take(&mut group.acked).into_iter();
    let mut returned = std::mem::take(&mut group.returned).into_iter();
    let mut dead_letters = std::mem::take(&mut group.dead_letters).into_iter();
    let mut parked = std::mem::take(&mut group.parked).into_iter();
    let mut annotations = std::mem::take(&mut group.annotations).into_iter();
    let mut parts = Vec::new();
    while parts.is_empty()
        || acked.len() + returned.len() + dead_letters.len() + parked.len() + annotations.len() > 0
    {
        parts.push(GroupRecord {
            acked: acked.by_ref().take(GROUP_RANGES_MAX).collect(),
            returned: returned.by_ref().take(GROUP_RANGES_MAX).collect(),
            dead_letters: dead_letters.by_ref().take(GROUP_RANGES_MAX).collect(),
            parked: parked.by_ref().take(GROUP_RANGES_MAX).collect(),
            annotations: annotations.by_ref().take(GROUP_ANNOTATIONS_MAX).collect(),
            ..group.clone()
        });
    }
    parts
}
