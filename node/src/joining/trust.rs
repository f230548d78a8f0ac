//! Connects to a member when all that is known of its CA is a fingerprint.
//!
//! Servers need not send their root, so a first connection asks for the CAs. It trusts nobody and carries no secret.
//! The second one trusts only the CA with the fingerprint, and only a node of the token's cluster.

use std::sync::{Arc, OnceLock};

use rustls::{
    DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use skein_node_env::Env;
use skein_node_peer::dial_with_config;
use skein_node_tls::{
    self as tls,
    pki::{Certificate, JoinToken},
};
use skein_proto::schema::node::{EnrollNodeRequest, enrollment_client::EnrollmentClient};
use tonic::transport::Channel;

use super::members::{CALL_TIMEOUT, Failure, endpoint};

/// Makes a call on a channel that connects only if a member of the token's cluster answers at `address`.
pub(super) async fn call_member<T, F: Future<Output = Result<T, Failure>>>(
    env: &Env,
    address: &str,
    token: &JoinToken,
    call: impl FnOnce(Channel) -> F,
) -> Result<T, Failure> {
    let mut stranger = EnrollmentClient::new(channel(env, address, Arc::new(Verifier::new(env, None)))?);
    let shown = stranger.enroll_node(EnrollNodeRequest::default()).await;
    // Nobody has vouched for this answer, so it ends nothing, and is not printed as it is.
    let shown = shown.map_err(|status| Failure::Unavailable(status.message().escape_debug().to_string()))?;
    let shown = Certificate::all_from_pem(&shown.into_inner().ca).unwrap_or_default();
    let mut roots = RootCertStore::empty();
    let pinned = shown.iter().filter(|ca| ca.fingerprint() == token.ca);
    if roots.add_parsable_certificates(pinned.map(|ca| ca.der().clone())).0 == 0 {
        return Err(Failure::Unfit(
            "the server has another CA than the join token names, and was not sent the token; is the token from \
             another cluster?"
                .to_owned(),
        ));
    }
    let verifier = Arc::new(Verifier::new(env, Some(Pin { roots, cluster: token.name.cluster.clone() })));
    let answer = call(channel(env, address, Arc::clone(&verifier))?).await;
    answer.map_err(|failure| verifier.rejection.get().cloned().map_or(failure, Failure::Unfit))
}

fn channel(env: &Env, address: &str, verifier: Arc<Verifier>) -> Result<Channel, Failure> {
    let builder = tls::client_config_builder(env.clock()).dangerous();
    let mut config = builder.with_custom_certificate_verifier(verifier).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(dial_with_config(env.network(), &endpoint(address)?, CALL_TIMEOUT, Arc::new(config)))
}

#[derive(Debug)]
struct Pin {
    roots: RootCertStore,
    cluster: String,
}

#[derive(Debug)]
struct Verifier {
    /// `None` accepts every certificate.
    pin: Option<Pin>,
    algorithms: WebPkiSupportedAlgorithms,
    /// Why a certificate was rejected.
    rejection: OnceLock<String>,
}

impl Verifier {
    fn new(env: &Env, pin: Option<Pin>) -> Self {
        let algorithms =
            tls::client_config_builder(env.clock()).crypto_provider().signature_verification_algorithms;
        Self { pin, algorithms, rejection: OnceLock::new() }
    }

    /// Host names are not compared: as between peers, the URI says who answers.
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), String> {
        let Some(Pin { roots, cluster }) = &self.pin else { return Ok(()) };
        ParsedCertificate::try_from(leaf)
            .and_then(|leaf| {
                verify_server_cert_signed_by_trust_anchor(&leaf, roots, chain, now, self.algorithms.all)
            })
            .map_err(|error| format!("the CA of the join token does not vouch for the server ({error})"))?;
        match Certificate::from_der(leaf).ok().and_then(|leaf| leaf.node()) {
            Some(name) if name.cluster == *cluster => Ok(()),
            _ => Err(format!("the server's certificate is not that of a node of cluster {cluster}")),
        }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.check(leaf, chain, now)
            .map(|()| ServerCertVerified::assertion())
            .map_err(|reason| rustls::Error::General(self.rejection.get_or_init(|| reason).clone()))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use skein_node_tls::pki::{Authority, NodeName, PrivateKey};

    use super::*;

    #[test]
    fn only_a_node_of_the_cluster_with_the_pinned_ca_is_trusted() {
        let (env, key) = (Env::real(), PrivateKey::generate().unwrap());
        let [ours, theirs] = [(); 2].map(|()| Authority::generate(&env, "shop", &[]).unwrap());
        let mut roots = RootCertStore::empty();
        roots.add(ours.certificate().der().clone()).unwrap();
        let verifier = Verifier::new(&env, Some(Pin { roots, cluster: "shop".to_owned() }));
        // Whoever has seen the CA's certificate can send it along.
        let chain = [ours.certificate().der().clone()];
        let check =
            |pem: String| verifier.check(Certificate::from_pem(&pem).unwrap().der(), &chain, UnixTime::now());
        let node = |ca: &Authority, uri| {
            ca.issue_node(&env, &NodeName::from_uri(uri).unwrap(), &[], key.public(), 1).unwrap()
        };
        assert_eq!(check(node(&ours, "skein://shop/node/1")), Ok(()));
        assert!(check(node(&theirs, "skein://shop/node/1")).unwrap_err().contains("does not vouch"));
        assert!(
            check(node(&ours, "skein://bank/node/1")).unwrap_err().contains("not that of a node of cluster")
        );
        assert!(check(ours.issue_client(&env, "admin", key.public(), 1).unwrap()).is_err());
    }
}
