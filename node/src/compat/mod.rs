//! The paths and names that were released. The node itself does not use them.

#[deprecated(since = "0.2.0", note = "use `service` and `listener::grpc`")]
#[doc(hidden)]
pub mod api;
#[doc(hidden)]
pub mod formation;
mod paths;

pub use self::paths::*;
