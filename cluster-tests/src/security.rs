//! The CA and the administrator of a secure cluster, and the credentials that tests send.

use std::{
    fs::{self, OpenOptions},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use skein_client::Tls;
use skein_proto::broker::Permission;
use tonic::{
    Request,
    metadata::{Ascii, MetadataValue},
};

use crate::{
    pki::{Authority, Identity, Profile},
    tls::Connector,
};

/// The name of the cluster in its nodes' certificates.
pub const CLUSTER_NAME: &str = "test";

/// The user that a secure cluster starts with.
pub const ADMIN: &str = "admin";

/// The CA and the administrator's password of a secure cluster.
#[derive(Debug, Clone)]
pub struct Security {
    authority: Authority,
    admin_password: String,
    dir: PathBuf,
}

/// The files that a node's `[tls]` section names.
#[derive(Debug, Clone)]
pub struct TlsFiles {
    /// The node's certificate.
    pub cert: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// The CA of nodes.
    pub ca: PathBuf,
    /// The key of that CA.
    pub ca_key: PathBuf,
    /// The CA of clients. It is the same CA, unless a test writes another one here.
    pub client_ca: PathBuf,
}

impl Security {
    /// Creates a CA and a password, and writes the CA's certificate and the password into a directory.
    ///
    /// # Errors
    /// When they cannot be written.
    pub fn generate(dir: &Path) -> Result<Self> {
        let admin_password = format!("{:032x}", rand::random::<u128>());
        Self::new(Authority::new("Skein test CA")?, admin_password, dir)
    }

    /// Like [`Security::generate`], with a given CA and password.
    ///
    /// # Errors
    /// When they cannot be written.
    pub fn new(authority: Authority, admin_password: String, dir: &Path) -> Result<Self> {
        let security = Self { authority, admin_password, dir: dir.to_owned() };
        write_file(&security.ca_file(), security.ca_pem())?;
        write_file(&security.admin_password_file(), &format!("{}\n", security.admin_password))?;
        Ok(security)
    }

    /// Reads the CA and the password from the directory that `skein-node init` has written.
    ///
    /// # Errors
    /// When a file is missing.
    pub fn written_by_init(dir: &Path) -> Result<Self> {
        let read = |name| fs::read_to_string(dir.join(name)).with_context(|| format!("cannot read {name}"));
        let authority = Authority::from_pem(read("ca.crt")?, read("ca.key")?);
        Ok(Self {
            authority,
            admin_password: read("admin-password")?.trim_end().to_owned(),
            dir: dir.to_owned(),
        })
    }

    /// Returns the CA, which signs the certificates of both nodes and clients.
    pub const fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Returns the CA's certificate, as PEM.
    pub fn ca_pem(&self) -> &str {
        self.authority.cert_pem()
    }

    /// Returns the file with the CA's certificate.
    pub fn ca_file(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// Returns the password of [`ADMIN`].
    pub fn admin_password(&self) -> &str {
        &self.admin_password
    }

    /// Returns the file with that password.
    pub fn admin_password_file(&self) -> PathBuf {
        self.dir.join("admin-password")
    }

    /// Returns the environment variables with which `skein` acts as [`ADMIN`].
    pub fn admin_variables(&self) -> [(&'static str, String); 3] {
        [
            ("SKEIN_CA", self.ca_file().display().to_string()),
            ("SKEIN_USER", ADMIN.to_owned()),
            ("SKEIN_PASSWORD", self.admin_password.clone()),
        ]
    }

    /// Returns the client library's TLS settings for this CA.
    ///
    /// # Errors
    /// When the library refuses the CA.
    pub fn tls(&self) -> Result<Tls> {
        Ok(Tls::with_ca_pem(self.ca_pem().as_bytes())?)
    }

    /// Issues a client certificate that logs in as a user.
    ///
    /// # Errors
    /// When no key can be generated.
    pub fn client_identity(&self, user: &str) -> Result<Identity> {
        self.authority.issue(&Profile::client(user))
    }

    /// Returns a connector that trusts the CA, and presents this client certificate.
    ///
    /// # Errors
    /// When the certificate or its key cannot be parsed.
    pub fn connector(&self, identity: Option<&Identity>) -> Result<Connector> {
        Connector::new(self.ca_pem(), identity)
    }

    /// Returns the lines of an `[auth]` section that requires authentication and creates [`ADMIN`].
    pub fn auth_section(&self) -> String {
        format!("required = true\ninitial_admin_password_file = {:?}\n", self.admin_password_file())
    }
}

impl TlsFiles {
    /// Names the files in a directory.
    pub fn in_dir(dir: &Path) -> Self {
        let [cert, key, ca, ca_key, client_ca] =
            ["node.crt", "node.key", "ca.crt", "ca.key", "client-ca.crt"].map(|name| dir.join(name));
        Self { cert, key, ca, ca_key, client_ca }
    }

    /// Writes all of them: a certificate with this profile, and the CA that issues it.
    ///
    /// # Errors
    /// When they cannot be written.
    pub fn write(&self, authority: &Authority, profile: &Profile) -> Result<()> {
        write_file(&self.ca, authority.cert_pem())?;
        write_file(&self.ca_key, authority.key_pem())?;
        write_file(&self.client_ca, authority.cert_pem())?;
        self.write_identity(&authority.issue(profile)?)
    }

    /// Replaces the node's key, and then its certificate.
    ///
    /// # Errors
    /// When they cannot be written.
    pub fn write_identity(&self, identity: &Identity) -> Result<()> {
        write_file(&self.key, &identity.key)?;
        write_file(&self.cert, &identity.cert)
    }

    /// Returns the lines of a `[tls]` section that names them, with `allow`, `prefer` or `require` as its mode.
    pub fn section(&self, mode: &str) -> String {
        let Self { cert, key, ca, ca_key, client_ca } = self;
        format!(
            "cert = {cert:?}\nkey = {key:?}\nca = {ca:?}\nca_key = {ca_key:?}\n\
             client_ca = {client_ca:?}\nmode = {mode:?}\n"
        )
    }
}

/// Returns the value of `authorization` for a password.
///
/// # Panics
/// Never: Base64 is ASCII.
pub fn basic(user: &str, password: &str) -> MetadataValue<Ascii> {
    format!("Basic {}", STANDARD.encode(format!("{user}:{password}"))).parse().expect("Base64 is ASCII")
}

/// Returns the value of `authorization` for an API token or a JWT.
///
/// # Panics
/// When the token has a control character.
pub fn bearer(token: &str) -> MetadataValue<Ascii> {
    format!("Bearer {token}").parse().expect("a token has no control character")
}

/// Returns a request that carries this value of `authorization`.
pub fn authorized<T>(message: T, authorization: &MetadataValue<Ascii>) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", authorization.clone());
    request
}

/// Returns the permission to configure, publish to and consume from everything in a namespace.
pub fn all_in(namespace: &str) -> Permission {
    let all = || vec!["*".to_owned()];
    Permission {
        namespace: namespace.to_owned(),
        configure: all(),
        publish: all(),
        consume: all(),
        regex: false,
    }
}

/// Replaces a file atomically with one that only its owner can read.
///
/// # Errors
/// When it cannot be written.
pub fn write_file(path: &Path, text: &str) -> Result<()> {
    let staged = path.with_added_extension("new");
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&staged);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .and_then(|()| fs::rename(&staged, path))
        .with_context(|| format!("cannot write {}", path.display()))
}
