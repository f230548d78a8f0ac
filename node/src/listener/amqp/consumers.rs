//! The consumers of one channel.
