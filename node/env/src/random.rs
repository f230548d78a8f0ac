//! The only place that asks for randomness.

use std::sync::Arc;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::lock::Mutex;

/// A source of random numbers: for ids and jitter, never for replicated decisions. Cheap to clone.
#[derive(Clone)]
pub struct Random {
    /// `None` stands for the thread's generator.
    seeded: Option<Arc<Mutex<StdRng>>>,
}

impl Random {
    /// Returns a source that the operating system seeds, and that no other party can predict.
    pub const fn real() -> Self {
        Self { seeded: None }
    }

    /// Returns a source that gives the same sequence for the same seed. Its clones draw from that one sequence.
    pub fn seeded(seed: u64) -> Self {
        Self { seeded: Some(Arc::new(Mutex::new(StdRng::seed_from_u64(seed)))) }
    }

    /// Returns the next number.
    #[allow(clippy::disallowed_methods, reason = "the one place that asks for randomness")]
    pub fn u64(&self) -> u64 {
        match &self.seeded {
            Some(generator) => generator.lock().random(),
            None => rand::random(),
        }
    }

    /// Returns 128 random bits as text, for names that must be unique.
    pub fn name(&self) -> String {
        format!("{:016x}{:016x}", self.u64(), self.u64())
    }
}

/// Returns a number from [`Random::real`].
#[deprecated(note = "use the `Random` of the node's `Env`")]
pub fn random_u64() -> u64 {
    Random::real().u64()
}

/// Returns a name from [`Random::real`].
#[deprecated(note = "use the `Random` of the node's `Env`")]
pub fn random_name() -> String {
    Random::real().name()
}
