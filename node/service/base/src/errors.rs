//! The errors that several calls share. Each has a kind, a machine-readable reason, and a sentence that says what to
//! do.

use std::{borrow::Cow, time::Duration};

use skein_node_core::{
    batch::BatchError,
    broker::{Outcome, QUEUE_IDS_MAX, QUEUE_PRODUCERS_MAX},
    dispatch::{AddConsumerError, Refusal},
};
use skein_node_raft::{ProposeError, TransferError};
use skein_node_shard::{BodyError, JoinError, MalformedToken, SettleError, SubscribeError};
use skein_proto::{
    ids::{NodeId, ShardId},
    limits::{NAME_BYTES_MAX, is_valid_name},
    names::{self, DEFAULT_NAMESPACE},
    schema::node::Reason,
};

use super::{Error, ErrorKind};

/// How much of an invalid name is quoted. Escaped, a character takes up to ten bytes.
const SHOWN_CHARS_MAX: usize = 32;

/// Returns a command to suggest for a queue or topic, in a form that is safe to paste into a shell. `name` is
/// qualified, and `arguments` follow it.
pub fn command(subcommand: &str, name: &str, arguments: &str) -> String {
    let (namespace, name) = names::split(name);
    let namespace = match namespace {
        DEFAULT_NAMESPACE => String::new(),
        _ => format!("--namespace={}", shell_word(namespace)),
    };
    let word = shell_word(name);
    // A name that looks like an option comes after `--`, and so after the options.
    let words = match (name.starts_with('-'), arguments.starts_with('-')) {
        (false, _) => ["skein", subcommand, &word, arguments, &namespace, ""],
        (true, true) => ["skein", subcommand, arguments, &namespace, "--", &word],
        (true, false) => ["skein", subcommand, &namespace, "--", &word, arguments],
    };
    words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
}

/// Quotes a name for a POSIX shell, if it needs it. One that is not valid is not repeated.
pub fn shell_word(name: &str) -> Cow<'_, str> {
    if !is_valid_name(name) {
        "NAME".into()
    } else if name.chars().all(|char| char.is_alphanumeric() || "._-:/@".contains(char)) {
        name.into()
    } else {
        format!("'{}'", name.replace('\'', r"'\''")).into()
    }
}

pub fn queue_not_found(name: &str) -> Error {
    let create = command("queue create", name, "");
    let message = format!("there is no queue {name:?}; correct the name, or create it ({create})");
    Error::new(ErrorKind::NotFound, Reason::QueueNotFound, message)
}

pub fn no_queue_to_delete(name: &str) -> Error {
    let message = format!("there is no queue {name:?}; nothing was deleted");
    Error::new(ErrorKind::NotFound, Reason::QueueNotFound, message)
}

pub fn is_a_topic(name: &str) -> Error {
    let message = format!(
        "{name:?} is a topic and keeps no messages; name one of the queues that are bound to it ({})",
        command("topic show", name, "")
    );
    Error::new(ErrorKind::NotFound, Reason::QueueNotFound, message)
}

/// Refuses a call on a partitioned queue that only a single partition can serve.
pub fn is_partitioned(name: &str, partitions: u32) -> Error {
    let local = names::local(name);
    let message = format!(
        "queue {name:?} has {partitions} partitions; name one of them, {local}/0 to {local}/{}, or use a client \
         library that knows of them",
        partitions.saturating_sub(1)
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::Partitioned, message)
}

/// Refuses a call on a single partition that is only made on the whole queue.
pub fn is_a_partition(name: &str, of: &str) -> Error {
    let message = format!(
        "{name:?} is the name of a partition of queue {of:?}, whose partitions are all created, changed, bound and \
         deleted together; run this operation on {of:?}"
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::Partitioned, message)
}

