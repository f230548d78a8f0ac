//! Tests the coordinator through its public interface.

mod classic;
mod consumer;
mod format;
mod rig;
mod simulation;
