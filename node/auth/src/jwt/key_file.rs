//! The file with an issuer's JSON Web Key Set, which is read again when it changes.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use skein_node_env::{
    Env,
    disk::{Access, Disk},
    tasks,
};

use super::key_set::{KEY_SET_BYTES_MAX, KeySet, Keys, LoadedKeys, parse};

/// How often the file is read. Comparing its bytes also notices a swapped symbolic link, as in a Kubernetes volume.
const READ_EVERY: Duration = Duration::from_secs(1);

/// How many reads in a row may find no key set before the old keys are dropped. Enough for a slow download into the
/// file. Any longer, and a broken file would keep a withdrawn key valid.
const FAILED_READS_MAX: u32 = 30;

pub(super) struct KeyFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The content that is in force; `None` if the last read found no key set.
    last: Option<Vec<u8>>,
    failed_read_count: u32,
    keys: KeySet,
}

impl KeyFile {
    /// Reads the file into `keys`.
    pub(super) fn open(env: &Env, path: &Path, keys: &KeySet) -> Result<Self, String> {
        let bytes = read(env.disk().as_ref(), path).map_err(|error| error.to_string())?;
        let loaded = parse(&bytes)?;
        if loaded.keys.is_empty() {
            return Err(loaded.fault.unwrap_or_default());
        }
        keys.replace(loaded);
        let (disk, path) = (Arc::clone(env.disk()), path.to_owned());
        Ok(Self { disk, path, last: Some(bytes), failed_read_count: 0, keys: keys.clone() })
    }

    /// Follows the file for as long as the future is polled.
    pub(super) async fn watch(mut self) {
        loop {
            tokio::time::sleep(READ_EVERY).await;
            let (disk, path) = (Arc::clone(&self.disk), self.path.clone());
            let Ok(found) = tasks::spawn_blocking(move || read(disk.as_ref(), &path)).await else { return };
            let found = found.map_err(|error| error.to_string());
            if self.last.is_some() && found.as_ref().ok() == self.last.as_ref() {
                continue;
            }
            match found.and_then(|bytes| Ok((parse(&bytes)?, bytes))) {
                Ok((loaded, bytes)) => {
                    tracing::info!(path = ?self.path, keys = loaded.keys.len(), "reloaded the JWT key set");
                    (self.last, self.failed_read_count) = (Some(bytes), 0);
                    self.keys.replace(loaded);
                }
                Err(cause) => self.note_failed_read(&cause),
            }
        }
    }

    fn note_failed_read(&mut self, cause: &str) {
        (self.last, self.failed_read_count) = (None, self.failed_read_count.saturating_add(1));
        let grace_s = (READ_EVERY * FAILED_READS_MAX).as_secs();
        let (keys, effect) = match self.failed_read_count < FAILED_READS_MAX {
            true => (self.keys.keys(), format!("the old keys stay valid for up to {grace_s} s")),
            false => (Keys::new(), "no JWT is accepted".to_owned()),
        };
        self.keys.replace(LoadedKeys { keys, fault: Some(format!("{cause}; {effect}")) });
    }
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, Access::Read)?;
    let length = usize::try_from(file.bytes()?).ok().filter(|length| *length <= KEY_SET_BYTES_MAX);
    let too_large = || io::Error::other(format!("it is larger than {KEY_SET_BYTES_MAX} bytes"));
    let mut bytes = vec![0; length.ok_or_else(too_large)?];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes)
}
