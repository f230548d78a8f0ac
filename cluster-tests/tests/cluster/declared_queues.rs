//! Declared queues: their arguments, policies and lifetimes.
