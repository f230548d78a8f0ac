//! One checked set of a node's key, its certificate and the CAs that it trusts.

use std::{path::Path, sync::Arc};

use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, verify_server_name},
    pki_types::{CertificateDer, ServerName},
    server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
};
use skein_node_env::clock::Clock;
use skein_proto::ids::NodeId;

use super::{
    Expiry, TlsConfig, TlsError,
    certificate::{self, Subject},
    files::Contents,
    pem,
    verify::{self, NodeVerifier, PROVIDER},
};
use crate::pki::NodeName;

/// The remote identity of an accepted connection, as far as TLS proves it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Caller {
    /// It has shown no certificate, or one that names neither a node of this cluster nor a user.
    Unknown,
    /// `tls.ca` has signed its certificate for this node of this cluster.
    Node(NodeId),
    /// `tls.client_ca` has signed its certificate for this common name.
    User(Arc<str>),
}

/// The protocol that a listener speaks inside TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2.
    Http2,
    /// AMQP 0-9-1.
    Amqp,
    /// The Kafka wire protocol.
    Kafka,
}

pub(super) struct Credentials {
    pub(super) contents: Contents,
    pub(super) name: NodeName,
    pub(super) expiries: Vec<Expiry>,
    key: Arc<CertifiedKey>,
    nodes: TrustedCas,
    users: Option<TrustedCas>,
    http1: Arc<ServerConfig>,
    http2: Arc<ServerConfig>,
    without_alpn: Arc<ServerConfig>,
}

/// The CAs of one file.
struct TrustedCas {
    roots: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
    expiry: Expiry,
}

impl Credentials {
    pub(super) fn new(contents: Contents, config: &TlsConfig, clock: &Clock) -> Result<Self, TlsError> {
        let key = Arc::new(certified_key(&contents, config)?);
        let nodes = TrustedCas::new("ca", &config.ca, &contents.ca)?;
        let users = config.client_ca.as_ref().zip(contents.client_ca.as_ref());
        let users = users.map(|(path, file)| TrustedCas::new("client_ca", path, file)).transpose()?;
        let name = check_own(&key.cert, &nodes, config, clock)?;
        let own = first_expiry("cert", &config.cert, &key.cert)?;
        let expiries =
            [own, nodes.expiry].into_iter().chain(users.as_ref().map(|users| users.expiry)).collect();

        // The handshake takes certificates of both files. Which of them has signed one decides what it is good for.
        let mut roots = RootCertStore::clone(&nodes.roots);
        let user_roots = users.iter().flat_map(|users| &users.roots.roots);
        roots.extend(user_roots.filter(|root| !nodes.roots.roots.contains(root)).cloned());
        let mut server = verify::server_config_builder(clock)
            .with_client_cert_verifier(client_verifier(Arc::new(roots)))
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&key))));
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        server.ignore_client_order = true;
        let speaking = |protocols: &[&str]| {
            let mut server = server.clone();
            server.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
            Arc::new(server)
        };
        let (http1, http2) = (speaking(&["http/1.1", "http/1.0"]), speaking(&["h2"]));
        Ok(Self { contents, name, expiries, key, nodes, users, http1, http2, without_alpn: speaking(&[]) })
    }

    pub(super) fn server_config(&self, protocol: Protocol) -> Arc<ServerConfig> {
        Arc::clone(match protocol {
            Protocol::Http1 => &self.http1,
            Protocol::Http2 => &self.http2,
            Protocol::Amqp | Protocol::Kafka => &self.without_alpn,
        })
    }

    pub(super) fn peer_config(&self, target: Option<NodeId>, clock: &Clock) -> Arc<ClientConfig> {
        let verifier = NodeVerifier {
            roots: Some(Arc::clone(&self.nodes.roots)),
            cluster: Some(self.name.cluster.clone()),
            node: target,
        };
        let mut config = verify::client_config_builder(clock)
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&self.key))));
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }

    pub(super) fn is_valid_for(&self, host: &str) -> bool {
        let own = self.key.cert.first().and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
        own.zip(ServerName::try_from(host).ok())
            .is_some_and(|(own, host)| verify_server_name(&own, &host).is_ok())
    }

    /// Identifies the caller that has completed a handshake with this chain, which proves that it has the key.
    pub(super) fn identify(&self, chain: &[CertificateDer<'_>], clock: &Clock) -> Caller {
        let Some((leaf, rest)) = chain.split_first() else { return Caller::Unknown };
        let has_signed =
            |by: &TrustedCas| by.clients.verify_client_cert(leaf, rest, verify::now(clock)).is_ok();
        match certificate::subject(leaf) {
            Subject::Node(name) if name.cluster == self.name.cluster && has_signed(&self.nodes) => {
                Caller::Node(name.node)
            }
            Subject::User(name) if self.users.as_ref().is_some_and(has_signed) => Caller::User(name.into()),
            _ => Caller::Unknown,
        }
    }
}

