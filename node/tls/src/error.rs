//! The error for a refused file of `[tls]`.

use std::path::{Path, PathBuf};

/// Why a file of `[tls]` is refused. The message names the file and the cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("tls.{field} {path} {problem}")]
pub struct TlsError {
    field: &'static str,
    path: PathBuf,
    problem: String,
}

impl TlsError {
    pub(super) fn new(field: &'static str, path: &Path, problem: impl std::fmt::Display) -> Self {
        Self { field, path: path.to_owned(), problem: problem.to_string() }
    }
}
