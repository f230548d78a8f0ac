//! A client's credentials, which never appear in `Debug` output or errors.

use std::fmt;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tokio::sync::watch;
use tonic::metadata::AsciiMetadataValue;

use crate::error::ConnectError;

/// A password or a token. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

/// A token that the application replaces before it expires, such as a JWT. Clones share it.
///
/// Calls use the newest token. When a node ends a stream because the token that opened it has expired, producers and
/// consumers open it again with the newest one. If there is no newer one, they end.
///
/// ```no_run
/// # async fn run(first: String, next: String) -> Result<(), skein_client::ConnectError> {
/// use skein_client::{Client, RenewableToken};
///
/// let token = RenewableToken::new(first);
/// let client = Client::builder().servers(["https://mq.example.org:7101"]).renewable_token(&token).connect().await?;
/// token.renew(next);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct RenewableToken(Credentials);

/// The value of the metadata `authorization`. Clones share it.
#[derive(Clone)]
pub(crate) struct Credentials {
    current: watch::Sender<CredentialState>,
    is_password: bool,
}

struct CredentialState {
    /// The header value, or the reason why the credentials are invalid.
    authorization: Result<AsciiMetadataValue, &'static str>,
    renewals: u64,
}

impl Secret {
    /// Returns the secret itself.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl<S: Into<String>> From<S> for Secret {
    fn from(secret: S) -> Self {
        Self(secret.into())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl RenewableToken {
    /// Starts with this token.
    #[must_use]
    pub fn new(token: impl Into<String>) -> Self {
        Self(Credentials::token(&token.into()))
    }

    /// Replaces the token in all clients that use it.
    pub fn renew(&self, token: impl Into<String>) {
        let authorization = bearer(&token.into());
        self.0.current.send_if_modified(|current| {
            let is_new = current.authorization != authorization;
            *current = CredentialState { authorization, renewals: current.renewals + u64::from(is_new) };
            is_new
        });
    }

    pub(crate) fn credentials(&self) -> Credentials {
        self.0.clone()
    }
}

impl Credentials {
    pub(crate) fn password(user: &str, password: &str) -> Self {
        let authorization = match user.contains(':') {
            true => Err("the name of a user cannot contain a colon"),
            false => sensitive(format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))),
        };
        Self {
            current: watch::Sender::new(CredentialState { authorization, renewals: 0 }),
            is_password: true,
        }
    }

    pub(crate) fn token(token: &str) -> Self {
        let current = CredentialState { authorization: bearer(token), renewals: 0 };
        Self { current: watch::Sender::new(current), is_password: false }
    }

    pub(crate) fn authorization(&self) -> Result<AsciiMetadataValue, ConnectError> {
        self.current.borrow().authorization.clone().map_err(|why| ConnectError::InvalidSettings(why.into()))
    }

    /// Whether the first login on each node is slow, because the node computes a hash.
    pub(crate) const fn is_password(&self) -> bool {
        self.is_password
    }

    /// How often the token was replaced.
    pub(crate) fn renewals(&self) -> u64 {
        self.current.borrow().renewals
    }

    /// Waits until the token was replaced more often than `renewals`.
    pub(crate) async fn renewed(&self, renewals: u64) {
        // `self` owns the sender, so the channel cannot be closed.
        let _ = self.current.subscribe().wait_for(|current| current.renewals > renewals).await;
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_password { "Password(..)" } else { "Token(..)" })
    }
}

/// Trims the token, because one that is read from a file ends with a newline.
fn bearer(token: &str) -> Result<AsciiMetadataValue, &'static str> {
    match token.trim() {
        "" => Err("the token is empty"),
        token => sensitive(format!("Bearer {token}")),
    }
}

/// Keeps the value out of HTTP/2's compression tables and out of `Debug` output.
fn sensitive(value: String) -> Result<AsciiMetadataValue, &'static str> {
    let value = Some(value).filter(|value| value.is_ascii()).and_then(|value| value.try_into().ok());
    let mut value: AsciiMetadataValue = value.ok_or("the token has characters that no token has")?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_sent_as_http_has_them_and_never_shown() {
        let password = Credentials::password("Aladdin", "open sesame");
        let token = Credentials::token("sesame\n");
        for (credentials, sent) in
            [(password, "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ=="), (token, "Bearer sesame")]
        {
            let value = credentials.authorization().unwrap();
            assert!(value == sent && value.is_sensitive());
            let shown = format!("{credentials:?} {value:?} {:?}", Secret::from("sesame"));
            assert!(!shown.contains("sesame") && !shown.contains("QWxh"), "{shown}");
        }
        for wrong in [Credentials::password("a:b", "sesame"), Credentials::token("open\nsesame")] {
            assert!(!wrong.authorization().unwrap_err().to_string().contains("sesame"));
        }
    }

    #[test]
    fn only_another_token_counts_as_a_renewal() {
        let token = RenewableToken::new("one");
        let credentials = token.credentials();
        token.renew("one");
        assert_eq!(credentials.renewals(), 0);
        token.renew("two");
        assert_eq!(credentials.renewals(), 1);
        assert_eq!(credentials.authorization().unwrap(), "Bearer two");
    }
}
