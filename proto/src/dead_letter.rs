//! The headers of a dead letter, which tell where it came from.

/// The prefix of the names of all these headers.
pub const HEADER_PREFIX: &str = "skein-dead-letter-";

/// The queue that gave the message up. For a partition, the name of the partitioned queue.
pub const HEADER_QUEUE: &str = "skein-dead-letter-queue";

/// The number of the partition, if the queue has partitions.
pub const HEADER_PARTITION: &str = "skein-dead-letter-partition";

/// The consumer group that gave the message up.
pub const HEADER_GROUP: &str = "skein-dead-letter-group";

/// The message's offset in that queue.
pub const HEADER_OFFSET: &str = "skein-dead-letter-offset";

/// How often the message was delivered.
pub const HEADER_ATTEMPTS: &str = "skein-dead-letter-attempts";

/// Why the message died: one of the reasons below.
pub const HEADER_REASON: &str = "skein-dead-letter-reason";

/// When the message died, in milliseconds since the Unix epoch.
pub const HEADER_TIME: &str = "skein-dead-letter-time-ms";

/// Set if no replica could read the message any more. The dead letter has neither its body nor its headers.
pub const HEADER_DAMAGED: &str = "skein-dead-letter-damaged";

/// The last error that a consumer has reported for the message. Missing or empty if there is none.
pub const HEADER_ERROR: &str = "skein-dead-letter-error";

/// The encoded `Annotations` that consumers have added to the message, if any, in Base64.
pub const HEADER_ANNOTATIONS: &str = "skein-dead-letter-annotations";

/// The longest value of [`HEADER_ANNOTATIONS`], which may hold those of several queues.
#[doc(hidden)]
pub const HEADER_ANNOTATIONS_BYTES_MAX: usize = 3 * crate::limits::ANNOTATIONS_BYTES_MAX;

/// All headers of a dead letter, except [`HEADER_ERROR`] and [`HEADER_ANNOTATIONS`].
pub const HEADERS: [&str; 8] = [
    HEADER_QUEUE,
    HEADER_PARTITION,
    HEADER_GROUP,
    HEADER_OFFSET,
    HEADER_ATTEMPTS,
    HEADER_REASON,
    HEADER_TIME,
    HEADER_DAMAGED,
];

/// The prefix of the headers that tell where a message first came from, if it was given up again in a dead-letter
/// queue.
pub const FIRST_PREFIX: &str = "skein-dead-letter-first-";

/// Returns the name of the header that keeps the first value of this header.
#[must_use]
pub fn first(name: &str) -> String {
    format!("{FIRST_PREFIX}{}", name.strip_prefix(HEADER_PREFIX).unwrap_or(name))
}

/// The message was delivered as often as the queue allows.
pub const REASON_MAX_DELIVERIES: &str = "max_deliveries";

/// No consumer took the message within its time to live.
pub const REASON_EXPIRED: &str = "expired";

/// A consumer rejected the message, and no other consumer was to get it.
pub const REASON_REJECTED: &str = "rejected";

/// The queue was full and dropped its oldest messages.
pub const REASON_OVERFLOW: &str = "overflow";

/// All reasons.
pub const REASONS: [&str; 4] = [REASON_MAX_DELIVERIES, REASON_EXPIRED, REASON_OVERFLOW, REASON_REJECTED];

/// The most entries in `Message.deaths`. Beyond it the oldest is forgotten, unless it is the first.
pub const DEATHS_MAX: usize = 256;

/// The most bytes of keys that one death records, counting 4 more for each. With [`DEATHS_MAX`], it keeps the deaths of
/// a message below 1 MiB.
pub const DEATH_KEY_BYTES_MAX: usize = 2 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_header_has_the_prefix() {
        assert!(HEADERS.iter().all(|name| name.starts_with(HEADER_PREFIX)));
        assert!(FIRST_PREFIX.starts_with(HEADER_PREFIX));
        assert_eq!(first(HEADER_TIME), "skein-dead-letter-first-time-ms");
    }
}
