//! The outcomes of commands.

use skein_proto::ids::{GroupId, Offset, QueueId, Sequence, ShardId};

use super::{
    AccessOutcome, InvitationOutcome, NodeOutcome, PublishedBatch, RestoreOutcome, Settings, TopologyOutcome,
    TransactionOutcome,
};

/// The outcome of a [`Command`](super::Command).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The queue is open.
    Opened,
    /// The queue was closed.
    Closed,
    /// The queue is retired, and accepts no more changes.
    Retired,
    /// The queue was used meanwhile, and stays.
    StillUsed,
    /// The queue is no longer retired, and continues as it was.
    Revived,
    /// The queue is empty.
    Purged {
        /// How many messages it had.
        messages: u64,
    },
    /// The batch is in the queue.
    Published {
        /// The offset of its first message.
        first_offset: Offset,
        /// How many messages it has.
        count: u32,
        /// Whether it had been appended before, and was not again.
        duplicate: bool,
    },
    /// The batch is in the queue, except for messages whose ids the dedup window knows. Their offsets stay empty.
    Deduplicated {
        /// The offset of its first message.
        first_offset: Offset,
        /// How many messages it has, with those that were discarded.
        count: u32,
        /// How many were discarded; at least one.
        discarded: u32,
    },
    /// A batch before this one is missing; nothing was appended.
    SequenceGap {
        /// The sequence with which the producer must continue.
        expected: Sequence,
    },
    /// The queue does not know the producer of a batch that is not the first, and may have forgotten it; nothing was
    /// appended.
    ProducerForgotten,
    /// The batch was appended so long ago that its offsets are forgotten; nothing was appended.
    SequenceTooOld,
    /// A batch was appended to each of several queues, or had been before.
    PublishedTogether {
        /// The place of each batch, in the order of the queues.
        batches: Vec<PublishedBatch>,
        /// Whether they had been appended before.
        duplicate: bool,
    },
    /// One of several queues refuses its batch; nothing was appended to any of them.
    RefusedTogether {
        /// The place of the queue among them.
        place: usize,
        /// Why it refuses the batch.
        because: Box<Outcome>,
    },
    /// The queue keeps as much as its limits allow; nothing was appended.
    QueueFull,
    /// There are more partitions than the publisher chose among; nothing was appended.
    PartitionsChanged,
    /// The queue remembers as many ids of messages as allowed; nothing was appended.
    TooManyIds,
    /// There is no such queue here.
    QueueNotFound,
    /// The queue has no such group.
    GroupNotFound,
    /// The group exists.
    GroupCreated {
        /// Its id.
        group: GroupId,
        /// False when it existed already; its position is then left as it was.
        created: bool,
    },
    /// The group has a new filter.
    GroupUpdated,
    /// The group was moved.
    GroupMoved {
        /// The offset from which it continues.
        offset: Offset,
    },
    /// The position lies after the end of the queue; nothing happened.
    PositionAfterEnd {
        /// The last possible position.
        next_offset: Offset,
    },
    /// The group has messages that wait to be moved to the dead-letter queue, and stays where it is.
    DeadLettersPending,
    /// The group was deleted.
    GroupDeleted,
    /// The queue has as many groups as allowed, or the shard stores as much of Kafka groups as it may.
    TooManyGroups,
    /// The deliveries have ended.
    Settled,
    /// The dead letters are acked.
    DeadLettersMoved,
    /// Messages past their retention time were dropped.
    Trimmed,
    /// The correction of the shard's time has taken a step, if it had one left.
    TimeCorrected,
    /// The shard has at least this feature level.
    FeatureLevelRaised,
    /// Messages are no longer parked.
    Unparked {
        /// How many, once for each group.
        messages: u64,
    },
    /// The Kafka producer has published with a higher epoch; nothing was appended.
    ProducerFenced,
    /// The coordinator's change is stored.
    Coordinated,
    /// A coordinator of a later term has taken over; nothing happened.
    CoordinatorFenced,
    /// The outcome of a piece of a backup.
    Restore(RestoreOutcome),
    /// The outcome of a step of a transaction, or its refusal of a staged command.
    Transaction(TransactionOutcome),
}

