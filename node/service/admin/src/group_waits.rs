//! Describes why a group's messages wait, and the load of its consumers.

use skein_node_core::dispatch::{BlockReason, ConsumerLoad, DelayedMessages, Waits};
use skein_proto::node::{GroupConsumer, GroupWait, WaitReason};

/// Returns an entry for each reason that has messages, in the order of the reasons.
pub(crate) fn describe_waits(waits: &Waits, is_behind_older: bool, dead_letters: u64) -> Vec<GroupWait> {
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
    described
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
