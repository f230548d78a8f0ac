//! Reads the backlogs of a shard's queues, on its leader.

use std::collections::BTreeSet;

use futures::future;
use skein_node_core::{
    broker::{Queue, Shard},
    dispatch::GroupKey,
};
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{
    BlockingTransaction, NativeGroupBacklog, PartitionBacklog, ShardBacklogsRequest, ShardBacklogsResponse,
};
use skein_node_service_base::{
    Error, NodeHandles, errors,
    response_size::{ITEMS_BYTES_MAX, item_bytes},
    shards::LocalShards,
    stats::message_end,
};
use skein_node_shard::{DeliveryHandle, Inspection};
use skein_proto::{
    ids::{Offset, QueueId, ShardId},
    schema::node::StuckReason,
};
use tokio::task;

use super::stuck::{self, StoredGroup};
use crate::{group_waits::TransactionWait, open_transactions::id_text};

/// The delivery task is asked about this many queues at once: few enough to leave room for its consumers' requests.
const QUEUES_AT_ONCE: usize = 16;

#[boxed]
pub(super) async fn read(
    handles: &NodeHandles,
    request: ShardBacklogsRequest,
) -> Result<ShardBacklogsResponse, Error> {
    let (shards, shard) = (LocalShards::new(handles), ShardId::new(request.shard_id));
    let delivery = shards.delivery(shard).await?;
    let raft = shards.group(shard)?;
    let now_ms = handles.clock.wall_ms();
    let recent_ms = now_ms.saturating_sub(request.stuck_after_ms);
    // Counting visits all groups of the shard, which does not pay for a few queues.
    let consumed: BTreeSet<u64> = if request.queue_ids.len() > QUEUES_AT_ONCE {
        let counts = delivery.consumer_counts().await.ok_or_else(errors::leader_moved)?;
        counts.into_iter().map(|(queue, _)| queue.get()).collect()
    } else {
        request.queue_ids.iter().copied().collect()
    };
    let (mut partitions, mut bytes) = (Vec::new(), 0);
    'queues: for ids in request.queue_ids.chunks(QUEUES_AT_ONCE) {
        let mut asked = Vec::new();
        for &id in ids {
            let (partition, groups) =
                raft.replica().with_messages(|shard| read_stored(shard, id, now_ms, recent_ms));
            asked.push(add_groups(&delivery, partition, groups, consumed.contains(&id), recent_ms));
        }
        for partition in future::join_all(asked).await {
            bytes += item_bytes(&partition);
            if bytes > ITEMS_BYTES_MAX {
                break 'queues;
            }
            partitions.push(partition);
        }
        task::consume_budget().await;
    }
    // A delivery task that has ended reports groups without consumers.
    if raft.is_leader() { Ok(ShardBacklogsResponse { partitions }) } else { Err(errors::leader_moved()) }
}

async fn add_groups(
    delivery: &DeliveryHandle,
    mut partition: PartitionBacklog,
    groups: Vec<StoredGroup>,
    may_have_consumers: bool,
    recent_ms: u64,
) -> PartitionBacklog {
    for group in groups {
        let key = GroupKey { queue: QueueId::new(partition.queue_id), group: group.id };
        let is_idle = group.backlog_count == 0 && !may_have_consumers;
        let inspection = if is_idle { Inspection::default() } else { delivery.inspect(key).await };
        let mut reason = stuck::of_native(&group, &inspection.waits, recent_ms);
        for &offset in &group.overtaken {
            if reason == StuckReason::Unspecified
                && let Some([oldest]) = delivery.unacked(key, offset, 1).await.as_deref()
                && oldest.offset == offset
            {
                reason = stuck::of_overtaken(oldest, &inspection.waits);
            }
        }
        let awaited = stuck::awaited_by_native(&group, &inspection.waits);
        partition.groups.push(NativeGroupBacklog {
            stuck: reason.into(),
            consumers: inspection.consumers.iter().map(|(name, _)| crc32c::crc32c(name.as_bytes())).collect(),
            transaction_id: awaited.map(|wait| id_text(wait.id)).unwrap_or_default(),
            name: group.name,
            backlog_messages: group.backlog_count,
        });
    }
    partition
}

/// A queue that the shard has not opened yet counts as empty.
fn read_stored(
    shard: &Shard,
    queue_id: u64,
    now_ms: u64,
    recent_ms: u64,
) -> (PartitionBacklog, Vec<StoredGroup>) {
    let empty = PartitionBacklog { queue_id, ..PartitionBacklog::default() };
    let Some(queue) = shard.whole_queue(QueueId::new(queue_id)) else { return (empty, Vec::new()) };
    let groups = queue.groups().map(|group| {
        let oldest_ms = queue.oldest_unacked_at_ms(group).unwrap_or(u64::MAX);
        StoredGroup {
            id: group.id(),
            name: group.name().to_owned(),
            backlog_count: group.backlog_count(queue.next_offset()),
            dead_letter_count: group.dead_letter_count(),
            waiting_since_ms: oldest_ms.max(shard.traffic().started_at_ms()),
            is_paused: group.is_paused(),
            overtaken: shard
                .traffic()
                .oldest_since(queue.id(), group.id(), recent_ms)
                .filter(|_| oldest_ms < recent_ms)
                .collect(),
            has_progressed: shard.traffic().progress_at_ms(queue.id(), group.id()) >= recent_ms,
            transaction: TransactionWait::of(shard, GroupKey { queue: queue.id(), group: group.id() }),
        }
    });
    let partition = PartitionBacklog {
        next_offset: message_end(queue),
        messages: queue.listed_count(),
        recent_offset: end_before(queue, queue.published_from(recent_ms)),
        published_per_s: shard.traffic().published_per_s(queue.id(), now_ms.max(shard.leader_time_ms())),
        blocking: queue.blocking_transaction().map(|id| BlockingTransaction {
            id: id_text(id),
            stable_offset: queue.stable_offset().get(),
            readable_end: end_before(queue, queue.stable_offset()),
        }),
        ..empty
    };
    (partition, groups.collect())
}

/// Returns the offset after the last message before `offset`, or 0. It gallops, since most holes are single markers.
fn end_before(queue: &Queue, offset: Offset) -> u64 {
    let is_in_hole = |at: &u64| queue.next_kept(Offset::new(*at)).is_none_or(|kept| kept >= offset);
    let (mut end, mut step) = (offset.get(), 1);
    while step > 0 {
        match end.checked_sub(step).filter(is_in_hole) {
            Some(earlier) => (end, step) = (earlier, step.saturating_mul(2)),
            None => step /= 2,
        }
    }
    end
}
