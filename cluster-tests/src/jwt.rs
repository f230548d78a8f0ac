//! An identity provider, which signs JWTs.

use std::{
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

use crate::security::write_file;

/// The audience that nodes expect.
pub const AUDIENCE: &str = "skein";

const ISSUER: &str = "https://issuer.example";

/// An identity provider with one key.
pub struct Issuer(Ed25519KeyPair);

/// Returns the section of a node's configuration that accepts the JWTs of this key set.
pub fn section(keys: &Path) -> String {
    format!("[auth.jwt]\nissuer = {ISSUER:?}\naudience = {AUDIENCE:?}\nkeys = {keys:?}\n")
}

impl Issuer {
    /// Makes a key.
    ///
    /// # Errors
    /// When that fails.
    pub fn new() -> Result<Self> {
        Ok(Self(Ed25519KeyPair::from_seed_unchecked(&rand::random::<[u8; 32]>()).ok().context("a key")?))
    }

    /// Makes a key, and writes a key set that has no other.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn publish(keys: &Path) -> Result<Self> {
        let issuer = Self::new()?;
        write_file(keys, &json!({"keys": [issuer.jwk()]}).to_string())?;
        Ok(issuer)
    }

    /// Returns its public key, as an entry of a key set.
    pub fn jwk(&self) -> Value {
        json!({"kty": "OKP", "crv": "Ed25519", "kid": self.key_id(), "x": self.key_id()})
    }

    /// Returns a JWT that expires this many seconds from now. Nodes accept it for 10 s more.
    pub fn sign(&self, subject: &str, audience: &str, valid_for_s: i64) -> String {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let exp = now.as_secs_f64() + valid_for_s as f64;
        let claims = json!({"iss": ISSUER, "aud": audience, "sub": subject, "exp": exp});
        self.sign_with(&json!({"alg": "EdDSA"}), &claims)
    }

    /// Returns a JWT that has exactly these claims, and names its key.
    pub fn sign_claims(&self, claims: &Value) -> String {
        self.sign_with(&json!({"alg": "EdDSA", "kid": self.key_id()}), claims)
    }

    fn sign_with(&self, header: &Value, claims: &Value) -> String {
        let encode = |part: &Value| URL_SAFE_NO_PAD.encode(part.to_string());
        let message = format!("{}.{}", encode(header), encode(claims));
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(self.0.sign(message.as_bytes())))
    }

    fn key_id(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.0.public_key())
    }
}
