//! The subcommands of `skein-node`: run a node, ask a node for its health, run a cluster for trying things out,
//! demonstrate a cluster, and show what a node left on disk.

mod cluster;
mod demo;
mod dev;
mod dump;
mod health;
mod reset_password;
mod run;
mod teardown;

pub use demo::{DemoOptions, demo};
pub use dev::{DevOptions, dev};
pub use dump::{DumpOptions, dump};
pub use health::{HealthOptions, health};
pub use reset_password::{ResetPasswordOptions, reset_password};
pub use run::{RunOptions, exit_code, run};
