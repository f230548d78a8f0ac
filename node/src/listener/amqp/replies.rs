//! Direct replies to one channel.
