//! CAs, certificates and files for tests.
#![allow(clippy::unwrap_used, reason = "only tests run this")]

use std::{path::Path, sync::Arc};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, SanType,
};
use skein_node_env::{
    Env,
    clock::Clock,
    disk::{self, faulty::FaultyDisk},
    net::memory::MemoryNetwork,
    random::Random,
};
use skein_proto::ids::NodeId;

use super::{NodeTls, TlsConfig, TlsError, TlsMode};

/// A certificate and its key, as PEM.
#[derive(Clone)]
pub struct IssuedCertificate {
    /// The certificate, as PEM.
    pub cert: String,
    pub(crate) key: String,
}

/// A node's files, on a disk in memory.
pub struct Files {
    pub(crate) env: Env,
    pub(crate) config: TlsConfig,
}

/// Returns the parameters of a certificate that is valid for centuries, for servers and clients.
pub(crate) fn params(common_name: &str, uris: &[&str]) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.subject_alt_names = uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())).collect();
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params
}

pub(crate) fn ca_params(name: &str) -> CertificateParams {
    let mut params = params(name, &[]);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

impl IssuedCertificate {
    /// Generates a self-signed CA certificate and its key.
    pub fn ca(name: &str) -> Self {
        let key = KeyPair::generate().unwrap();
        Self { cert: ca_params(name).self_signed(&key).unwrap().pem(), key: key.serialize_pem() }
    }

    pub(crate) fn sign(&self, params: &CertificateParams) -> Self {
        let issuer = Issuer::from_ca_cert_pem(&self.cert, KeyPair::from_pem(&self.key).unwrap()).unwrap();
        let key = KeyPair::generate().unwrap();
        Self { cert: params.signed_by(&key, &issuer).unwrap().pem(), key: key.serialize_pem() }
    }

    /// Signs the certificate of a node of the cluster `flock`.
    pub fn node(&self, node: u64) -> Self {
        self.sign(&params("node", &[&format!("skein://flock/node/{node}")]))
    }
}

impl Files {
    /// Writes a certificate, its key and the CA's PEM to a simulated disk, with a configuration that requires TLS.
    pub fn new(own: &IssuedCertificate, ca: &str) -> Self {
        let network = Arc::new(MemoryNetwork::default());
        let env = Env::new(Clock::real(), Random::seeded(1), Arc::new(FaultyDisk::new(1)), network);
        let [cert, key, ca_path] = ["cert", "key", "ca"].map(|name| Path::new("tls").join(name));
        let config =
            TlsConfig { cert, key, ca: ca_path, ca_key: None, client_ca: None, mode: TlsMode::Require };
        let files = Self { env, config };
        files.write("cert", &own.cert);
        files.write("key", &own.key);
        files.write("ca", ca);
        files
    }

    /// Adds the CA whose client certificates log users in.
    pub fn with_client_ca(mut self, ca: &str) -> Self {
        self.write("client-ca", ca);
        self.config.client_ca = Some("tls/client-ca".into());
        self
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        disk::replace_text(self.env.disk().as_ref(), Path::new("tls"), name, text).unwrap();
    }

    /// Loads the files as the node with this id.
    pub fn load(&self, node: u64) -> Result<NodeTls, TlsError> {
        NodeTls::load(&self.env, &self.config, NodeId::new(node))
    }
}
