//! `skein-node run --check`: reads what a start would read, with the same code, and changes nothing.

use std::{io, path::Path};

use anyhow::{Context as _, bail};
use skein_node_auth::{Authenticator, FetchError, recovery};
use skein_node_config::{AuthConfig, IssuerConfig, NodeConfig};
use skein_node_env::Env;
use skein_node_tls::{
    NodeTls, TlsConfig,
    pki::{self, Authority, Certificate, JoinToken},
};

use crate::{
    datadir::{DataDirError, NodeIdentity},
    joining,
    node::ports::Ports,
};

#[expect(clippy::print_stdout, reason = "this is what the program is asked to show")]
pub(super) fn report(mut config: NodeConfig, join_token: Option<&str>) -> anyhow::Result<()> {
    let env = Env::real();
    let owner = match NodeIdentity::read(env.disk().as_ref(), &config.base.data_dir) {
        // Somebody other than the node's user may check its configuration.
        Err(DataDirError::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => None,
        owner => owner?,
    };
    check_auth(&env, &config.auth, owner.is_none() && join_token.is_none())?;
    let named = config.tls.clone();
    let tls = match &owner {
        Some(owner) => check_tls_of_member(&env, &mut config, owner)?,
        None => check_first_start(&env, &config, join_token)?,
    };
    let may_enroll = owner.is_none() && tls.is_none() && (join_token.is_some() || config.base.node.is_none());
    check_ports(&env, &config, tls.as_ref(), may_enroll)?;
    named.map_or(Ok(()), |files| check_authorities(&env, &files))?;
    println!("the configuration is valid");
    Ok(())
}

fn check_auth(env: &Env, config: &AuthConfig, founds_cluster: bool) -> anyhow::Result<()> {
    if let Some(file) = &config.initial_admin_password_file {
        match recovery::read_password(env, file) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound && !founds_cluster => {
                tracing::warn!(
                    ?file,
                    "auth.initial_admin_password_file is missing; a cluster without users needs it"
                );
            }
            Err(error) => return Err(error).context(unusable("auth.initial_admin_password_file", file)),
        }
    }
    // The tasks that would watch the keys need a runtime, and are never run.
    let idle = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let entered = idle.enter();
    Authenticator::new(env, config)?;
    drop(entered);
    config.issuers.iter().try_for_each(|issuer| check_issuer(env, issuer))
}

/// An issuer that is down is no mistake in the configuration, and would not stop a start.
fn check_issuer(env: &Env, issuer: &IssuerConfig) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let checked = runtime.block_on(skein_node_auth::check_issuer(env, issuer));
    // A name lookup that hangs is not waited for.
    runtime.shutdown_background();
    match checked {
        Ok(()) => {}
        Err(FetchError::Unavailable(why)) => {
            tracing::warn!(issuer = issuer.url, "the issuer cannot be checked: {why}");
        }
        Err(FetchError::Wrong(why)) => bail!("the issuer {} cannot be used: {why}", issuer.url),
    }
    Ok(())
}

/// A node that has yet to join may get its own certificate from the cluster, so only the other files can be checked.
fn check_ports(
    env: &Env,
    config: &NodeConfig,
    tls: Option<&NodeTls>,
    may_enroll: bool,
) -> anyhow::Result<()> {
    let ports = Ports::load(env, config, tls)?;
    ports.files.check_dates()?;
    ports.check(config, may_enroll)?;
    if let Some(node) = tls.map(|tls| tls.name().node).or(config.base.node) {
        ports.warnings(config, node).iter().for_each(|warning| tracing::warn!("{warning}"));
    }
    Ok(())
}

/// A node that has a data directory ignores its token, and may keep its certificate there.
fn check_tls_of_member(
    env: &Env,
    config: &mut NodeConfig,
    owner: &NodeIdentity,
) -> anyhow::Result<Option<NodeTls>> {
    joining::add_enrollment(env, config, owner)?;
    let node = config.base.node.filter(|_| !owner.has_joined()).unwrap_or(owner.node());
    Ok(config.tls.as_ref().map(|files| NodeTls::load(env, files, node)).transpose()?)
}

fn check_first_start(
    env: &Env,
    config: &NodeConfig,
    join_token: Option<&str>,
) -> anyhow::Result<Option<NodeTls>> {
    let token = join_token
        .map(JoinToken::decode)
        .transpose()
        .context("--join-token or SKEIN_JOIN_TOKEN is refused")?;
    let Some(files) = &config.tls else { return Ok(None) };
    Ok(match (token, config.base.node) {
        (None, Some(node)) => Some(NodeTls::load(env, files, node)?),
        // The token of a cluster with TLS gets the node a certificate.
        (None | Some(Some(_)), _) if !files.cert.exists() => None,
        _ => Some(NodeTls::load_for_any_node(env, files)?),
    })
}

/// A node needs its CAs even if it has no certificate yet, and their key only once another node joins.
fn check_authorities(env: &Env, files: &TlsConfig) -> anyhow::Result<()> {
    let certificates = |setting: &str, path: &Path| {
        let pem = pki::files::read(env, path).with_context(|| unusable(setting, path))?;
        Certificate::all_from_pem(&pem).with_context(|| unusable(setting, path))?;
        anyhow::Ok(pem)
    };
    let ca = certificates("tls.ca", &files.ca)?;
    if let Some(path) = &files.client_ca {
        certificates("tls.client_ca", path)?;
    }
    if let Some(path) = &files.ca_key {
        match pki::files::read(env, path) {
            Err(_) if matches!(path.try_exists(), Ok(false)) => {
                tracing::warn!(file = ?path, "tls.ca_key is missing; this node cannot sign for a node that joins");
            }
            key => {
                let key = key.with_context(|| unusable("tls.ca_key", path))?;
                Authority::load(&ca, &key).with_context(|| unusable("tls.ca_key", path))?;
            }
        }
    }
    Ok(())
}

fn unusable(setting: &str, path: &Path) -> String {
    format!("{setting} {} cannot be used", path.display())
}
