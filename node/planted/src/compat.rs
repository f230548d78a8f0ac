//! The bugs as they were released. Nothing in the node uses this module.
#![allow(missing_docs, reason = "the live enum has the documentation")]

macro_rules! released_bugs {
    ($($bug:ident)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[cfg_attr(feature = "planted-bugs", derive(clap::ValueEnum))]
        pub enum Bug { $($bug),* }

        impl Bug {
            const fn live(self) -> crate::Bug {
                match self { $(Self::$bug => crate::Bug::$bug),* }
            }
        }
    };
}

released_bugs! {
    NeverSynced VoteForgotten FollowersNotWaitedFor CutOffLeaderStays DamageEndsLog RewriteLoses CheckpointLacks
    SnapshotLacks HollowTakesEntries RemovedNodeHeard EmptyDirectoryTaken SequenceIgnored AckAnsweredEarly
    LeaseCutShort LeaseGrantedTwice NeighbourDelivered ExpiredDelivered DeliveredEarly DeadLetterDoubled KeyNotHeld
    IdForgotten PriorityIgnored SeekIgnored AllActive FilterIgnored LimitIgnored OldPartitionTakes
    NewPartitionHurries NewPartitionForgets OlderNotAsked
}

#[cfg(not(feature = "planted-bugs"))]
pub const fn is_planted(bug: Bug) -> bool {
    crate::is_planted(bug.live())
}

#[cfg(feature = "planted-bugs")]
pub fn is_planted(bug: Bug) -> bool {
    crate::is_planted(bug.live())
}
