//! The file with the issuer's JSON Web Key Set, which is read again when it changes.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use jsonwebtoken::Algorithm;
use serde_json::Value;
use tokio::sync::watch;

use super::key::Key;
use crate::{
    disk::{Access, Disk},
    env::Env,
    tasks::{self, TaskGroup},
};

/// How often the file is read. Comparing its bytes also notices a swapped symbolic link, as in a Kubernetes volume.
const READ_EVERY: Duration = Duration::from_secs(1);

/// Key sets have a few kilobytes, certificates included.
const FILE_BYTES_MAX: usize = 1 << 20;

const NO_USABLE_KEY: &str =
    "it has no key for signatures that is RSA (2048 to 8192 bits), P-256, P-384 or Ed25519";

type Keys = Vec<Arc<Key>>;

pub(super) struct KeySet {
    keys: watch::Receiver<Keys>,
    _reloading: TaskGroup,
}

struct Reloader {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// What the last read gave, so that each change is logged once.
    last: Result<Vec<u8>, String>,
    keys: watch::Sender<Keys>,
}

impl KeySet {
    /// Reads the file, and follows it until the key set is dropped.
    pub(super) fn watch(env: &Env, path: &Path) -> Result<Self, String> {
        let bytes = read(env.disk().as_ref(), path).map_err(|error| error.to_string())?;
        let keys = parse(&bytes)?;
        if keys.is_empty() {
            return Err(NO_USABLE_KEY.to_owned());
        }
        let (sender, keys) = watch::channel(keys);
        let (disk, reloading) = (Arc::clone(env.disk()), TaskGroup::default());
        reloading.spawn(Reloader { disk, path: path.to_owned(), last: Ok(bytes), keys: sender }.run());
        Ok(Self { keys, _reloading: reloading })
    }

    /// Returns the key for a JWT's header, or the sentence for the client.
    pub(super) fn find(&self, id: Option<&str>, algorithm: Algorithm) -> Result<Arc<Key>, &'static str> {
        let keys = self.keys.borrow();
        if id.is_none() && keys.len() > 1 {
            return Err("the JWT does not name its key (kid), and the node's key set has several");
        }
        let is_only = |key: &Key| keys.len() == 1 && (id.is_none() || key.id().is_none());
        let mut named = keys.iter().filter(|key| key.id() == id || is_only(key)).peekable();
        named.peek().ok_or("the key that signed the JWT is not in the node's key set (auth.jwt.keys)")?;
        let key = named.find(|key| key.verifies(algorithm));
        key.cloned().ok_or("the algorithm of the JWT is not one that its key is for")
    }
}

impl Reloader {
    async fn run(mut self) {
        loop {
            tokio::time::sleep(READ_EVERY).await;
            let (disk, path) = (Arc::clone(&self.disk), self.path.clone());
            let Ok(found) = tasks::spawn_blocking(move || read(disk.as_ref(), &path)).await else { return };
            let found = found.map_err(|error| error.to_string());
            if found != self.last {
                match found.clone().and_then(|bytes| parse(&bytes)) {
                    Ok(keys) => self.replace(keys),
                    Err(cause) => {
                        tracing::warn!(path = ?self.path, cause, "the JWT key set is unusable; keeping the old keys");
                    }
                }
                self.last = found;
            }
        }
    }

    /// An empty set is taken too: the only key may be the one that has leaked.
    fn replace(&self, new: Keys) {
        let old = self.keys.borrow().clone();
        // Logins refer to their keys, so a key that stays must remain the same object.
        let keep = |key: Arc<Key>| old.iter().find(|old| **old == key).cloned().unwrap_or(key);
        let new: Keys = new.into_iter().map(keep).collect();
        old.iter().filter(|key| !new.contains(key)).for_each(|key| key.mark_removed());
        let count = new.len();
        self.keys.send_replace(new);
        match count {
            0 => tracing::warn!(path = ?self.path, cause = NO_USABLE_KEY, "the JWT key set admits nobody"),
            _ => tracing::info!(path = ?self.path, keys = count, "reloaded the JWT key set"),
        }
    }
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, Access::Read)?;
    let length = usize::try_from(file.bytes()?).ok().filter(|length| *length <= FILE_BYTES_MAX);
    let too_large = || io::Error::other(format!("it is larger than {FILE_BYTES_MAX} bytes"));
    let mut bytes = vec![0; length.ok_or_else(too_large)?];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes)
}

fn parse(bytes: &[u8]) -> Result<Keys, String> {
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    let not_a_set =
        |cause: &str| format!("it is not a JSON Web Key Set, as the issuer's jwks_uri serves ({cause})");
    let set: Value = serde_json::from_slice(bytes).map_err(|error| not_a_set(&error.to_string()))?;
    let mut keys = Keys::new();
    for (index, jwk) in
        set["keys"].as_array().ok_or_else(|| not_a_set("no list \"keys\""))?.iter().enumerate()
    {
        let key = Key::parse(jwk).map_err(|cause| format!("key {} is malformed: {cause}", index + 1))?;
        keys.extend(key.map(Arc::new));
    }
    Ok(keys)
}
