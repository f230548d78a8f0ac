//! Parses a certificate's subject, hosts and dates. Nothing here checks a signature.

use std::{
    fmt::{Display, Write as _},
    net::IpAddr,
    time::{Duration, UNIX_EPOCH},
};

use rustls::pki_types::CertificateDer;
use x509_parser::{
    asn1_rs::ToDer as _,
    oid_registry::{OID_PKCS1_MD5WITHRSAENC, OID_PKCS1_SHA1WITHRSA},
    prelude::{FromDer as _, GeneralName, X509Certificate, X509Version},
};

use crate::{TlsError, pki::NodeName, watched::File};

/// Two weeks leave time to renew by hand, and are less than cert-manager's renewal margin for 90 days.
const WARN_BEFORE_S: u64 = 14 * 24 * 3_600;

/// The last second that RFC 3339 can write.
const TIME_MAX_S: u64 = 253_402_300_799;

/// When the first of the certificates in a file expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Expiry {
    /// The field of `[tls]` that names the file: `cert`, `ca` or `client_ca`.
    pub file: &'static str,
    /// Seconds since the Unix epoch.
    pub at_s: u64,
}

/// Whom a certificate names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Subject {
    Node(NodeName),
    /// It has no `skein://` URI, and this one common name.
    User(String),
    /// It has several such URIs, a malformed one, or neither a URI nor exactly one common name.
    Unclear,
}

pub(super) fn expiry_warning(file: impl Display, at_s: u64, now_s: u64) -> Option<String> {
    let expires = if at_s < now_s { "has expired" } else { "expires" };
    (at_s < now_s + WARN_BEFORE_S).then(|| {
        let at = time_text(at_s);
        format!("a certificate in {file} {expires} at {at}; replace the file, which needs no restart")
    })
}

pub(super) fn parse<'a>(file: &File<'_>, der: &'a [u8]) -> Result<X509Certificate<'a>, TlsError> {
    let parsed = X509Certificate::from_der(der).map(|(_, certificate)| certificate);
    parsed.map_err(|_| file.error("has a block that is no X.509 certificate"))
}

/// Returns the host names and IP addresses of a server. If there are none, its common name counts.
pub(super) fn hosts(certificate: &X509Certificate<'_>) -> Vec<String> {
    let names = certificate.subject_alternative_name().ok().flatten();
    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    };
    let mut hosts: Vec<_> =
        names.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect();
    if hosts.is_empty() {
        hosts.extend(
            certificate.subject().iter_common_name().filter_map(|name| Some(name.as_str().ok()?.to_owned())),
        );
    }
    hosts
}

/// Says why a client's certificate cannot be verified, if it has a form that other brokers accept.
pub(super) fn unsupported_form(der: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let algorithm = &certificate.signature_algorithm.algorithm;
    let problem = if certificate.version() != X509Version::V3 {
        "has version 1 of X.509; issue it again with an extension, such as extendedKeyUsage=clientAuth"
    } else if certificate.is_ca() {
        "is a CA's; issue one with basicConstraints=CA:FALSE"
    } else if [OID_PKCS1_SHA1WITHRSA, OID_PKCS1_MD5WITHRSAENC].contains(algorithm) {
        "is signed with SHA-1 or MD5; issue it again with SHA-256"
    } else {
        return None;
    };
    Some(problem.to_owned())
}

pub(super) fn subject(der: &[u8]) -> Subject {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else { return Subject::Unclear };
    let Ok(names) = certificate.subject_alternative_name() else { return Subject::Unclear };
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let uris = names.filter_map(|name| match name {
        GeneralName::URI(uri) if uri.to_ascii_lowercase().starts_with("skein:") => Some(*uri),
        _ => None,
    });
    let uris: Vec<_> = uris.collect();
    let common_names: Vec<_> = certificate.subject().iter_common_name().collect();
    match (uris.as_slice(), common_names.as_slice()) {
        ([uri], _) => NodeName::from_uri(uri).map_or(Subject::Unclear, Subject::Node),
        ([], [name]) => name.as_str().map_or(Subject::Unclear, |name| Subject::User(name.to_owned())),
        _ => Subject::Unclear,
    }
}

/// Returns a certificate's subject as in RFC 2253, with each type as its OID and each value as DER in hex.
pub(super) fn distinguished_name(der: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let mut parts = Vec::new();
    for part in certificate.subject().iter_rdn() {
        let mut attributes = Vec::new();
        for attribute in part.iter() {
            let mut text = format!("{}=#", attribute.attr_type().to_id_string());
            for byte in attribute.attr_value().to_der_vec().ok()? {
                let _ = write!(text, "{byte:02x}");
            }
            attributes.push(text);
        }
        parts.push(attributes.join("+"));
    }
    parts.reverse();
    Some(parts.join(","))
}

/// Returns the beginning and the end of a certificate's validity, in seconds since the Unix epoch.
pub(super) fn validity_s(certificate: &X509Certificate<'_>) -> [u64; 2] {
    let validity = certificate.validity();
    [validity.not_before, validity.not_after].map(|time| u64::try_from(time.timestamp()).unwrap_or(0))
}

/// Returns when the first of the certificates of a file expires.
pub(super) fn first_expiry_s(file: &File<'_>, all: &[CertificateDer<'_>]) -> Result<u64, TlsError> {
    all.iter().try_fold(u64::MAX, |first, der| Ok(first.min(validity_s(&parse(file, der)?)[1])))
}

pub(super) fn time_text(at_s: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(at_s.min(TIME_MAX_S))).to_string()
}
