//! The server's side of the handshakes on one port: which certificate it shows, and whom it takes a caller for.

use std::{fmt, io, path::Path, sync::Arc};

use bytes::BytesMut;
use rustls::{
    ServerConfig,
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert},
    sign::CertifiedKey,
};
use skein_node_env::{Env, clock::Clock, net::Socket};

use super::{
    Caller, CertificateFiles, NodeTls, PortFiles, TlsError, callers::CallerVerifier, certificate,
    port_files::ClientCaFile, stream, verify, watched::Watched,
};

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

/// The TLS of one port. Cheap to clone.
#[derive(Clone)]
pub struct PortTls(Arc<Port>);

struct Port {
    clock: Clock,
    node: Option<NodeTls>,
    certificates: Vec<Arc<Watched<CertificateFiles>>>,
    client_ca: Option<Arc<Watched<ClientCaFile>>>,
    fallback: Fallback,
}

/// The certificate for a caller that asks for no name, or for one that no certificate has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fallback {
    /// The first of the port's certificates.
    First,
    /// The node's own, which its probes and tools expect.
    Node {
        /// The name under which peers call this port. They get the node's certificate, whichever other one has it.
        peer_host: Option<String>,
    },
}

/// A connection that has completed its handshake.
pub struct Accepted {
    /// The decrypted stream.
    pub socket: Box<dyn Socket>,
    /// The caller's identity, or the reason that its certificate is ignored.
    pub caller: Result<Caller, &'static str>,
    /// The distinguished name of a [`Caller::User`].
    pub subject: Option<String>,
    /// Whether only the port's `client_ca` has signed that user's certificate, and not `tls.client_ca`.
    pub is_of_port_ca: bool,
}

impl From<NodeTls> for PortTls {
    /// Returns the TLS of a port that has only the node's files.
    fn from(node: NodeTls) -> Self {
        let (clock, fallback) = (node.files.clock().clone(), Fallback::First);
        Self(Arc::new(Port { clock, node: Some(node), certificates: Vec::new(), client_ca: None, fallback }))
    }
}

impl PortTls {
    /// Reads those of a port's files that `files` lacks, and adds them to it. Returns `None` if neither the port nor
    /// the node has a certificate. Blocks while it reads.
    ///
    /// # Errors
    /// See [`TlsError`].
    pub fn load(
        env: &Env,
        files: &mut PortFiles,
        node: Option<&NodeTls>,
        (certificates, client_ca): (&[CertificateFiles], Option<&Path>),
        fallback: Fallback,
    ) -> Result<Option<Self>, TlsError> {
        let certificates: Vec<_> =
            certificates.iter().map(|paths| files.certificate(env, paths)).collect::<Result<_, _>>()?;
        let client_ca = client_ca.map(|path| files.client_ca(env, path)).transpose()?;
        let has_any = node.is_some() || !certificates.is_empty();
        let port =
            Port { clock: env.clock().clone(), node: node.cloned(), certificates, client_ca, fallback };
        Ok(has_any.then(|| Self(Arc::new(port))))
    }

    /// Whether a certificate of the port, or the node's, has this host.
    pub fn is_valid_for(&self, host: &str) -> bool {
        self.has_certificate_for(host) || self.0.node.as_ref().is_some_and(|node| node.is_valid_for(host))
    }

    /// Whether a certificate of the port, other than the node's, has this host.
    pub fn has_certificate_for(&self, host: &str) -> bool {
        self.0.certificates.iter().any(|files| files.current().covers(host).is_some())
    }

    /// Whether any CA's certificates log users in.
    pub fn has_client_ca(&self) -> bool {
        self.0.client_ca.is_some()
            || self.0.node.as_ref().is_some_and(|node| node.config().client_ca.is_some())
    }

    /// Makes the server's side of a handshake, of which `received` has been read already.
    pub async fn accept(
        &self,
        socket: Box<dyn Socket>,
        received: BytesMut,
        protocol: Protocol,
    ) -> io::Result<Accepted> {
        let verifier = Arc::new(self.0.verifier());
        let stream = stream::accept(self.server_config(&verifier, protocol), socket, received).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let caller = verifier.identify(chain, verify::now(&self.0.clock));
        let leaf = chain.first().filter(|_| matches!(caller, Ok(Caller::User(_))));
        let subject = leaf.and_then(|leaf| certificate::distinguished_name(leaf));
        let is_of_port_ca = leaf.filter(|_| self.0.client_ca.is_some()).is_some_and(|leaf| {
            let of_node = self.0.node.as_ref().and_then(|node| node.current().users.clone());
            of_node.is_none_or(|cas| cas.verify(leaf, &chain[1..], verify::now(&self.0.clock)).is_err())
        });
        Ok(Accepted { socket: Box::new(stream), caller, subject, is_of_port_ca })
    }

    /// Made for each handshake, since the files change independently. That costs far less than its signature.
    fn server_config(&self, verifier: &Arc<CallerVerifier>, protocol: Protocol) -> Arc<ServerConfig> {
        let mut server = verify::server_config_builder(&self.0.clock)
            .with_client_cert_verifier(Arc::clone(verifier) as _)
            .with_cert_resolver(Arc::clone(&self.0) as _);
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        server.ignore_client_order = true;
        let protocols: &[&str] = match protocol {
            Protocol::Http1 => &["http/1.1", "http/1.0"],
            Protocol::Http2 => &["h2"],
            Protocol::Amqp | Protocol::Kafka => &[],
        };
        server.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        Arc::new(server)
    }
}

impl Port {
    fn verifier(&self) -> CallerVerifier {
        let own = self.node.as_ref().map(NodeTls::current);
        let nodes = own.as_ref().map(|own| (own.name.cluster.clone(), Arc::clone(&own.nodes)));
        let users = own.and_then(|own| own.users.clone());
        CallerVerifier::new(
            nodes,
            users.into_iter().chain(self.client_ca.iter().map(|ca| ca.current())).collect(),
        )
    }

    fn is_peer_host(&self, host: &str) -> bool {
        matches!(&self.fallback, Fallback::Node { peer_host: Some(own) } if own.eq_ignore_ascii_case(host))
    }
}

impl ResolvesServerCert for Port {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let own = self.node.as_ref().map(NodeTls::current);
        let host = hello.server_name().filter(|host| own.is_none() || !self.is_peer_host(host));
        let mut usable: Vec<_> = self.certificates.iter().map(|files| files.current()).collect();
        // A name may have one certificate for RSA and one for ECDSA.
        usable.retain(|certificate| certificate.key.key.choose_scheme(hello.signature_schemes()).is_some());
        let matching =
            usable.iter().rev().filter_map(|certificate| Some((certificate.covers(host?)?, certificate)));
        if let Some((_, best)) = matching.max_by_key(|(quality, _)| *quality) {
            return Some(Arc::clone(&best.key));
        }
        let first = usable.first().map(|first| Arc::clone(&first.key));
        let Some(own) = own else { return first };
        let prefers_first =
            self.fallback == Fallback::First && !host.is_some_and(|host| own.is_valid_for(host));
        first.filter(|_| prefers_first).or_else(|| Some(Arc::clone(&own.key)))
    }
}

impl fmt::Debug for Port {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Port").field("fallback", &self.fallback).finish_non_exhaustive()
    }
}
