//! Bugs that are planted on purpose, one at a time, to see whether the tests notice them.
//!
//! An ordinary build has none: [`is_planted`] is a constant there, and the code behind it is left out.
//! `docs/contribute/testing.md` lists which test catches which bug.

pub mod compat;

/// A bug that can be planted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "planted-bugs", derive(clap::ValueEnum))]
pub enum Bug {
    /// Written data is taken to be on disk while it is only in the page cache.
    NeverSynced,
    /// A vote is given, but not written down.
    VoteForgotten,
    /// A leader counts its followers as having an entry before it has sent it.
    FollowersNotWaitedFor,
    /// A leader stays one although no other node answers it.
    CutOffLeaderStays,
    /// A log ends at the first damage, whatever comes after it.
    DamageEndsLog,
    /// Rewriting a segment loses some of the records that are still needed.
    RewriteLoses,
    /// A checkpoint lacks a record.
    CheckpointLacks,
    /// A snapshot has only some of the messages.
    SnapshotLacks,
    /// A replica that was discarded takes entries, instead of a snapshot.
    HollowTakesEntries,
    /// Nodes still answer a node that was removed.
    RemovedNodeHeard,
    /// A founder with an empty directory founds another cluster.
    EmptyDirectoryTaken,
    /// A batch that is sent again is stored again.
    SequenceIgnored,
    /// An ack is answered before it is replicated.
    AckAnsweredEarly,
    /// Leases end long before they should.
    LeaseCutShort,
    /// What a consumer holds from an earlier leader is delivered to another one as well.
    LeaseGrantedTwice,
    /// A message is delivered at the offset after its own.
    NeighbourDelivered,
    /// A message is delivered after it has expired.
    ExpiredDelivered,
    /// Scheduled messages do not wait.
    DeliveredEarly,
    /// A dead letter is published a second time, as if by another producer.
    DeadLetterDoubled,
    /// A message with a key does not hold up later ones with that key.
    KeyNotHeld,
    /// The ids of messages are not remembered.
    IdForgotten,
    /// Every message is as urgent as any other.
    PriorityIgnored,
    /// A group that is moved to another position stays where it was.
    SeekIgnored,
    /// All consumers are active where only one should be.
    AllActive,
    /// A group gets messages that its filter excludes.
    FilterIgnored,
    /// A full queue takes more messages.
    LimitIgnored,
    /// A partition takes messages that were spread over fewer partitions.
    OldPartitionTakes,
    /// A new partition delivers messages before older partitions are done with those of the same keys.
    NewPartitionHurries,
    /// A new partition lacks the groups of the older ones.
    NewPartitionForgets,
    /// A node relies on what it has heard of older partitions, and does not ask their leaders.
    OlderNotAsked,
    /// A read relies on openraft's check of leadership, which a deposed leader can pass on late answers.
    DeposedLeaderReads,
    /// The messages of an aborted transaction are delivered.
    AbortedDelivered,
    /// A commit keeps its messages, and loses its acks.
    CommitTorn,
    /// A participant that does not answer at once is told to abort a committed transaction.
    CommitLost,
    /// A transaction may ack a message that is acked already.
    AckedTwice,
    /// A delayed `EndTxn` ends the producer's next transaction.
    DelayedEndAccepted,
    /// A batch is staged after its transaction was resolved, and holds the stable offset for ever.
    LateStageAccepted,
    /// Installing a snapshot voids the entries that were not sent because the replica had them.
    SnapshotVoidsBase,
    /// A follower stores messages until its disk has no space left.
    FullDiskTakesEntries,
    /// A new replica is copied although it does not fit above the disk watermark.
    SnapshotSizeIgnored,
    /// A disk that was nearly full counts as full until its node restarts.
    DiskStaysLow,
    /// A node uses its own clock, however far that is from the others.
    OwnClockTrusted,
    /// A shard that has lost its quorum goes on from its oldest replica.
    OldestReplicaRecovered,
    /// Nodes still answer a node that a recovery has declared lost.
    LostNodeHeard,
    /// A node that runs on an old copy of its directory votes as if it had forgotten nothing.
    OldCopyTrusted,
    /// A participant waits for ever for a transaction that its home has forgotten.
    OrphanKept,
    /// Leaders go on proposing while the archive takes a cut.
    ArchiveNotHeld,
    /// The archive goes on as before after entries that it has missed.
    ArchiveGapIgnored,
    /// The archive's packs lack some live messages.
    ArchivePackLacks,
    /// Packs are deleted although a later base reuses them.
    ArchivePackCollected,
    /// A restore from the archive leaves out the parts of a committed transaction that are still staged.
    ArchiveCommitTorn,
    /// A primary goes on confirming while it is handed over.
    HandOverKeepsWriting,
    /// A primary goes on serving after its standby was promoted.
    PrimaryNotFenced,
    /// A standby is promoted at a cut that is not one instant of all shards.
    PromotionTorn,
    /// A Kafka consumer that has read into lost entries is not told where they began.
    LostEpochHidden,
    /// Messages leave the disks before their object is stored.
    ColdBeforeStored,
    /// An object is deleted although a queue has its only copy of messages there.
    ColdObjectCollected,
}

/// Whether a bug is planted in this process.
#[cfg(not(feature = "planted-bugs"))]
pub const fn is_planted(_: Bug) -> bool {
    false
}

#[cfg(feature = "planted-bugs")]
pub use self::planting::is_planted;

#[cfg(feature = "planted-bugs")]
mod planting {
    use std::{env, sync::LazyLock};

    use clap::ValueEnum as _;

    use super::Bug;

    /// The bug to plant, by its name with hyphens; none if it is not set.
    const VARIABLE: &str = "SKEIN_PLANTED_BUG";

    static PLANTED: LazyLock<Option<Bug>> = LazyLock::new(|| {
        let name = env::var(VARIABLE).ok().filter(|name| !name.is_empty())?;
        let bug =
            Bug::from_str(&name, false).unwrap_or_else(|_| panic!("{VARIABLE}: there is no bug {name:?}"));
        tracing::error!(bug = name, "a bug is planted in this process");
        Some(bug)
    });

    /// Whether a bug is planted in this process.
    pub fn is_planted(bug: Bug) -> bool {
        *PLANTED == Some(bug)
    }
}
