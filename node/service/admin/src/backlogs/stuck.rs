//! Decides whether a group is stuck in a partition. A busy group also has a backlog and no credit left, so what counts
//! is whether it has made progress since `recent_ms`, and whether its oldest message has.

use skein_node_core::dispatch::{BlockReason, MessageState, Waits};
use skein_node_peer::forward::{BlockingTransaction, KafkaCommit, KafkaReader, PartitionBacklog};
use skein_node_shard::UnackedMessage;
use skein_proto::{
    ids::{GroupId, Offset},
    schema::node::StuckReason,
};

use crate::{group_waits::TransactionWait, kafka_readers::unread};

/// A group's backlog and progress, from the shard's state.
pub(super) struct StoredGroup {
    pub id: GroupId,
    pub name: String,
    pub backlog_count: u64,
    pub dead_letter_count: u64,
    /// The time of its oldest unacked message, or of this leader's start: progress before that is unknown.
    pub waiting_since_ms: u64,
    pub has_progressed: bool,
    pub is_paused: bool,
    /// Its oldest pending messages, if they have been the same since before `recent_ms`.
    pub overtaken: Vec<Offset>,
    pub transaction: Option<TransactionWait>,
}

/// Returns the transaction that a group waits for, if it has nothing else to do.
pub(super) fn awaited_by_native(group: &StoredGroup, waits: &Waits) -> Option<TransactionWait> {
    group.transaction.filter(|wait| group.backlog_count <= wait.message_count + waits.scheduled.count)
}

/// Like [`awaited_by_native`]. A group that has passed the stable offset reads uncommitted records, and never waits.
pub(super) fn awaited_by_kafka<'a>(
    commit: &KafkaCommit,
    partition: &'a PartitionBacklog,
) -> Option<&'a BlockingTransaction> {
    let blocking = partition.blocking.as_ref()?;
    (blocking.readable_end..=blocking.stable_offset).contains(&commit.offset).then_some(blocking)
}

pub(super) fn of_native(group: &StoredGroup, waits: &Waits, recent_ms: u64) -> StuckReason {
    if group.is_paused {
        return StuckReason::Paused;
    }
    if let Some(wait) = awaited_by_native(group, waits) {
        return if wait.since_ms < recent_ms { StuckReason::Transaction } else { StuckReason::Unspecified };
    }
    let is_due = group.backlog_count > waits.scheduled.count;
    match waits.ready {
        _ if group.has_progressed => StuckReason::Unspecified,
        Some((BlockReason::NoConsumer, _)) => StuckReason::NoConsumer,
        Some((BlockReason::Grace, _)) => StuckReason::Unspecified,
        _ if !is_due || group.waiting_since_ms >= recent_ms => StuckReason::Unspecified,
        _ if group.dead_letter_count > 0 => StuckReason::DeadLetters,
        None if waits.behind_key > 0 => StuckReason::HeldKey,
        _ if waits.backoff.count > 0 => StuckReason::Retrying,
        _ => StuckReason::NotAcking,
    }
}

/// Judges a group that acks other messages. One that is scheduled, or has a low priority, is meant to be overtaken.
pub(super) const fn of_overtaken(oldest: &UnackedMessage, waits: &Waits) -> StuckReason {
    match oldest.failed_attempts {
        0 if !matches!(oldest.state, MessageState::Leased(..)) => StuckReason::Unspecified,
        _ if waits.behind_key > 0 => StuckReason::HeldKey,
        0 => StuckReason::NotAcking,
        _ => StuckReason::Retrying,
    }
}

