//! Parses a certificate's subject and expiry. Nothing here checks a signature.

use std::{
    fmt::Write as _,
    time::{Duration, UNIX_EPOCH},
};

use x509_parser::{
    asn1_rs::ToDer as _,
    prelude::{FromDer as _, GeneralName, X509Certificate},
};

use crate::pki::NodeName;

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

impl Expiry {
    pub(super) fn warning(self, now_s: u64) -> Option<String> {
        let Self { file, at_s } = self;
        let expires = if at_s < now_s { "has expired" } else { "expires" };
        (at_s < now_s + WARN_BEFORE_S).then(|| {
            let at = time_text(at_s);
            format!("a certificate in tls.{file} {expires} at {at}; replace the file, which needs no restart")
        })
    }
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

/// Returns the end of a certificate's validity, in seconds since the Unix epoch. `None` if it is no certificate.
pub(super) fn not_after_s(der: &[u8]) -> Option<u64> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    Some(u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0))
}

pub(super) fn time_text(at_s: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(at_s.min(TIME_MAX_S))).to_string()
}
