//! Counts the expired messages of a backup from its pieces, without a cluster.

mod segment;

use std::{collections::BTreeMap, ops::Range, time::SystemTime};

use bytes::Buf;
use prost::Message;
use rangemap::RangeSet;
use skein_proto::{
    ids::ShardId,
    limits::PARK_MS_DEFAULT,
    names, partitions,
    schema::storage::{EarlierTtl, QueueRecord},
    storage::{
        BackupBlock, BackupPiece, GroupRecord, KeyedRecord, OffsetRange, Retention, Settings,
        backup_item::Item,
    },
};

use self::segment::ActiveSegment;
use crate::wire_time::unix_ms;

/// The key of a queue's record is this byte, the queue's id, and a byte for the part. This layout is fixed in backups.
const QUEUE_KEY: u8 = 2;
const HEAD_PART: u8 = 1;
const GROUP_PART: u8 = 2;

/// The messages of one queue that are past its maximum age, their time to live or the end of their parking. They expire
/// as soon as they are restored.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExpiredMessages {
    /// The namespace of the queue.
    pub namespace: String,
    /// The queue. Its partitions are counted together.
    pub queue: String,
    /// The number of expired messages.
    pub count: u64,
}

/// Counts expired messages from each shard's pieces, which must be added in order. A queue's head comes first, then its
/// groups, then its messages.
#[derive(Debug)]
pub(super) struct ExpiryCounter {
    now_ms: u64,
    current: BTreeMap<ShardId, CurrentQueue>,
    /// The number of expired messages, by qualified queue name.
    counts: BTreeMap<String, u64>,
}

#[derive(Debug)]
struct CurrentQueue {
    /// The qualified name. For a partition, the name of its queue.
    name: String,
    settings: Settings,
    retained: Range<u64>,
    /// The key of the last group, which may have several records, and the messages that it has not settled.
    group: Option<(Vec<u8>, RangeSet<u64>)>,
    has_groups: bool,
    /// The messages that are lost if their time to live is over: those that an earlier group has not settled, and
    /// `unparked`.
    waiting: RangeSet<u64>,
    /// The messages whose parking has ended.
    unparked: RangeSet<u64>,
    /// The messages that a redrive has moved, and that are still stored.
    redriven: RangeSet<u64>,
    earlier_ttls: Vec<EarlierTtl>,
    segment: Option<ActiveSegment>,
    expired_count: u64,
}

impl ExpiryCounter {
    pub(super) fn at(now: SystemTime) -> Self {
        Self { now_ms: unix_ms(now), current: BTreeMap::new(), counts: BTreeMap::new() }
    }

    /// Skips data that it cannot decode: a restore refuses such data, and reports why.
    pub(super) fn add(&mut self, shard: ShardId, piece: impl Buf) {
        let items = BackupPiece::decode(piece).map(|piece| piece.items).unwrap_or_default();
        for item in items.into_iter().filter_map(|item| item.item) {
            match item {
                Item::Record(record) => self.add_record(shard, &record),
                Item::Block(block) => {
                    let Some(queue) = self.current.get_mut(&shard) else { continue };
                    let expired = queue.expired_in(&block, self.now_ms);
                    queue.expired_count += match &mut queue.segment {
                        Some(segment) => segment.add(&block, expired, self.now_ms),
                        None => expired,
                    };
                }
                _ => {}
            }
        }
    }

    /// Returns the queues with expired messages, sorted by namespace and name.
    pub(super) fn finish(mut self) -> Vec<ExpiredMessages> {
        while let Some((_, queue)) = self.current.pop_first() {
            self.end_queue(queue);
        }
        let describe = |(qualified, count): (String, u64)| {
            let (namespace, queue) = names::split(&qualified);
            ExpiredMessages { namespace: namespace.to_owned(), queue: queue.to_owned(), count }
        };
        let mut expired: Vec<_> = self.counts.into_iter().map(describe).collect();
        expired.sort_by(|one, other| one.namespace.cmp(&other.namespace));
        expired
    }

    fn end_queue(&mut self, queue: CurrentQueue) {
        let count = queue.expired_count + queue.segment.map_or(0, ActiveSegment::finish);
        if count > 0 {
            *self.counts.entry(queue.name).or_default() += count;
        }
    }

