//! The files in a directory of certificates.

use std::{io, path::Path};

use skein_node_env::{Env, disk};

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

/// Reads a PEM file as leniently as the node reads its own: without byte order marks and indentation, and with blocks
/// parted that `cat` has joined on one line.
///
/// # Errors
/// Whatever the disk reports, and text that is not UTF-8.
pub fn read(env: &Env, path: &Path) -> io::Result<String> {
    let text = disk::read_text_from(env.disk().as_ref(), path)?;
    let text = text.replace('\u{feff}', "").replace("----------", "-----\n-----");
    Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{Authority, Certificate};

    #[test]
    fn an_untidy_bundle_keeps_all_its_certificates() {
        let (env, dir) = (Env::real(), tempfile::tempdir().unwrap());
        let [one, other] =
            [(); 2].map(|()| Authority::generate(&env, "shop", &[]).unwrap().certificate().clone());
        let text = format!("\u{feff}{}{}", one.pem().trim_end(), other.pem().replace('\n', "\r\n  "));
        disk::replace_text(env.disk().as_ref(), dir.path(), CA, &text).unwrap();
        assert_eq!(
            Certificate::all_from_pem(&read(&env, &dir.path().join(CA)).unwrap()).unwrap(),
            [one, other]
        );
    }
}
