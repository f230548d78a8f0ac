//! The largest requests that the listener reads, and the longest names that it passes on.

/// The largest Produce: Kafka's `socket.request.max.bytes`, up to which some clients fill a request.
pub(super) const PRODUCE_BYTES_MAX: usize = 100 << 20;

/// The largest other request: twice the state of the largest consumer group.
pub(super) const REQUEST_BYTES_MAX: usize = 4 << 20;

/// Twice the longest valid name.
const NAME_BYTES_MAX: usize = 512;

/// Cuts a topic's name that is too long to be valid, and leaves it invalid. It is compared, copied and quoted for each
/// of its partitions.
pub(super) fn bounded(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}
