//! The largest requests that the listener reads.

/// The largest Produce: Kafka's `socket.request.max.bytes`, up to which some clients fill a request.
pub(super) const PRODUCE_BYTES_MAX: usize = 100 << 20;

/// The largest other request: twice the state of the largest consumer group.
pub(super) const REQUEST_BYTES_MAX: usize = 4 << 20;
