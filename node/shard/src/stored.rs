//! The dispatcher's view of the core: the stored messages, and the groups' positions.

use skein_node_core::{
    broker::{self, HeldAcks, Queue, Settings, Shard},
    dispatch::{GroupKey, GroupStart, Ready, Rules, Stored, Waiting},
    offsets::{OffsetRange, OffsetRuns, OffsetSet},
};
use skein_proto::ids::{GroupId, Offset, QueueId};

/// The messages of a shard. A block's messages are taken to be of one size: the bytes that a consumer holds are then
/// right for whole blocks, and never off by more than a block.
pub(super) struct StoredMessages<'a>(pub(super) &'a Shard);

impl Stored for StoredMessages<'_> {
    fn fit(&self, queue: QueueId, first: Offset, count_max: u32, bytes_max: u64) -> Option<(u32, u64)> {
        let queue = self.0.queue(queue)?;
        // The dispatcher learns of erased messages ahead of it only here.
        let erased = queue.erased().overlapping(OffsetRange::new(first, count_max.into())).next();
        let count_max =
            erased.map_or(Ok(count_max), |erased| u32::try_from(erased.first.since(first))).ok()?;
        let slice = queue.locate(first, count_max)?;
        let message_bytes = u64::from(slice.length).div_ceil(u64::from(slice.block_count)).max(1);
        let fitting = u32::try_from(bytes_max / message_bytes).unwrap_or(u32::MAX);
        let count = slice.take.min(fitting).max(1);
        Some((count, u64::from(count) * message_bytes))
    }

    fn next_kept(&self, queue: QueueId, from: Offset) -> Option<Offset> {
        self.0.queue(queue).map(|queue| queue.next_kept(from).unwrap_or(queue.next_offset()))
    }

    fn open_in(&self, key: GroupKey, range: OffsetRange) -> OffsetSet {
        let Some(queue) = self.0.queue(key.queue) else { return OffsetSet::default() };
        let retained = range.intersect(OffsetRange::between(queue.first_offset(), range.end()));
        queue.group(key.group).into_iter().flat_map(|group| group.open_in(retained)).collect()
    }

    fn is_ordinary(&self, queue: QueueId) -> bool {
        self.0.queue(queue).is_none_or(Queue::is_ordinary)
    }

    fn visit_waiting(&self, queue: QueueId, from: Offset, visit: &mut dyn FnMut(Waiting) -> bool) {
        let Some(queue) = self.0.queue(queue) else { return };
        for broker::Waiting { range, deliver_at_ms, expires_at_ms, priority, key_slot } in queue.waiting(from)
        {
            if !visit(Waiting { range, deliver_at_ms, expires_at_ms, priority, key_slot }) {
                return;
            }
        }
    }
}

/// Returns how the groups of a queue deliver.
pub(super) const fn rules(settings: &Settings) -> Rules {
    Rules {
        lease_ms: settings.lease_ms,
        max_deliveries: settings.max_deliveries,
        single_active: settings.single_active_consumer,
        lower_percent: settings.lower_priority_percent,
        by_key: settings.order_by_key,
    }
}

/// Returns the acks that open transactions hold for a group.
pub(super) fn held_acks(queue: &Queue, group: GroupId) -> impl Iterator<Item = &HeldAcks> {
    queue.staged_changes().filter_map(move |(_, changes)| changes.acks.get(&group))
}

/// Returns where a group stands by the replicated state.
pub(super) fn group_start(shard: &Shard, key: GroupKey, held_back_until_ms: u64) -> Option<GroupStart> {
    let queue = shard.queue(key.queue)?;
    let group = queue.group(key.group)?;
    let mut ready = OffsetRuns::default();
    for (range, returned) in group.deliverable().iter() {
        ready.insert(range, Ready { attempts: returned.attempts, not_before_ms: returned.not_before_ms });
    }
    let next_offset = queue.stable_offset();
    let fresh_from = group.untouched_from().min(next_offset);
    ready.remove(OffsetRange::between(next_offset, queue.next_offset()));
    // Where leaders replicate how many streams there are, it is known whether any will come back.
    let awaits_consumers = match queue.consumer_summary(key.group) {
        Some(summary) => summary.streams > 0,
        None => queue.settings().declaration.is_none() && (!ready.is_empty() || fresh_from < next_offset),
    };
    Some(GroupStart {
        rules: rules(queue.settings()),
        ready,
        fresh_from,
        next_offset,
        held_back_until_ms: if awaits_consumers { held_back_until_ms } else { 0 },
        seek_count: group.seek_count(),
        is_filtered: group.filter().is_some(),
    })
}
