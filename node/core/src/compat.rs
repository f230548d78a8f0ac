//! The commands, outcomes and records as they were released, and the released methods that take or return them.
//!
//! `skein-node` exports this module for programs that were written against a release. The node works without it.
//! Its types never change. When a live type gains a variant or a field, its conversion here fails to compile until it
//! says how a released program sees that; `return None` hides it.
#![allow(missing_docs, reason = "the live types and methods have the documentation")]
#![allow(clippy::large_enum_variant, reason = "released variants cannot be boxed")]

#[macro_use]
mod convert;
mod commands;
mod methods;
mod outcomes;
mod records;
#[cfg(test)]
mod tests;

pub use self::{
    commands::*,
    convert::{Convert, Frozen, freeze, freeze_outcome, thaw},
    outcomes::*,
    records::*,
};
