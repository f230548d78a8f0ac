//! The environment that a node is started in: its clock, randomness, disk and network.
//!
//! A running node reaches the outside world through its [`Env`] alone, so that tests can run real nodes in one process.
//! Four things bypass it:
//!
//! - sled opens the files of the checkpoints by itself, in the real file system;
//! - openraft draws its election jitter from the thread's random generator;
//! - threads start and wait through [`blocking`];
//! - timers and deadlines are tokio's, and follow tokio's clock.

pub mod blocking;
#[doc(hidden)]
pub mod bucket;
pub mod clock;
pub mod disk;
pub mod free_space;
#[doc(hidden)]
pub mod lock;
pub mod net;
pub mod platform;
#[doc(hidden)]
pub mod process;
pub mod random;
pub mod tasks;
pub mod telemetry;
#[doc(hidden)]
pub mod ticks;
pub mod watches;

use std::sync::Arc;

use self::net::{Network, Tcp};
use crate::{
    bucket::Bucket,
    clock::Clock,
    disk::{Disk, RealDisk},
    random::Random,
};

/// A node's clock, randomness, disk and network. Cheap to clone.
#[derive(Clone)]
pub struct Env {
    clock: Clock,
    random: Random,
    disk: Arc<dyn Disk>,
    network: Arc<dyn Network>,
    bucket: Option<Arc<dyn Bucket>>,
}

impl Env {
    /// Returns the operating system's.
    pub fn real() -> Self {
        Self::new(Clock::real(), Random::real(), Arc::new(RealDisk), Arc::new(Tcp))
    }

    /// Returns an environment of these parts.
    pub fn new(clock: Clock, random: Random, disk: Arc<dyn Disk>, network: Arc<dyn Network>) -> Self {
        Self { clock, random, disk, network, bucket: None }
    }

    /// Returns this environment for a node, which has to compare its clock with those of its cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn with_unchecked_clock(self) -> Self {
        Self { clock: self.clock.unchecked(), ..self }
    }

    /// Returns this environment with a bucket that takes the place of the configured archive's.
    #[doc(hidden)]
    #[must_use]
    pub fn with_bucket(self, bucket: Arc<dyn Bucket>) -> Self {
        Self { bucket: Some(bucket), ..self }
    }

    /// Returns that bucket.
    #[doc(hidden)]
    pub const fn bucket(&self) -> Option<&Arc<dyn Bucket>> {
        self.bucket.as_ref()
    }

    /// Returns the clock.
    pub const fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns the source of random numbers.
    pub const fn random(&self) -> &Random {
        &self.random
    }

    /// Returns the file system.
    pub const fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Returns the network.
    pub const fn network(&self) -> &Arc<dyn Network> {
        &self.network
    }
}
