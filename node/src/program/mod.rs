//! The subcommands of `skein-node`: set up a secure cluster and its certificates, run a node, ask a node for its
//! health, run a cluster for trying things out, demonstrate a cluster, and read what a node left on disk.

mod archive;
mod backup;
mod certificate;
mod cluster;
mod credentials;
mod demo;
mod dev;
mod dump;
mod export;
mod health;
mod init;
mod reset_password;
mod run;
mod stopped;
#[cfg(target_os = "linux")]
mod teardown;
mod unconfigured;

#[doc(hidden)]
pub use archive::{ArchiveOptions, archive};
pub use backup::{BackupOptions, backup};
pub use certificate::{CertificateOptions, certificate};
pub use demo::{DemoOptions, demo};
pub use dev::{DevOptions, dev};
pub use dump::{DumpOptions, dump};
pub use export::{ExportOptions, export};
pub use health::{HealthOptions, health};
pub use init::{InitOptions, init};
pub use reset_password::{ResetPasswordOptions, reset_password};
pub use run::{RunOptions, exit_code, run};
