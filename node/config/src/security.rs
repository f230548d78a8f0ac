//! The sections `[tls]` and `[auth]`: their file paths, and checks for contradictory settings.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use skein_node_core::broker::Acls;
use skein_node_tls::{TlsConfig, TlsMode};
use toml::Spanned;

use super::{
    issuers::{self, IssuerConfig, IssuerFile},
    paths::Paths,
    values::{Contradiction, check_user, refuse},
};

/// How a node authenticates clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct AuthConfig {
    /// Whether the node refuses anonymous clients from its start on, whatever the catalog says.
    pub required: bool,
    /// A file with the password of the user `admin`, who is created if the cluster has never had a user.
    pub initial_admin_password_file: Option<PathBuf>,
    /// The issuer of JWTs whose keys are in a file.
    pub jwt: Option<JwtConfig>,
    /// The issuers of JWTs whose keys are discovered.
    #[doc(hidden)]
    #[serde(skip)]
    pub issuers: Vec<IssuerConfig>,
    /// The first rule that matches a client certificate decides its user. If none does, its common name is the user.
    #[doc(hidden)]
    #[serde(skip)]
    pub certificates: Vec<CertificateRule>,
}

/// Lets the client certificates with a subject, or with any subject below it, log in as a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateRule {
    /// A distinguished name in the canonical form.
    subject: String,
    /// The user's name.
    pub user: String,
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
    #[serde(default)]
    issuers: Vec<IssuerFile>,
    #[serde(default)]
    certificates: Vec<CertificateRuleFile>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CertificateRuleFile {
    subject: Spanned<String>,
    user: Spanned<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JwtFile {
    issuer: Spanned<String>,
    audience: Spanned<String>,
    keys: Spanned<String>,
    user_claim: Option<Spanned<String>>,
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
    pub(super) fn check(&self, paths: &Paths<'_>, data_dir: &Path) -> Result<AuthConfig, Contradiction> {
        let of_file = self.jwt.as_ref().map(|jwt| jwt.issuer.get_ref().as_str());
        let password_file = self.initial_admin_password_file.as_ref();
        Ok(AuthConfig {
            required: self.required,
            initial_admin_password_file: paths
                .resolve_optional("auth.initial_admin_password_file", password_file)?,
            jwt: self.jwt.as_ref().map(|jwt| jwt.check(paths)).transpose()?,
            issuers: issuers::check_all(&self.issuers, of_file, paths, data_dir)?,
            certificates: self
                .certificates
                .iter()
                .map(CertificateRuleFile::check)
                .collect::<Result<_, _>>()?,
        })
    }
}

impl CertificateRule {
    /// Whether the rule applies to a subject in the canonical form. Values have their `=` escaped, so none can pose as
    /// further attributes.
    pub fn matches(&self, subject: &str) -> bool {
        subject.strip_suffix(&self.subject).is_some_and(|rest| rest.is_empty() || rest.ends_with(','))
    }
}

impl CertificateRuleFile {
    fn check(&self) -> Result<CertificateRule, Contradiction> {
        let written = self.subject.get_ref();
        let Some(subject) = Acls::canonical_subject(written).filter(|_| !written.contains('*')) else {
            let message = format!(
                "auth.certificates has the subject {written:?}; write a distinguished name, or its end, without \
                 wildcards, such as \"OU=pay,O=Shop\""
            );
            return refuse(&self.subject, message);
        };
        Ok(CertificateRule { subject, user: check_user("auth.certificates", &self.user)? })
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

#[cfg(test)]
mod tests {
    use skein_proto::ids::NodeId;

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
    fn a_rule_for_certificates_matches_whole_attributes_at_the_end_of_a_subject() {
        let rule = |subject| format!("{JOINS}[[auth.certificates]]\nsubject = '{subject}'\nuser = 'billing'");
        let pay = parse(&rule("ou=pay, o=Shop"), Some(4)).unwrap().auth.certificates.remove(0);
        for (subject, matches) in [
            ("CN=a,OU=pay,O=Shop", true),
            ("OU=pay,O=Shop", true),
            ("CN=a,OU=prepay,O=Shop", false),
            ("CN=a,OU=pay,O=Shop,C=DE", false),
            (r"CN=a\,OU=pay,O=Shop", false),
            ("CN=a+OU=pay,O=Shop", false),
        ] {
            assert_eq!(pay.matches(&Acls::canonical_subject(subject).unwrap()), matches, "{subject}");
        }
        for wrong in ["CN=*,O=Shop", "/O=Shop/OU=pay", "billing"] {
            assert!(
                parse(&rule(wrong), Some(4)).unwrap_err().contains("write a distinguished name"),
                "{wrong}"
            );
        }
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
