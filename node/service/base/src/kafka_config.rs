//! Kafka's configurations, and how they take effect in a cluster.

pub mod cluster;
pub mod cold;
pub mod effect;

pub use skein_kafka::configs::*;
