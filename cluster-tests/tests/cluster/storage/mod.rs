//! Tests the log and the checkpoints: space, damage, snapshots, backups and old data directories.

mod archive;
pub(crate) mod backup;
mod catch_up;
mod cold;
mod damage;
mod damage_sweep;
mod damaged_tails;
mod dump;
mod fixtures;
mod full_disk;
mod incremental_snapshots;
mod log_space;
pub(crate) mod lost_writes;
mod power_loss;
mod queue_restore;
mod rebuilding;
mod spilling;
mod standby;
