//! The commands, outcomes and records with which a backup is restored. All of them need feature level 6.
//!
//! Pieces come from a file. Their content is checked as it is applied, and a refusal leaves a state that can be saved.

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::ids::{Offset, QueueId, ShardId};

use super::{BackupItem, Record, RecordKey};
pub(super) use crate::invariants::require;

/// The most that an offset or a counter of a backup may be. Nothing that is added to it later can overflow.
pub(super) const COUNT_MAX: u64 = 1 << 62;

/// The most that an id, or a time in milliseconds, of a backup may be: the year 10,889.
pub(super) const VALUE_MAX: u64 = 1 << 48;

/// Some items of one section of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupPiece {
    /// The shard that the section was read from.
    pub source: ShardId,
    /// Its place in the section, from 0.
    pub number: u64,
    /// Whether it ends the section.
    pub is_last: bool,
    /// Its contents.
    pub items: Vec<BackupItem>,
}

/// A step of a restore in the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreStep {
    /// Begins a restore, or continues it. Discards an unfinished one of another backup.
    Begin,
    /// Begins or continues to restore one queue. Later steps name the id that its head gets. Needs feature level 11.
    BeginQueue(QueueSelection),
    /// Stages a piece of the catalog's section.
    Define(BackupPiece),
    /// Turns the staged definitions into real ones. The shards then open their staged queues like any others.
    Finish {
        /// The attempt whose sections were found whole. Another one of the same backup may have begun since.
        attempt: u64,
        /// The number of shards that carry messages.
        shard_count: u32,
        /// Whether the caller has logged in, and so is not locked out if authentication becomes required.
        is_logged_in: bool,
    },
    /// Discards an unfinished restore of any backup.
    Abort,
}

/// The outcome of a step of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreOutcome {
    /// It was done.
    Changed,
    /// Nothing had to change.
    Unchanged,
    /// How much of a section is there. A piece is stored only if it is the next one.
    Reached {
        /// The number of the first piece that is missing.
        next_piece: u64,
        /// Whether the last piece is there.
        is_whole: bool,
    },
    /// Answers a probe of the section of ends, which has the catalog's number in a message shard.
    Surveyed(Box<RestoreSurvey>),
    /// The cluster has queues, topics or policies.
    NotEmpty,
    /// Refuses to create one of those while a restore is unfinished.
    InProgress,
    /// The step belongs to no restore that is under way, or comes too early.
    OutOfOrder,
    /// The piece is refused, for this reason.
    Invalid(String),
    /// The selected queue cannot be restored. The text says why, and what to do.
    Refused(RestoreObstacle, String),
}

/// The reason why one queue cannot be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreObstacle {
    /// Another restore is unfinished.
    OtherRestore,
    /// The backup lacks the queue, or all its messages.
    NotInBackup,
    /// A queue, a partition or a topic has the name.
    NameTaken,
    /// The cluster lacks the namespace.
    NoNamespace,
    /// Its namespace or its owner may have no more queues.
    Quota,
    /// Its settings cannot work in this cluster.
    Settings,
}

/// The one queue that a restore takes from a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueSelection {
    /// Its qualified name in the backup.
    pub queue: String,
    /// The qualified name that it gets.
    pub name: String,
    /// The sections that the backup has.
    pub sections: BTreeSet<ShardId>,
    /// The number of message shards that this cluster was formed with.
    pub shard_count: u32,
}

/// The catalog's state of a restore of one queue, besides its [`RestoreHead`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueRestore {
    /// The id of the backup. The head has one of its own, so that no call for another queue counts for this one.
    pub backup: String,
    /// The queue.
    pub selection: QueueSelection,
    /// Once the definitions are whole: the ids of its partitions here, by their ids in the backup.
    pub ids: BTreeMap<QueueId, QueueId>,
    /// Likewise, the shards of its partitions.
    pub shards: BTreeMap<ShardId, ShardId>,
    /// Once it has finished: sentences for the operator.
    pub notes: Vec<String>,
}

/// A shard's report, used to keep Kafka's offsets within their restored partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreSurvey {
    /// The next offset of each queue that is staged and whole.
    pub ends: Vec<(QueueId, Offset)>,
    /// The queues, of any shard, in which its Kafka groups have offsets.
    pub committed: BTreeSet<QueueId>,
}

/// The name of a [`RestoreRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RestoreKey {
    /// The catalog's [`RestoreRecord::Head`].
    Head,
    /// A [`RestoreRecord::Definitions`], by the number of its piece.
    Definitions(u64),
    /// A [`RestoreRecord::Section`], by the shard that it was read from.
    Section(ShardId),
    /// A [`RestoreRecord::Queue`].
    Queue(QueueId),
    /// The catalog's [`RestoreRecord::OneQueue`].
    OneQueue,
}

/// One piece of the state of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreRecord {
    /// The restore that is under way, or the one that has finished.
    Head(RestoreHead),
    /// Records of the backup's catalog, until the restore ends.
    Definitions(Vec<(RecordKey, Record)>),
    /// How much a shard has of a section.
    Section(Section),
    /// Marks a queue that is not open yet.
    Queue(StagedQueue),
    /// Limits the restore to one queue.
    OneQueue(Box<QueueRestore>),
}

/// A restore, as the catalog knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreHead {
    /// The id of the backup.
    pub backup: String,
    /// The catalog's revision when it began. It fences the pieces of earlier restores.
    pub attempt: u64,
    /// How far it has come.
    pub stage: RestoreStage,
    /// Kafka producers of this cluster may have ids up to this one, which those of the backup must not share.
    pub own_producer_ids: u64,
    /// The users whose tokens are lost, because their ids were taken.
    pub users_without_tokens: Vec<String>,
    /// Whether the backup required authentication, and this cluster does not.
    pub is_left_open: bool,
}

/// How far a restore has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreStage {
    /// Pieces of the catalog's section are missing.
    Defining,
    /// The definitions are whole and sound, and the other sections may come.
    Defined,
    /// The definitions are in force.
    Finished,
}

/// How much a shard has of a section.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Section {
    /// As in [`RestoreHead`].
    pub attempt: u64,
    /// The number of the first piece that is missing.
    pub next_piece: u64,
    /// Whether the last piece is there.
    pub is_whole: bool,
}

/// A queue that is being restored. Nothing serves it, and nothing in it expires, until it is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StagedQueue {
    /// The section that it belongs to.
    pub source: ShardId,
    /// How many messages it has when it is whole.
    pub message_count: u64,
    /// The most by which a publish time was set back, because it lay in this shard's future.
    pub set_back_ms: u64,
    /// Whether all its parts are there, and fit each other.
    pub is_whole: bool,
}

/// Returns the shard that gets the queues of a backup's shard. Queues that shared a shard still do.
pub fn restored_shard(source: ShardId, shard_count: u32) -> ShardId {
    ShardId::new(1 + source.get().saturating_sub(1) % shard_count.max(1))
}
