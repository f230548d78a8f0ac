//! Support for tests and fuzz targets. No ordinary build has any of it.
#![allow(clippy::unwrap_used, reason = "only tests run this")]

pub mod bodiless;
#[cfg(test)]
pub(super) mod damaged;
pub mod fuzz;
mod isolated_node;
// Checkpoints are tested as the program writes them.
#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
#[path = "../../src/overrides.rs"]
mod overrides;
pub(super) mod peers;
#[cfg(test)]
mod storage_suite;

pub use isolated_node::*;
#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
use skein_node_storage::checkpoint::hooks;
