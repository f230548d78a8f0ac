//! Backups: their files, taking one of a running cluster, and restoring one into an empty cluster.

mod error;
mod expiry;
mod file;
mod restore;
mod summary;
mod take;
mod writer;

#[cfg(test)]
mod tests;

pub use self::{
    error::BackupError,
    expiry::ExpiredMessages,
    file::BackupFile,
    restore::Restored,
    summary::{BackupShard, BackupSummary},
    take::BackupProgress,
    writer::BackupWriter,
};
