//! A Skein broker node.
//!
//! To run one inside a program, read a [`config`], and start a [`node::Node`] in an [`env::Env`]. The program
//! `skein-node` does the same.
//!
//! This crate wires the node's parts, which are the crates `skein-node-…`. ARCHITECTURE.md describes them.

#[doc(hidden)]
pub mod bootstrap;
mod compat;
#[doc(hidden)]
pub mod controller;
#[doc(hidden)]
pub mod datadir;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzz;
#[doc(hidden)]
pub mod joining;
pub mod node;
#[doc(hidden)]
pub mod program;

pub use self::compat::*;
