//! Describes why a group's messages wait, and the load of its consumers.

use skein_node_core::{
    broker::{Shard, TransactionId},
    dispatch::{BlockReason, ConsumerLoad, DelayedMessages, GroupKey, Waits},
};
use skein_node_service_base::local_view::unstable_count;
use skein_proto::schema::node::{ExtraWaitReason, GroupConsumer, GroupWait, WaitReason};

/// The messages of a group that wait for unfinished transactions.
#[derive(Clone, Copy)]
pub(crate) struct TransactionWait {
    /// The transaction at the stable offset or, without one, any that acks messages of the group.
    pub id: TransactionId,
    /// When that transaction first staged something in the shard.
    pub since_ms: u64,
    pub message_count: u64,
}

impl TransactionWait {
    pub(crate) fn of(shard: &Shard, key: GroupKey) -> Option<Self> {
        let queue = shard.queue(key.queue)?;
        let group = queue.group(key.group)?;
        let held =
            || queue.staged_changes().filter_map(|(id, changes)| Some((id, changes.acks.get(&key.group)?)));
        let id = queue.blocking_transaction().or_else(|| Some(held().next()?.0))?;
        let acks = held().flat_map(|(_, acks)| acks.messages.iter()).flat_map(|range| group.open_in(range));
        let message_count = unstable_count(queue, group) + acks.map(|range| range.count).sum::<u64>();
        let since_ms = shard.participant().transactions().get(&id)?.since_ms;
        (message_count > 0).then_some(Self { id, since_ms, message_count })
    }
}

/// Returns an entry for each reason that has messages, in the order of the reasons.
pub(crate) fn describe_waits(
    waits: &Waits,
    is_behind_older: bool,
    dead_letters: u64,
    transaction: Option<TransactionWait>,
) -> Vec<GroupWait> {
    let ready = waits.ready.map(|(obstacle, count)| {
        let reason = match obstacle {
            BlockReason::Grace => WaitReason::Failover,
            BlockReason::NoConsumer if is_behind_older => WaitReason::OlderPartitions,
            BlockReason::NoConsumer => WaitReason::NoConsumer,
            BlockReason::NoCredit => WaitReason::NoCredit,
            BlockReason::SingleActive => WaitReason::SingleActiveConsumer,
            BlockReason::Isolation => WaitReason::Isolation,
        };
        (reason, count, 0)
    });
    let delayed = |reason, DelayedMessages { count, next_due_ms }| (reason, count, next_due_ms);
    let others = [
        (WaitReason::HeldKey, waits.behind_key, 0),
        delayed(WaitReason::Backoff, waits.backoff),
        delayed(WaitReason::Scheduled, waits.scheduled),
        (WaitReason::DeadLetters, dead_letters, 0),
    ];
    let mut described: Vec<_> = (ready.into_iter().chain(others))
        .filter(|(_, messages, _)| *messages > 0)
        .map(|(reason, messages, next_due_at_ms)| GroupWait {
            reason: reason.into(),
            messages,
            next_due_at_ms,
        })
        .collect();
    described.sort_by_key(|wait| wait.reason);
    described.extend(transaction.map(|wait| GroupWait {
        reason: ExtraWaitReason::Transaction.into(),
        messages: wait.message_count,
        next_due_at_ms: 0,
    }));
    described
}

/// Returns the entry of a paused group, which stands for all its ready messages, even if there are none.
pub(crate) fn paused(waits: &mut Waits, ready_count: u64) -> GroupWait {
    (waits.ready, waits.behind_key) = (None, 0);
    GroupWait { reason: ExtraWaitReason::Paused.into(), messages: ready_count, next_due_at_ms: 0 }
}

pub(crate) fn describe_consumer((name, load): (String, ConsumerLoad)) -> GroupConsumer {
    GroupConsumer {
        name,
        leased_messages: load.unacked_messages,
        priority: load.priority,
        credit_messages: load.credit.messages.into(),
        credit_bytes: load.credit.bytes,
        leased_bytes: load.unacked_bytes,
        standby: load.is_standby,
    }
}
