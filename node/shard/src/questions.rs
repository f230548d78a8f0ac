//! The conditions and answers of requests that depend on which messages of a queue are ready. Such requests wait while
//! that is not known: during the grace period, and while a requeued message is on its way back.

use tokio::sync::oneshot;

/// The default group of a queue, as AMQP describes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadyCounts {
    /// The messages that could be delivered now.
    pub ready_messages: u64,
    /// The consumers that are handed messages as they come.
    pub consumers: u32,
}

/// When to retire a queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RetireIf {
    /// Only if none of its groups has a consumer.
    pub unused: bool,
    /// Only if no message is ready for its default group.
    pub empty: bool,
}

/// Why the leader did not count, discard or retire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadyError {
    /// The queue is closed or retired.
    #[error("the queue does not exist")]
    QueueNotFound,
    /// It has consumers.
    #[error("the queue has consumers")]
    InUse,
    /// It has ready messages.
    #[error("the queue has messages")]
    NotEmpty,
    /// This node does not lead: nothing happened.
    #[error("this node stopped leading the shard; nothing happened")]
    Ended,
    /// Leadership moved meanwhile.
    #[error("leadership moved while the change was in flight; whether it took effect is unknown")]
    OutcomeUnknown,
}

pub(super) type Answer<T> = oneshot::Sender<Result<T, ReadyError>>;
