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

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use prometheus_client::metrics::gauge::Gauge;
use skein_node_config::{AuthConfig, CertificateRule};
use skein_node_core::broker::Access;
use skein_node_env::{Env, clock::Clock, tasks::boxed};

pub use self::{
    credentials::Credentials,
    error::{AuthConfigError, Busy, LoginError},
    jwt::{FetchError, check_issuer},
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
    certificate_rules: Arc<[CertificateRule]>,
}

impl Authenticator {
    /// Returns the authenticator of a node. It reads the keys of the issuers, and starts tasks that keep them current.
    ///
    /// # Errors
    /// When `auth.jwt` is incomplete, or a file of an issuer cannot be used.
    pub fn new(env: &Env, config: &AuthConfig) -> Result<Self, AuthConfigError> {
        Self::with_passwords(env, config, Passwords::new(env))
    }

    fn with_passwords(env: &Env, config: &AuthConfig, passwords: Passwords) -> Result<Self, AuthConfigError> {
        let jwts = JwtLogins::new(env, config)?;
        Ok(Self {
            clock: env.clock().clone(),
            passwords: Arc::new(PasswordLogins::new(env, passwords)),
            jwts: jwts.map(Arc::new),
            certificate_rules: config.certificates.clone().into(),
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

    /// Whether an issuer's JWTs log in as the users that have their subjects.
    #[doc(hidden)]
    pub fn uses_subjects_of_users(&self) -> bool {
        self.jwts.as_ref().is_some_and(|jwts| jwts.uses_subjects_of_users())
    }

    /// Returns the users that the rules for JWTs and certificates name.
    #[doc(hidden)]
    pub fn users_of_rules(&self) -> BTreeSet<&str> {
        let of_jwts = self.jwts.iter().flat_map(|jwts| jwts.users_of_rules());
        of_jwts.chain(self.certificate_rules.iter().map(|rule| rule.user.as_str())).collect()
    }

    /// Returns a warning with the problems of the issuers' keys.
    pub fn key_set_warning(&self) -> Option<String> {
        Some(self.jwts.as_ref()?.warnings().join(". ")).filter(|warning| !warning.is_empty())
    }

    /// Returns the gauge that counts the issuers in that [warning](Self::key_set_warning).
    pub fn key_set_faulty(&self) -> Gauge {
        self.jwts.as_ref().map(|jwts| jwts.faulty.clone()).unwrap_or_default()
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
                Some(jwts) => jwts.login(token, access, &self.clock).await,
                None => Err(LoginError::invalid(
                    "the token is not an API token, which begins with skein_, and this node accepts no JWTs",
                )),
            },
            Credentials::Scram(answer) => self.passwords.login_by_scram(answer, remote, access).await,
            Credentials::Certificate(_) => self.login_by_certificate(credentials, access),
        }
    }

    /// Returns the rule that decides the user of a client certificate.
    #[doc(hidden)]
    pub fn certificate_rule(&self, credentials: &Credentials) -> Option<&CertificateRule> {
        let subject = credentials.subject()?;
        self.certificate_rules.iter().find(|rule| rule.matches(subject))
    }

    fn login_by_certificate(&self, credentials: &Credentials, access: &Access) -> Result<Login, LoginError> {
        let (rule, subject) = (self.certificate_rule(credentials), credentials.subject());
        let (named_by, name) = match rule {
            Some(rule) => ("the rule for the client certificate", rule.user.as_str()),
            None => ("the client certificate", credentials.claimed_user().unwrap_or_default()),
        };
        let user = access.user(name).ok_or_else(|| LoginError::no_such_user(named_by, name))?;
        Ok(Login::new(user, Proof::Certificate { by_rule: rule.and(subject).map(str::to_owned) }))
    }
}