/// The queue was to be created in another queue's shard, but exists in a different one.
pub fn exists_in_other_shard(name: &str, shard: ShardId, other: &str, of_other: ShardId) -> Error {
    let message = format!(
        "queue {name:?} exists in shard {shard}, and {other:?} is in shard {of_other}; queues stay where they are, so \
         delete one of them and create it again, or give this one another name"
    );
    Error::new(ErrorKind::AlreadyExists, Reason::NotColocated, message)
}

pub fn partition_count_pending(queue: &str) -> Error {
    let message = format!("the partition count of queue {queue:?} is being updated; try again");
    Error::new(ErrorKind::Unavailable, Reason::Busy, message)
}

/// This node does not know the name, and cannot reach the catalog's leader, which would know whether it exists.
pub fn catalog_behind(name: &str) -> Error {
    let message = format!(
        "{name:?} is not in this node's copy of the catalog, and the catalog's leader is unreachable or this node's \
         disk is stalled; nothing was done, ask another node, or again in a moment"
    );
    Error::new(ErrorKind::Unavailable, Reason::NoLeader, message)
}

/// Whether a partition asked for another try, having stored nothing.
pub fn is_partition_count_pending(error: &Error) -> bool {
    error.kind() == ErrorKind::Unavailable && error.reason_code() == Some(Reason::Busy)
}

pub fn partitions_changed(queue: &str) -> Error {
    let message = format!(
        "there are more partitions now than the publisher to {queue:?} spreads messages over, and nothing was stored; \
         look how many there are (GetQueue: settings.partitions), and spread them over all"
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::PartitionsChanged, message)
}

pub fn topic_not_found(name: &str) -> Error {
    let create = command("topic create", name, "");
    let message = format!("there is no topic {name:?}; correct the name, or create it ({create})");
    Error::new(ErrorKind::NotFound, Reason::TopicNotFound, message)
}

/// There is neither a queue nor a topic. The reason names the queue, which publishers mean more often.
pub fn destination_not_found(name: &str) -> Error {
    let message = format!(
        "there is no queue or topic {name:?}; correct the name, or create it ({}, or {})",
        command("queue create", name, ""),
        command("topic create", name, "")
    );
    Error::new(ErrorKind::NotFound, Reason::QueueNotFound, message)
}

pub fn group_not_found(queue: &str, group: &str) -> Error {
    let message = format!(
        "queue {queue:?} has no group {group:?}; a group is there once it is created, or somebody has consumed with it"
    );
    Error::new(ErrorKind::NotFound, Reason::GroupNotFound, message)
}

pub fn invalid_name(kind: &str, name: &str) -> Error {
    let message = if name.is_empty() {
        format!("the {kind} name is empty; give one")
    } else {
        let shown: String = name.chars().take(SHOWN_CHARS_MAX).collect();
        let ellipsis = if shown.len() < name.len() { "..." } else { "" };
        format!(
            "{shown:?}{ellipsis} cannot name a {kind}: use 1 to {NAME_BYTES_MAX} bytes of UTF-8 without control \
             characters"
        )
    };
    Error::new(ErrorKind::InvalidArgument, Reason::InvalidName, message)
}

pub fn invalid_setting(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidArgument, Reason::InvalidSetting, message)
}

pub fn wrong_first_message(message: &str) -> Error {
    Error::new(ErrorKind::InvalidArgument, Reason::WrongFirstMessage, message)
}

pub fn no_leader(shard: ShardId) -> Error {
    let message = format!("shard {shard} has no leader that this node can reach; try again in a moment");
    Error::new(ErrorKind::Unavailable, Reason::NoLeader, message)
}

/// The shard's leader does not answer, and the call was not forwarded to it.
pub fn leader_unresponsive(this: NodeId, leader: NodeId) -> Error {
    let message = format!(
        "node {leader} leads the shard, and node {this} cannot reach it; nothing was done, ask another node"
    );
    Error::new(ErrorKind::Unavailable, Reason::NoLeader, message)
}

