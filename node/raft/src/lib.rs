//! The only user of openraft: groups that agree on commands, keep them in the node's log, and apply them.
//!
//! The path of a command: [`Proposals::propose_later`] → [`replication::proposer`] batches queued commands into one
//! entry → openraft appends the entry ([`adapter::log_store`]) and sends it to the followers
//! ([`replication::network`]) → once a quorum has fsynced it, [`adapter::state_machine`] applies it to the [`Replica`]
//! on every node → the proposer delivers the outcomes.
//!
//! Each module names only those below it, and `cargo xtask tidy` refuses a cycle:
//!
//! | module | job |
//! |---|---|
//! | [`compat`] | released types and methods, which the node does not use |
//! | [`failover`] | elects new leaders for a dead node's shards without waiting for timeouts |
//! | [`registry`] | opens, holds and closes all groups of the node |
//! | [`maintenance`] | checkpoints, compaction, scrubbing, repair, comparing and rebuilding replicas |
//! | [`archive`] | gives the archive a shard's entries and state, and rebuilds a state from them |
//! | [`group`] | wires one shard's parts, and is their public face |
//! | [`backup`] | freezes a shard's state for a backup |
//! | [`membership`] | adds and removes replicas |
//! | [`election`] | who leads, who may lead, leadership transfer, recovery from a lost write |
//! | [`replication`] | proposing, sending and taking entries, followers' progress, purging |
//! | [`snapshot`] | sends and receives snapshots |
//! | [`adapter`] | openraft's storage traits, and the handle to a running instance |
//! | [`state`] | a replica's state, in memory and in its checkpoint |
//! | [`codec`] | entries and records as bytes |
//! | [`transport`], [`wire`] | calls to peers, and their messages |
//! | [`error`], [`shard_table`], [`timers`], [`topology`], [`types`] | plain types |
//!
//! openraft's types do not leave this module, and nothing here knows protobuf services or sockets.

mod adapter;
#[doc(hidden)]
pub mod archive;
mod backup;
pub mod codec;
pub mod compat;
mod election;
mod error;
mod failover;
mod group;
mod intake;
mod maintenance;
mod membership;
mod registry;
mod replication;
mod shard_table;
mod snapshot;
mod state;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod timers;
mod topology;
mod transport;
mod types;
pub mod wire;

pub use backup::FreezeError;
pub use codec::ProposedCommand;
pub use election::{leader_hints::LeaderAnnouncement, transfer::TransferError};
pub use error::{GroupError, GroupFailure};
pub use failover::FastFailover;
pub use group::RaftGroup;
pub use maintenance::{
    MaintenanceError,
    comparison::Comparisons,
    repair::{MayBeReplaced, RepairSource},
    scrub::ScrubOptions,
};
pub use membership::MembershipError;
#[doc(hidden)]
pub use membership::forced::{ForceError, ForcedQuorum};
pub use registry::{OpenGroupsError, RaftGroups, RegistryDeps, StandbyGroups};
pub use replication::{
    follower::NeedsSnapshot,
    progress::FollowerLag,
    proposals::Proposals,
    proposer::{CommandOutcome, ProposeError},
};
pub use shard_table::ShardTable;
pub use snapshot::{ReceiveError, SnapshotProgress};
pub use state::{
    damage::Repairs,
    frozen::{FrozenError, FrozenState},
    load::LoadError,
    offline::{SavedStates, SavedStatesError},
    pages::PageMemory,
    replica::Replica,
    section::{Remedy, Section},
    stopped::{ReplayedShard, StoppedNode},
};
#[cfg(any(test, feature = "testing"))]
pub use testing::fuzz;
pub use timers::Timers;
pub use topology::{LeaderChanges, Leadership, ReplicaSet};
pub use transport::{
    AppendRequests, AppendResults, PeerCondition, SnapshotAnswers, SnapshotPieces, Transport, TransportError,
};
