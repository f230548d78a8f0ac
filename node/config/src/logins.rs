//! The ways in which the clients of a listener may log in.

use std::fmt;

use serde::Deserialize;

/// A way to log in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LoginMethod {
    /// No login, as long as the cluster requires none.
    Anonymous,
    /// A password that is sent as it is.
    Password,
    /// A password that is proven by SCRAM, in Kafka's protocol.
    Scram,
    /// An API token.
    Token,
    /// A JWT.
    Jwt,
    /// A client certificate.
    Certificate,
}

/// A set of ways to log in. The default has all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Logins(u8);

/// The settings of a listener that apply to each call of its clients. The default restricts nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListenerPolicy {
    /// The name under which other nodes have the same listener. `None` for the ports of `[listen]`.
    pub name: Option<String>,
    /// The accepted login methods.
    pub logins: Logins,
}

impl LoginMethod {
    const ALL: [Self; 6] =
        [Self::Anonymous, Self::Password, Self::Scram, Self::Token, Self::Jwt, Self::Certificate];

    /// Returns its name in the configuration.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Anonymous => "anonymous",
            Self::Password => "password",
            Self::Scram => "scram",
            Self::Token => "token",
            Self::Jwt => "jwt",
            Self::Certificate => "certificate",
        }
    }
}

impl Logins {
    /// Whether the set has this method.
    pub const fn allows(self, method: LoginMethod) -> bool {
        self.0 & (1 << method as u8) != 0
    }

    /// Whether it has a method whose secret a client can send in the place of a password.
    pub const fn allows_plain(self) -> bool {
        self.allows(LoginMethod::Password) || self.allows_bearer()
    }

    /// Whether it has API tokens or JWTs.
    pub const fn allows_bearer(self) -> bool {
        self.allows(LoginMethod::Token) || self.allows(LoginMethod::Jwt)
    }
}

impl Default for Logins {
    fn default() -> Self {
        LoginMethod::ALL.into_iter().collect()
    }
}

impl FromIterator<LoginMethod> for Logins {
    fn from_iter<I: IntoIterator<Item = LoginMethod>>(methods: I) -> Self {
        Self(methods.into_iter().fold(0, |bits, method| bits | 1 << method as u8))
    }
}

impl fmt::Display for Logins {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let allowed = LoginMethod::ALL.into_iter().filter(|method| self.allows(*method));
        formatter.write_str(&allowed.map(LoginMethod::name).collect::<Vec<_>>().join(", "))
    }
}
