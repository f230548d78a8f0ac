//! The parts that all calls of the service share: the caller's context and errors, the [`guard`] and quotas, name
//! resolution, admission, and routing to a shard's leader.
//!
//! Listeners do not depend on this crate, so they cannot get around the guard.

#![allow(
    missing_docs,
    reason = "only the service uses this crate, so its items are documented like private ones"
)]

pub mod admission;
pub mod arguments;
pub mod catch_up;
pub mod channel_stats;
pub mod connection_stats;
mod context;
pub mod disk_watermark;
pub mod durations;
mod error;
pub mod errors;
pub mod failover;
pub mod feature_levels;
pub mod filter;
pub mod forwarding;
pub mod guard;
mod handles;
pub mod health;
pub mod in_flight;
pub mod kafka_config;
pub mod local_view;
pub mod meter;
mod opaque;
pub mod partition;
pub mod policy_matcher;
pub mod position;
pub mod quota;
pub mod regex;
pub mod replicas;
pub mod resolver;
pub mod response_size;
pub mod retry;
pub mod router;
pub mod settings;
pub mod shards;
pub mod stats;
mod status;
pub mod stopping;
pub mod stream;
pub mod time_slice;
pub mod topic_routing;
pub mod trace_parents;
pub mod transactions;
mod wildcards;

pub use self::{
    admission::{Admission, Charge, Charged, DeliveryBudget, StreamLimit, WriteBacklog},
    context::{Origin, Principal, RequestContext},
    error::{Effect, Error, ErrorKind},
    errors::OverBudget,
    handles::{Activities, NodeHandles},
    opaque::Opaque,
    stats::{GroupStats, QueueStats, QueueTraffic},
    stream::{Requests, Responses},
    topic_routing::RoutingTables,
};
