//! The only user of openraft: groups that agree on commands, keep them in the node's log, and apply them.
//!
//! The path of a command: [`RaftGroup::propose_later`] → [`proposer`] gathers queued commands into one entry → openraft
//! appends the entry ([`log_store`]) and sends it to the followers ([`network`]) → once it is on disk on a majority,
//! [`state_machine`] applies it to the [`Replica`] on every node → the proposer delivers the outcomes.
//!
//! openraft's types do not leave this module, and nothing here knows protobuf services or sockets: peers are reached
//! through [`Transport`], in the plain types of [`wire`].

mod candidacy;
pub mod codec;
mod comparison;
mod digest;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod group;
mod groups;
mod hearsay;
mod leadership;
mod letting_go;
mod load;
mod log_store;
mod membership;
mod network;
mod offline;
mod pages;
mod pause;
mod proposer;
mod rebuild;
mod records;
mod repair;
mod replica;
mod scrub;
mod snapshot;
mod space;
mod spares;
mod startup;
mod state_machine;
mod succession;
#[cfg(test)]
mod suite;
#[cfg(test)]
pub(crate) mod testing;
mod transfer;
mod types;
pub mod wire;

pub use codec::Proposed;
pub use comparison::Comparisons;
pub use group::{FollowerLag, GroupError, GroupFailure, NeedsSnapshot, RaftGroup, Timers};
pub use groups::{GroupsParts, OpenGroupsError, RaftGroups, UpkeepFailure};
pub use hearsay::Led;
pub use leadership::{LeaderChanges, Leadership};
pub use load::LoadError;
pub use membership::{MembershipError, ReplicaSet};
pub use network::{
    AppendRequests, AppendResults, SnapshotAnswers, SnapshotPieces, Transport, TransportError,
};
pub use offline::{SavedStates, SavedStatesError};
pub use pages::PageMemory;
pub use proposer::{CommandOutcome, ProposeError};
pub use repair::{MayBeReplaced, RepairSource, Repairs};
pub use replica::Replica;
pub use scrub::Scrubbing;
pub use snapshot::ReceiveError;
pub use succession::Succession;
pub use transfer::TransferError;
