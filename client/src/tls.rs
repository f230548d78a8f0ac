//! A client's trusted CAs and its own certificate, and the causes of failed handshakes.

use std::{fmt, io, sync::Arc};

use rustls::{
    AlertDescription, CertificateError, ClientConfig, ConfigBuilder, RootCertStore,
    client::{Resumption, WantsClientCert},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
};
use skein_proto::broker::Reason;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::Code;

use crate::cause::Cause;

/// rustls reads 4 KiB at a time. This saves most of those system calls.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// A batch of the default size is written with one system call.
const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// The TLS settings of a client. Every node must present a certificate from a trusted CA for the host that was dialled.
///
/// ```no_run
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// use skein_client::{Client, Tls};
///
/// let tls = Tls::with_ca_pem(&std::fs::read("ca.pem")?)?;
/// let client = Client::builder().servers(["mq1.example.org:7101"]).tls(tls).connect().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Tls {
    roots: Arc<RootCertStore>,
    config: Arc<ClientConfig>,
    server_name: Option<String>,
}

/// Certificates or a key cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The CA's certificates cannot be read.
    #[error("the CA certificate cannot be used: {0}")]
    Ca(String),
    /// The system has no trusted root certificates.
    #[error("the system has no trusted root certificates; install them, or give the cluster's CA")]
    NoSystemRoots,
    /// The client certificate or its key cannot be read, or they do not belong together.
    #[error("the client certificate cannot be used: {0}")]
    Identity(String),
}

impl Tls {
    /// Trusts the CAs whose certificates are in `pem`, and no others.
    ///
    /// # Errors
    /// When there is no certificate in `pem`, or one is malformed.
    pub fn with_ca_pem(pem: &[u8]) -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates(pem).map_err(TlsError::Ca)? {
            roots.add(certificate).map_err(|error| TlsError::Ca(error.to_string()))?;
        }
        Ok(Self::trusting(roots))
    }

    /// Trusts the CAs that the operating system trusts.
    ///
    /// # Errors
    /// When it trusts none.
    pub fn with_system_roots() -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if roots.is_empty() { Err(TlsError::NoSystemRoots) } else { Ok(Self::trusting(roots)) }
    }

    /// Presents a client certificate, which logs in as the user of its common name. `cert` may have a chain; `key` is
    /// in PKCS#8, PKCS#1 or SEC1 format, and not encrypted.
    ///
    /// # Errors
    /// When either cannot be read, or the key is not that of the certificate.
    pub fn identity_pem(self, cert: &[u8], key: &[u8]) -> Result<Self, TlsError> {
        let chain = certificates(cert).map_err(TlsError::Identity)?;
        // The parser's errors may quote the key.
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|_| TlsError::Identity("there is no unencrypted private key in PEM format".into()))?;
        let config = config_builder(&self.roots).with_client_auth_cert(chain, key).map_err(|error| {
            TlsError::Identity(match error {
                rustls::Error::InconsistentKeys(_) => "the key belongs to another certificate".into(),
                error => error.to_string(),
            })
        })?;
        Ok(Self { config: finish(config), ..self })
    }

    /// Expects this name in the certificate of every node, instead of the host that was dialled. For tunnels and port
    /// forwards.
    #[must_use]
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Performs the handshake with the node at `address`.
    pub(crate) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        address: &str,
        tcp: S,
    ) -> Result<TlsStream<BufReader<S>>, Cause> {
        let host = self.server_name.as_deref().unwrap_or_else(|| host_of(address));
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| failed(format!("{host:?} is not a name that a certificate can have")))?;
        let tcp = BufReader::with_capacity(READ_BUFFER_BYTES, tcp);
        let connected = TlsConnector::from(Arc::clone(&self.config))
            .connect_with(name, tcp, |connection| connection.set_buffer_limit(Some(WRITE_BUFFER_BYTES)));
        connected.await.map_err(|error| {
            // A stopping node, or a proxy without a node behind it, closes the connection just as some servers without
            // TLS do.
            failure_in(address, &error).unwrap_or_else(|| {
                Cause::unavailable(format!(
                    "{address} closed the connection during the TLS handshake ({error}); does it speak TLS?"
                ))
            })
        })
    }

    fn trusting(roots: RootCertStore) -> Self {
        let roots = Arc::new(roots);
        Self { config: finish(config_builder(&roots).with_no_client_auth()), roots, server_name: None }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("ca_count", &self.roots.len())
            .field("has_identity", &self.config.client_auth_cert_resolver.has_certs())
            .field("server_name", &self.server_name)
            .finish()
    }
}

