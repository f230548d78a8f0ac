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
    /// The file is corrupt or incomplete.
    #[error("it is damaged at byte {offset}: {what}")]
    Damaged {
        /// The offset of the first damaged frame.
        offset: u64,
        /// A description of the damage.
        what: &'static str,
    },
}

/// Runs blocking file I/O on a blocking thread, or through the client's connector if it has one.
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
