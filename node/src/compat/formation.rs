//! The former name of [`bootstrap`](crate::bootstrap).
#![deprecated(note = "use `bootstrap`")]

pub use crate::bootstrap::{BootstrapError as FormationError, join};
