//! One checked set of a node's key, its certificate and the CAs that it trusts.

use std::{path::Path, sync::Arc};

use rustls::{
    ClientConfig,
    client::{Resumption, verify_server_name},
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
    sign::{CertifiedKey, SingleCertAndKey},
};
use skein_node_env::clock::Clock;
use skein_proto::ids::NodeId;

use super::{
    Expiry, TlsConfig, TlsError,
    callers::TrustedCas,
    certificate::{self, Subject},
    pem,
    verify::{self, NodeVerifier, PROVIDER},
    watched::{File, FileSet},
};
use crate::pki::NodeName;

pub(super) struct Credentials {
    pub(super) name: NodeName,
    pub(super) expiries: Vec<Expiry>,
    pub(super) key: Arc<CertifiedKey>,
    pub(super) nodes: Arc<TrustedCas>,
    pub(super) users: Option<Arc<TrustedCas>>,
}

impl FileSet for TlsConfig {
    type Loaded = Credentials;

    fn files(&self) -> Vec<(&'static str, &Path)> {
        let required = [("tls.cert", &*self.cert), ("tls.key", &self.key), ("tls.ca", &self.ca)];
        required.into_iter().chain(self.client_ca.as_deref().map(|path| ("tls.client_ca", path))).collect()
    }

    fn private_keys(&self) -> Vec<&Path> {
        [&*self.key].into_iter().chain(self.ca_key.as_deref()).collect()
    }

    fn load(
        &self,
        files: &[File<'_>],
        clock: &Clock,
        current: Option<&Credentials>,
    ) -> Result<Credentials, TlsError> {
        let (cert, ca) = (&files[0], &files[2]);
        let key = Arc::new(certified_key(cert, &files[1])?);
        let nodes = Arc::new(TrustedCas::new(ca)?);
        let users = files.get(3).map(TrustedCas::new).transpose()?.map(Arc::new);
        let name = check_own(&key.cert, &nodes, ca.path, clock).map_err(|problem| cert.error(problem))?;
        if let Some(current) = current.filter(|current| current.name != name) {
            return Err(cert.error(format!("names {}, and this node is {}", name.uri(), current.name.uri())));
        }
        let expiries = [("cert", certificate::first_expiry_s(cert, &key.cert)?), ("ca", nodes.expires_at_s)];
        let expiries =
            expiries.into_iter().chain(users.as_ref().map(|users| ("client_ca", users.expires_at_s)));
        let expiries = expiries.map(|(file, at_s)| Expiry { file, at_s }).collect();
        Ok(Credentials { name, expiries, key, nodes, users })
    }

    fn expiry_warnings(&self, loaded: &Credentials, now_s: u64) -> Vec<String> {
        let warning = |expiry: &Expiry| {
            certificate::expiry_warning(format_args!("tls.{}", expiry.file), expiry.at_s, now_s)
        };
        loaded.expiries.iter().filter_map(warning).collect()
    }
}

impl Credentials {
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
}

/// Returns a chain of certificates with the key of its first.
pub(super) fn certified_key(cert: &File<'_>, key: &File<'_>) -> Result<CertifiedKey, TlsError> {
    let private = pem::private_key(key.bytes).map_err(|error| key.error(error))?;
    let private = PROVIDER.key_provider.load_private_key(private).map_err(|_| {
        key.error("is damaged, or is none of RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, and Ed25519")
    })?;
    let chain = pem::certificates(cert.bytes).map_err(|error| cert.error(error))?;
    // rustls would compare them too, but reads no certificate of version 1.
    let public = certificate::parse(cert, &chain[0])?.tbs_certificate.subject_pki.raw;
    if private.public_key().is_some_and(|own| *own != *public) {
        return Err(key.error(format!("does not match the first certificate in {}", cert.path.display())));
    }
    Ok(CertifiedKey::new(chain, private))
}

/// Checks the node's own certificate as its peers will, in both directions, and returns whom it names.
fn check_own(
    chain: &[CertificateDer<'_>],
    nodes: &TrustedCas,
    ca: &Path,
    clock: &Clock,
) -> Result<NodeName, String> {
    let (leaf, rest) = chain.split_first().expect("a file of certificates has one at least");
    let Subject::Node(name) = certificate::subject(leaf) else {
        return Err("names no node: it needs exactly one subject alternative name of the form \
                    URI:skein://CLUSTER/node/ID. A certificate that is only for clients goes into clients.certificates"
            .to_owned());
    };
    let now = verify::now(clock);
    match verify::check_server_chain(leaf, rest, &nodes.roots, now)
        .and_then(|()| nodes.verify(leaf, rest, now))
    {
        Ok(_) => Ok(name),
        Err(rustls::Error::InvalidCertificate(error)) => {
            Err(verify::problem_of(&error, &format!("tls.ca {}", ca.display())))
        }
        Err(error) => Err(format!("is refused: {error}")),
    }
}
