//! The simulation of power losses, which hooks into every fsync of the store. No ordinary build has it.

pub(super) mod power_loss;