pub fn disk_stalled(this: NodeId) -> Error {
    let message =
        format!("the disk of node {this} is stalled, so its replicas are out of date; ask another node");
    Error::new(ErrorKind::Unavailable, Reason::NoLeader, message)
}

pub fn leader_gone() -> Error {
    let message =
        "the node that led the shard refuses connections; try again in a moment, when another one leads";
    Error::new(ErrorKind::Unavailable, Reason::NoLeader, message)
}

/// The connection to the leader broke after a call was forwarded.
pub(crate) fn connection_broke(cause: &str) -> Error {
    let message = format!(
        "the connection to the shard's leader broke ({cause}): the call may have taken effect or not; \
         sending it again with the same producer_id and sequence is safe"
    );
    Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
}

/// The error for a call that a partition refuses after earlier ones applied it. A final refusal keeps its reason.
pub fn partly_done(partition: &str, refused: Error) -> Error {
    if refused.kind() != ErrorKind::Unavailable {
        return refused.with_unknown_effect();
    }
    let cause = refused.message();
    let message = format!(
        "applied to the partitions before {partition:?}, and the outcome there is unknown ({cause}); try again"
    );
    Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
}

/// One queue of a topic could not take its share of a batch, and others may have theirs.
pub fn partly_stored(cause: &Error) -> Error {
    let message = format!(
        "one of the topic's queues could not take the batch ({}), and others may have it; sending it again with the \
         same producer_id and sequence is safe",
        cause.message()
    );
    Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
}

/// The batch has a producer but no sequence: producers count their batches from 1.
pub fn no_sequence() -> Error {
    let message = "the batch has a producer_id and no sequence; count batches from 1, or leave both out";
    Error::new(ErrorKind::FailedPrecondition, Reason::SequenceGap, message)
}

fn producer_forgotten(queue: &str) -> Error {
    let message = format!(
        "queue {queue:?} does not remember this producer_id, as after a day of idling or {QUEUE_PRODUCERS_MAX} other \
         producers, and did not store the batch now; go on with a new producer_id from sequence 1 (a batch that was \
         sent before without an answer may then be stored twice)"
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::ProducerForgotten, message)
}

/// The node stopped leading while a stream was open, with nothing of the caller's in flight.
pub fn leader_moved() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        Reason::NoLeader,
        "this node stopped leading the queue's shard; connect again",
    )
}

/// The group was moved: the consumer must drop the messages that it holds, and subscribe again.
pub fn group_moved() -> Error {
    let message = "a seek has reset the consumer group and revoked its leases; subscribe again";
    Error::new(ErrorKind::Aborted, Reason::GroupMoved, message)
}

pub fn not_leader(node: NodeId) -> Error {
    let message =
        format!("the call was forwarded to node {node}, which does not lead the shard either; try again");
    Error::new(ErrorKind::Unavailable, Reason::NotLeader, message)
}

pub fn starting() -> Error {
    let message = "the node is starting; try again in a moment, or connect to another one";
    Error::new(ErrorKind::Unavailable, Reason::NoLeader, message)
}

pub fn shard_not_found(shard_id: u32, shard_count: u32) -> Error {
    let message = format!("there is no shard {shard_id}; the cluster has 0, the catalog, to {shard_count}");
    Error::new(ErrorKind::NotFound, Reason::ShardNotFound, message)
}

pub fn from_transfer(error: TransferError, shard_id: u32, node_id: u64) -> Error {
    let refuse = |reason, advice: &str| {
        let message = format!("node {node_id} cannot lead shard {shard_id}: {error}; {advice}");
        Error::new(ErrorKind::FailedPrecondition, reason, message)
    };
    match error {
        TransferError::NotLeader => leader_moved(),
        TransferError::NotAReplica => refuse(Reason::NotAReplica, "name one of its replicas"),
        TransferError::Behind { .. } => {
            refuse(Reason::ReplicaNotReady, "see whether the node is up, and try again when it has caught up")
        }
        TransferError::NotFit => {
            refuse(Reason::ReplicaNotReady, "see whether the node is up, and what its log says")
        }
        TransferError::NotTaken => {
            refuse(Reason::ReplicaNotReady, "see skein cluster status for who leads, and try again")
        }
    }
}

