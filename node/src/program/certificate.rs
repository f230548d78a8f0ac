//! `skein-node certificate`: issues or renews the certificate of a node or a user.

use std::{
    io,
    num::NonZero,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, bail, ensure};
use skein_node_env::Env;
use skein_node_tls::pki::{self, Authority, Certificate, Host, NodeName, PrivateKey, files};
use skein_proto::ids::NodeId;

use super::credentials::{cluster_name, make_dir, write_secret, write_text};

/// What `skein-node certificate` takes.
#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("subject").required(true))]
pub struct CertificateOptions {
    /// The directory with ca.crt and ca.key: the one that init wrote, or a node's own.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// The node that gets a certificate, as node.crt and node.key; in a shared directory as node-ID.crt and
    /// node-ID.key.
    #[arg(long, value_name = "ID", group = "subject")]
    node: Option<NonZero<u64>>,
    /// The user that gets a client certificate, as NAME.crt and NAME.key.
    #[arg(long, value_name = "NAME", group = "subject")]
    user: Option<String>,
    /// The node's names and IP addresses. Default: those of the certificate that is renewed.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',', conflicts_with = "user")]
    hosts: Vec<Host>,
    /// The cluster's name. Default: that in the certificate that is renewed, or in a CA that init made.
    #[arg(long, value_parser = cluster_name, conflicts_with = "user")]
    name: Option<String>,
    /// The directory to write. A certificate that is there is renewed, and its key is kept. Default: for a node, where
    /// its certificate is under --ca, or else node-ID there; for a user, the current directory.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// How long the certificate is valid, at most as long as the CA. Default: 730 for a node, 365 for a user.
    #[arg(long)]
    days: Option<NonZero<u32>>,
}

/// Issues a certificate. A running node reads a renewed one by itself.
///
/// # Errors
/// If the CA cannot be read, or the files would replace somebody else's.
#[expect(clippy::print_stdout, reason = "this is what the program is asked to show")]
pub fn certificate(options: &CertificateOptions) -> anyhow::Result<()> {
    let env = Env::real();
    let of_ca = |name| {
        let path = options.ca.join(name);
        read(&env, &path)?.with_context(|| {
            format!(
                "{} does not exist; --ca must name a directory with the CA's key, which a node that \
                 joined has only on request",
                path.display()
            )
        })
    };
    let authority = Authority::load(&of_ca(files::CA)?, &of_ca(files::CA_KEY)?)
        .with_context(|| format!("the CA in {} is refused", options.ca.display()))?;
    let (target, issued) = match (options.node, &options.user) {
        (Some(node), _) => issue_node(&env, options, &authority, NodeId::new(node.get()))?,
        (None, Some(user)) => issue_client(&env, options, &authority, user)?,
        (None, None) => bail!("give --node or --user"),
    };
    target.write(&env, &issued)?;
    let until = UNIX_EPOCH + Duration::from_secs(Certificate::from_pem(&issued)?.expires_at_s());
    let done = if target.previous.is_some() { "Renewed" } else { "Wrote" };
    let (certificate, key) = (target.path("crt"), target.path("key"));
    println!("{done} {}, valid until {}.", certificate.display(), humantime::format_rfc3339_seconds(until));
    println!("Its key is {}.", key.display());
    Ok(())
}

