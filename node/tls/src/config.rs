//! The section `[tls]` of the configuration.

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

impl TlsConfig {
    /// Returns the section with only its required settings.
    #[doc(hidden)]
    pub fn new(cert: PathBuf, key: PathBuf, ca: PathBuf) -> Self {
        Self { cert, key, ca, ca_key: None, client_ca: None, mode: TlsMode::default() }
    }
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
