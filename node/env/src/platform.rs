//! Decides whether the node uses the calls that only Linux has.
//!
//! | job | Linux | portable |
//! |---|---|---|
//! | writing the log | `O_DIRECT` and `O_DSYNC` | a buffered write and an fsync |
//! | reserving a segment | `fallocate` | setting the file's length |
//! | durable checkpoints | hooks in sled's writes, if the program has them | a copy of each checkpoint |
//! | dropping pages that a failed fsync left | `posix_fadvise` | nothing |
//! | reading many parts of the log at once | `posix_fadvise` | one after the other |
//! | resending lost packets early | `TCP_RTO_MIN_US` and `TCP_THIN_LINEAR_TIMEOUTS` | nothing |
//! | deferred teardown | `clone` | nothing |

/// False on other systems, and with the feature `portable`, which lets their paths be tested on Linux.
pub const USES_LINUX_CALLS: bool = cfg!(all(target_os = "linux", not(feature = "portable")));
