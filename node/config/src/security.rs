//! The sections `[tls]` and `[auth]`: their file paths, and checks for contradictory settings.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use skein_node_tls::{TlsConfig, TlsMode};
use skein_proto::ids::NodeId;
use toml::Spanned;

use super::values::{Contradiction, NODE_ID, refuse};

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

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TlsFile {
    cert: Spanned<String>,
    key: Spanned<String>,
    ca: Spanned<String>,
    ca_key: Option<Spanned<String>>,
    client_ca: Option<Spanned<String>>,
    #[serde(default)]
    mode: TlsMode,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AuthFile {
    #[serde(default)]
    required: bool,
    initial_admin_password_file: Option<Spanned<String>>,
    jwt: Option<JwtFile>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JwtFile {
    issuer: Spanned<String>,
    audience: Spanned<String>,
    keys: Spanned<String>,
    user_claim: Option<Spanned<String>>,
}

/// Turns the paths that a configuration names into those that the node opens. The files need not exist yet.
pub(super) struct Paths<'a> {
    /// The directory of the configuration.
    pub(super) dir: &'a Path,
    /// The id that the node was started with, or that its file has.
    pub(super) node: Option<NodeId>,
}

impl TlsFile {
    pub(super) fn check(&self, paths: &Paths<'_>) -> Result<TlsConfig, Contradiction> {
        let mut config = TlsConfig::new(
            paths.resolve("tls.cert", &self.cert)?,
            paths.resolve("tls.key", &self.key)?,
            paths.resolve("tls.ca", &self.ca)?,
        );
        config.ca_key = paths.resolve_optional("tls.ca_key", self.ca_key.as_ref())?;
        config.client_ca = paths.resolve_optional("tls.client_ca", self.client_ca.as_ref())?;
        config.mode = self.mode;
        if config.ca == config.cert {
            return refuse(
                &self.ca,
                "tls.ca is the same file as tls.cert; write the file of the CA that signed it",
            );
        }
        if let Some(written) = &self.ca_key
            && config.ca_key.as_ref() == Some(&config.key)
        {
            let message = "tls.ca_key is the same file as tls.key; write the key of the CA, or leave it out";
            return refuse(written, message);
        }
        Ok(config)
    }
}

impl AuthFile {
    pub(super) fn check(&self, paths: &Paths<'_>) -> Result<AuthConfig, Contradiction> {
        let password_file = self.initial_admin_password_file.as_ref();
        Ok(AuthConfig {
            required: self.required,
            initial_admin_password_file: paths
                .resolve_optional("auth.initial_admin_password_file", password_file)?,
            jwt: self.jwt.as_ref().map(|jwt| jwt.check(paths)).transpose()?,
        })
    }
}

impl JwtFile {
    fn check(&self, paths: &Paths<'_>) -> Result<JwtConfig, Contradiction> {
        let text = |field: &str, written: &Spanned<String>, what: &str| match written.get_ref().as_str() {
            "" => refuse(written, format!("auth.jwt.{field} is empty; write {what}")),
            text => Ok(text.to_owned()),
        };
        let user_claim = |claim| text("user_claim", claim, "the claim that names the user, or leave it out");
        Ok(JwtConfig {
            issuer: text("issuer", &self.issuer, "the value of `iss` in the tokens")?,
            audience: text("audience", &self.audience, "the value of `aud` that stands for this cluster")?,
            keys: paths.resolve("auth.jwt.keys", &self.keys)?,
            user_claim: self.user_claim.as_ref().map(user_claim).transpose()?,
        })
    }
}

impl Paths<'_> {
    fn resolve(&self, field: &str, written: &Spanned<String>) -> Result<PathBuf, Contradiction> {
        let text = written.get_ref();
        if text.is_empty() {
            return refuse(written, format!("{field} is empty; write the path of a file"));
        }
        // The text is not repeated: it may be a key.
        if text.contains("-----BEGIN") {
            return refuse(
                written,
                format!("{field} holds PEM; put that into a file, and write its path here"),
            );
        }
        match self.node {
            Some(node) => Ok(self.dir.join(text.replace(NODE_ID, &node.to_string()))),
            None if text.contains(NODE_ID) => refuse(
                written,
                format!("{field} has {NODE_ID} in {text:?}; start the node with --node-id or SKEIN_NODE_ID"),
            ),
            None => Ok(self.dir.join(text)),
        }
    }

    fn resolve_optional(
        &self,
        field: &str,
        written: Option<&Spanned<String>>,
    ) -> Result<Option<PathBuf>, Contradiction> {
        written.map(|written| self.resolve(field, written)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeConfig;

    const JOINS: &str = r#"data_dir = "data"
listen = { grpc = "127.0.0.1:7101", http = "127.0.0.1:7201" }
advertise = { grpc = "new:7101", http = "new:7201" }
[tls]
cert = "node-{node_id}.crt"
key = "/keys/{node_id}.key"
ca = "ca.crt"
ca_key = "ca.key"
[auth]
initial_admin_password_file = "password"
[auth.jwt]
issuer = "https://id.example.org"
audience = "skein"
keys = "../jwks.json"
"#;

    fn parse(text: &str, given: Option<u64>) -> Result<NodeConfig, String> {
        NodeConfig::parse(Path::new("/etc/skein/node.toml"), text, given.map(NodeId::new))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn paths_are_relative_to_the_configuration_and_may_name_the_node() {
        let NodeConfig { tls, auth, base, .. } = parse(JOINS, Some(4)).unwrap();
        let tls = tls.unwrap();
        assert_eq!((tls.cert, tls.key), ("/etc/skein/node-4.crt".into(), "/keys/4.key".into()));
        assert_eq!((tls.ca_key, tls.client_ca), (Some("/etc/skein/ca.key".into()), None));
        assert_eq!(tls.mode, TlsMode::Require);
        assert_eq!(auth.initial_admin_password_file, Some("/etc/skein/password".into()));
        assert_eq!(auth.jwt.unwrap().keys, Path::new("/etc/skein/../jwks.json"));
        assert!(base.members.is_empty(), "a node that joins may learn them from its token");

        let own = r#"node_id = 2
cluster.members = [{ node_id = 2, grpc = "a:7101", http = "a:7201" }]"#;
        let founds = JOINS.replace(r#"advertise = { grpc = "new:7101", http = "new:7201" }"#, own);
        assert_eq!(parse(&founds, None).unwrap().tls.unwrap().cert, Path::new("/etc/skein/node-2.crt"));
    }

    #[test]
    fn contradictions_are_refused_with_their_line() {
        assert!(parse(JOINS, None).unwrap_err().contains("node.toml:5: tls.cert has {node_id}"));
        let cases = [
            ("\"ca.crt\"", "\"\"", "node.toml:7: tls.ca is empty"),
            ("\"ca.crt\"", "\"node-4.crt\"", "node.toml:7: tls.ca is the same file as tls.cert"),
            ("\"ca.key\"", "\"/keys/4.key\"", "node.toml:8: tls.ca_key is the same file as tls.key"),
            ("\"ca.key\"", "\"-----BEGIN secret\"", "node.toml:8: tls.ca_key holds PEM"),
            ("\"skein\"", "\"\"", "node.toml:13: auth.jwt.audience is empty"),
            ("advertise =", "# advertise =", "node.toml:1: cluster.members lists no node"),
        ];
        for (good, bad, expected) in cases {
            let refused = parse(&JOINS.replacen(good, bad, 1), Some(4)).unwrap_err();
            assert!(refused.contains(expected) && !refused.contains("secret"), "{refused}");
        }
    }
}