fn issue_node(
    env: &Env,
    options: &CertificateOptions,
    authority: &Authority,
    node: NodeId,
) -> anyhow::Result<(Target, String)> {
    let (ca, own) = (&options.ca, format!("node-{node}"));
    let is_shared = |dir: &Path| {
        let names = env.disk().list(dir).unwrap_or_default();
        names.iter().any(|name| name.starts_with("node-") && name.ends_with(".crt"))
    };
    let has_nodes = |dir: &PathBuf| is_shared(dir) || dir.join(files::NODE).exists();
    let found =
        || [ca.clone(), ca.join("shared")].into_iter().find(has_nodes).unwrap_or_else(|| ca.join(&own));
    let dir = options.out.clone().unwrap_or_else(found);
    let stem = if is_shared(&dir) { own } else { "node".to_owned() };
    let target = Target::read(env, dir, stem)?;
    let (previous, path) = (target.previous.as_ref(), target.path("crt"));
    let previous_name = previous.and_then(Certificate::node);
    if previous.is_some() && previous_name.as_ref().is_none_or(|name| name.node != node) {
        bail!("{} is not the certificate of node {node}; give another --out", path.display());
    }
    let of_ca = || authority.certificate().cluster().map(str::to_owned);
    let cluster = options.name.clone().or(previous_name.map(|name| name.cluster)).or_else(of_ca);
    let cluster = cluster.context("the CA does not name its cluster; give --name, the same for all nodes")?;
    let hosts = match previous {
        _ if !options.hosts.is_empty() => &options.hosts[..],
        Some(previous) => previous.hosts(),
        None => bail!("there is no {} to renew; for a new one, give the node's --hosts", path.display()),
    };
    let days = options.days.map_or(pki::NODE_DAYS, NonZero::get);
    let issued = authority.issue_node(env, &NodeName { cluster, node }, hosts, target.key.public(), days)?;
    Ok((target, issued))
}

fn issue_client(
    env: &Env,
    options: &CertificateOptions,
    authority: &Authority,
    user: &str,
) -> anyhow::Result<(Target, String)> {
    let is_name =
        (1..=255).contains(&user.len()) && !user.contains(|char: char| char.is_control() || char == ':');
    ensure!(
        is_name,
        "{user:?} is no user's name: it has 1 to 255 bytes, without control characters or a colon"
    );
    let dir = options.out.clone().unwrap_or_else(|| ".".into());
    let target = Target::read(env, dir, user.replace('/', "_"))?;
    let is_other = |previous: &Certificate| previous.common_name() != Some(user) || previous.node().is_some();
    if target.previous.as_ref().is_some_and(is_other) || target.key.public() == authority.key().public() {
        bail!("{} does not belong to the user {user:?}; give another --out", target.path("key").display());
    }
    let days = options.days.map_or(pki::CLIENT_DAYS, NonZero::get);
    let issued = authority.issue_client(env, user, target.key.public(), days)?;
    Ok((target, issued))
}

/// The files `<stem>.crt` and `<stem>.key`, as they are before the certificate is written.
struct Target {
    dir: PathBuf,
    stem: String,
    previous: Option<Certificate>,
    key: PrivateKey,
    is_key_new: bool,
}

impl Target {
    fn read(env: &Env, dir: PathBuf, stem: String) -> anyhow::Result<Self> {
        let [certificate, key] = ["crt", "key"].map(|extension| dir.join(format!("{stem}.{extension}")));
        let refused = |path: &Path| format!("{} is refused", path.display());
        let previous = read(env, &certificate)?.map(|pem| Certificate::from_pem(&pem)).transpose();
        let previous = previous.with_context(|| refused(&certificate))?;
        let existing_key = read(env, &key)?;
        let key = existing_key
            .as_deref()
            .map_or_else(PrivateKey::generate, PrivateKey::from_pem)
            .with_context(|| refused(&key))?;
        Ok(Self { dir, stem, previous, key, is_key_new: existing_key.is_none() })
    }

    /// A renewal changes one file, atomically: a node never sees a certificate that does not match its key.
    fn write(&self, env: &Env, certificate: &str) -> anyhow::Result<()> {
        if self.is_key_new {
            make_dir(env, &self.dir)?;
            write_secret(env, &self.dir, &format!("{}.key", self.stem), self.key.pem())?;
        }
        write_text(env, &self.dir, &format!("{}.crt", self.stem), certificate)
    }

    fn path(&self, extension: &str) -> PathBuf {
        self.dir.join(format!("{}.{extension}", self.stem))
    }
}

fn read(env: &Env, path: &Path) -> anyhow::Result<Option<String>> {
    match files::read(env, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| format!("{} cannot be read", path.display())),
    }
}
