//! Support for tests and fuzz targets. No ordinary build has any of it.
#![allow(clippy::unwrap_used, reason = "only tests run this")]

#[cfg(test)]
pub(super) mod damaged;
pub mod fuzz;
mod isolated_node;
pub(super) mod peers;
#[cfg(test)]
mod storage_suite;

pub use isolated_node::*;
