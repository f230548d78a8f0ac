//! The publishes of one channel.
