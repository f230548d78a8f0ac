//! What all sections share to check the values in the file.

use std::ops::Range;

use toml::Spanned;

/// Stands in `advertise`, `tls` and `auth` for the id that a node is started with, in a file that nodes share.
pub(super) const NODE_ID: &str = "{node_id}";

/// Wraps a value that the file does not have. Its position is the file's beginning.
pub(super) fn unwritten<T>(value: T) -> Spanned<T> {
    Spanned::new(0..0, value)
}

pub(super) struct Contradiction {
    pub(super) at: Range<usize>,
    pub(super) message: String,
}

pub(super) fn refuse<T, R>(value: &Spanned<T>, message: impl Into<String>) -> Result<R, Contradiction> {
    Err(Contradiction { at: value.span(), message: message.into() })
}