    fn add_record(&mut self, shard: ShardId, KeyedRecord { key, value }: &KeyedRecord) {
        // The value begins with its version.
        let value = value.get(1..).unwrap_or_default();
        match (key.first(), key.get(1 + size_of::<u64>())) {
            (Some(&QUEUE_KEY), Some(&HEAD_PART)) => {
                let next = CurrentQueue::new(QueueRecord::decode(value).unwrap_or_default());
                if let Some(previous) = self.current.insert(shard, next) {
                    self.end_queue(previous);
                }
            }
            (Some(&QUEUE_KEY), Some(&GROUP_PART)) => {
                if let (Some(queue), Ok(group)) = (self.current.get_mut(&shard), GroupRecord::decode(value)) {
                    queue.add_group(&key[..], &group, self.now_ms);
                }
            }
            _ => {}
        }
    }
}

impl CurrentQueue {
    fn new(head: QueueRecord) -> Self {
        let settings = head.settings.unwrap_or_default();
        let partition = partitions::parse(&head.name).filter(|_| settings.partitions > 0);
        Self {
            name: partition.map_or(head.name.as_str(), |(whole, _)| whole).to_owned(),
            earlier_ttls: head.earlier_ttls,
            segment: ActiveSegment::of(&settings),
            expired_count: 0,
            settings,
            retained: head.first_offset..head.next_offset,
            group: None,
            has_groups: false,
            waiting: RangeSet::new(),
            unparked: RangeSet::new(),
            redriven: RangeSet::new(),
        }
    }

    fn add_group(&mut self, key: &[u8], group: &GroupRecord, now_ms: u64) {
        // The record without a name is not a group: its acks mark the redriven messages.
        if group.name.is_empty() {
            return self.redriven.extend(group.acked.iter().copied().filter_map(offsets));
        }
        if self.group.as_ref().is_some_and(|(last, _)| last != key) {
            self.end_group();
        }
        self.has_groups = true;
        let unacked = Some(group.acked_floor..self.retained.end).filter(|range| !range.is_empty());
        let (_, waiting) = self.group.get_or_insert_with(|| (key.to_vec(), unacked.into_iter().collect()));
        let dead = group.dead_letters.iter().filter_map(|run| run.range);
        let parked = group.parked.iter().filter_map(|run| run.range);
        for settled in group.acked.iter().copied().chain(dead).chain(parked).filter_map(offsets) {
            waiting.remove(settled);
        }
        let park_ms = if self.settings.park_ms == 0 { PARK_MS_DEFAULT } else { self.settings.park_ms };
        let ended = group.parked.iter().filter(|run| run.at_ms.saturating_add(park_ms) <= now_ms);
        for range in ended.filter_map(|run| offsets(run.range?)) {
            self.waiting.insert(range.clone());
            self.unparked.insert(range);
        }
    }

    fn end_group(&mut self) {
        if let Some((_, waiting)) = self.group.take() {
            self.waiting.extend(waiting);
        }
    }

    /// Counts the expired messages of a block. A message counts if any group loses it.
    fn expired_in(&mut self, block: &BackupBlock, now_ms: u64) -> u64 {
        self.end_group();
        let range = block.first_offset.max(self.retained.start)
            ..block.first_offset.saturating_add(block.count.into());
        if range.is_empty() {
            return 0;
        }
        let is_over = |since_ms: u64, span_ms: u64| span_ms > 0 && since_ms.saturating_add(span_ms) <= now_ms;
        let due_ms = block.published_at_ms.max(block.deliver_at_ms);
        let earlier = self.earlier_ttls.iter().find(|earlier| block.first_offset < earlier.end_offset);
        let queue_ttl_ms = earlier.map_or(self.settings.message_ttl_ms, |earlier| earlier.ttl_ms);
        let is_past_ttl = is_over(due_ms, block.ttl_ms) || is_over(due_ms, queue_ttl_ms);
        let count_in = |set: &RangeSet<u64>| -> u64 {
            set.overlapping(&range).map(|part| part.end.min(range.end) - part.start.max(range.start)).sum()
        };
        let count = range.end - range.start;
        match self.settings.retention() {
            Retention::Limits if is_over(block.published_at_ms, self.settings.max_age_ms) => count,
            Retention::UntilAcked if is_past_ttl && !self.has_groups => count - count_in(&self.redriven),
            _ if is_past_ttl => count_in(&self.waiting),
            _ => count_in(&self.unparked),
        }
    }
}

/// Returns `None` for an empty range.
fn offsets(OffsetRange { first, count }: OffsetRange) -> Option<Range<u64>> {
    Some(first..first.saturating_add(count)).filter(|range| !range.is_empty())
}
