//! One public key of the issuer, read from a JSON Web Key (RFC 7517).

use std::{
    fmt,
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, Ordering},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};
use serde_json::Value;

/// The sizes of a modulus that ring verifies with: 2,048 to 8,192 bits.
const RSA_BYTES: RangeInclusive<usize> = 256..=1_024;

/// How the names of algorithms for encryption begin (RFC 7518, section 4.1).
const ENCRYPTION: [&str; 3] = ["RSA-OAEP", "RSA1_5", "ECDH-ES"];

/// A key that verifies signatures.
pub(super) struct Key {
    id: Option<String>,
    /// The key decides these, so that a JWT cannot have it read as a key of another kind.
    algorithms: Vec<Algorithm>,
    public: DecodingKey,
    is_removed: AtomicBool,
}

/// Returns the algorithm that a JWT or a key names. `Ed25519` is the newer name of `EdDSA` with that curve.
pub(super) fn algorithm_named(name: &str) -> Option<Algorithm> {
    if name == "Ed25519" { Some(Algorithm::EdDSA) } else { name.parse().ok() }
}

impl Key {
    /// Returns `None` for a key that has another purpose. The error says why one for signatures cannot be used.
    pub(super) fn parse(jwk: &Value) -> Result<Option<Self>, String> {
        let text = |name: &str| jwk[name].as_str();
        let may_verify = jwk["key_ops"].as_array().is_none_or(|ops| ops.iter().any(|op| op == "verify"));
        let encrypts = text("alg").is_some_and(|name| ENCRYPTION.iter().any(|start| name.starts_with(start)));
        if !may_verify || encrypts || text("use").is_some_and(|purpose| purpose != "sig") {
            return Ok(None);
        }
        let unsupported = |what: &str| Err(format!("is not supported: {what}"));
        let point =
            |bytes| Ok::<_, String>([vec![4], fixed(jwk, "x", bytes)?, fixed(jwk, "y", bytes)?].concat());
        let (public, mut algorithms) =
            match (text("kty").ok_or("is malformed: it has no \"kty\"")?, text("crv")) {
                ("RSA", _) => {
                    let (modulus, exponent) = (integer(jwk, "n")?, integer(jwk, "e")?);
                    if !RSA_BYTES.contains(&modulus.len()) {
                        return unsupported("its modulus does not have 2048 to 8192 bits");
                    }
                    let public = DecodingKey::from_rsa_raw_components(&modulus, &exponent);
                    (public, AlgorithmFamily::Rsa.algorithms().to_vec())
                }
                ("EC", Some("P-256")) => (DecodingKey::from_ec_der(&point(32)?), vec![Algorithm::ES256]),
                ("EC", Some("P-384")) => (DecodingKey::from_ec_der(&point(48)?), vec![Algorithm::ES384]),
                ("OKP", Some("Ed25519")) => {
                    (DecodingKey::from_ed_der(&fixed(jwk, "x", 32)?), vec![Algorithm::EdDSA])
                }
                _ => return unsupported("it is not RSA, P-256, P-384 or Ed25519"),
            };
        if let Some(only) = text("alg") {
            algorithms.retain(|algorithm| algorithm_named(only) == Some(*algorithm));
        }
        if algorithms.is_empty() {
            return unsupported("its \"alg\" is unknown, or for another type of key");
        }
        let (id, is_removed) = (text("kid").map(str::to_owned), AtomicBool::new(false));
        Ok(Some(Self { id, algorithms, public, is_removed }))
    }

    pub(super) fn id(&self) -> Option<&str> {
        self.id.as_deref()
    }

    pub(super) fn verifies(&self, algorithm: Algorithm) -> bool {
        self.algorithms.contains(&algorithm)
    }

    pub(super) const fn public(&self) -> &DecodingKey {
        &self.public
    }

    /// Ends the logins that rest on this key.
    pub(super) fn mark_removed(&self) {
        self.is_removed.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }

    fn material(&self) -> [&[u8]; 2] {
        match self.public.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => [n, e],
            DecodingKeyKind::SecretOrDer(point) => [point, &[]],
        }
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.algorithms == other.algorithms && self.material() == other.material()
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Key").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Some issuers write a leading zero, which ring refuses.
fn integer(jwk: &Value, name: &str) -> Result<Vec<u8>, String> {
    Ok(decode(jwk, name)?.into_iter().skip_while(|byte| *byte == 0).collect())
}

fn fixed(jwk: &Value, name: &str, bytes: usize) -> Result<Vec<u8>, String> {
    let decoded = decode(jwk, name)?;
    if decoded.len() == bytes {
        Ok(decoded)
    } else {
        Err(format!("is malformed: its {name:?} is not {bytes} bytes long"))
    }
}

fn decode(jwk: &Value, name: &str) -> Result<Vec<u8>, String> {
    let decoded = jwk[name].as_str().and_then(|text| URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok());
    decoded.ok_or_else(|| format!("is malformed: its {name:?} is missing, or is not base64url"))
}