/// Returns the TLS failure of the connection to `address`; `None` for a network error.
pub(crate) fn failure_in(address: &str, error: &io::Error) -> Option<Cause> {
    use AlertDescription as Alert;

    let sentence = match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::InvalidCertificate(error) => format!("the certificate of {address} {}", fault(error)),
        rustls::Error::InvalidMessage(_) => {
            format!("{address} does not speak TLS; connect in plain text, or give the node a certificate")
        }
        rustls::Error::AlertReceived(alert) => match alert {
            Alert::CertificateRequired => format!("{address} requires a client certificate"),
            Alert::CertificateExpired => {
                format!("{address} refused the client certificate: it has expired or is not valid yet")
            }
            // A CA with the same name but a different key causes a signature error.
            Alert::UnknownCA | Alert::DecryptError => {
                format!("{address} refused the client certificate: it does not trust the CA that signed it")
            }
            Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::AccessDenied => format!("{address} refused the client certificate ({alert:?})"),
            Alert::NoApplicationProtocol => format!("{address} does not speak gRPC; is it a node's port?"),
            _ => format!("{address} refused the TLS handshake ({alert:?})"),
        },
        error => format!("the TLS handshake with {address} failed: {error}"),
    };
    Some(failed(sentence))
}

/// Completes a sentence about a node's certificate.
fn fault(error: &CertificateError) -> String {
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is not signed by a CA that this client trusts; give the CA of that cluster".to_owned()
        }
        CertificateError::ExpiredContext { time, not_after } => {
            format!("expired {} ago; renew it, or check this machine's clock", between(*not_after, *time))
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            format!("is not valid yet, but only in {}; check the clocks", between(*time, *not_before))
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names: Vec<_> =
                presented.iter().filter(|name| !name.contains("://")).map(|name| plain_name(name)).collect();
            format!(
                "is not valid for the host name {:?}, but for [{}]; connect to one of those, or set the server name",
                expected.to_str(),
                names.join(", ")
            )
        }
        error => format!("is not accepted: {error}"),
    }
}

/// Strips the type from a name such as `DnsName("localhost")`.
fn plain_name(presented: &str) -> String {
    let inner = presented.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    inner.unwrap_or(presented).trim_matches('"').escape_debug().to_string()
}

fn between(earlier: UnixTime, later: UnixTime) -> String {
    let seconds = later.as_secs().saturating_sub(earlier.as_secs());
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / length)
}

fn failed(sentence: String) -> Cause {
    Cause::new(Code::Unavailable, Reason::TlsFailed, sentence)
}

/// Returns the host of `host:port`, without the brackets of an IPv6 address.
fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    // The parser's errors may quote the file, which may also hold a key.
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if certificates.is_empty() => Err("there is no certificate in PEM format".into()),
        Ok(certificates) => Ok(certificates),
        Err(_) => Err("the PEM text is malformed".into()),
    }
}

fn config_builder(roots: &Arc<RootCertStore>) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    #[expect(deprecated, reason = "ring has no post-quantum key exchange, but builds with only a C compiler")]
    let provider = rustls::crypto::ring::default_provider();
    ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_root_certificates(Arc::clone(roots))
}

fn finish(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session checks no certificate, and connections are few and long-lived.
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn self_signed() -> (String, String) {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        (made.cert.pem(), made.signing_key.serialize_pem())
    }

    #[test]
    fn pem_that_cannot_be_used_says_why_and_shows_no_key() {
        let ((cert, key), (_, other_key)) = (self_signed(), self_signed());
        assert!(Tls::with_ca_pem(key.as_bytes()).unwrap_err().to_string().contains("no certificate"));
        let tls = Tls::with_ca_pem(cert.replace('\n', "\r\n").as_bytes()).unwrap();
        let with_key = |key: &str| tls.clone().identity_pem(cert.as_bytes(), key.as_bytes());
        assert!(with_key(&other_key).unwrap_err().to_string().contains("another certificate"));
        assert!(with_key(&cert).unwrap_err().to_string().contains("no unencrypted private key"));
        let shown = format!("{:?}", with_key(&key).unwrap());
        assert_eq!(shown, "Tls { ca_count: 1, has_identity: true, server_name: None }");
    }

    #[test]
    fn hosts_are_verified_without_port_and_brackets() {
        assert_eq!(["a.org:1", "10.0.0.1:1", "[::1]:1"].map(host_of), ["a.org", "10.0.0.1", "::1"]);
    }
}