pub(super) fn of_kafka(
    reader: &KafkaReader,
    commit: &KafkaCommit,
    partition: &PartitionBacklog,
    recent_ms: u64,
) -> StuckReason {
    if let Some(blocking) = awaited_by_kafka(commit, partition) {
        let is_old = blocking.stable_offset < partition.recent_offset;
        return if is_old { StuckReason::Transaction } else { StuckReason::Unspecified };
    }
    let unread_count = unread(commit, partition.next_offset, partition.messages);
    let are_all_recent = partition.next_offset - unread_count >= partition.recent_offset;
    let has_progressed = commit.at_ms >= recent_ms;
    if unread_count > 0 && reader.members == 0 && !has_progressed {
        StuckReason::NoConsumer
    } else if are_all_recent || has_progressed {
        StuckReason::Unspecified
    } else if reader.is_rebalancing {
        StuckReason::Rebalancing
    } else {
        StuckReason::NotCommitting
    }
}

#[cfg(test)]
mod tests {
    use skein_node_core::dispatch::DelayedMessages;

    use super::*;

    #[test]
    fn a_native_group_is_stuck_without_consumers_or_without_progress() {
        let group = |waiting_since_ms, dead_letter_count| {
            let (id, name) = (GroupId::new(1), String::new());
            StoredGroup {
                id,
                name,
                backlog_count: 5,
                dead_letter_count,
                waiting_since_ms,
                has_progressed: false,
                is_paused: false,
                overtaken: Vec::new(),
                transaction: None,
            }
        };
        let verdict = |waits, since_ms, dead_count| of_native(&group(since_ms, dead_count), &waits, 100);
        let (none, all) = (Waits::default(), DelayedMessages { count: 5, next_due_ms: 900 });
        let blocked = |reason| Waits { ready: Some((reason, 4)), ..none };
        assert_eq!(verdict(blocked(BlockReason::NoConsumer), 100, 0), StuckReason::NoConsumer);
        assert_eq!(verdict(blocked(BlockReason::NoCredit), 100, 0), StuckReason::Unspecified);
        let busy = StoredGroup { has_progressed: true, ..group(1, 0) };
        for reason in [BlockReason::NoCredit, BlockReason::NoConsumer] {
            assert_eq!(of_native(&busy, &blocked(reason), 100), StuckReason::Unspecified);
        }
        assert_eq!(verdict(blocked(BlockReason::NoCredit), 99, 0), StuckReason::NotAcking);
        assert_eq!(verdict(none, 99, 0), StuckReason::NotAcking, "a hung consumer holds everything");
        assert_eq!(verdict(blocked(BlockReason::Grace), 99, 0), StuckReason::Unspecified);
        assert_eq!(verdict(Waits { scheduled: all, ..none }, 99, 0), StuckReason::Unspecified);
        assert_eq!(verdict(Waits { backoff: all, ..none }, 99, 0), StuckReason::Retrying);
        assert_eq!(verdict(Waits { behind_key: 4, ..none }, 99, 0), StuckReason::HeldKey);
        assert_eq!(verdict(none, 99, 5), StuckReason::DeadLetters);
    }

    #[test]
    fn a_kafka_group_is_stuck_if_old_records_stay_uncommitted() {
        let partition =
            PartitionBacklog { next_offset: 10, messages: 10, recent_offset: 8, ..Default::default() };
        let verdict = |members, is_rebalancing, offset, at_ms| {
            let reader = KafkaReader { members, is_rebalancing, ..KafkaReader::default() };
            of_kafka(&reader, &KafkaCommit { queue_id: 0, offset, at_ms }, &partition, 100)
        };
        assert_eq!(verdict(0, false, 10, 1), StuckReason::Unspecified);
        assert_eq!(verdict(0, false, 9, 99), StuckReason::NoConsumer);
        assert_eq!(verdict(0, false, 7, 100), StuckReason::Unspecified, "it commits without joining");
        assert_eq!(verdict(1, false, 8, 1), StuckReason::Unspecified, "the topic was idle until just now");
        assert_eq!(verdict(1, false, 7, 100), StuckReason::Unspecified);
        assert_eq!(verdict(1, false, 7, 99), StuckReason::NotCommitting);
        assert_eq!(verdict(1, true, 7, 99), StuckReason::Rebalancing);
    }
}
