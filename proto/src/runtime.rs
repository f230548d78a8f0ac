//! Code shared by nodes and the Rust client to make streams cheap. It starts no task, and is not for other programs.

mod coalescing;
mod signal;
mod when_woken;

pub use self::{coalescing::Coalescing, when_woken::WhenWoken};
