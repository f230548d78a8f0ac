//! `skein-node run --join-as`: a new node gets its own join token, as an operator would with `skein cluster add`.
//!
//! With TLS it logs in with a certificate that it signs itself. That needs the CA's key, and so grants nothing new.

use std::{collections::BTreeSet, path::Path, time::Duration};

use anyhow::{Context as _, bail, ensure};
use skein_client::{Client, Error, JoinTicket, JoinTokenOptions, MemberState, Tls};
use skein_node_config::{Config, LoginMethod, NodeConfig, TlsConfig};
use skein_node_env::{Env, disk};
use skein_node_tls::pki::{Authority, PrivateKey, files};
use skein_proto::ids::NodeId;

use crate::datadir::{DataDir, NodeIdentity};

/// The invited id, in the data directory. A node that restarts renews that invitation instead of adding one.
const INVITED_FILE: &str = "invited-id";

const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Attempts between two log lines.
const LOG_EVERY: u32 = 20;

/// For this many attempts, nodes with lower numbers go first, so that ids usually equal numbers.
const ORDERED_ATTEMPTS: u32 = 120;

enum Attempt {
    Invited(JoinTicket),
    AddressTaken { by: NodeId },
    OutcomeUnknown(Error),
}

/// Returns a join token, once the cluster answers; `None` for a founder, and for a node that has joined.
pub(super) async fn join_token(
    env: &Env,
    config: &NodeConfig,
    user: &str,
    number: Option<NodeId>,
) -> anyhow::Result<Option<String>> {
    let base = &config.base;
    if base.node.is_some() || NodeIdentity::read(env.disk().as_ref(), &base.data_dir)?.is_some() {
        return Ok(None);
    }
    ensure!(!base.members.is_empty(), "cluster.members lists no node to ask");
    let method = if config.tls.is_some() { LoginMethod::Certificate } else { LoginMethod::Anonymous };
    ensure!(
        config.clients.logins.allows(method),
        "it needs {:?} in clients.logins; or use a token of `skein cluster add` instead",
        method.name()
    );
    // This refuses a directory that cannot join, before an invitation is spent on it.
    let dir = DataDir::open(&base.data_dir, env.disk().clone())?;
    dir.name_from(env.random())?;
    let mut count = 0;
    let attempt = loop {
        let tls = config.tls.as_ref().map(|tls| login(env, tls, user)).transpose()?;
        match attempt(base, tls, number.filter(|_| count < ORDERED_ATTEMPTS)).await {
            Ok(attempt) => break attempt,
            Err(error) if count % LOG_EVERY == 0 => tracing::info!("not invited yet; retrying: {error:#}"),
            Err(_) => {}
        }
        count += 1;
        tokio::time::sleep(RETRY_AFTER).await;
    };
    match attempt {
        Attempt::Invited(JoinTicket { node, join_token, .. }) => {
            disk::replace_text(env.disk().as_ref(), &base.data_dir, INVITED_FILE, &node.to_string())?;
            Ok(Some(join_token))
        }
        // An empty directory may be a volume that was not mounted, so replacing a node is left to an operator.
        Attempt::AddressTaken { by } => bail!(
            "node {by} has this address, and data_dir lacks its data; if that is lost, start this node with the token \
             of `skein cluster replace {by}`"
        ),
        Attempt::OutcomeUnknown(error) => {
            bail!("{error}; if `skein cluster status` keeps showing an open invitation, remove that node")
        }
    }
}

/// After an error, no invitation was added.
async fn attempt(config: &Config, tls: Option<Tls>, number: Option<NodeId>) -> anyhow::Result<Attempt> {
    // The address for clients may show a certificate of another CA, and that for peers may lack the host.
    let addresses: BTreeSet<_> =
        config.members.values().flat_map(|member| [&member.clients, &member.grpc]).collect();
    let mut builder = Client::builder().servers(addresses);
    if let Some(tls) = tls {
        builder = builder.tls(tls);
    }
    let client = builder.connect().await?;
    let nodes = client.topology().await?.nodes;
    if let Some(node) = nodes.iter().find(|node| node.peer_address.as_ref() == Some(&config.advertised.grpc))
    {
        return Ok(Attempt::AddressTaken { by: node.id });
    }
    let earlier = disk::read_text(&config.data_dir.join(INVITED_FILE)).unwrap_or_default();
    let mut invited = nodes.iter().filter(|node| node.standing == MemberState::Invited);
    if let Some(own) = invited.find(|node| node.id.to_string() == earlier) {
        return Ok(Attempt::Invited(client.renew_invitation(own.id, JoinTokenOptions::default()).await?));
    }
    if number.is_some_and(|number| number.get() > nodes.len() as u64 + 1) {
        bail!("nodes with lower numbers join first");
    }
    match client.add_node(None).await {
        Err(error @ Error::OutcomeUnknown(_)) => Ok(Attempt::OutcomeUnknown(error)),
        answer => Ok(Attempt::Invited(answer?)),
    }
}

/// Returns TLS with a client certificate whose key stays in memory.
fn login(env: &Env, tls: &TlsConfig, user: &str) -> anyhow::Result<Tls> {
    let read =
        |path: &Path| files::read(env, path).with_context(|| format!("{} cannot be read", path.display()));
    let ca_key =
        tls.ca_key.as_ref().context("it needs tls.ca_key; use a token of `skein cluster add` instead")?;
    let (ca, key) = (read(&tls.ca)?, PrivateKey::generate()?);
    let certificate = Authority::load(&ca, &read(ca_key)?)?.issue_client(env, user, key.public(), 1)?;
    Ok(Tls::with_ca_pem(ca.as_bytes())?.identity_pem(certificate.as_bytes(), key.pem().as_bytes())?)
}
