//! Runs real nodes and clients on one thread, in simulated time. A seed decides everything that happens.
//!
//! Each seed runs in a process of its own, because libraries keep state in statics. See `docs/contribute/testing.md`.
#![cfg(target_os = "linux")]

mod archive;
mod availability;
mod clients;
mod cluster;
mod coverage;
mod disk;
mod durability;
mod leaders;
mod lifetime;
mod meter;
mod network;
mod observation;
mod operator;
mod placement;
mod process;
mod replicas;
mod runner;
mod scale;
mod standby;
mod system;
mod trace;
mod workloads;
mod world;

pub use coverage::is_counter;
pub use observation::{Observation, ObservedCut, ObservedLog, ObservedPlacement};
pub use runner::main;

/// Locks a mutex, which is never contended: there is only one thread, but the simulated interfaces must be `Sync`.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.try_lock().expect("no simulated thread is suspended while it holds a lock")
}
