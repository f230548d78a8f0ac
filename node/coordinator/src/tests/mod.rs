//! Tests the coordinator through its public interface.

mod classic;
mod consumer;
mod format;
mod mixed;
mod rig;
mod share;
mod simulation;
