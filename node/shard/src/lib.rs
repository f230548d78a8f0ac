//! Joins the parts that serve a shard on its leader: the raft group, the dispatcher, and the log that holds bodies.
//!
//! Every node has a [`ShardServer`] for each message shard. While its node leads, the server runs a delivery task
//! ([`delivery`]) that owns the [`Dispatcher`](skein_node_core::dispatch::Dispatcher), one that moves dead letters
//! ([`dead_letters`]), one that deletes unused queues ([`queue_expiry`]), one that applies the filters of groups
//! without consumers ([`filter_scan`]), one that watches parked and dropped messages ([`parking`]), one that deletes
//! the groups that earlier redrives left ([`redrive`]) and one that compacts queues by key ([`key_compaction`]). All of
//! them end with the leadership, and a new leader starts from the replicated state alone.

mod annotations;
mod apply_events;
mod bodies;
mod body_sizes;
pub mod compat;
pub mod dead_letters;
mod deletions;
mod delivery;
mod departures;
mod filter_scan;
mod group_updates;
mod handle;
mod internal_client;
mod key_compaction;
mod leases;
mod legacy_groups;
mod outbox;
mod parking;
mod pending_settlements;
mod questions;
mod queue_expiry;
mod redrive;
mod server;
mod stored;
#[cfg(test)]
mod tests;
mod time_correction;
mod tracked_group;
mod unacked;

#[doc(hidden)]
pub use annotations::Annotate;
pub use bodies::{Bodies, BodyError, BodyReader, Piece};
pub use group_updates::{GroupUpdate, GroupUpdates};
#[doc(hidden)]
pub use handle::ResolveError;
pub use handle::{
    DeliveryHandle, GroupConsumer, GroupCounts, Inspection, JoinError, JoinMode, LeaderSubscription,
    ResumedMessages, SettleError, SettleItem, SettleKind, SubscribeError, UnsettledRange,
};
pub use internal_client::{DeadLetterBatch, FilterPredicate, InternalClient, InternalClientError};
pub use leases::{LeaseToken, MalformedToken};
pub use outbox::{DeliveryOutbox, OutboxItem};
pub use questions::{ReadyCounts, ReadyError, RetireIf};
pub use redrive::Suspension;
pub use server::{ShardServer, ShardServers, raise_of};
pub use skein_node_core::dispatch::ConsumerOptions;
#[doc(hidden)]
pub use skein_node_storage::buffers::{BufferPool, BufferSlice};
#[doc(hidden)]
pub use unacked::{ReportedErrors, Resolution, UnackedMessage};

/// The former name of [`GroupUpdates`].
#[deprecated(since = "0.2.0", note = "use `GroupUpdates`")]
pub type NewsReader = GroupUpdates;
