//! AMQP 1.0 frames, and how its messages map to Skein's.
//!
//! All input is first checked by [`value`], which allocates nothing. Messages, and the frames that each of them takes,
//! are read and written with that alone. The other frames have the types and the encoder of `fe2o3-amqp-types`.

pub mod address;
mod error;
pub mod filter;
pub mod frame;
pub mod message;
pub mod put;
pub mod value;

pub use fe2o3_amqp_types as types;
pub use serde_amqp;

pub use self::error::{Condition, Error};

/// The header that precedes the login.
pub const SASL_HEADER: &[u8; 8] = b"AMQP\x03\x01\x00\x00";

/// The header that follows the login.
pub const PROTOCOL_HEADER: &[u8; 8] = b"AMQP\x00\x01\x00\x00";
