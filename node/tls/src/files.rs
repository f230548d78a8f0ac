//! Reads the files of `[tls]`. All of it blocks.

use std::{io, path::Path};

use skein_node_env::disk::{self, Access, Disk};

use super::{TlsConfig, TlsError};

/// Several times the bundle of all public CAs.
const FILE_BYTES_MAX: usize = 1 << 20;

/// The files as they were read. Contents are compared, not times: Kubernetes swaps a link to their directory.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) cert: Vec<u8>,
    pub(super) key: Vec<u8>,
    pub(super) ca: Vec<u8>,
    pub(super) client_ca: Option<Vec<u8>>,
}

impl Contents {
    pub(super) fn read(disk: &dyn Disk, config: &TlsConfig) -> Result<Self, TlsError> {
        let named = |field, path: &Path| {
            read(disk, path).map_err(|error| TlsError::new(field, path, format!("cannot be read: {error}")))
        };
        Ok(Self {
            cert: named("cert", &config.cert)?,
            key: named("key", &config.key)?,
            ca: named("ca", &config.ca)?,
            client_ca: config.client_ca.as_deref().map(|path| named("client_ca", path)).transpose()?,
        })
    }
}

pub(super) fn warn_of_open_keys(config: &TlsConfig) {
    for path in [&config.key].into_iter().chain(&config.ca_key) {
        if disk::is_readable_by_others(path) {
            tracing::warn!(file = %path.display(), "every user of this machine can read a private key; chmod 600 it");
        }
    }
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, Access::Read)?;
    let length = usize::try_from(file.bytes()?).ok().filter(|length| *length <= FILE_BYTES_MAX);
    let mut bytes = vec![0; length.ok_or_else(|| io::Error::other("it is larger than 1 MiB"))?];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes)
}