impl TrustedCas {
    fn new(field: &'static str, path: &Path, file: &[u8]) -> Result<Self, TlsError> {
        let certificates = pem::certificates(file).map_err(|error| TlsError::new(field, path, error))?;
        let expiry = first_expiry(field, path, &certificates)?;
        let mut roots = RootCertStore::empty();
        for certificate in certificates {
            let unusable = |error| format!("has a certificate that cannot serve as a CA: {error}");
            roots.add(certificate).map_err(|error| TlsError::new(field, path, unusable(error)))?;
        }
        let roots = Arc::new(roots);
        Ok(Self { clients: client_verifier(Arc::clone(&roots)), roots, expiry })
    }
}

fn client_verifier(roots: Arc<RootCertStore>) -> Arc<dyn ClientCertVerifier> {
    let builder = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&PROVIDER));
    builder.allow_unauthenticated().build().expect("a file of CAs has one at least")
}

fn certified_key(contents: &Contents, config: &TlsConfig) -> Result<CertifiedKey, TlsError> {
    let bad_key = |problem: String| TlsError::new("key", &config.key, problem);
    let key = pem::private_key(&contents.key).map_err(|error| bad_key(error.to_string()))?;
    let key = PROVIDER.key_provider.load_private_key(key).map_err(|_| {
        bad_key(
            "is damaged, or is none of RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, and Ed25519"
                .to_owned(),
        )
    })?;
    let chain =
        pem::certificates(&contents.cert).map_err(|error| TlsError::new("cert", &config.cert, error))?;
    let key = CertifiedKey::new(chain, key);
    match key.keys_match() {
        Ok(()) => Ok(key),
        Err(rustls::Error::InconsistentKeys(_)) => {
            Err(bad_key(format!("does not match the first certificate in {}", config.cert.display())))
        }
        Err(error) => {
            Err(TlsError::new("cert", &config.cert, format!("is no X.509 v3 certificate: {error}")))
        }
    }
}

/// Checks the node's own certificate as its peers will, in both directions, and returns whom it names.
fn check_own(
    chain: &[CertificateDer<'_>],
    nodes: &TrustedCas,
    config: &TlsConfig,
    clock: &Clock,
) -> Result<NodeName, TlsError> {
    let refuse = |problem: String| TlsError::new("cert", &config.cert, problem);
    let (leaf, rest) = chain.split_first().expect("a file of certificates has one at least");
    let Subject::Node(name) = certificate::subject(leaf) else {
        return Err(refuse(
            "names no node: it needs exactly one subject alternative name of the form URI:skein://CLUSTER/node/ID"
                .to_owned(),
        ));
    };
    let now = verify::now(clock);
    let verified = verify::check_server_chain(leaf, rest, &nodes.roots, now)
        .and_then(|()| nodes.clients.verify_client_cert(leaf, rest, now));
    match verified {
        Ok(_) => Ok(name),
        Err(rustls::Error::InvalidCertificate(error)) => {
            Err(refuse(verify::problem_of(&error, &format!("tls.ca {}", config.ca.display()))))
        }
        Err(error) => Err(refuse(format!("is refused: {error}"))),
    }
}

fn first_expiry(field: &'static str, path: &Path, all: &[CertificateDer<'_>]) -> Result<Expiry, TlsError> {
    // `None` is the least.
    let at_s = all.iter().map(|der| certificate::not_after_s(der)).min().flatten();
    let at_s = at_s.ok_or_else(|| TlsError::new(field, path, "has a block that is no X.509 certificate"))?;
    Ok(Expiry { file: field, at_s })
}
