//! Tests the client and the command line against nodes that speak the protocol and misbehave on demand. The behaviour
//! of real nodes is tested elsewhere.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod browse;
mod calls;
mod cli;
mod cluster;
mod consume;
mod consumer;
mod former_names;
mod producer;
mod publish;
mod queues;
mod reaching;
mod redrive;
mod request;
mod security;
mod topics;

use std::time::Duration;

use tokio::time;

/// Waits for something that must happen, and fails instead of hanging if it does not.
async fn soon<F: Future>(what: &str, future: F) -> F::Output {
    time::timeout(Duration::from_secs(20), future).await.unwrap_or_else(|_| panic!("{what} did not happen"))
}
