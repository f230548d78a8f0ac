//! Changes of one queue, and the consumer summary that a leader leaves its successor.

use std::collections::BTreeMap;

use bytes::Bytes;
use skein_proto::ids::{GroupId, Offset, ProducerId, Sequence};

use super::{BlockSpan, MessageMeta, RecordProducer, Routed};
use crate::offsets::OffsetRange;

/// A change of one queue. Needs feature level 4, unless it says otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueueChange {
    /// Appends messages like [`Command::PublishEach`](super::Command::PublishEach), with a closer look at the limits.
    Publish(FittedPublish),
    /// Replaces a group's consumer summary.
    Summarize {
        /// The group.
        group: GroupId,
        /// The leader's current summary.
        summary: ConsumerSummary,
    },
    /// Declares ready messages dead, because the group has more of them than the queue's limits allow.
    Overflow {
        /// The group.
        group: GroupId,
        /// Which messages.
        ranges: Vec<OffsetRange>,
        /// As in [`Command::Settle`](super::Command::Settle).
        seek_count: u32,
    },
    /// Like [`Command::DeadLettersMoved`](super::Command::DeadLettersMoved), for dead letters that took a route.
    DeadLettersRouted {
        /// The group that gave them up.
        group: GroupId,
        /// The sequence of the last dead letter that is done.
        up_to: Sequence,
        /// Dead letters that were routed to no queue. They count as dropped.
        unroutable: Vec<Sequence>,
        /// Dead letters that keep waiting: they move behind all others and get new sequences.
        postponed: Vec<Sequence>,
    },
    /// Retires the queue, as its leader has decided. Dead letters that wait can still be moved.
    Retire {
        /// Retires the queue only if this is its next offset. `None`: regardless of any publishes.
        if_ends_at: Option<Offset>,
    },
    /// Appends a batch of a Kafka producer. Needs feature level 5.
    PublishRecords(RecordsPublish),
    /// Deletes the messages before an offset, for all groups. Needs feature level 5.
    TrimBefore {
        /// At most the offset of the next message. It may lie within a block.
        offset: Offset,
    },
    /// Drops messages that compaction has found dead, and acks them for all groups. Does nothing in a queue without
    /// compaction. Needs feature level 5.
    Compact {
        /// The dead messages. Below feature level 11, only the blocks go whose kept messages are all among these.
        dead: Vec<OffsetRange>,
        /// Compaction has seen the keys of all messages before this offset. Never lowers what the queue has noted.
        cleaned_below: Offset,
    },
    /// Makes this sequence the next of a Kafka producer that the queue does not know, or knows only from a backup or
    /// from before a loss of entries. Does nothing for any other. Needs feature level 7.
    ResumeProducer(RecordProducer),
    /// Appends messages like [`QueueChange::Publish`], and acks them for all groups but one. Nothing is appended if the
    /// queue has only other groups. Needs feature level 7.
    PublishToGroup {
        /// The messages.
        publish: FittedPublish,
        /// The name of the group that gets them.
        group: String,
    },
    /// Removes messages that a redrive has moved, so that no later one moves them. Needs feature level 7.
    Redriven {
        /// Which messages.
        ranges: Vec<OffsetRange>,
    },
    /// Tells the sizes of messages from before the queue had a limit of bytes. Needs feature level 11.
    Measured {
        /// Which messages.
        range: OffsetRange,
        /// How many bytes of each are not its body, on average.
        overhead_bytes: u32,
    },
    /// Keeps the errors that a consumer has reported. Comes before the return of the messages. Needs feature level 11.
    Failed {
        /// The group.
        group: GroupId,
        /// The error of each message.
        errors: BTreeMap<Offset, String>,
        /// The encoded annotations of each message, which replace its earlier ones.
        annotations: BTreeMap<Offset, Bytes>,
        /// As in [`Command::Settle`](super::Command::Settle).
        seek_count: u32,
    },
    /// Stops or resumes a group's deliveries. Needs feature level 11.
    Pause {
        /// The group.
        group: GroupId,
        /// False to resume.
        is_paused: bool,
    },
    /// Changes nothing, and tells the archive that the next acks are AMQP's purge. Needs feature level 11.
    AnnouncePurge {
        /// How many messages they remove.
        message_count: u64,
    },
}

/// A batch of a Kafka producer. Each record takes an offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordsPublish {
    /// `None` for a batch that may be stored twice.
    pub producer: Option<RecordProducer>,
    /// How many records it has.
    pub count: u32,
    /// The greatest timestamp of its records.
    pub max_timestamp_ms: i64,
    /// Where it lies in the entry that carries this command.
    pub block: BlockSpan,
    /// One for each record, if it was converted to messages. Empty if it is stored as it was sent, as one block.
    pub messages: Vec<MessageMeta>,
}

/// A batch for a queue whose limits need a closer look.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FittedPublish {
    /// The producer, and the sequence of its batch; `None` for a batch that may be stored twice.
    pub producer: Option<(ProducerId, Sequence)>,
    /// Where the messages lie in the entry that carries this command.
    pub block: BlockSpan,
    /// The messages.
    pub messages: Vec<MessageMeta>,
    /// How the messages came from a topic; `None` if the batch was published to the queue.
    pub routed: Option<Routed>,
    /// How many partitions the publisher knew of when it chose this one; 0 if it did not choose one.
    pub partitions: u32,
    /// Whether the first messages that fit are stored, where the whole batch would be refused. Not for routed ones.
    pub partial: bool,
    /// The size of each message's body, which counts towards the limit of bytes. Empty: the whole messages count.
    pub body_lengths: Vec<u32>,
}

/// The replicated summary of a group's consumers. It changes when they come and go, not with each delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsumerSummary {
    /// How many streams the group has, polling and cancelled ones too. The next leader waits for them.
    pub streams: u32,
    /// Identifies those streams: a hash of their ids. Older versions store the id of the newest.
    pub newest: u64,
    /// The id of the single active consumer; 0 for none.
    pub active: u64,
    /// Whether a consumer is exclusive.
    pub is_exclusive: bool,
    /// Whether the group has ever had a consumer. Noted only for a queue that is deleted with its last one.
    pub had_consumer: bool,
    /// Consumers that count their prefetched messages got nothing beyond this many of the oldest open messages.
    pub window: u64,
    /// A consumer that was lost together with a leader may have got the messages below this offset.
    pub delivered_below: Offset,
    /// How many open messages do not count towards the limits of a queue that rejects publishes.
    pub exempt: u64,
}

impl Default for ConsumerSummary {
    fn default() -> Self {
        Self {
            streams: 0,
            newest: 0,
            active: 0,
            is_exclusive: false,
            had_consumer: false,
            window: 0,
            delivered_below: Offset::ZERO,
            exempt: 0,
        }
    }
}
