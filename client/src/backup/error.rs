//! Why a backup was not taken, read or restored.

use std::io;

use tokio::{sync::oneshot, task};

use crate::{client::Client, error::Error};

/// Why a backup was not taken, read or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The cluster refused, or did not answer.
    #[error(transparent)]
    Cluster(#[from] Error),
    /// The file could not be written or read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is not a backup.
    #[error("it is not a backup of Skein; if it is compressed or encrypted, undo that first")]
    NotABackup,
    /// A newer version wrote the file.
    #[error("it has format {0}, which this version of Skein does not know; use a newer one")]
    UnknownFormat(u32),
    /// The file is not as it was written.
    #[error("it is damaged at byte {offset}: {what}")]
    Damaged {
        /// Where the first frame begins that is wrong.
        offset: u64,
        /// What is wrong.
        what: &'static str,
    },
}

/// Runs work on a file off the async threads, or where the client's connector runs it.
pub(super) async fn blocking<T: Send + 'static>(
    client: &Client,
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    let Some(connector) = &client.router().security().connector else {
        return task::spawn_blocking(work).await.map_err(io::Error::other)?;
    };
    let (done, outcome) = oneshot::channel();
    connector.run_blocking(Box::new(move || drop(done.send(work()))));
    outcome.await.map_err(io::Error::other)?
}
