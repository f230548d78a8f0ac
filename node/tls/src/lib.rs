//! A node's TLS: its certificates, which are read again when they change, and the handshakes of both sides.
//!
//! Sessions are never resumed, so every connection is checked against the files as they are when it is made.

mod certificate;
mod config;
mod credentials;
mod error;
mod files;
pub mod pem;
pub mod pki;
mod read_ahead;
mod reload;
mod stream;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod verify;

use std::{
    io,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::BytesMut;
use rustls::ClientConfig;
use skein_node_env::{Env, net::Socket};
use skein_proto::ids::NodeId;

pub use self::{
    certificate::Expiry,
    config::{TlsConfig, TlsMode},
    credentials::{Caller, Protocol},
    error::TlsError,
    stream::{connect, hang_up},
    verify::{client_config_builder, explain, probe_config},
};
use self::{credentials::Credentials, files::Contents};
use crate::pki::NodeName;

/// The first byte of a TLS connection. No HTTP request begins with it.
pub const HANDSHAKE_RECORD: u8 = 0x16;

/// The certificates of a running node. Cheap to clone.
#[derive(Clone)]
pub struct NodeTls(Arc<Shared>);

struct Shared {
    env: Env,
    config: TlsConfig,
    name: NodeName,
    current: RwLock<Arc<Credentials>>,
    reload_failures: AtomicU64,
}

impl NodeTls {
    /// Reads and checks the files of a node. Blocks while it reads.
    ///
    /// # Errors
    /// See [`TlsError`].
    pub fn load(env: &Env, config: &TlsConfig, node: NodeId) -> Result<Self, TlsError> {
        let tls = Self::load_for_any_node(env, config)?;
        let name = tls.name();
        if name.node != node {
            let expected = NodeName { cluster: name.cluster.clone(), node }.uri();
            let problem = format!(
                "is the certificate of node {}, and this is node {node}; give it one with the URI {expected}",
                name.node
            );
            return Err(TlsError::new("cert", &config.cert, problem));
        }
        Ok(tls)
    }

    /// Like [`load`](Self::load), for a node that does not know its id yet.
    ///
    /// # Errors
    /// See [`TlsError`].
    pub fn load_for_any_node(env: &Env, config: &TlsConfig) -> Result<Self, TlsError> {
        let contents = Contents::read(env.disk().as_ref(), config)?;
        let credentials = Credentials::new(contents, config, env.clock())?;
        Ok(Self(Arc::new(Shared {
            env: env.clone(),
            config: config.clone(),
            name: credentials.name.clone(),
            current: RwLock::new(Arc::new(credentials)),
            reload_failures: AtomicU64::new(0),
        })))
    }

    /// Returns the files and the mode.
    pub fn config(&self) -> &TlsConfig {
        &self.0.config
    }

    /// Returns the cluster and the node that the certificate names. A reload does not change them.
    pub fn name(&self) -> &NodeName {
        &self.0.name
    }

    /// Returns when the first certificate in each of the files in use expires.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.current().expiries.clone()
    }

    /// Returns a sentence for each file with a certificate that has expired, or does so within 14 days.
    pub fn expiry_warnings(&self) -> Vec<String> {
        let now_s = self.0.env.clock().wall_ms() / 1_000;
        self.current().expiries.iter().filter_map(|expiry| expiry.warning(now_s)).collect()
    }

    /// Returns how often changed files were refused.
    pub fn reload_failures(&self) -> u64 {
        self.0.reload_failures.load(Ordering::Relaxed)
    }

    /// Whether the node's certificate has this host name.
    pub fn is_valid_for(&self, host: &str) -> bool {
        self.current().is_valid_for(host)
    }

    /// Returns how to call a node of this cluster, or any of them. `None` if this node calls peers in plain text.
    pub fn peer_config(&self, target: Option<NodeId>) -> Option<Arc<ClientConfig>> {
        (self.config().mode != TlsMode::Allow).then(|| self.current().peer_config(target, self.0.env.clock()))
    }

    /// Returns the certificate, as DER, with which the server at `host` proves that it is this node of the cluster.
    pub async fn certificate_of(
        &self,
        node: NodeId,
        host: &str,
        socket: Box<dyn Socket>,
    ) -> io::Result<Vec<u8>> {
        let config = self.current().peer_config(Some(node), self.0.env.clock());
        stream::server_certificate(config, host, socket).await
    }

    /// Makes the server's side of a handshake, of which `received` has been read already.
    pub async fn accept(
        &self,
        socket: Box<dyn Socket>,
        received: BytesMut,
        protocol: Protocol,
    ) -> io::Result<(Box<dyn Socket>, Caller)> {
        let (socket, caller, _) = self.accept_with_subject(socket, received, protocol).await?;
        Ok((socket, caller))
    }

    /// Like [`Self::accept`], and returns the distinguished name of a [`Caller::User`] too.
    #[doc(hidden)]
    pub async fn accept_with_subject(
        &self,
        socket: Box<dyn Socket>,
        received: BytesMut,
        protocol: Protocol,
    ) -> io::Result<(Box<dyn Socket>, Caller, Option<String>)> {
        let credentials = self.current();
        let stream = stream::accept(credentials.server_config(protocol), socket, received).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let caller = credentials.identify(chain, self.0.env.clock());
        let leaf = chain.first().filter(|_| matches!(caller, Caller::User(_)));
        let subject = leaf.and_then(|leaf| certificate::distinguished_name(leaf));
        Ok((Box::new(stream), caller, subject))
    }

    fn current(&self) -> Arc<Credentials> {
        Arc::clone(&self.0.current.read().unwrap_or_else(PoisonError::into_inner))
    }
}
