//! A Skein broker node, in the order in which a published batch meets its parts.
//!
//! A [`listener`] decodes it. The [`service`] checks it ([`batch`]) and finds the leader of its queue's shard. There
//! the shard's [`raft`] group gathers it with others into one entry, which goes to the [`log`] and through [`peer`] to
//! the other nodes' logs. Once a quorum has it on disk, every node applies it to the [`broker`] core, and the leader
//! confirms. On the leader, the [`shard`]'s delivery task is notified, the [`dispatch`]er picks a consumer, and the
//! consumer's stream reads the body from the log. [`node`] wires the parts; [`controller`] brings the cluster to the
//! state that it should have.

#[deprecated(since = "0.2.0", note = "use `service` and `listener::grpc`")]
pub mod api;
pub mod auth;
pub mod batch;
pub mod bootstrap;
pub mod broker;
pub mod checkpoint;
pub mod clock;
pub mod config;
pub mod controller;
pub mod datadir;
pub mod disk;
pub mod dispatch;
pub mod env;
pub mod formation;
pub mod free_space;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzz;
pub mod http;
pub mod joining;
pub mod listener;
pub mod log;
pub mod node;
pub mod offsets;
pub mod peer;
pub mod pki;
#[doc(hidden)]
pub mod planted;
mod platform;
pub mod program;
pub mod raft;
pub mod random;
pub mod service;
pub mod shard;
pub mod tasks;
pub mod telemetry;
pub mod tls;
mod watches;
