//! Logins with a JWT (RFC 7519) of the configured issuer.

mod advice;
mod key_set;
mod provider;

use std::sync::{Arc, MutexGuard};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Map, Value};
use skein_node_config::JwtConfig;
use skein_node_core::broker::Access;
use skein_node_env::{Env, lock::Mutex};

pub(super) use self::key_set::KeySet;
use super::{
    cache::Cache,
    credentials::CREDENTIALS_BYTES_MAX,
    error::{AuthConfigError, LoginError},
    fingerprint::{Fingerprint, FingerprintKey},
    jwt_key::{self, Key},
    login::{LEEWAY_MS, Login, Proof},
};

/// The JWTs whose signatures are not verified again: a few megabytes.
const VERIFIED_MAX: usize = 32_768;

type Claims = Map<String, Value>;

pub(super) struct JwtLogins {
    issuer: String,
    audience: String,
    user_claim: String,
    keys: KeySet,
    fingerprints: FingerprintKey,
    verified: Mutex<Cache<Fingerprint, Login>>,
}

impl JwtLogins {
    pub(super) fn new(env: &Env, config: &JwtConfig) -> Result<Self, AuthConfigError> {
        let required = |name, value: &str| match value {
            "" => Err(AuthConfigError::Empty(name)),
            _ => Ok(value.to_owned()),
        };
        provider::install();
        Ok(Self {
            issuer: required("issuer", &config.issuer)?,
            audience: required("audience", &config.audience)?,
            user_claim: required("user_claim", config.user_claim.as_deref().unwrap_or("sub"))?,
            keys: KeySet::watch(env, &config.keys)
                .map_err(|cause| AuthConfigError::KeySet { path: config.keys.clone(), cause })?,
            fingerprints: FingerprintKey::new(env.random()),
            verified: Mutex::new(Cache::new(VERIFIED_MAX)),
        })
    }

    pub(super) const fn keys(&self) -> &KeySet {
        &self.keys
    }

    pub(super) fn login(&self, token: &str, access: &Access, now_ms: u64) -> Result<Login, LoginError> {
        if token.len() > CREDENTIALS_BYTES_MAX {
            return Err(LoginError::Invalid(format!("the JWT is longer than {CREDENTIALS_BYTES_MAX} bytes")));
        }
        let fingerprint = self.fingerprints.of(&[token.as_bytes()]);
        let cached = self.verified().get(&fingerprint).cloned();
        if let Some(login) = cached.filter(|login| login.check(access, now_ms).is_ok()) {
            return Ok(login);
        }
        let login = self.verify(token, access, now_ms)?;
        self.verified().insert(fingerprint, login.clone());
        Ok(login)
    }

    fn verify(&self, token: &str, access: &Access, now_ms: u64) -> Result<Login, LoginError> {
        let (key, claims) = self.signed_claims(token)?;
        self.check_parties(&claims)?;
        if claims.contains_key("nbf") && time_ms(&claims, "nbf")? > now_ms.saturating_add(LEEWAY_MS) {
            return Err(LoginError::invalid(
                "the JWT is not valid yet; compare the clocks of issuer and node",
            ));
        }
        let valid_until_ms = time_ms(&claims, "exp")?.saturating_add(LEEWAY_MS);
        let subject = text(&claims, &self.user_claim)?;
        let user =
            access.jwt_user(subject).ok_or_else(|| LoginError::Invalid(advice::no_user(subject, access)))?;
        let login = Login::new(user, Proof::Jwt { key, subject: subject.to_owned(), valid_until_ms });
        login.check(access, now_ms)?;
        Ok(login)
    }

    /// Returns the key that has signed a JWT, and its claims. The library's own decoding would refuse the algorithm
    /// `Ed25519`, judge the claims by the system's clock, and accept a list of issuers.
    fn signed_claims(&self, token: &str) -> Result<(Arc<Key>, Claims), LoginError> {
        let unknown = || {
            LoginError::invalid(
                "the token is neither an API token nor a JWT that is signed with a known algorithm",
            )
        };
        let malformed = || LoginError::invalid("the JWT is malformed");
        let (message, signature) = token.rsplit_once('.').ok_or_else(unknown)?;
        let (header, claims) = message.split_once('.').ok_or_else(unknown)?;
        let header = object(header).ok_or_else(unknown)?;
        let field = |name: &str| header.get(name).and_then(Value::as_str);
        let algorithm = field("alg").and_then(jwt_key::algorithm_named).ok_or_else(unknown)?;
        // It names extensions that a reader must understand.
        if header.contains_key("crit") {
            return Err(malformed());
        }
        let has_signed = |key: &Arc<Key>| {
            jsonwebtoken::crypto::verify(signature, message.as_bytes(), key.public(), algorithm)
                .unwrap_or_default()
        };
        let key = self
            .keys
            .find(field("kid"), algorithm)
            .map_err(LoginError::invalid)?
            .into_iter()
            .find(has_signed);
        let key = key.ok_or_else(|| LoginError::invalid("the signature of the JWT is wrong"))?;
        Ok((key, object(claims).ok_or_else(malformed)?))
    }

    fn check_parties(&self, claims: &Claims) -> Result<(), LoginError> {
        if text(claims, "iss")? != self.issuer {
            return Err(LoginError::Invalid(format!("the issuer of the JWT is not {:?}", self.issuer)));
        }
        let audiences = match claims.get("aud") {
            Some(one @ Value::String(_)) => std::slice::from_ref(one),
            Some(Value::Array(several)) if several.iter().all(Value::is_string) => several.as_slice(),
            _ => return Err(bad_claim("aud", "a string or a list of strings")),
        };
        if !audiences.iter().any(|audience| *audience == self.audience) {
            return Err(LoginError::Invalid(format!("the audience of the JWT is not {:?}", self.audience)));
        }
        Ok(())
    }

    fn verified(&self) -> MutexGuard<'_, Cache<Fingerprint, Login>> {
        self.verified.lock()
    }
}

fn object(encoded: &str) -> Option<Map<String, Value>> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()
}

fn text<'a>(claims: &'a Claims, name: &str) -> Result<&'a str, LoginError> {
    claims.get(name).and_then(Value::as_str).ok_or_else(|| bad_claim(name, "a string"))
}

/// A `NumericDate` is in seconds, and may have a fraction. The conversion saturates.
fn time_ms(claims: &Claims, name: &str) -> Result<u64, LoginError> {
    let seconds = claims.get(name).and_then(Value::as_f64).ok_or_else(|| bad_claim(name, "a number"))?;
    Ok((seconds * 1_000.0) as u64)
}

fn bad_claim(name: &str, expected: &str) -> LoginError {
    LoginError::Invalid(format!("the claim {name:?} of the JWT is missing, or is not {expected}"))
}
