//! Decides whether a server is the node that was meant, and says in words why a handshake has failed.

use std::{
    fmt, io,
    sync::{Arc, LazyLock},
    time::Duration,
};

use rustls::{
    AlertDescription, CertificateError, CipherSuite, ClientConfig, ConfigBuilder, DigitallySignedStruct,
    Error, OtherError, RootCertStore, ServerConfig, SignatureScheme, WantsVerifier,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{self, CryptoProvider},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
    time_provider::TimeProvider,
};
use skein_node_env::clock::Clock;
use skein_proto::ids::NodeId;

use super::certificate::{self, Subject, time_text};

/// ring, with AES-128 first: every message is encrypted several times on its way, and that is the fastest cipher.
pub(super) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    #[expect(
        deprecated,
        reason = "only for its lack of post-quantum key exchange; ring does all our cryptography"
    )]
    let mut provider = crypto::ring::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
});

/// Accepts a server by the node that its certificate names. The host name does not matter: nodes reach each other
/// through relays and under names that clients never see.
#[derive(Debug)]
pub(super) struct NodeVerifier {
    /// `None` only for probes of this machine, which send and learn nothing secret.
    pub(super) roots: Option<Arc<RootCertStore>>,
    /// `None` for probes: any.
    pub(super) cluster: Option<String>,
    /// `None`: any.
    pub(super) node: Option<NodeId>,
}

/// A problem of a certificate, in words that follow its name.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Problem(String);

struct WallTime(Clock);

/// Begins a client's configuration with the node's ciphers, TLS 1.3 and 1.2, and the time of `clock`.
pub fn client_config_builder(clock: &Clock) -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder =
        ClientConfig::builder_with_details(Arc::clone(&PROVIDER), Arc::new(WallTime(clock.clone())));
    builder.with_safe_default_protocol_versions().expect("ring has ciphers for both versions")
}

pub(super) fn server_config_builder(clock: &Clock) -> ConfigBuilder<ServerConfig, WantsVerifier> {
    let builder =
        ServerConfig::builder_with_details(Arc::clone(&PROVIDER), Arc::new(WallTime(clock.clone())));
    builder.with_safe_default_protocol_versions().expect("ring has ciphers for both versions")
}

/// Returns how to ask a node's HTTP listener for its health. Without CAs, the certificate's signer is not checked.
pub fn probe_config(cas: Option<Vec<CertificateDer<'static>>>, clock: &Clock) -> Arc<ClientConfig> {
    let roots = cas.map(|cas| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(cas);
        Arc::new(roots)
    });
    let verifier = Arc::new(NodeVerifier { roots, cluster: None, node: None });
    let builder = client_config_builder(clock).dangerous().with_custom_certificate_verifier(verifier);
    Arc::new(builder.with_no_client_auth())
}

/// Returns why TLS has failed, as a sentence about the other end. `None` if the error is not one of TLS.
pub fn explain(error: &io::Error) -> Option<String> {
    Some(match error.get_ref()?.downcast_ref::<Error>()? {
        Error::InvalidCertificate(error) => format!("its certificate {}", problem_of(error, "a trusted CA")),
        Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            "it does not trust the CA of this node's certificate".to_owned()
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "by its clock, this node's certificate has expired or is not valid yet".to_owned()
        }
        Error::AlertReceived(alert) => format!("it refuses this node with the alert {alert:?}"),
        Error::InvalidMessage(_) => "it does not speak TLS".to_owned(),
        error => error.to_string(),
    })
}

/// Returns what is wrong with a certificate, in words that follow its name. `trusted` names the CAs.
pub(super) fn problem_of(error: &CertificateError, trusted: &str) -> String {
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!("is not signed by {trusted}, or lacks an intermediate certificate")
        }
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("has expired at {}", time_text(not_after.as_secs()))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}; check the clocks", time_text(not_before.as_secs()))
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "lacks an extended key usage: a node needs serverAuth and clientAuth, a user clientAuth"
                .to_owned()
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "is not valid for its host name".to_owned()
        }
        CertificateError::Other(OtherError(other)) if other.is::<Problem>() => other.to_string(),
        error => format!("is refused: {error}"),
    }
}

pub(super) fn refusal(problem: String) -> Error {
    CertificateError::Other(OtherError(Arc::new(Problem(problem)))).into()
}

pub(super) fn check_server_chain(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    now: UnixTime,
) -> Result<(), Error> {
    let (leaf, algorithms) =
        (ParsedCertificate::try_from(leaf)?, PROVIDER.signature_verification_algorithms.all);
    rustls::client::verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, now, algorithms)
}

pub(super) fn now(clock: &Clock) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(clock.wall_ms()))
}

impl NodeVerifier {
    fn check_subject(&self, subject: Subject) -> Result<(), String> {
        let Subject::Node(name) = subject else { return Err("names no node".to_owned()) };
        match (&self.cluster, self.node) {
            (Some(cluster), _) if *cluster != name.cluster => {
                Err(format!("is of cluster {:?}, not of {cluster:?}", name.cluster))
            }
            (_, Some(node)) if node != name.node => {
                Err(format!("is of node {}, not of node {node}", name.node))
            }
            _ => Ok(()),
        }
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(roots) = &self.roots {
            check_server_chain(leaf, intermediates, roots, now)?;
        }
        match certificate::subject(leaf) {
            // A probe may be shown a certificate for clients.
            Subject::User(_) | Subject::Unclear if self.cluster.is_none() && self.roots.is_none() => {}
            Subject::User(_) | Subject::Unclear if self.cluster.is_none() => {
                verify_server_name(&ParsedCertificate::try_from(leaf)?, host)?;
            }
            subject => self.check_subject(subject).map_err(refusal)?,
        }
        Ok(ServerCertVerified::assertion())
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

impl TimeProvider for WallTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(now(&self.0))
    }
}

impl fmt::Debug for WallTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WallTime")
    }
}
