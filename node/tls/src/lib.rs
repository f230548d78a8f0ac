//! A node's TLS: its certificates, which are read again when they change, and the handshakes of both sides.
//!
//! Sessions are never resumed, so every connection is checked against the files as they are when it is made.

mod callers;
mod certificate;
mod compat;
mod config;
mod credentials;
mod error;
pub mod http_client;
pub mod pem;
pub mod pki;
mod port;
mod port_files;
mod read_ahead;
mod stream;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod verify;
mod watched;

use std::{io, sync::Arc};

use rustls::ClientConfig;
use skein_node_env::{Env, net::Socket};
use skein_proto::ids::NodeId;

pub use self::{
    callers::Caller,
    certificate::Expiry,
    config::{TlsConfig, TlsMode},
    error::TlsError,
    port::{Accepted, Fallback, PortTls, Protocol},
    port_files::{CertificateFiles, PortFiles},
    stream::{connect, hang_up},
    verify::{client_config_builder, explain, probe_config},
};
use self::{
    credentials::Credentials,
    watched::{Reloader, Watched},
};
use crate::pki::NodeName;

/// The first byte of a TLS connection. No HTTP request begins with it.
pub const HANDSHAKE_RECORD: u8 = 0x16;

/// The certificates of a running node. Cheap to clone.
#[derive(Clone)]
pub struct NodeTls {
    files: Arc<Watched<TlsConfig>>,
    name: Arc<NodeName>,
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
            return Err(TlsError::new("tls.cert", &config.cert, problem));
        }
        Ok(tls)
    }

    /// Like [`load`](Self::load), for a node that does not know its id yet.
    ///
    /// # Errors
    /// See [`TlsError`].
    pub fn load_for_any_node(env: &Env, config: &TlsConfig) -> Result<Self, TlsError> {
        let files = Watched::load(env, config.clone())?;
        Ok(Self { name: Arc::new(files.current().name.clone()), files })
    }

    /// Puts changed files into use, and warns of expiry, for as long as the future is polled.
    pub async fn watch(self) {
        Reloader::new(&self.files).run().await;
    }

    /// Returns the files and the mode.
    pub fn config(&self) -> &TlsConfig {
        &self.files.set
    }

    /// Returns the cluster and the node that the certificate names. A reload does not change them.
    pub fn name(&self) -> &NodeName {
        &self.name
    }

    /// Returns when the first certificate in each of the files in use expires.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.current().expiries.clone()
    }

    /// Returns a sentence for each file with a certificate that has expired, or does so within 14 days.
    pub fn expiry_warnings(&self) -> Vec<String> {
        self.files.expiry_warnings()
    }

    /// Returns how often changed files were refused.
    pub fn reload_failures(&self) -> u64 {
        self.files.reload_failures()
    }

    /// Whether the node's certificate has this host name.
    pub fn is_valid_for(&self, host: &str) -> bool {
        self.current().is_valid_for(host)
    }

    /// Returns how to call a node of this cluster, or any of them. `None` if this node calls peers in plain text.
    pub fn peer_config(&self, target: Option<NodeId>) -> Option<Arc<ClientConfig>> {
        (self.config().mode != TlsMode::Allow).then(|| self.current().peer_config(target, self.files.clock()))
    }

    /// Returns the certificate, as DER, with which the server at `host` proves that it is this node of the cluster.
    pub async fn certificate_of(
        &self,
        node: NodeId,
        host: &str,
        socket: Box<dyn Socket>,
    ) -> io::Result<Vec<u8>> {
        let config = self.current().peer_config(Some(node), self.files.clock());
        stream::server_certificate(config, host, socket).await
    }

    fn current(&self) -> Arc<Credentials> {
        self.files.current()
    }
}