impl From<TransactionOutcome> for Outcome {
    fn from(outcome: TransactionOutcome) -> Self {
        Self::Transaction(outcome)
    }
}

/// The outcome of a [`CatalogCommand`](super::CatalogCommand).
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "the catalog changes rarely")]
pub enum CatalogOutcome {
    /// The queue was created.
    Created {
        /// Its id.
        queue: QueueId,
        /// The shard that carries it.
        shard: ShardId,
    },
    /// A queue of that name exists, with the same settings.
    Exists {
        /// Its id.
        queue: QueueId,
        /// The shard that carries it.
        shard: ShardId,
    },
    /// A queue of that name exists, with other settings.
    ExistsDifferent {
        /// Its id.
        queue: QueueId,
        /// The shard that carries it.
        shard: ShardId,
        /// The settings that it has.
        settings: Settings,
    },
    /// The queue has new settings.
    Updated {
        /// Its id.
        queue: QueueId,
        /// The shard that carries it.
        shard: ShardId,
        /// The catalog's revision, by which newer settings are told from older ones.
        revision: u64,
    },
    /// The queue has other settings than it was expected to have; nothing happened.
    NotAsExpected,
    /// The queue was deleted.
    Deleted {
        /// The id that it had.
        queue: QueueId,
        /// The shard that carried it.
        shard: ShardId,
    },
    /// There is no queue of that name.
    NotFound,
    /// The queue that the settings name as dead-letter queue does not exist.
    DeadLetterQueueNotFound,
    /// A queue cannot be its own dead-letter queue.
    DeadLetterQueueCycle,
    /// Another queue names this one as its dead-letter queue.
    InUse {
        /// The name of one such queue.
        by: String,
    },
    /// A topic names this queue for messages that no other queue gets.
    InUseByTopic {
        /// The name of one such topic.
        by: String,
    },
    /// A topic of that name exists where a queue should be created, or the other way round.
    NameTaken,
    /// The name is that of a partition, or would be with more partitions. Such commands must name the whole queue.
    IsPartition {
        /// The name of the whole queue.
        of: String,
    },
    /// A queue or topic has the name that a partition would get.
    PartitionNameTaken {
        /// The name that is taken.
        name: String,
    },
    /// A queue cannot have fewer partitions than it has, nor any when it was created without.
    PartitionsOnlyRise {
        /// How many it has; 0 for one that has none.
        partitions: u32,
    },
    /// The topic was created.
    TopicCreated,
    /// A topic of that name exists.
    TopicExists {
        /// The queue that it names for messages that no other queue gets.
        alternate: Option<String>,
    },
    /// The topic has changed.
    TopicChanged,
    /// Nothing had to change.
    TopicUnchanged,
    /// The topic was deleted.
    TopicDeleted,
    /// There is no topic of that name.
    TopicNotFound,
    /// The topic has as many bindings as allowed.
    TooManyBindings,
    /// The outcome of a [`NodeCommand`](super::NodeCommand).
    Node(NodeOutcome),
    /// The outcome of an [`InvitationCommand`](super::InvitationCommand), or the refusal of a node that joins.
    Invitation(InvitationOutcome),
    /// The layout was replaced.
    LayoutSet,
    /// The layout does not follow the stored one; nothing happened.
    LayoutOutdated,
    /// A command that cannot be refused was applied.
    Applied,
    /// The outcome of an [`AccessCommand`](super::AccessCommand), or the refusal of a queue or topic by its namespace
    /// or a quota.
    Access(AccessOutcome),
    /// The outcome of a [`TopologyCommand`](super::TopologyCommand).
    Topology(TopologyOutcome),
    /// Consecutive ids for Kafka producers are reserved. They rise, from 1.
    ProducerIds {
        /// The lowest of them.
        first: u64,
    },
    /// The outcome of a step of a restore, or the refusal of another command during one.
    Restore(RestoreOutcome),
}
