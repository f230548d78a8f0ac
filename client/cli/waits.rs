//! Explains why the messages of a consumer group are not being delivered.

use std::time::{Duration, SystemTime};

use indicatif::HumanDuration;
use serde_json::{Value, json};
use skein_client::{GroupWait, WaitReason};

use crate::output::unix_ms;

pub(crate) fn wait_value(wait: &GroupWait) -> Value {
    json!({
        "reason": wait.reason.name(),
        "message_count": wait.message_count,
        "next_due_at_ms": wait.next_due_at.map(unix_ms),
    })
}

pub(crate) fn wait_sentence(wait: &GroupWait) -> String {
    let due_in = wait.next_due_at.map(|at| at.duration_since(SystemTime::now()).unwrap_or_default());
    sentence(wait.reason, wait.message_count, due_in)
}

fn sentence(reason: WaitReason, count: u64, due_in: Option<Duration>) -> String {
    let why = match reason {
        WaitReason::NoConsumer => "for a consumer: none is connected",
        WaitReason::NoCredit => "for credit: every consumer holds as much as it may",
        WaitReason::HeldKey => "for an earlier message with the same key to be settled",
        WaitReason::Backoff => "for the end of a redelivery delay",
        WaitReason::Scheduled => "for a scheduled time",
        WaitReason::DeadLetters => {
            "to be dead-lettered: check that the dead-letter queue exists and has room"
        }
        WaitReason::SingleActiveConsumer => "for the single active consumer, while the others stand by",
        WaitReason::Failover => "for consumers to come back after a change of leader",
        WaitReason::Isolation => "while messages that lost consumers held are retried in small batches",
        WaitReason::OlderPartitions => "until the group has finished the older partitions",
        WaitReason::Transaction => "for an open transaction: see skein transaction list",
        WaitReason::Paused => "because the group is paused: see skein group resume",
        _ => "for a reason that only a newer skein can name",
    };
    let subject = if count == 1 { "message waits" } else { "messages wait" };
    let due =
        due_in.map(|due_in| format!("; the next is due in {}", HumanDuration(due_in))).unwrap_or_default();
    format!("{count} {subject} {why}{due}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sentence_has_the_count_the_reason_and_the_due_time() {
        assert_eq!(
            sentence(WaitReason::NoConsumer, 1, None),
            "1 message waits for a consumer: none is connected"
        );
        assert_eq!(
            sentence(WaitReason::Scheduled, 3, Some(Duration::from_secs(600))),
            "3 messages wait for a scheduled time; the next is due in 10 minutes"
        );
    }
}
