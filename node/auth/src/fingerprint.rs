//! Fingerprints, which replace credentials in caches so that no cache holds a secret.

use ring::hmac;
use skein_node_env::random::Random;

/// An HMAC-SHA-256.
pub(super) type Fingerprint = [u8; 32];

/// A random key that never leaves the process. Without it, a client cannot choose a fingerprint, so comparing
/// fingerprints need not take constant time.
pub(super) struct FingerprintKey(hmac::Key);

impl FingerprintKey {
    pub(super) fn new(random: &Random) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, &random_bytes(random, 32)))
    }

    pub(super) fn of(&self, parts: &[&[u8]]) -> Fingerprint {
        let mut context = hmac::Context::with_key(&self.0);
        for part in parts {
            context.update(&part.len().to_le_bytes());
            context.update(part);
        }
        let mut fingerprint = Fingerprint::default();
        fingerprint.copy_from_slice(context.sign().as_ref());
        fingerprint
    }
}

pub(super) fn random_bytes(random: &Random, count: usize) -> Vec<u8> {
    std::iter::repeat_with(|| random.u64().to_le_bytes()).flatten().take(count).collect()
}
