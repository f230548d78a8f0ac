//! Events that a leader's dispatcher needs to know of. They never influence replicated state.

use skein_proto::ids::{GroupId, Offset, QueueId};

use crate::offsets::OffsetRange;

/// A state change that affects delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A queue was opened, took new settings, or learned the sizes that its limit of bytes counts.
    QueueOpened {
        /// The queue.
        queue: QueueId,
    },
    /// A queue was closed, and its groups with it.
    QueueClosed {
        /// The queue.
        queue: QueueId,
    },
    /// Messages were appended. There is one such event for each queue, after all others, however many batches came.
    Appended {
        /// The queue.
        queue: QueueId,
        /// The queue's stable offset: that after the last message, unless a transaction is open.
        next_offset: Offset,
    },
    /// A group was moved: its earlier deliveries are void.
    GroupMoved {
        /// The queue.
        queue: QueueId,
        /// The group.
        group: GroupId,
    },
    /// A group was created.
    GroupCreated {
        /// The queue.
        queue: QueueId,
        /// The group.
        group: GroupId,
    },
    /// A group got another filter, or none any more.
    FilterChanged {
        /// The queue.
        queue: QueueId,
        /// The group.
        group: GroupId,
    },
    /// A group was deleted.
    GroupDeleted {
        /// The queue.
        queue: QueueId,
        /// The group.
        group: GroupId,
    },
    /// Messages came back and must be delivered again. Dead messages cause no such event.
    Returned {
        /// The queue.
        queue: QueueId,
        /// The group.
        group: GroupId,
        /// Which messages.
        range: OffsetRange,
        /// How often they were delivered.
        attempts: u32,
        /// The earliest wall-clock time to deliver them; 0 for at once.
        not_before_ms: u64,
    },
    /// Messages are dead: they came back too often, were rejected, or no consumer took them in time.
    GivenUp {
        /// The queue.
        queue: QueueId,
        /// The group.
        group: GroupId,
        /// Which messages.
        range: OffsetRange,
    },
    /// All messages below an offset were deleted or are dead.
    Purged {
        /// The queue.
        queue: QueueId,
        /// The offset of the first message that was not, or of the next one to come.
        below: Offset,
    },
    /// Compaction has dropped messages, and acked them for all groups.
    Compacted {
        /// The queue.
        queue: QueueId,
        /// Which messages, lowest first. Some may have been gone already.
        ranges: Vec<OffsetRange>,
    },
    /// A group has messages that wait to be moved to the dead-letter queue.
    DeadLettersPending {
        /// The queue.
        queue: QueueId,
        /// The group.
        group: GroupId,
    },
}
