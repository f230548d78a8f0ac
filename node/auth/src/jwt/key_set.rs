//! The file with the issuer's JSON Web Key Set, which is read again when it changes.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use jsonwebtoken::Algorithm;
use prometheus_client::metrics::gauge::Gauge;
use serde_json::Value;
use skein_node_env::{
    Env,
    disk::{Access, Disk},
    tasks::{self, TaskGroup},
    watches::ReadWatch as _,
};
use tokio::sync::watch;

use crate::jwt_key::Key;

/// How often the file is read. Comparing its bytes also notices a swapped symbolic link, as in a Kubernetes volume.
const READ_EVERY: Duration = Duration::from_secs(1);

/// How many reads in a row may find no key set before the old keys are dropped. Enough for a slow download into the
/// file. Any longer, and a broken file would keep a withdrawn key valid.
const FAILED_READS_MAX: u32 = 30;

/// How many skipped keys a warning names.
const SKIPPED_NAMED_MAX: usize = 3;

/// Key sets have a few kilobytes, certificates included.
const FILE_BYTES_MAX: usize = 1 << 20;

const NO_USABLE_KEY: &str =
    "it has no key for signatures that is RSA (2048 to 8192 bits), P-256, P-384 or Ed25519";

type Keys = Vec<Arc<Key>>;

pub(crate) struct KeySet {
    current: watch::Receiver<LoadedKeys>,
    faulty: Gauge,
    _reloading: TaskGroup,
}

/// The keys in force.
#[derive(Default)]
struct LoadedKeys {
    keys: Keys,
    /// What is wrong with the file.
    fault: Option<String>,
}

struct Reloader {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The content that is in force; `None` if the last read found no key set.
    last: Option<Vec<u8>>,
    failed_read_count: u32,
    current: watch::Sender<LoadedKeys>,
    faulty: Gauge,
}

impl KeySet {
    /// Reads the file, and follows it until the key set is dropped.
    pub(super) fn watch(env: &Env, path: &Path) -> Result<Self, String> {
        let bytes = read(env.disk().as_ref(), path).map_err(|error| error.to_string())?;
        let loaded = parse(&bytes)?;
        if loaded.keys.is_empty() {
            return Err(loaded.fault.unwrap_or_default());
        }
        let ((sender, current), faulty) = (watch::channel(LoadedKeys::default()), Gauge::default());
        let reloader = Reloader {
            disk: Arc::clone(env.disk()),
            path: path.to_owned(),
            last: Some(bytes),
            failed_read_count: 0,
            current: sender,
            faulty: faulty.clone(),
        };
        reloader.replace(loaded);
        let reloading = TaskGroup::default();
        reloading.spawn(reloader.run());
        Ok(Self { current, faulty, _reloading: reloading })
    }

    /// Returns the keys that may have signed a JWT with this header, or the sentence for the client.
    pub(super) fn find(&self, id: Option<&str>, algorithm: Algorithm) -> Result<Keys, &'static str> {
        let keys = &self.current.current().keys;
        if id.is_none() && keys.len() > 1 {
            return Err("the JWT does not name its key (kid), and the node's key set has several");
        }
        let is_only = |key: &Key| keys.len() == 1 && (id.is_none() || key.id().is_none());
        let mut named = keys.iter().filter(|key| key.id() == id || is_only(key)).peekable();
        named.peek().ok_or("the key that signed the JWT is not in the node's key set (auth.jwt.keys)")?;
        let found: Keys = named.filter(|key| key.verifies(algorithm)).cloned().collect();
        if found.is_empty() {
            Err("the algorithm of the JWT is not one that its key is for")
        } else {
            Ok(found)
        }
    }

    pub(crate) fn warning(&self) -> Option<String> {
        self.current.current().fault.as_ref().map(|fault| format!("mend the file auth.jwt.keys: {fault}"))
    }

    pub(crate) fn faulty(&self) -> Gauge {
        self.faulty.clone()
    }
}

impl Reloader {
    async fn run(mut self) {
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
                    self.replace(loaded);
                }
                Err(cause) => self.note_failed_read(&cause),
            }
        }
    }

    fn note_failed_read(&mut self, cause: &str) {
        (self.last, self.failed_read_count) = (None, self.failed_read_count.saturating_add(1));
        let (keys, effect) = match self.failed_read_count < FAILED_READS_MAX {
            true => {
                let grace_s = (READ_EVERY * FAILED_READS_MAX).as_secs();
                (
                    self.current.current().keys.clone(),
                    format!("the old keys stay valid for up to {grace_s} s"),
                )
            }
            false => (Keys::new(), "no JWT is accepted".to_owned()),
        };
        self.replace(LoadedKeys { keys, fault: Some(format!("{cause}; {effect}")) });
    }

    /// An empty set is taken too: the only key may be the one that has leaked.
    fn replace(&self, LoadedKeys { keys, fault }: LoadedKeys) {
        let old = self.current.current().keys.clone();
        // Logins refer to their keys, so a key that stays must remain the same object.
        let keep = |key: Arc<Key>| old.iter().find(|old| **old == key).cloned().unwrap_or(key);
        let keys: Keys = keys.into_iter().map(keep).collect();
        old.iter().filter(|key| !keys.contains(key)).for_each(|key| key.mark_removed());
        self.faulty.set(i64::from(fault.is_some()));
        let before = self.current.send_replace(LoadedKeys { keys, fault: fault.clone() });
        if let Some(fault) = fault.filter(|fault| before.fault.as_ref() != Some(fault)) {
            tracing::warn!(path = ?self.path, %fault, "the JWT key set is faulty");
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

/// Fails only if the text is no key set. Keys that cannot be used are skipped, as RFC 7517 asks in section 5.
fn parse(bytes: &[u8]) -> Result<LoadedKeys, String> {
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    let not_a_set =
        |cause: &str| format!("it is not a JSON Web Key Set, as the issuer's jwks_uri serves ({cause})");
    let set: Value = serde_json::from_slice(bytes).map_err(|error| not_a_set(&error.to_string()))?;
    let listed: &[Value] = match set.get("keys") {
        Some(Value::Array(listed)) => listed,
        // Issuers that are written in Go say so for an empty list.
        Some(Value::Null) => &[],
        _ => return Err(not_a_set("no list \"keys\"")),
    };
    let (mut keys, mut faults) = (Keys::new(), Vec::new());
    for (number, jwk) in (1_usize..).zip(listed) {
        match Key::parse(jwk).map(|key| key.map(Arc::new)) {
            Ok(Some(key)) if !keys.contains(&key) => keys.push(key),
            Ok(_) => {}
            Err(cause) => faults.push(format!("key {number} {cause}, so it is skipped")),
        }
    }
    let more = faults.len().saturating_sub(SKIPPED_NAMED_MAX);
    faults.truncate(SKIPPED_NAMED_MAX);
    faults.extend((more > 0).then(|| format!("{more} more are skipped")));
    faults.extend(keys.is_empty().then(|| format!("{NO_USABLE_KEY}, so no JWT is accepted")));
    Ok(LoadedKeys { keys, fault: (!faults.is_empty()).then(|| faults.join("; ")) })
}
