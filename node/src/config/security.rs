//! The sections `[tls]` and `[auth]`.

use std::path::PathBuf;

use serde::Deserialize;

/// The certificates of a node. Its files are PEM, and are read again when they change.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TlsConfig {
    /// The node's certificate, followed by its chain.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The CAs that sign the certificates of nodes.
    pub ca: PathBuf,
    /// The key of one of those CAs, with which this node signs the certificates of nodes that join.
    pub ca_key: Option<PathBuf>,
    /// The CAs whose client certificates log users in. `None`: no certificate does.
    pub client_ca: Option<PathBuf>,
    /// Whether plain text is still spoken.
    #[serde(default)]
    pub mode: TlsMode,
}

/// The steps by which a running cluster moves to TLS. Nodes of neighbouring steps reach each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Accepts TLS and plain text, and calls peers in plain text.
    Allow,
    /// Accepts both, and calls peers with TLS.
    Prefer,
    /// Speaks only TLS.
    #[default]
    Require,
}

/// How a node authenticates clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct AuthConfig {
    /// Whether the node refuses anonymous clients from its start on, whatever the catalog says.
    pub required: bool,
    /// A file with the password of the user `admin`, who is created if the cluster has never had a user.
    pub initial_admin_password_file: Option<PathBuf>,
    /// Which JWTs log users in. `None`: none does.
    pub jwt: Option<JwtConfig>,
}

/// The JWTs that a node accepts.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct JwtConfig {
    /// The value of `iss`.
    pub issuer: String,
    /// A value of `aud`.
    pub audience: String,
    /// A file with the issuer's JSON Web Key Set, which is read again when it changes.
    pub keys: PathBuf,
    /// The claim that names the user. `None` stands for `sub`.
    pub user_claim: Option<String>,
}