pub fn shutting_down() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        Reason::ShuttingDown,
        "the node is shutting down; connect to another one",
    )
}

pub fn stalled() -> Error {
    let message =
        "the consumer did not read its stream for as long as a lease lasts; its messages go to others";
    Error::new(ErrorKind::DeadlineExceeded, Reason::ConsumerStalled, message)
}

pub fn evicted() -> Error {
    let message =
        "the client did not read its messages, and the node needs their memory for others; connect again";
    Error::new(ErrorKind::DeadlineExceeded, Reason::ConsumerStalled, message)
}

pub(crate) fn deliveries_over_budget(bytes_max: usize, waited: Duration) -> Error {
    let message = format!(
        "the node's {bytes_max} bytes for deliveries have been in use for {waited:?}; try again, or raise \
         limits.delivery_bytes_max"
    );
    Error::new(ErrorKind::ResourceExhausted, Reason::OverBudget, message)
}

pub fn deadline_passed() -> Error {
    let message = "the deadline has passed: the call may have taken effect or not";
    Error::new(ErrorKind::DeadlineExceeded, Reason::OutcomeUnknown, message)
}

pub fn unknown_method(method: &str) -> Error {
    let message = format!("the leader does not know the call {method:?}; upgrade every node");
    Error::new(ErrorKind::Unimplemented, Reason::NodeTooOld, message)
}

pub fn from_batch(error: BatchError) -> Error {
    let reason = match error {
        BatchError::Empty => Reason::BatchEmpty,
        BatchError::TooManyBytes { .. } | BatchError::TooManyMessages { .. } => Reason::BatchTooLarge,
        BatchError::MessageTooLarge { .. } => Reason::MessageTooLarge,
        BatchError::Property { .. } => Reason::InvalidProperty,
        BatchError::Malformed { .. } => Reason::MalformedMessage,
    };
    Error::new(ErrorKind::InvalidArgument, reason, error.to_string())
}

pub fn from_over_budget(error: OverBudget) -> Error {
    Error::new(ErrorKind::ResourceExhausted, Reason::OverBudget, error.to_string())
}

pub fn from_propose(error: ProposeError) -> Error {
    match error {
        ProposeError::NotLeader { .. } => leader_moved(),
        ProposeError::Stopped => shutting_down(),
        ProposeError::FeatureLevelTooLow { .. } => Error::new(
            ErrorKind::FailedPrecondition,
            Reason::FeatureLevelTooLow,
            format!("{error}; upgrade every node, and see skein cluster status"),
        ),
        ProposeError::OutcomeUnknown => Error::new(
            ErrorKind::Unavailable,
            Reason::OutcomeUnknown,
            "leadership moved while the call was in flight: it may have taken effect or not; \
             sending it again with the same producer_id and sequence is safe",
        ),
    }
}

