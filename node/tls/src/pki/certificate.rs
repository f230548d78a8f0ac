//! Parses a certificate's fields. It verifies nothing.

use std::net::IpAddr;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use rcgen::PublicKeyData as _;
use ring::digest;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer as _};

use super::{Host, NodeName, PkiError, PublicKey, names::SCHEME};

/// The SHA-256 digest of a certificate.
pub type Fingerprint = [u8; 32];

/// A well-formed certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    der: CertificateDer<'static>,
    public_key: Vec<u8>,
    uris: Vec<String>,
    hosts: Vec<Host>,
    common_name: Option<String>,
    pub(super) subject: Vec<u8>,
    pub(super) issuer: Vec<u8>,
    pub(super) may_sign: bool,
    /// In seconds since the Unix epoch.
    pub(super) not_after_s: i64,
}

impl Certificate {
    /// Reads the certificates of a PEM file: at least one.
    ///
    /// # Errors
    /// If there is none, or one is damaged.
    pub fn all_from_pem(pem: &str) -> Result<Vec<Self>, PkiError> {
        let all = CertificateDer::pem_slice_iter(pem.as_bytes())
            .map(|der| Self::from_der(&der.map_err(|_| PkiError::Certificate)?))
            .collect::<Result<Vec<_>, _>>()?;
        if all.is_empty() { Err(PkiError::Certificate) } else { Ok(all) }
    }

    /// Reads the first certificate of a PEM file.
    ///
    /// # Errors
    /// See [`all_from_pem`](Self::all_from_pem).
    pub fn from_pem(pem: &str) -> Result<Self, PkiError> {
        Ok(Self::all_from_pem(pem)?.swap_remove(0))
    }

    /// Reads a certificate.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn from_der(der: &[u8]) -> Result<Self, PkiError> {
        let (_, parsed) = X509Certificate::from_der(der).map_err(|_| PkiError::Certificate)?;
        let names = parsed.subject_alternative_name().map_err(|_| PkiError::Certificate)?;
        let usage = parsed.key_usage().map_err(|_| PkiError::Certificate)?;
        let (mut uris, mut hosts) = (Vec::new(), Vec::new());
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::URI(uri) => uris.push((*uri).to_owned()),
                GeneralName::DNSName(name) => hosts.extend(name.parse::<Host>().ok()),
                GeneralName::IPAddress(octets) => hosts.extend(ip_address(octets).map(Host::Ip)),
                _ => {}
            }
        }
        let common_name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        Ok(Self {
            der: der.to_vec().into(),
            public_key: parsed.public_key().subject_public_key.data.to_vec(),
            uris,
            hosts,
            common_name: common_name.map(str::to_owned),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            may_sign: parsed.is_ca() && usage.is_none_or(|usage| usage.value.key_cert_sign()),
            not_after_s: parsed.validity().not_after.timestamp(),
        })
    }

    /// Returns the certificate as DER.
    pub const fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    /// Returns the certificate as PEM.
    pub fn pem(&self) -> String {
        // 48 bytes make a line of 64 characters.
        let lines: String = self.der.chunks(48).map(|line| BASE64_STANDARD.encode(line) + "\n").collect();
        format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
    }

    /// Returns its fingerprint.
    pub fn fingerprint(&self) -> Fingerprint {
        digest::digest(&digest::SHA256, &self.der).as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Returns the node that it belongs to. `None` if it is not a node's.
    pub fn node(&self) -> Option<NodeName> {
        self.uris.iter().find_map(|uri| NodeName::from_uri(uri))
    }

    /// Returns the cluster that a CA was generated for. `None` if another tool made it.
    pub fn cluster(&self) -> Option<&str> {
        self.uris.iter().filter_map(|uri| uri.strip_prefix(SCHEME)).find(|name| !name.contains('/'))
    }

    /// Returns its DNS names and IP addresses.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Returns the hosts that a generated CA records for all nodes. The hosts of another tool's CA mean nothing.
    pub fn common_hosts(&self) -> &[Host] {
        if self.cluster().is_some() { self.hosts() } else { &[] }
    }

    /// Returns the common name of its subject.
    pub fn common_name(&self) -> Option<&str> {
        self.common_name.as_deref()
    }

    /// Returns when it expires, in seconds since the Unix epoch.
    pub fn expires_at_s(&self) -> u64 {
        self.not_after_s.try_into().unwrap_or_default()
    }

    /// Whether it was issued for this key.
    pub fn has_key(&self, key: &PublicKey) -> bool {
        self.public_key == key.0.der_bytes()
    }

    /// Whether `ca` has signed it. Dates and constraints are not checked.
    pub fn is_signed_by(&self, ca: &Self) -> bool {
        let (Ok((_, own)), Ok((_, signer))) =
            (X509Certificate::from_der(&self.der), X509Certificate::from_der(&ca.der))
        else {
            return false;
        };
        self.issuer == ca.subject && own.verify_signature(Some(signer.public_key())).is_ok()
    }
}

fn ip_address(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from)).ok()
}
