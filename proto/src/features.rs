//! Feature levels: which replicated commands and fields the nodes of a cluster may write.
//!
//! A node supports every level up to [`FeatureLevel::NEWEST`]. The catalog holds the cluster's level, which is raised
//! only when every node supports the new one, and is never lowered.

use std::fmt;

/// A set of replicated commands and fields. Each level includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FeatureLevel(u32);

impl FeatureLevel {
    /// The level of the first release, whose nodes report none.
    pub const FIRST: Self = Self(1);
    /// Parks messages that exhaust their attempts, instead of dropping them.
    pub const PARKING: Self = Self(2);
    /// Has users, namespaces and quotas, and names of any text.
    pub const USERS: Self = Self(3);
    /// Has what AMQP needs: declarations, policies, dead-letter routes, large messages and imported passwords.
    pub const AMQP: Self = Self(4);
    /// Has Kafka's record batches, producers and consumer groups, and compaction by key.
    pub const KAFKA: Self = Self(5);
    /// Restores backups.
    pub const BACKUPS: Self = Self(6);
    /// Redrives to the group that failed a message.
    pub const GROUP_REDRIVE: Self = Self(7);
    /// Has transactions.
    pub const TRANSACTIONS: Self = Self(8);
    /// Stores the placement of replicas, adds shards, and allows more nodes.
    pub const PLACEMENT: Self = Self(9);
    /// Has ACLs.
    pub const ACLS: Self = Self(10);
    /// The highest level that this version supports.
    pub const NEWEST: Self = Self(11);

    /// Reads the number that is used on the wire and on disk, where an absent field means the first level.
    #[must_use]
    pub const fn new(raw: u32) -> Self {
        if raw == 0 { Self::FIRST } else { Self(raw) }
    }

    /// Returns the level's number.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// Returns the number to store: 0 for the first level, so that its bytes are those of the first release.
    #[must_use]
    pub const fn stored(self) -> u32 {
        if self.0 == Self::FIRST.0 { 0 } else { self.0 }
    }
}

/// Further features, which share a level with one above or are not released. Code names the feature that it needs.
#[doc(hidden)]
impl FeatureLevel {
    /// Stores join tokens, which expire.
    pub const INVITATIONS: Self = Self(7);
    /// Stores JWT subjects, replaced passwords and the secret for SCRAM's decoy salts.
    pub const LOGIN_RECORDS: Self = Self(7);
    /// Stores a namespace's default queue type.
    pub const DEFAULT_QUEUE_TYPES: Self = Self(7);
    /// Retention spares a Kafka partition's active segment.
    pub const KAFKA_SEGMENTS: Self = Self(7);
    /// Kafka's producers and leader epochs carry on after a restore.
    pub const KAFKA_RECOVERY: Self = Self(7);
    /// Snapshots carry only what a replica lacks, and resume.
    pub const INCREMENTAL_SNAPSHOTS: Self = Self(9);
    /// A queue may have more than 256 partitions.
    pub const MORE_PARTITIONS: Self = Self(9);
    /// Stores users' tags and namespaces' descriptions.
    pub const LABELS: Self = Self(10);
    /// Sets single SCRAM credentials and quotas, as Kafka's API does.
    pub const SCRAM_CREDENTIALS: Self = Self(10);
    /// Has Kafka's share groups.
    pub const SHARE_GROUPS: Self = Self(10);
    /// Stores the configurations of Kafka groups and brokers, and groups with members of both protocols.
    pub const GROUP_CONFIGS: Self = Self(10);
    /// Stores the replication factor that a Kafka client asked for.
    pub const LISTED_REPLICAS: Self = Self(10);
    /// Has stream queues.
    pub const STREAMS: Self = Self(10);
    /// Has consistent-hash topics.
    pub const CONSISTENT_HASH: Self = Self(10);
    /// Has the overflow behaviour `reject-publish-dlx`.
    pub const REJECT_PUBLISH_DLX: Self = Self(10);
    /// Sets a shard's time back if it lies in the future.
    pub const TIME_CORRECTION: Self = Self(11);
    /// Places no queues in shards without a leader, and skips ids after a shard has lost entries.
    pub const LOST_QUORUMS: Self = Self(11);
    /// Applies a policy's time to live only to the messages that are published after it.
    pub const EARLIER_TTLS: Self = Self(11);
    /// Spares the active segment of a stream from its limits.
    pub const STREAM_SEGMENTS: Self = Self(11);
    /// Keeps the messages of a delayed exchange in a queue of its own until they are due.
    pub const DELAY_QUEUES: Self = Self(11);
    /// Has cluster-wide defaults for Kafka's topics, offsets and transactions.
    pub const KAFKA_DEFAULTS: Self = Self(11);
    /// Lets compaction erase single messages of a block.
    pub const ERASED_MESSAGES: Self = Self(11);
    /// Has Kafka's quotas for consumers, client ids and default users.
    pub const CLIENT_QUOTAS: Self = Self(11);
    /// Measures the bodies of a queue's backlog when the queue gets a limit of bytes.
    pub const MEASURED_BACKLOGS: Self = Self(11);
    /// Keeps the errors that consumers report for their messages.
    pub const MESSAGE_ERRORS: Self = Self(11);
    /// Lets an operator pause a group.
    pub const PAUSED_GROUPS: Self = Self(11);
    /// Restores one queue of a backup into a cluster that is in use.
    pub const QUEUE_RESTORE: Self = Self(11);
    /// Every node knows the steps of the archive's cuts.
    pub const ARCHIVE: Self = Self(11);
    /// Keeps the sections of AMQP 1.0 messages, releases messages, and lets any consumer poll.
    pub const AMQP1: Self = Self(11);
}

/// The level of the last release.
const LAST_RELEASED: u32 = 10;
const _: () = assert!(FeatureLevel::NEWEST.0 <= LAST_RELEASED + 1, "unreleased features share one level");

/// The released names of levels.
impl FeatureLevel {
    /// Level 2.
    #[deprecated = "renamed to `PARKING`"]
    pub const SECOND: Self = Self::PARKING;
    /// Level 3.
    #[deprecated = "renamed to `USERS`"]
    pub const THIRD: Self = Self::USERS;
    /// Level 4.
    #[deprecated = "renamed to `AMQP`"]
    pub const FOURTH: Self = Self::AMQP;
    /// Level 5.
    #[deprecated = "renamed to `KAFKA`"]
    pub const FIFTH: Self = Self::KAFKA;
    /// Level 6.
    #[deprecated = "renamed to `BACKUPS`"]
    pub const SIXTH: Self = Self::BACKUPS;
    /// Level 7.
    #[deprecated = "renamed to `GROUP_REDRIVE`"]
    pub const SEVENTH: Self = Self::GROUP_REDRIVE;
    /// Level 8.
    #[deprecated = "renamed to `TRANSACTIONS`"]
    pub const EIGHTH: Self = Self::TRANSACTIONS;
    /// Level 9.
    #[deprecated = "renamed to `PLACEMENT`"]
    pub const NINTH: Self = Self::PLACEMENT;
    /// Level 10.
    #[deprecated = "renamed to `ACLS`"]
    pub const TENTH: Self = Self::ACLS;
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
