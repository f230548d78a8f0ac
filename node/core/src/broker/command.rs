//! The replicated commands that change a shard or the catalog.

use std::collections::BTreeSet;

use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, NodeId, Offset, ProducerId, QueueId, Sequence, ShardId},
};

use super::{
    AccessCommand, BackupPiece, BatchRun, Coordination, Decision, HomeCommand, IdHash, InvitationCommand,
    Layout, NodeAddresses, NodeCommand, Placement, Properties, QueueChange, RestoreStep, Settings, Ticket,
    TopologyCommand, TransactionId,
};
use crate::offsets::OffsetRange;

/// The metadata of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryMeta {
    /// Its index in the shard's log.
    pub index: u64,
    /// The leader's wall clock when the entry was proposed. May go back from one leader to the next.
    pub leader_time_ms: u64,
    /// The index up to which every replica had the log on disk when the entry was proposed.
    pub replicated_index: u64,
}

/// A change of a shard that carries messages.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "commands are decoded into one list, and never moved")]
pub enum Command {
    /// Opens a queue that the catalog placed here. A queue that is already open takes the name and settings, if they
    /// are not older than its own. A queue that was closed stays closed.
    OpenQueue {
        /// The id that the catalog gave the queue.
        queue: QueueId,
        /// Its name in the catalog.
        name: String,
        /// How it behaves.
        settings: Settings,
        /// The catalog's revision when the queue got these settings.
        revision: u64,
    },
    /// Forgets a queue with everything in it, for good: its id never opens again, whether or not it was open.
    CloseQueue {
        /// The queue to forget.
        queue: QueueId,
    },
    /// Retires a queue, unless it has been used since `used_index`: it accepts no more changes, as if it were closed.
    /// It is deleted from the catalog next, and keeps everything until then.
    RetireQueue {
        /// The unused queue.
        queue: QueueId,
        /// The raft index of the last entry that used the queue, as far as the proposer knows.
        used_index: u64,
    },
    /// Revives a retired queue, which continues as it was: the catalog still needs it.
    ReviveQueue {
        /// The queue.
        queue: QueueId,
    },
    /// Deletes all messages of a queue. Its groups stay, and continue at its end.
    PurgeQueue {
        /// The queue to empty.
        queue: QueueId,
    },
    /// Appends a batch to a queue.
    Publish {
        /// The queue to append to.
        queue: QueueId,
        /// The producer, and the sequence of its batch; `None` for a batch that is not deduplicated.
        producer: Option<(ProducerId, Sequence)>,
        /// How many messages are in the batch.
        count: u32,
        /// Where the batch lies in the entry that carries this command.
        block: BlockSpan,
        /// Runs of messages that are treated alike, which together make up the batch. Empty if all messages are
        /// ordinary.
        runs: Vec<BatchRun>,
        /// How many partitions the publisher knew of when it chose this one; 0 if it did not choose one.
        partitions: u32,
    },
    /// Appends those messages of a batch that the queue does not have yet. They are checked one by one.
    PublishEach {
        /// The queue to append to.
        queue: QueueId,
        /// The producer, and the sequence of its batch; `None` for a batch that may be stored twice.
        producer: Option<(ProducerId, Sequence)>,
        /// Where the messages lie in the entry that carries this command.
        block: BlockSpan,
        /// The messages.
        messages: Vec<MessageMeta>,
        /// How the messages came from a topic; `None` if the batch was published to the queue.
        routed: Option<Routed>,
        /// As in [`Command::Publish`].
        partitions: u32,
    },
    /// Appends a batch to each of several queues, or nothing to any of them.
    PublishTogether {
        /// As in [`Command::Publish`], and the same for all queues.
        producer: Option<(ProducerId, Sequence)>,
        /// The batches. Each is for another queue.
        parts: Vec<PublishPart>,
    },
    /// Creates a consumer group, unless one of that name exists.
    CreateGroup {
        /// The queue that it reads.
        queue: QueueId,
        /// Its name, unique in the queue.
        name: String,
        /// The position from which it reads.
        start: Position,
        /// Which messages it wants, as a filter that the core keeps and does not read; empty for all.
        filter: Vec<u8>,
    },
    /// Changes the filter of a group.
    UpdateGroup {
        /// The queue that it reads.
        queue: QueueId,
        /// The group.
        group: GroupId,
        /// As in [`Command::CreateGroup`].
        filter: Vec<u8>,
    },
    /// Moves a group to another position. Everything from there on counts as never delivered.
    SeekGroup {
        /// The queue that it reads.
        queue: QueueId,
        /// The group to move.
        group: GroupId,
        /// The position from which it continues.
        to: Position,
    },
    /// Deletes a consumer group.
    DeleteGroup {
        /// The queue that it reads.
        queue: QueueId,
        /// The group to delete.
        group: GroupId,
    },
    /// Ends deliveries: some messages are done, others come back.
    Settle {
        /// The queue that the messages are from.
        queue: QueueId,
        /// The group that they were delivered to.
        group: GroupId,
        /// Messages that are done.
        acks: Vec<OffsetRange>,
        /// Messages to deliver again, or to declare dead.
        returns: Vec<Return>,
        /// Messages that are dead because no consumer took them in time.
        expired: Vec<OffsetRange>,
        /// How often the group had been moved when the messages were delivered. If it was moved since, nothing happens.
        seek_count: u32,
    },
    /// Drops the queue's messages that are past their retention time.
    Trim {
        /// The queue to trim.
        queue: QueueId,
    },
    /// Takes one step in setting the shard's time back to the entry's, or in undoing that.
    CorrectTime,
    /// Registers an object that the archive has stored. Its blocks are cold from then on.
    Offload(super::Offload),
    /// Follows a loss of entries. Other shards may remember serials and sequences from those, so new ones must differ.
    BeginEpoch {
        /// Above every epoch and serial that the shard has used, even if it has lost its whole state.
        epoch_min: u64,
        /// Whether the lost entries can only have followed the surviving ones, and not replaced any.
        is_prefix: bool,
        /// The term of its own entry, which is above those of the lost ones.
        term: u64,
    },
    /// Notes that the group's dead letters up to a sequence are in the dead-letter queue.
    DeadLettersMoved {
        /// The queue that the dead letters are from.
        queue: QueueId,
        /// The group that gave them up.
        group: GroupId,
        /// The sequence of the last dead letter that was moved.
        up_to: Sequence,
    },
    /// Makes the shard apply the rules of a feature level from here on. Never lowers it.
    RaiseFeatureLevel {
        /// The level, which the cluster has reached.
        level: FeatureLevel,
    },
    /// Makes parked messages deliverable again, or acks them.
    Unpark {
        /// The queue that has them.
        queue: QueueId,
        /// Which messages, and what becomes of them.
        unpark: Unpark,
    },
    /// Changes one open queue.
    Change {
        /// The queue.
        queue: QueueId,
        /// The change to apply.
        change: QueueChange,
    },
    /// Changes the stored state of Kafka groups that this shard's leader coordinates. Needs feature level 5.
    Coordinate {
        /// The coordinator's raft term. Nothing happens if an earlier command had a higher one.
        term: u64,
        /// The change to apply.
        change: Coordination,
    },
    /// Stores a piece of a backup in queues that [`Command::OpenQueue`] opens later. Needs feature level 6.
    Restore {
        /// As in [`RestoreHead`](super::RestoreHead); 0 if the piece has only Kafka's offsets, which need no order.
        attempt: u64,
        /// Its queues have the ids of this cluster, and its blocks lie in the entry that carries this command.
        piece: BackupPiece,
    },
    /// Takes a step of a transaction, of any protocol.
    Transaction(Box<TransactionCommand>),
}

