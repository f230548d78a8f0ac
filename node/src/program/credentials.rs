//! The secrets of a new cluster and their files, for `init` and `dev --secure`.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::Serialize;
use skein_node_env::{Env, disk};
use skein_node_tls::pki::{self, Authority, Host, NodeName, PrivateKey, files};
use skein_proto::ids::NodeId;

/// The first user.
pub(super) const ADMIN: &str = "admin";

/// The file with the first user's password.
pub(super) const PASSWORD_FILE: &str = "admin-password";

/// The file that tells clients how to connect.
pub(super) const CLUSTER_FILE: &str = "cluster.json";

/// A new cluster's CA, and the password of its first user.
pub(super) struct Credentials {
    env: Env,
    cluster: String,
    authority: Authority,
    password: String,
}

/// The content of [`CLUSTER_FILE`].
#[derive(Serialize)]
pub(super) struct ClusterFile<'a> {
    pub nodes: Vec<NodeEntry<'a>>,
    #[serde(flatten)]
    pub login: Option<&'a AdminLogin>,
}

#[derive(Serialize)]
pub(super) struct NodeEntry<'a> {
    pub id: u64,
    pub pid: Option<u32>,
    pub grpc: &'a str,
    pub http: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub amqp: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kafka: Option<&'a str>,
}

/// The CA and credentials for a client of a secure cluster.
#[derive(Serialize)]
pub(super) struct AdminLogin {
    pub ca: PathBuf,
    pub user: &'static str,
    pub password: String,
}

impl Credentials {
    /// `common_hosts` go into the certificate of every node, now and later.
    pub(super) fn generate(env: &Env, cluster: Option<&str>, common_hosts: &[Host]) -> anyhow::Result<Self> {
        let cluster =
            cluster.map_or_else(|| format!("skein-{:08x}", env.random().u64() >> 32), str::to_owned);
        let authority = Authority::generate(env, &cluster, common_hosts)?;
        Ok(Self { env: env.clone(), cluster, authority, password: env.random().name() })
    }

    pub(super) fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Makes a directory with the CA and the password.
    pub(super) fn write_common(&self, dir: &Path) -> anyhow::Result<()> {
        make_dir(&self.env, dir)?;
        write_text(&self.env, dir, files::CA, &self.authority.certificate().pem())?;
        write_secret(&self.env, dir, files::CA_KEY, self.authority.key().pem())?;
        write_secret(&self.env, dir, PASSWORD_FILE, &format!("{}\n", self.password))
    }

    /// Writes a node's key and certificate as `<stem>.key` and `<stem>.crt`.
    pub(super) fn write_node(&self, dir: &Path, stem: &str, id: u64, hosts: &[Host]) -> anyhow::Result<()> {
        let (key, name) =
            (PrivateKey::generate()?, NodeName { cluster: self.cluster.clone(), node: NodeId::new(id) });
        let certificate = self.authority.issue_node(&self.env, &name, hosts, key.public(), pki::NODE_DAYS)?;
        write_secret(&self.env, dir, &format!("{stem}.key"), key.pem())?;
        write_text(&self.env, dir, &format!("{stem}.crt"), &certificate)
    }
}

impl AdminLogin {
    /// Reads what [`Credentials::write_common`] wrote.
    pub(super) fn read(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(PASSWORD_FILE);
        let line = disk::read_text(&path).with_context(|| format!("{} cannot be read", path.display()))?;
        Ok(Self {
            ca: dir.join(files::CA),
            user: ADMIN,
            password: line.trim_end_matches(['\r', '\n']).to_owned(),
        })
    }
}

impl ClusterFile<'_> {
    pub(super) fn write(&self, env: &Env, dir: &Path) -> anyhow::Result<()> {
        let write = if self.login.is_some() { write_secret } else { write_text };
        write(env, dir, CLUSTER_FILE, &(serde_json::to_string(self)? + "\n"))
    }
}

/// Returns `[tls]` and `[auth]` for the files that [`Credentials`] wrote. `prefix` leads from the configuration to
/// them. A cluster that runs already must first accept TLS and logins beside what its clients use.
pub(super) fn sections(prefix: &str, stem: &str, is_running: bool) -> String {
    let (ca, ca_key) = (files::CA, files::CA_KEY);
    let mode = if is_running { "allow" } else { "require" };
    format!(
        r#"[tls]
cert = "{prefix}{stem}.crt"
key = "{prefix}{stem}.key"
ca = "{prefix}{ca}"
# Signs the certificates of nodes that join. Without it, another member must, or they bring their own.
ca_key = "{prefix}{ca_key}"
client_ca = "{prefix}{ca}"
mode = "{mode}"

[auth]
required = {required}
initial_admin_password_file = "{prefix}{PASSWORD_FILE}"
"#,
        required = !is_running
    )
}

/// Makes a directory that only its owner may enter.
pub(super) fn make_dir(env: &Env, dir: &Path) -> anyhow::Result<()> {
    env.disk().create_private_dir(dir).with_context(|| format!("{} cannot be made", dir.display()))
}

/// Replaces a file atomically.
pub(super) fn write_text(env: &Env, dir: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    disk::replace_text(env.disk().as_ref(), dir, name, text).with_context(|| unwritable(dir, name))
}

/// Replaces a file atomically, by one that only its owner may read.
pub(super) fn write_secret(env: &Env, dir: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    disk::replace_secret(env.disk().as_ref(), dir, name, text).with_context(|| unwritable(dir, name))
}

fn unwritable(dir: &Path, name: &str) -> String {
    format!("{} cannot be written", dir.join(name).display())
}

/// Returns a path as one word for a shell.
pub(super) fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    match text.chars().all(|char| char.is_alphanumeric() || "/._-+@:,".contains(char)) {
        true => text.into_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Checks the name of a cluster, which becomes the host of a URI.
pub(super) fn cluster_name(text: &str) -> Result<String, String> {
    let is_name =
        matches!(text.parse::<Host>(), Ok(Host::Name(name)) if name == text && !name.starts_with('*'));
    match is_name && text.len() < 64 {
        true => Ok(text.to_owned()),
        false => {
            Err("write up to 63 lower-case letters, digits, dots and hyphens, as in a host name".to_owned())
        }
    }
}
