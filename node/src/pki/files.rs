//! The files in a directory of certificates.

use std::{io, path::Path};

use crate::{disk, env::Env};

/// The certificates of the CAs that sign those of nodes.
pub const CA: &str = "ca.crt";
/// The key of one of them.
pub const CA_KEY: &str = "ca.key";
/// The certificates of the CAs that sign those of users.
pub const CLIENT_CA: &str = "client-ca.crt";
/// A node's certificate and its chain.
pub const NODE: &str = "node.crt";
/// The node's key.
pub const NODE_KEY: &str = "node.key";

/// Reads a PEM file, without the byte order mark that some editors write.
///
/// # Errors
/// Whatever the disk reports, and text that is not UTF-8.
pub fn read(env: &Env, path: &Path) -> io::Result<String> {
    Ok(disk::read_text_from(env.disk().as_ref(), path)?.replace('\u{feff}', ""))
}