/// Translates the outcome of a command that did not do what was asked. `queue` is the name that the caller used.
pub fn from_outcome(outcome: &Outcome, queue: &str) -> Error {
    match outcome {
        Outcome::SequenceGap { expected } => Error::new(
            ErrorKind::FailedPrecondition,
            Reason::SequenceGap,
            format!(
                "the batch was not stored, because the producer's next sequence is {expected}; send the missing \
                 batches first, or send this one with a new random producer_id and sequence 1. Concurrent calls \
                 overtake each other: give each concurrent sender its own producer_id, and increase its sequence only \
                 after a confirm"
            ),
        ),
        Outcome::ProducerForgotten => producer_forgotten(queue),
        Outcome::SequenceTooOld => Error::new(
            ErrorKind::FailedPrecondition,
            Reason::SequenceTooOld,
            "the batch was stored long ago and its offsets are forgotten; do not send it again",
        ),
        Outcome::QueueFull => queue_full(queue),
        Outcome::PartitionsChanged => partitions_changed(queue),
        Outcome::TooManyIds => Error::new(
            ErrorKind::ResourceExhausted,
            Reason::QueueFull,
            format!(
                "queue {queue:?} remembers {QUEUE_IDS_MAX} message ids, as many as it may; publish more slowly, or \
                 shorten its dedup_window_ms ({})",
                command("queue update", queue, "--dedup-window 10s")
            ),
        ),
        Outcome::PositionAfterEnd { next_offset } => Error::new(
            ErrorKind::OutOfRange,
            Reason::InvalidPosition,
            format!(
                "the position is after the end of queue {queue:?}; {next_offset} is the last possible one"
            ),
        ),
        Outcome::DeadLettersPending => Error::new(
            ErrorKind::Unavailable,
            Reason::Busy,
            format!(
                "dead letters of the group still wait to be moved to the dead-letter queue; see that it has \
                 room, and try again in a moment, or drop them by naming no dead-letter queue any more ({})",
                command("queue update", queue, "--clear dead-letter-queue")
            ),
        ),
        Outcome::TooManyGroups => Error::new(
            ErrorKind::ResourceExhausted,
            Reason::TooMany,
            format!("queue {queue:?} has as many groups as it may; delete one first"),
        ),
        Outcome::Retired => Error::new(
            ErrorKind::Unavailable,
            Reason::Busy,
            format!("queue {queue:?} is unused and about to be deleted; try again in a moment"),
        ),
        Outcome::QueueNotFound => queue_not_found(queue),
        Outcome::GroupNotFound => Error::new(
            ErrorKind::NotFound,
            Reason::GroupNotFound,
            format!("the consumer group is no longer in queue {queue:?}"),
        ),
        outcome => unreachable!("{outcome:?} is not a refusal"),
    }
}

fn queue_full(queue: &str) -> Error {
    let message = format!(
        "queue {queue:?} has no room for these messages within its max_messages and max_bytes; let its groups ack \
         some (with retention limits: purge it, or set max_age_ms), redrive or purge its parked messages, publish \
         fewer at once, raise the limits, or let the oldest go ({})",
        command("queue update", queue, "--overflow drop-oldest")
    );
    Error::new(ErrorKind::ResourceExhausted, Reason::QueueFull, message)
}

pub fn from_subscribe(error: impl Into<JoinError>, queue: &str, group: &str) -> Error {
    match error.into() {
        JoinError::Exclusive => Error::new(
            ErrorKind::FailedPrecondition,
            Reason::ConsumerExclusive,
            format!(
                "group {group:?} of queue {queue:?} is in exclusive use, or has consumers where one asks for that; \
                 subscribe again when they have left"
            ),
        ),
        JoinError::Other(SubscribeError::Ended) => leader_moved(),
        JoinError::Other(SubscribeError::Moved) => group_moved(),
        JoinError::Other(SubscribeError::Refused(AddConsumerError::NoGroup)) => group_not_found(queue, group),
        JoinError::Other(SubscribeError::Refused(error)) => {
            Error::new(ErrorKind::ResourceExhausted, Reason::TooMany, format!("{error}; consume with fewer"))
        }
    }
}

pub fn from_settle(error: SettleError) -> Error {
    match error {
        SettleError::Ended => leader_moved(),
        SettleError::OutcomeUnknown => {
            Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, error.to_string())
        }
    }
}

pub fn from_body(error: &BodyError) -> Error {
    if let Some(cause) = error.as_cold() {
        return Error::new(ErrorKind::Unavailable, Reason::Busy, format!("{cause}; try again"));
    }
    tracing::error!(%error, "a stored message cannot be read");
    let message = format!(
        "a stored message cannot be read ({error}); ask whoever runs the cluster to look at the node's log"
    );
    Error::new(ErrorKind::DataLoss, Reason::MessageDamaged, message)
}

