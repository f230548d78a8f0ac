//! The error for a refused certificate, key or file of CAs.

use std::path::Path;

/// Why a certificate, a key or a file of CAs is refused, or missing. The message names the setting and the cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

impl TlsError {
    pub(super) fn new(setting: &str, path: &Path, problem: impl std::fmt::Display) -> Self {
        Self(format!("{setting} {} {problem}", path.display()))
    }

    /// Returns the error for settings that do not fit the certificates that the node has.
    #[doc(hidden)]
    pub const fn of_settings(message: String) -> Self {
        Self(message)
    }
}
