//! Delivering, settling and fetching messages, through any node.
//!
//! Nothing here passes the guard, so listeners do not depend on this crate.

#![allow(
    missing_docs,
    reason = "only the service uses this crate, so its items are documented like private ones"
)]

mod answers;
mod browse;
mod budgeted_reader;
mod consume;
mod filtered_reader;
mod ledger;
mod receive;
mod sender;
mod session;
mod subscriptions;
mod wire;

pub use self::consume::{ConsumeService, StreamOptions};
