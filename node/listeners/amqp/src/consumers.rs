//! The consumers of a channel or a session, for both versions of the protocol.
//!
//! Each consumer is a consume stream that the service carries across leader changes, so tags live only here. The leader
//! sends a window ahead of the socket; a message gets its tag when it is written. No call waits for the socket.

pub(crate) mod arguments;
pub(crate) mod consumer;
pub(crate) mod delivery_writer;
pub(crate) mod streams;
pub(crate) mod tags;
