//! The keys of one issuer that are in force, and their form as a JSON Web Key Set.

use std::sync::Arc;

use jsonwebtoken::Algorithm;
use prometheus_client::metrics::gauge::Gauge;
use serde_json::Value;
use skein_node_env::lock::Mutex;

use crate::jwt_key::Key;

/// Key sets have a few kilobytes, certificates included.
pub(super) const KEY_SET_BYTES_MAX: usize = 1 << 20;

/// How many skipped keys a warning names.
const SKIPPED_NAMED_MAX: usize = 3;

const NO_USABLE_KEY: &str =
    "it has no key for signatures that is RSA (2048 to 8192 bits), P-256, P-384 or Ed25519";

pub(super) type Keys = Vec<Arc<Key>>;

/// Clones share the keys.
#[derive(Clone)]
pub(super) struct KeySet {
    /// The path or URL of the keys, for the log.
    source: Arc<str>,
    current: Arc<Mutex<LoadedKeys>>,
    /// Counts the key sets that have a fault.
    faulty: Gauge,
}

#[derive(Default)]
pub(super) struct LoadedKeys {
    pub(super) keys: Keys,
    /// The error from reading or fetching them.
    pub(super) fault: Option<String>,
}

/// Why no key fits a JWT. It displays as the sentence for the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum NoKey {
    #[error("the JWT does not name its key (kid), and the node's key set has several")]
    Unnamed,
    #[error("the key that signed the JWT is not in the node's key set")]
    Unknown,
    #[error("the algorithm of the JWT is not one that its key is for")]
    OtherAlgorithm,
    #[error("the signature of the JWT is wrong")]
    WrongSignature,
}

impl KeySet {
    pub(super) fn new(source: &str, faulty: &Gauge) -> Self {
        Self { source: source.into(), current: Arc::default(), faulty: faulty.clone() }
    }

    /// Returns the keys that may have signed a JWT with this header.
    pub(super) fn find(&self, id: Option<&str>, algorithm: Algorithm) -> Result<Keys, NoKey> {
        let keys = &self.current.lock().keys;
        if id.is_none() && keys.len() > 1 {
            return Err(NoKey::Unnamed);
        }
        let is_only = |key: &Key| keys.len() == 1 && (id.is_none() || key.id().is_none());
        let mut named = keys.iter().filter(|key| key.id() == id || is_only(key)).peekable();
        named.peek().ok_or(NoKey::Unknown)?;
        let found: Keys = named.filter(|key| key.verifies(algorithm)).cloned().collect();
        if found.is_empty() { Err(NoKey::OtherAlgorithm) } else { Ok(found) }
    }

    pub(super) fn keys(&self) -> Keys {
        self.current.lock().keys.clone()
    }

    pub(super) fn fault(&self) -> Option<String> {
        self.current.lock().fault.clone()
    }

    /// An empty set is taken too: the only key may be the one that has leaked.
    pub(super) fn replace(&self, LoadedKeys { keys, fault }: LoadedKeys) {
        let mut current = self.current.lock();
        // Logins refer to their keys, so a key that stays must remain the same object.
        let keep = |key: Arc<Key>| current.keys.iter().find(|old| **old == key).cloned().unwrap_or(key);
        let keys: Keys = keys.into_iter().map(keep).collect();
        current.keys.iter().filter(|key| !keys.contains(key)).for_each(|key| key.mark_removed());
        self.faulty.inc_by(i64::from(fault.is_some()) - i64::from(current.fault.is_some()));
        if let Some(fault) = fault.as_ref().filter(|fault| current.fault.as_ref() != Some(fault)) {
            tracing::warn!(source = &*self.source, %fault, "the JWT key set is faulty");
        }
        *current = LoadedKeys { keys, fault };
    }
}

/// Fails only if the text is no key set. Keys that cannot be used are skipped, as RFC 7517 asks in section 5.
pub(super) fn parse(bytes: &[u8]) -> Result<LoadedKeys, String> {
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
