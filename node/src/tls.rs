//! TLS for the listeners, and mutual TLS between nodes.