/// Returns why a message was not settled, in the form that answers carry.
pub fn refusal(refusal: Refusal) -> (Reason, &'static str) {
    match refusal {
        Refusal::NotDelivered => (Reason::NotDelivered, "it was never delivered to this consumer"),
        Refusal::LeaseLost => (
            Reason::LeaseLost,
            "this consumer does not hold it any more: its lease ended, or it was settled before",
        ),
    }
}

pub const TOKEN_OF_ANOTHER_LEADER: (Reason, &str) = (
    Reason::LeaseLost,
    "it was leased by a leader that is gone; the message is delivered again unless it was settled there",
);

pub fn malformed_token(error: MalformedToken) -> (Reason, String) {
    (Reason::LeaseTokenMalformed, error.to_string())
}

/// The refusal of a new queue, topic or policy.
pub fn restore_in_progress() -> Error {
    let message = "a backup is being restored, and no queue, topic or policy can be changed until that ends; let \
                   skein restore finish, or discard the restore with skein restore --abort";
    Error::new(ErrorKind::FailedPrecondition, Reason::RestoreInProgress, message)
}

pub fn reserved(message: String) -> Error {
    Error::new(ErrorKind::PermissionDenied, Reason::Reserved, message)
}

pub fn is_delay_queue(qualified: &str) -> Error {
    let name = names::local(qualified);
    reserved(format!("queue {name:?} holds the messages of a delayed exchange, and only the nodes use it"))
}

/// The budget was used up for longer than a batch may wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the node has held {budget_bytes} bytes in flight for {wait_max:?}, all that it may; slow down and \
    send the batch again"
)]
pub struct OverBudget {
    /// The budget, in bytes.
    pub budget_bytes: u32,
    /// How long the batch waited.
    pub wait_max: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suggested_command_quotes_the_names_that_need_it() {
        let in_shop = |name| names::qualify("my shop", name);
        for (name, arguments, expected) in [
            ("orders/1", "", "orders/1"),
            ("bestellungen-ü@host", "--flag", "bestellungen-ü@host --flag"),
            ("it's $(due)", "", r"'it'\''s $(due)'"),
            ("-x", "--flag", "--flag -- -x"),
            ("-x", "QUEUE", "-- -x QUEUE"),
            ("two\nlines", "", "NAME"),
            (&in_shop("a b"), "--flag", "'a b' --flag --namespace='my shop'"),
            (&in_shop("-x"), "", "--namespace='my shop' -- -x"),
        ] {
            assert_eq!(command("do", name, arguments), format!("skein do {expected}"));
        }
        assert!(queue_not_found("a;b").message().ends_with("(skein queue create 'a;b')"));
    }

    #[test]
    fn an_invalid_name_is_quoted_as_text_and_only_in_part() {
        let error = invalid_name("queue", "a\u{1b}[2J");
        let rule = "use 1 to 255 bytes of UTF-8 without control characters";
        assert_eq!(error.message(), format!(r#""a\u{{1b}}[2J" cannot name a queue: {rule}"#));
        assert!(invalid_name("queue", &"\u{10ffff}".repeat(10_000)).message().len() < 500);
    }

    #[test]
    fn every_error_quotes_only_a_part_of_a_long_name_and_keeps_its_advice() {
        let long = "é".repeat(16_000);
        let error = no_queue_to_delete(&long);
        assert!(error.message().starts_with("there is no queue") && error.message().ends_with("was deleted"));
        let others = [error.clone().with_message(long.clone()), Error::without_reason(error.kind(), long)];
        assert!(others.iter().chain([&error]).all(|error| error.message().len() < 1_000));
        let longest = names::qualify(&"n".repeat(NAME_BYTES_MAX), &"q".repeat(NAME_BYTES_MAX));
        assert!(!destination_not_found(&longest).message().contains("..."));
    }
}
