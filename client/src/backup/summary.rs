//! A summary of a backup's contents.

use std::time::SystemTime;

use skein_proto::{
    broker::{BackupHead, ShardSummary},
    ids::{NodeId, ShardId},
};

use super::expiry::ExpiredMessages;
use crate::wire_time::wall_time;

/// A summary of a backup's contents.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupSummary {
    /// The unique id of this backup.
    pub id: String,
    /// The id of the cluster that was backed up.
    pub cluster_id: String,
    /// When it was begun.
    pub taken_at: SystemTime,
    /// The stopped node that it was read from; `None` if it was taken from a running cluster.
    pub stopped_node: Option<NodeId>,
    /// How many shards with messages the cluster had.
    pub shard_count: u32,
    /// The shards in the backup, by ascending id. The first is the catalog.
    pub shards: Vec<BackupShard>,
    /// The size of the file.
    pub file_bytes: u64,
    /// The queues with messages that had expired when the file was read or written, by this machine's clock.
    pub expired: Vec<ExpiredMessages>,
}

/// A summary of one shard's section of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupShard {
    /// The shard.
    pub id: ShardId,
    /// The last entry of its log that the backup reflects.
    pub index: u64,
    /// The time of that entry, if it is known.
    pub last_entry_at: Option<SystemTime>,
    /// How many queues it has. Each partition counts.
    pub queue_count: u64,
    /// How many messages these queues retain.
    pub message_count: u64,
    /// The size of these messages, as they are stored.
    pub message_bytes: u64,
    /// How many of them no replica could read. They have no content, only a header that marks them as damaged.
    pub damaged_count: u64,
}

impl BackupSummary {
    /// Returns how many queues it has. Each partition counts.
    #[must_use]
    pub fn queue_count(&self) -> u64 {
        self.sum(|shard| if shard.id == ShardId::CATALOG { shard.queue_count } else { 0 })
    }

    /// Returns how many messages it has.
    #[must_use]
    pub fn message_count(&self) -> u64 {
        self.sum(|shard| shard.message_count)
    }

    /// Returns the size of its messages, as they are stored.
    #[must_use]
    pub fn message_bytes(&self) -> u64 {
        self.sum(|shard| shard.message_bytes)
    }

    /// Returns how many of its messages no replica could read.
    #[must_use]
    pub fn damaged_count(&self) -> u64 {
        self.sum(|shard| shard.damaged_count)
    }

    /// Returns how many of its messages have [expired](Self::expired).
    #[must_use]
    pub fn expired_count(&self) -> u64 {
        self.expired.iter().map(|expired| expired.count).fold(0, u64::saturating_add)
    }

    /// Returns the shards that a stopped node had no replica of. Their queues are restored without messages and groups.
    #[must_use]
    pub fn missing_shards(&self) -> Vec<ShardId> {
        (0..=self.shard_count).map(ShardId::new).filter(|id| !self.has(*id)).collect()
    }

    pub(super) fn new(head: BackupHead) -> Self {
        Self {
            id: head.backup_id,
            cluster_id: head.cluster_id,
            taken_at: wall_time(head.time_ms),
            stopped_node: (head.stopped_node_id > 0).then(|| NodeId::new(head.stopped_node_id)),
            shard_count: head.shard_count,
            shards: Vec::new(),
            file_bytes: 0,
            expired: Vec::new(),
        }
    }

    pub(super) fn has(&self, id: ShardId) -> bool {
        self.shards.binary_search_by_key(&id, |shard| shard.id).is_ok()
    }

    pub(super) fn add(&mut self, id: ShardId, end: &ShardSummary) {
        let shard = BackupShard {
            id,
            index: end.index,
            last_entry_at: (end.time_ms > 0).then(|| wall_time(end.time_ms)),
            queue_count: end.queues,
            message_count: end.messages,
            message_bytes: end.message_bytes,
            damaged_count: end.damaged_messages,
        };
        self.shards.insert(self.shards.partition_point(|other| other.id < id), shard);
    }

    fn sum(&self, of: fn(&BackupShard) -> u64) -> u64 {
        self.shards.iter().map(of).fold(0, u64::saturating_add)
    }
}
