//! Injects faults into a cluster while it works, and records each when it happens.

pub mod damage;
pub mod disk;
pub mod files;
pub mod gray;
pub mod kill;
pub mod links;
pub mod machine;
pub mod packets;
pub mod power;
pub mod schedule;
