//! Verifies the certificates of callers. The CA that has signed one decides what it is good for.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto,
    pki_types::{CertificateDer, UnixTime},
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use skein_proto::ids::NodeId;

use super::{
    TlsError,
    certificate::{self, Subject},
    pem,
    verify::{self, PROVIDER},
    watched::File,
};

/// The remote identity of an accepted connection, as far as TLS proves it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Caller {
    /// It has shown no certificate, or one that names neither a node of this cluster nor a user.
    Unknown,
    /// `tls.ca` has signed its certificate for this node of this cluster.
    Node(NodeId),
    /// A `client_ca` has signed its certificate for this common name.
    User(Arc<str>),
}

/// The CAs of one file.
#[derive(Debug)]
pub(super) struct TrustedCas {
    pub(super) roots: Arc<RootCertStore>,
    pub(super) expires_at_s: u64,
    clients: Arc<dyn ClientCertVerifier>,
}

/// The CAs of one handshake. A caller needs no certificate.
#[derive(Debug)]
pub(super) struct CallerVerifier {
    /// The cluster's name and the CAs of its nodes.
    nodes: Option<(String, Arc<TrustedCas>)>,
    users: Vec<Arc<TrustedCas>>,
    subjects: Vec<DistinguishedName>,
}

impl TrustedCas {
    pub(super) fn new(file: &File<'_>) -> Result<Self, TlsError> {
        let certificates = pem::certificates(file.bytes).map_err(|error| file.error(error))?;
        let expires_at_s = certificate::first_expiry_s(file, &certificates)?;
        let mut roots = RootCertStore::empty();
        for certificate in certificates {
            let unusable =
                |error| file.error(format!("has a certificate that cannot serve as a CA: {error}"));
            roots.add(certificate).map_err(unusable)?;
        }
        let roots = Arc::new(roots);
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&PROVIDER));
        Ok(Self { clients: builder.build().expect("a file of CAs has one at least"), roots, expires_at_s })
    }

    /// Verifies the chain of a client.
    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.clients.verify_client_cert(leaf, intermediates, now)
    }
}

impl CallerVerifier {
    pub(super) fn new(nodes: Option<(String, Arc<TrustedCas>)>, users: Vec<Arc<TrustedCas>>) -> Self {
        let mut verifier = Self { nodes, users, subjects: Vec::new() };
        let mut subjects: Vec<_> =
            verifier.all().flat_map(|cas| cas.clients.root_hint_subjects()).cloned().collect();
        subjects.sort_by(|one, other| one.as_ref().cmp(other.as_ref()));
        subjects.dedup_by(|one, other| one.as_ref() == other.as_ref());
        verifier.subjects = subjects;
        verifier
    }

    /// Identifies the caller that has completed a handshake with this chain, which proves that it has the key. The
    /// error says why its certificate counts for nothing.
    pub(super) fn identify(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Caller, &'static str> {
        let Some((leaf, rest)) = chain.split_first() else { return Ok(Caller::Unknown) };
        let has_signed = |cas: &Arc<TrustedCas>| cas.verify(leaf, rest, now).is_ok();
        match certificate::subject(leaf) {
            Subject::Node(name) => match &self.nodes {
                Some((cluster, cas)) if name.cluster == *cluster && has_signed(cas) => {
                    Ok(Caller::Node(name.node))
                }
                _ => Err("it names a node of another cluster, or tls.ca has not signed it"),
            },
            Subject::User(name) if self.users.iter().any(has_signed) => Ok(Caller::User(name.into())),
            Subject::User(_) => Err("no client_ca has signed it"),
            Subject::Unclear => Err("its subject does not have exactly one common name (CN)"),
        }
    }

    fn all(&self) -> impl Iterator<Item = &Arc<TrustedCas>> {
        self.nodes.iter().map(|(_, cas)| cas).chain(&self.users)
    }
}

impl ClientCertVerifier for CallerVerifier {
    fn offer_client_auth(&self) -> bool {
        !self.subjects.is_empty()
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let unknown = Error::from(CertificateError::UnknownIssuer);
        let mut refusal = unknown.clone();
        for cas in self.all() {
            match cas.verify(leaf, intermediates, now) {
                Ok(verified) => return Ok(verified),
                Err(error) if error != unknown => refusal = error,
                Err(_) => {}
            }
        }
        Err(certificate::unsupported_form(leaf).map_or(refusal, verify::refusal))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, leaf, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, leaf, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
