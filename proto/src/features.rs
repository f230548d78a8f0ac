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
    pub const SECOND: Self = Self(2);
    /// Has users, namespaces and quotas, and names of any text.
    pub const THIRD: Self = Self(3);
    /// Has declared queues, topics and bindings, policies, dead-letter routes and large messages: what AMQP needs.
    pub const FOURTH: Self = Self(4);
    /// Has Kafka's record batches, producers and consumer groups, and compaction by key.
    pub const FIFTH: Self = Self(5);
    /// Restores backups.
    pub const SIXTH: Self = Self(6);
    /// Redrives to one group, and has expiring join tokens, users for JWTs and default queue types.
    pub const SEVENTH: Self = Self(7);
    /// Has transactions.
    pub const EIGHTH: Self = Self(8);
    /// Stores the placement of replicas, adds shards, and allows more nodes and partitions.
    pub const NINTH: Self = Self(9);
    /// Has ACLs, share groups, group settings, stream queues and consistent hashing.
    pub const TENTH: Self = Self(10);
    /// The highest level that this version supports.
    pub const NEWEST: Self = Self::TENTH;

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

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
