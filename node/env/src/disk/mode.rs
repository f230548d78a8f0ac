//! Read permissions of files on the real file system.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

/// Whether a file exists, and its mode lets users read it who are neither its owner nor in its group.
pub fn is_readable_by_others(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & 0o004 != 0)
}
