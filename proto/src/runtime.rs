//! What nodes and the Rust client share to make streams cheap. It starts no task, and is not meant for other programs.

mod coalescing;
mod signal;
mod when_woken;

pub use self::{coalescing::Coalescing, when_woken::WhenWoken};
