//! Authentication: finds out who a client is, from a password, an API token, a JWT or a certificate.
//!
//! A listener turns what a client sends into [`Credentials`]. The [`Authenticator`] turns those into a [`Login`], which
//! a stream checks again for as long as it is open. What a user may do is decided in the service layer.

mod attempts;
mod cache;
mod credentials;
mod error;
mod fingerprint;
mod jwt;
mod jwt_key;
mod login;
mod password_logins;
mod passwords;
pub mod recovery;
pub mod scram;
#[cfg(test)]
mod tests;
mod throttle;
mod tokens;

use std::{net::SocketAddr, sync::Arc};

use prometheus_client::metrics::gauge::Gauge;
use skein_node_config::AuthConfig;
use skein_node_core::broker::Access;
use skein_node_env::{Env, clock::Clock, tasks::boxed};

pub use self::{
    credentials::Credentials,
    error::{AuthConfigError, Busy, LoginError},
    login::Login,
    passwords::{Passwords, hash_password},
    tokens::new_token,
};
use self::{jwt::JwtLogins, login::Proof, password_logins::PasswordLogins};

/// Verifies the credentials of all listeners of a node. Cheap to clone.
#[derive(Clone)]
pub struct Authenticator {
    clock: Clock,
    passwords: Arc<PasswordLogins>,
    jwts: Option<Arc<JwtLogins>>,
}

impl Authenticator {
    /// Returns the authenticator of a node. With `auth.jwt`, it reads the key set and starts a task that watches it.
    ///
    /// # Errors
    /// When `auth.jwt` is incomplete, or its key set cannot be used.
    pub fn new(env: &Env, config: &AuthConfig) -> Result<Self, AuthConfigError> {
        Self::with_passwords(env, config, Passwords::new(env))
    }

    fn with_passwords(env: &Env, config: &AuthConfig, passwords: Passwords) -> Result<Self, AuthConfigError> {
        let jwts = config.jwt.as_ref().map(|jwt| JwtLogins::new(env, jwt)).transpose()?;
        Ok(Self {
            clock: env.clock().clone(),
            passwords: Arc::new(PasswordLogins::new(env, passwords)),
            jwts: jwts.map(Arc::new),
        })
    }

    /// Returns the hasher for new passwords. It shares its threads with logins.
    pub fn passwords(&self) -> &Passwords {
        self.passwords.passwords()
    }

    /// Whether JWTs log users in.
    pub const fn accepts_jwt(&self) -> bool {
        self.jwts.is_some()
    }

    /// Returns a warning with the problem in the file `auth.jwt.keys`, and its remedy.
    pub fn key_set_warning(&self) -> Option<String> {
        self.jwts.as_ref()?.keys().warning()
    }

    /// Returns the gauge that is 1 while there is a [warning](Self::key_set_warning).
    pub fn key_set_faulty(&self) -> Gauge {
        self.jwts.as_ref().map(|jwts| jwts.keys().faulty()).unwrap_or_default()
    }

    /// Begins a SCRAM exchange. It does not show whether the user exists.
    pub fn challenge(
        &self,
        user: &str,
        mechanism: scram::Mechanism,
        access: &Access,
        cluster_id: &str,
    ) -> scram::Challenge {
        self.passwords.challenge(user, mechanism, access, cluster_id)
    }

    /// Finds out whose credentials these are. Only the first login with a password or a JWT is slow, so this may be
    /// called for every request. Clients without a `remote` address are throttled together.
    ///
    /// # Errors
    /// When the credentials are not valid. A password may also be refused unverified: see [`LoginError`].
    #[boxed]
    pub async fn login(
        &self,
        credentials: &Credentials,
        remote: Option<SocketAddr>,
        access: &Arc<Access>,
    ) -> Result<Login, LoginError> {
        // Only passwords can be guessed, so only they are throttled.
        match credentials {
            Credentials::Password { user, password } => {
                self.passwords.login(user, password, remote, access).await
            }
            Credentials::Token(token) if token.starts_with(tokens::PREFIX) => {
                tokens::login(token, access, self.clock.wall_ms())
            }
            Credentials::Token(token) => match &self.jwts {
                Some(jwts) => jwts.login(token, access, self.clock.wall_ms()),
                None => Err(LoginError::invalid(
                    "the token is not an API token, which begins with skein_, and this node accepts no JWTs",
                )),
            },
            Credentials::Scram(answer) => self.passwords.login_by_scram(answer, remote, access).await,
            Credentials::Certificate(_) => {
                let name = credentials.claimed_user().unwrap_or_default();
                let user = access
                    .user(name)
                    .ok_or_else(|| LoginError::no_such_user("the client certificate", name))?;
                Ok(Login::new(user, Proof::Certificate))
            }
        }
    }
}
