//! Logins with a JWT (RFC 7519) of a configured issuer.

mod advice;
mod claims;
mod discovery;
mod issuer;
mod key_file;
mod key_set;
mod provider;
mod refresh;

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use prometheus_client::metrics::gauge::Gauge;
use serde_json::{Map, Value};
use skein_node_config::AuthConfig;
use skein_node_core::broker::Access;
use skein_node_env::{Env, clock::Clock, lock::Mutex, tasks::TaskGroup};

pub use self::discovery::{FetchError, check_issuer};
use self::{claims::Claims, issuer::Issuer};
use super::{
    cache::Cache,
    credentials::CREDENTIALS_BYTES_MAX,
    error::{AuthConfigError, LoginError},
    fingerprint::{Fingerprint, FingerprintKey},
    jwt_key::{self, Key},
    login::Login,
};

/// The JWTs whose signatures are not verified again: a few megabytes.
const VERIFIED_MAX: usize = 32_768;

pub(super) struct JwtLogins {
    issuers: Vec<Issuer>,
    /// Counts the issuers whose keys have a fault.
    pub(super) faulty: Gauge,
    fingerprints: FingerprintKey,
    verified: Mutex<Cache<Fingerprint, Login>>,
    _following_keys: TaskGroup,
}

impl JwtLogins {
    /// Returns `None` if the configuration has no issuer.
    pub(super) fn new(env: &Env, config: &AuthConfig) -> Result<Option<Self>, AuthConfigError> {
        if config.jwt.is_none() && config.issuers.is_empty() {
            return Ok(None);
        }
        provider::install();
        let (faulty, tasks) = (Gauge::default(), TaskGroup::default());
        let of_file = config.jwt.iter().map(|jwt| Issuer::of_file(env, jwt, &faulty, &tasks));
        let discovered = config.issuers.iter().map(|issuer| Issuer::discovered(env, issuer, &faulty, &tasks));
        Ok(Some(Self {
            issuers: of_file.chain(discovered).collect::<Result<_, _>>()?,
            faulty,
            fingerprints: FingerprintKey::new(env.random()),
            verified: Mutex::new(Cache::new(VERIFIED_MAX)),
            _following_keys: tasks,
        }))
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        self.issuers.iter().filter_map(Issuer::warning).collect()
    }

    pub(super) fn uses_subjects_of_users(&self) -> bool {
        self.issuers.iter().any(|issuer| issuer.rules.is_empty())
    }

    pub(super) fn users_of_rules(&self) -> impl Iterator<Item = &str> {
        self.issuers.iter().flat_map(|issuer| &issuer.rules).map(|rule| rule.user.as_str())
    }

    pub(super) async fn login(
        &self,
        token: &str,
        access: &Access,
        clock: &Clock,
    ) -> Result<Login, LoginError> {
        if token.len() > CREDENTIALS_BYTES_MAX {
            return Err(LoginError::Invalid(format!("the JWT is longer than {CREDENTIALS_BYTES_MAX} bytes")));
        }
        let fingerprint = self.fingerprints.of(&[token.as_bytes()]);
        let cached = self.verified.lock().get(&fingerprint).cloned();
        if let Some(login) = cached.filter(|login| login.check(access, clock.wall_ms()).is_ok()) {
            return Ok(login);
        }
        let (issuer, key, claims) = Box::pin(self.signed_claims(token)).await?;
        let login = issuer.login(key, &claims, access, clock.wall_ms())?;
        self.verified.lock().insert(fingerprint, login.clone());
        Ok(login)
    }

    /// Returns the issuer and the key that have signed a JWT, and its claims. The library's own decoding would refuse
    /// the algorithm `Ed25519`, judge the claims by the system's clock, and accept a list of issuers.
    async fn signed_claims(&self, token: &str) -> Result<(&Issuer, Arc<Key>, Claims), LoginError> {
        let unknown = || {
            LoginError::invalid(
                "the token is neither an API token nor a JWT that is signed with a known algorithm",
            )
        };
        let malformed = || LoginError::invalid("the JWT is malformed");
        let (message, signature) = token.rsplit_once('.').ok_or_else(unknown)?;
        let (header, claims) = message.split_once('.').ok_or_else(unknown)?;
        let (header, claims) = (object(header).ok_or_else(unknown)?, object(claims).map(Claims));
        let field = |name: &str| header.get(name).and_then(Value::as_str);
        let algorithm = field("alg").and_then(jwt_key::algorithm_named).ok_or_else(unknown)?;
        // It names extensions that a reader must understand.
        if header.contains_key("crit") {
            return Err(malformed());
        }
        let issuer = self.issuer_named(claims.as_ref().and_then(|claims| claims.text("iss").ok()))?;
        let has_signed = |key: &Arc<Key>| {
            jsonwebtoken::crypto::verify(signature, message.as_bytes(), key.public(), algorithm)
                .unwrap_or_default()
        };
        let key = issuer.signing_key(field("kid"), algorithm, has_signed).await?;
        Ok((issuer, key, claims.ok_or_else(malformed)?))
    }

    /// A single issuer with a key file is chosen whatever the name: after the signature, the error can name it.
    fn issuer_named(&self, name: Option<&str>) -> Result<&Issuer, LoginError> {
        match &self.issuers[..] {
            [only] if only.has_key_file() => Ok(only),
            all => all.iter().find(|issuer| Some(issuer.name.as_str()) == name).ok_or_else(|| {
                LoginError::invalid(
                    "the issuer of the JWT (iss) is not among those of the node (auth.issuers)",
                )
            }),
        }
    }
}

fn object(encoded: &str) -> Option<Map<String, Value>> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()
}
