//! A successful login, and the check that it still holds.

use std::{sync::Arc, time::Duration};

use skein_node_core::broker::{Access, PasswordVerifier, ScramVerifier, SecretBytes, User};
use skein_node_env::lock::Mutex;
use skein_proto::ids::UserId;

use super::{error::LoginError, jwt_key::Key};

/// How far the clock of a JWT's issuer may be from the node's.
pub(super) const LEEWAY_MS: u64 = 10_000;

/// A logged-in user and the proof of the login. Cheap to clone. It holds no reusable credentials.
#[derive(Debug, Clone)]
pub struct Login(Arc<Inner>, Option<Renewal>);

/// The newest proof of one connection, which all its calls share.
type Renewal = Arc<Mutex<Arc<Inner>>>;

#[derive(Debug, PartialEq)]
struct Inner {
    user_id: UserId,
    name: Arc<str>,
    proof: Proof,
}

/// The evidence on which a login is based.
#[derive(Debug, PartialEq)]
pub(super) enum Proof {
    /// Stored keys, which differ for each password.
    Password {
        key: SecretBytes,
        /// Of the [password before the rotations](Access::unrotated_password), if there had been any.
        unrotated: Option<SecretBytes>,
    },
    Token {
        name: String,
        digest: SecretBytes,
    },
    Jwt {
        key: Arc<Key>,
        holder: JwtHolder,
        valid_until_ms: u64,
    },
    Certificate {
        /// Its subject, if a rule has chosen the user.
        by_rule: Option<String>,
    },
}

/// The subject of a JWT, and the way it was mapped to a user.
#[derive(Debug, PartialEq)]
pub(super) enum JwtHolder {
    /// The catalog gives the user this subject.
    SubjectOfUser(String),
    /// A rule has chosen the user. It has the issuer, `#` and the subject.
    ByRule(String),
}

impl Proof {
    pub(super) fn password(verifier: &ScramVerifier, user: &User, access: &Access) -> Self {
        let unrotated =
            access.unrotated_password(user).map(|password| password.for_plain().stored_key.clone());
        Self::Password { key: verifier.stored_key.clone(), unrotated }
    }
}

impl PartialEq for Login {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Login {
    pub(super) fn new(user: &User, proof: Proof) -> Self {
        Self(Arc::new(Inner { user_id: user.id, name: user.name.as_str().into(), proof }), None)
    }

    /// Returns a copy for one connection, which can be renewed without affecting others that have the same login.
    pub fn renewable(&self) -> Self {
        Self(Arc::clone(&self.0), Some(Arc::new(Mutex::new(Arc::clone(&self.0)))))
    }

    /// Lets this login and its clones rest on the proof of `newer`. Returns false if that is another user's or
    /// holder's, or this one is not [renewable](Self::renewable).
    pub fn renew(&self, newer: &Self) -> bool {
        let renewal =
            self.1.as_ref().filter(|_| newer.user_id() == self.user_id() && newer.holder() == self.holder());
        renewal.inspect(|proof| *proof.lock() = Arc::clone(&newer.0)).is_some()
    }

    /// Returns the id of the user.
    pub fn user_id(&self) -> UserId {
        self.0.user_id
    }

    /// Returns the name of the user.
    pub fn name(&self) -> &Arc<str> {
        &self.0.name
    }

    /// Returns who has logged in, if a rule chose the user: a certificate's subject, or a JWT's issuer and subject.
    #[doc(hidden)]
    pub fn holder(&self) -> Option<&str> {
        match &self.0.proof {
            Proof::Jwt { holder: JwtHolder::ByRule(holder), .. } => Some(holder),
            Proof::Certificate { by_rule } => by_rule.as_deref(),
            Proof::Password { .. } | Proof::Token { .. } | Proof::Jwt { .. } => None,
        }
    }

    /// Returns `password`, `token`, `jwt` or `certificate`.
    pub fn method(&self) -> &'static str {
        match self.0.proof {
            Proof::Password { .. } => "password",
            Proof::Token { .. } => "token",
            Proof::Jwt { .. } => "jwt",
            Proof::Certificate { .. } => "certificate",
        }
    }

    /// Returns the user as it is in `access`, if the login still holds at the wall time `now_ms`. Hashes nothing.
    ///
    /// # Errors
    /// When the user is deleted, or the credentials are changed, revoked or expired.
    pub fn check<'a>(&self, access: &'a Access, now_ms: u64) -> Result<&'a User, LoginError> {
        let Some(user) = access.user(&self.0.name).filter(|user| user.id == self.0.user_id) else {
            return Err(LoginError::Invalid(format!("the user {:?} has been deleted", self.0.name)));
        };
        let refusal = match &self.newest().proof {
            Proof::Password { key, unrotated } => {
                let has = |password: &PasswordVerifier, key: &SecretBytes| {
                    password.sha256.stored_key == *key || password.sha512.stored_key == *key
                };
                let is_current = user.password.as_ref().is_some_and(|now| has(now, key));
                let is_only_rotated = access.unrotated_password(user).is_some_and(|first| {
                    has(first, key) || unrotated.as_ref().is_some_and(|key| has(first, key))
                });
                (!is_current && !is_only_rotated)
                    .then_some("the password has been changed; log in with the new one")
            }
            Proof::Token { name, digest } => {
                match user.tokens.get(name).filter(|now| now.digest == *digest) {
                    None => Some("the API token has been revoked; use another one"),
                    Some(token) => (token.expires_at_ms.is_some_and(|end_ms| end_ms <= now_ms))
                        .then_some("the API token has expired; create a new one (skein user token create)"),
                }
            }
            Proof::Jwt { key, .. } if key.is_removed() => {
                Some("the key that signed the JWT has been removed from the key set; get a new JWT")
            }
            Proof::Jwt { holder: JwtHolder::SubjectOfUser(subject), .. }
                if access.jwt_user(subject).is_none_or(|now| now.id != user.id) =>
            {
                Some("the subject of the JWT has been taken away from its user")
            }
            Proof::Jwt { valid_until_ms, .. } => {
                (*valid_until_ms <= now_ms).then_some("the JWT has expired; get a new one")
            }
            Proof::Certificate { .. } => None,
        };
        refusal.map_or(Ok(user), |sentence| Err(LoginError::invalid(sentence)))
    }

    /// Returns the time within which a client should renew this login; `None` if it does not expire.
    pub fn lifetime(&self, access: &Access, now_ms: u64) -> Option<Duration> {
        let valid_until_ms = match &self.newest().proof {
            Proof::Jwt { valid_until_ms, .. } => *valid_until_ms,
            Proof::Token { name, .. } => access.user_by_id(self.0.user_id)?.tokens.get(name)?.expires_at_ms?,
            Proof::Password { .. } | Proof::Certificate { .. } => return None,
        };
        // The rest is for a renewal that waits behind other requests. Of a JWT, that is the leeway after its `exp`.
        let left_ms = valid_until_ms.saturating_sub(now_ms);
        Some(Duration::from_millis(left_ms - LEEWAY_MS.min(left_ms / 2)))
    }

    fn newest(&self) -> Arc<Inner> {
        match &self.1 {
            Some(renewal) => Arc::clone(&renewal.lock()),
            None => Arc::clone(&self.0),
        }
    }
}
