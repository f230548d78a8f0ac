//! A successful login, and the check that it still holds.

use std::sync::{Arc, Mutex, PoisonError};

use skein_node_core::broker::{Access, SecretBytes, User};
use skein_proto::ids::UserId;

use super::{error::LoginError, jwt_key::Key};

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
    /// The stored key of SHA-256, which differs for each password.
    Password(SecretBytes),
    Token {
        name: String,
        digest: SecretBytes,
    },
    Jwt {
        key: Arc<Key>,
        subject: String,
        valid_until_ms: u64,
    },
    Certificate,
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
    #[must_use]
    pub fn renewable(&self) -> Self {
        Self(Arc::clone(&self.0), Some(Arc::new(Mutex::new(Arc::clone(&self.0)))))
    }

    /// Lets this login and its clones rest on the proof of `newer`. Returns false if that is another user's, or this
    /// one is not [renewable](Self::renewable).
    #[must_use]
    pub fn renew(&self, newer: &Self) -> bool {
        let renewal = self.1.as_ref().filter(|_| newer.user_id() == self.user_id());
        renewal
            .inspect(|proof| *proof.lock().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&newer.0))
            .is_some()
    }

    /// Returns the id of the user.
    #[must_use]
    pub fn user_id(&self) -> UserId {
        self.0.user_id
    }

    /// Returns the name of the user.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        &self.0.name
    }

    /// Returns `password`, `token`, `jwt` or `certificate`.
    #[must_use]
    pub fn method(&self) -> &'static str {
        match self.0.proof {
            Proof::Password(_) => "password",
            Proof::Token { .. } => "token",
            Proof::Jwt { .. } => "jwt",
            Proof::Certificate => "certificate",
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
        let renewed =
            self.1.as_ref().map(|proof| Arc::clone(&proof.lock().unwrap_or_else(PoisonError::into_inner)));
        let refusal = match &renewed.as_ref().unwrap_or(&self.0).proof {
            Proof::Password(stored_key) => {
                let is_current = user.password.as_ref().is_some_and(|now| {
                    now.sha256.stored_key == *stored_key || now.sha512.stored_key == *stored_key
                });
                (!is_current).then_some("the password has been changed; log in with the new one")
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
            Proof::Jwt { subject, .. } if access.jwt_user(subject).is_none_or(|now| now.id != user.id) => {
                Some("the subject of the JWT has been taken away from its user")
            }
            Proof::Jwt { valid_until_ms, .. } => {
                (*valid_until_ms <= now_ms).then_some("the JWT has expired; get a new one")
            }
            Proof::Certificate => None,
        };
        refusal.map_or(Ok(user), |sentence| Err(LoginError::invalid(sentence)))
    }
}