/// A step of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "it is boxed as a whole")]
pub enum TransactionCommand {
    /// Changes the transactions whose home this shard is.
    Home {
        /// This shard.
        home: ShardId,
        /// The change.
        command: HomeCommand,
    },
    /// Applies a command so that it counts only if a transaction commits. This is the last point at which it can be
    /// refused.
    Stage {
        /// The transaction.
        ticket: Ticket,
        /// A publish to one queue, the acks of a [`Command::Settle`], or a [`Coordination::Commit`].
        command: Command,
    },
    /// Carries out the home's decision. May be repeated.
    Resolve {
        /// The transaction.
        id: TransactionId,
        /// How it ended.
        decision: Decision,
    },
}

impl From<TransactionCommand> for Command {
    fn from(command: TransactionCommand) -> Self {
        Self::Transaction(Box::new(command))
    }
}

/// Parked messages whose parking ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unpark {
    /// The group that parked them; `None` for all groups, by id.
    pub group: Option<GroupId>,
    /// The offsets among which they are.
    pub within: OffsetRange,
    /// The most messages, lowest offsets first.
    pub count_max: u64,
    /// Whether they are acked. Otherwise they count as never delivered.
    pub discard: bool,
}

/// A batch for one of several queues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishPart {
    /// The queue to append to.
    pub queue: QueueId,
    /// How many messages are in the batch.
    pub count: u32,
    /// Where the batch lies in the entry that carries the command.
    pub block: BlockSpan,
    /// As in [`Command::Publish`].
    pub runs: Vec<BatchRun>,
}

/// A message of a batch whose messages are checked one by one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageMeta {
    /// Its place in the published batch. Places rise from one message to the next.
    pub place: u32,
    /// Its size in bytes.
    pub length: u32,
    /// How to treat it.
    pub properties: Properties,
    /// How long after it was published it may be delivered.
    pub delay_ms: u64,
    /// The hash of its id; `None` if it has no id, or if the queue does not compare ids.
    pub id: Option<IdHash>,
}

/// How a topic routed messages here. The producer may have published more to the topic than came here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Routed {
    /// The producer's previous batch that was routed here in the same way; `None` for the first.
    pub follows: Option<Sequence>,
}

/// A range of bytes in an entry's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockSpan {
    /// Where it begins, in bytes from the start of the payload.
    pub position: u32,
    /// Its length in bytes.
    pub length: u32,
}

