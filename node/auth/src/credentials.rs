//! A client's login credentials.

use std::{fmt, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use skein_node_config::LoginMethod;
use skein_proto::limits::NAME_BYTES_MAX;

use super::{error::LoginError, scram::Answer, tokens};

/// The longest password or token. JWTs that list many groups reach 8 KiB.
pub(super) const CREDENTIALS_BYTES_MAX: usize = 16 << 10;

/// A client's login credentials. `Debug` hides the secrets.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    /// A user's name and password.
    Password {
        /// The name.
        user: String,
        /// The password.
        password: String,
    },
    /// An API token or a JWT.
    Token(String),
    /// The common name of a client certificate that TLS has verified, or its [names](Self::certificate_names).
    Certificate(Arc<str>),
    /// The last message of a SCRAM exchange.
    Scram(Answer),
}

impl Credentials {
    /// Parses the value of an `authorization` header: `Basic` (RFC 7617) or `Bearer` (RFC 6750).
    ///
    /// # Errors
    /// When it is neither, or malformed.
    pub fn from_authorization(value: &[u8]) -> Result<Self, LoginError> {
        if value.len() > CREDENTIALS_BYTES_MAX {
            let sentence = format!("the authorization header is longer than {CREDENTIALS_BYTES_MAX} bytes");
            return Err(LoginError::Invalid(sentence));
        }
        let text = str::from_utf8(value).unwrap_or_default();
        match text.trim_ascii().split_once(' ') {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("basic") => {
                Self::from_basic(rest.trim_ascii())
            }
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("bearer") => {
                Ok(Self::Token(rest.trim_ascii().to_owned()))
            }
            _ => Err(LoginError::invalid(
                "the authorization header must be `Basic` with the base64 of user:password, or `Bearer` with a token",
            )),
        }
    }

    fn from_basic(encoded: &str) -> Result<Self, LoginError> {
        let decoded = STANDARD_NO_PAD.decode(encoded.trim_end_matches('=')).unwrap_or_default();
        match str::from_utf8(&decoded).unwrap_or_default().split_once(':') {
            Some((user, _)) if user.len() > NAME_BYTES_MAX => {
                Err(LoginError::Invalid(format!("the user name is longer than {NAME_BYTES_MAX} bytes")))
            }
            Some((user, password)) => {
                Ok(Self::Password { user: user.to_owned(), password: password.to_owned() })
            }
            None => {
                Err(LoginError::invalid("`Basic` must be followed by the base64 of user:password, in UTF-8"))
            }
        }
    }

    /// Joins a certificate's common name and its canonical distinguished name, which has no control characters.
    #[doc(hidden)]
    pub fn certificate_names(common_name: &str, subject: &str) -> Arc<str> {
        format!("{common_name}\n{subject}").into()
    }

    /// Returns the distinguished name of a certificate.
    #[doc(hidden)]
    pub fn subject(&self) -> Option<&str> {
        let Self::Certificate(names) = self else { return None };
        names.rsplit_once('\n').map(|(_, subject)| subject)
    }

    /// Returns the way to log in that these credentials belong to.
    #[doc(hidden)]
    pub fn method(&self) -> LoginMethod {
        match self {
            Self::Password { .. } => LoginMethod::Password,
            Self::Token(token) if token.starts_with(tokens::PREFIX) => LoginMethod::Token,
            Self::Token(_) => LoginMethod::Jwt,
            Self::Certificate(_) => LoginMethod::Certificate,
            Self::Scram(_) => LoginMethod::Scram,
        }
    }

    /// Returns the user that the client claims to be, which is not verified. A token claims none.
    pub fn claimed_user(&self) -> Option<&str> {
        match self {
            Self::Password { user, .. } => Some(user),
            Self::Token(_) => None,
            Self::Certificate(names) => Some(names.rsplit_once('\n').map_or(names, |(name, _)| name)),
            Self::Scram(answer) => Some(&answer.user),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Password { user, .. } => {
                formatter.debug_struct("Password").field("user", user).finish_non_exhaustive()
            }
            Self::Token(_) => formatter.debug_tuple("Token").finish_non_exhaustive(),
            Self::Certificate(name) => formatter.debug_tuple("Certificate").field(name).finish(),
            Self::Scram(answer) => formatter.debug_tuple("Scram").field(&answer.user).finish_non_exhaustive(),
        }
    }
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    fn basic(text: impl AsRef<[u8]>) -> String {
        format!("Basic {}", STANDARD.encode(text))
    }

    #[test]
    fn both_schemes_are_parsed_in_any_case_and_debug_hides_the_secret() {
        let password = Credentials::Password { user: "jörg".to_owned(), password: "se:cret ü".to_owned() };
        let token = Credentials::Token("secret".to_owned());
        let header = basic("jörg:se:cret ü");
        for (header, expected) in [
            (header.as_str(), &password),
            (&header.replace("Basic ", "bASIC   "), &password),
            ("Bearer secret", &token),
            (" bearer  secret ", &token),
        ] {
            assert_eq!(Credentials::from_authorization(header.as_bytes()).as_ref(), Ok(expected));
            assert!(!format!("{expected:?}").contains("cret"), "{expected:?}");
        }
        assert_eq!((password.claimed_user(), token.claimed_user()), (Some("jörg"), None));
        for padded_or_not in ["Basic YTpiYw==", "Basic YTpiYw"] {
            let parsed = Credentials::from_authorization(padded_or_not.as_bytes());
            assert_eq!(parsed, Ok(Credentials::Password { user: "a".to_owned(), password: "bc".to_owned() }));
        }
    }

    #[test]
    fn a_malformed_header_is_refused_without_being_quoted() {
        for header in [
            String::new(),
            "secret".to_owned(),
            "Bearer ".to_owned(),
            "Digest secret".to_owned(),
            "Basic user:secret".to_owned(),
            basic("secret"),
            basic(b"user:secret\xff"),
            basic(format!("{}:secret", "u".repeat(NAME_BYTES_MAX + 1))),
            format!("Bearer {}", "secret".repeat(CREDENTIALS_BYTES_MAX)),
        ] {
            let error = Credentials::from_authorization(header.as_bytes()).unwrap_err();
            assert!(!error.to_string().contains("secret"), "{error}");
        }
    }
}
