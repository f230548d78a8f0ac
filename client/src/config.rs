//! How a client reaches its cluster: addresses and timeouts.

use std::time::Duration;

/// The request timeout is divided by this: a node has that long to answer a call before another one is tried.
const ATTEMPTS_PER_REQUEST_TIMEOUT: u32 = 3;

#[derive(Debug, Clone, Default)]
pub(crate) struct Servers {
    pub(crate) given: Vec<String>,
    /// Whether the addresses that nodes advertise are left alone.
    pub(crate) only_given: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    pub(crate) connect: Duration,
    pub(crate) request: Duration,
}

impl Timeouts {
    /// How long one node has to answer one call.
    pub(crate) fn attempt(&self) -> Duration {
        self.request / ATTEMPTS_PER_REQUEST_TIMEOUT
    }
}