/// A place in a queue to read from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Position {
    /// The oldest message that is kept.
    First,
    /// The newest message that is kept or, if there is none, the next one that is published.
    Last,
    /// The next message that is published.
    Next,
    /// The message with this offset or, if it is gone, the first one after it. At most the offset of the next message.
    Offset(Offset),
    /// The first message that was published at this time or later, in milliseconds since the Unix epoch.
    Time(u64),
}

/// Messages that come back from a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Return {
    /// Which messages.
    pub range: OffsetRange,
    /// The number of the attempt that ended: 1 for the first delivery.
    pub attempt: u32,
    /// The action that is taken on these messages.
    pub kind: ReturnKind,
}

/// The action that is taken on returned messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReturnKind {
    /// They are delivered again, unless this was the last attempt that the queue allows.
    Redeliver {
        /// The earliest wall-clock time for that; 0 for at once.
        not_before_ms: u64,
    },
    /// The consumer has rejected them, so they are dead.
    Rejected,
    /// This was the last attempt that their consumer allows, so they are dead whatever the queue allows.
    Exhausted,
}

impl ReturnKind {
    /// They are delivered again without a delay.
    pub const AT_ONCE: Self = Self::Redeliver { not_before_ms: 0 };
}

/// A change of the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "the catalog changes rarely")]
pub enum CatalogCommand {
    /// Creates a queue and places it, unless one of that name exists.
    CreateQueue {
        /// Its name, unique in the cluster.
        name: String,
        /// How it behaves.
        settings: Settings,
        /// The number of shards that carry messages, counted from shard 1; 0 counts as 1.
        shard_count: u32,
        /// The name of a queue whose shard it should share; `None` for the shard with the fewest queues.
        colocated_with: Option<String>,
    },
    /// Changes a queue's settings.
    UpdateQueue {
        /// Its name.
        name: String,
        /// The settings that the queue must have now. If it has others, nothing happens.
        expected: Settings,
        /// The new settings.
        settings: Settings,
        /// As in [`CatalogCommand::CreateQueue`], for new partitions.
        shard_count: u32,
    },
    /// Creates a topic, unless one of that name exists.
    CreateTopic {
        /// Its name, unique in the cluster among topics and queues.
        name: String,
        /// The queue that gets the messages that no other queue gets.
        alternate: Option<String>,
    },
    /// Changes the queue that gets the messages that no other queue gets.
    UpdateTopic {
        /// Its name.
        name: String,
        /// As in [`CatalogCommand::CreateTopic`].
        alternate: Option<String>,
    },
    /// Deletes a topic; its queues stay.
    DeleteTopic {
        /// Its name.
        name: String,
    },
    /// Binds a queue to a topic, from which it then gets messages.
    Bind {
        /// The topic.
        topic: String,
        /// The queue.
        queue: String,
        /// Which messages, as a filter that the core keeps and does not read; empty for all.
        filter: Vec<u8>,
    },
    /// Removes a binding.
    Unbind {
        /// The topic.
        topic: String,
        /// The queue.
        queue: String,
        /// As in [`CatalogCommand::Bind`].
        filter: Vec<u8>,
    },
    /// Deletes a queue.
    DeleteQueue {
        /// Its name.
        name: String,
        /// Deletes the queue only if it has this id.
        queue: Option<QueueId>,
    },
    /// Changes the cluster's nodes.
    Node(NodeCommand),
    /// Changes the invitation of a node.
    Invitation(InvitationCommand),
    /// Replaces the layout of replicas, if it follows the stored one.
    SetLayout(Layout),
    /// Names the message shards that get no new queues, because they have no leader.
    SetUnavailableShards(BTreeSet<ShardId>),
    /// Skips the queue ids, producer ids and revisions that lost entries may have used.
    SkipIds,
    /// Replaces all nodes by those of a standby.
    Promote {
        /// The standby's nodes. Former nodes may have had their ids.
        nodes: Vec<(NodeId, NodeAddresses)>,
        /// The voters of all shards, without gaps.
        placement: Placement,
    },
    /// Changes the users or the namespaces.
    Access(AccessCommand),
    /// Like [`CatalogCommand::CreateQueue`], for a user against whose quota the queue counts.
    CreateOwnedQueue {
        /// The name of the user. If there is none, the queue has no owner.
        owner: String,
        /// As in [`CatalogCommand::CreateQueue`].
        name: String,
        /// As in [`CatalogCommand::CreateQueue`].
        settings: Settings,
        /// As in [`CatalogCommand::CreateQueue`].
        shard_count: u32,
        /// As in [`CatalogCommand::CreateQueue`].
        colocated_with: Option<String>,
    },
    /// Changes the declared topology.
    Topology(TopologyCommand),
    /// Reserves ids for Kafka producers. Needs feature level 5.
    AllocateProducerIds {
        /// How many.
        count: u32,
    },
    /// Takes a step in restoring a backup. Needs feature level 6.
    Restore {
        /// The id of the backup.
        backup: String,
        /// The step to take.
        step: RestoreStep,
    },
}
