//! Why a login or the configuration is refused. No sentence quotes a secret.

use std::{path::PathBuf, time::Duration};

use skein_proto::limits::NAME_BYTES_MAX;

/// Why a client is not logged in. It displays as the sentence for the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// The credentials are malformed, wrong, expired or revoked.
    #[error("{0}")]
    Invalid(String),
    /// The password was not verified, because too many from the client's address were wrong.
    #[error("too many logins from this address have failed; try again in {} s", .wait.as_millis().div_ceil(1_000))]
    Throttled {
        /// How long until the next attempt is verified.
        wait: Duration,
    },
    /// The password was not verified, because too many others wait to be. For a JWT: its key cannot be fetched.
    #[error("{}", Busy)]
    Busy,
}

/// Too many passwords wait to be hashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many passwords wait to be hashed on this node; try again in a moment")]
pub struct Busy;

/// An error in the section `[auth]`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AuthConfigError {
    /// This setting of `[auth.jwt]` is empty.
    #[error("auth.jwt.{0} is empty; give it a value")]
    Empty(&'static str),
    /// The key set cannot be read, or has no key that verifies JWTs.
    #[error("auth.jwt.keys: {} cannot be used: {cause}", .path.display())]
    KeySet {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        cause: String,
    },
    /// One of `[[auth.issuers]]` cannot be called.
    #[error("the issuer {url} cannot be used: {cause}")]
    Issuer {
        /// Its URL.
        url: String,
        /// The error in its settings.
        cause: String,
    },
}

impl LoginError {
    pub(super) fn invalid(sentence: &str) -> Self {
        Self::Invalid(sentence.to_owned())
    }

    /// Only for a name that a trusted party has signed: others must not learn which users exist.
    pub(super) fn no_such_user(named_by: &str, name: &str) -> Self {
        let name = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
        Self::Invalid(format!(
            "{named_by} names the user {name:?}, who does not exist; ask an administrator to create that user"
        ))
    }
}

impl From<Busy> for LoginError {
    fn from(_: Busy) -> Self {
        Self::Busy
    }
}
