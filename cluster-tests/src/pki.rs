//! A certificate authority for tests. It shares no code with the node's, so that the two check each other.

use std::time::{Duration, SystemTime};

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SanType,
};

/// Certificates are valid from this long ago, for nodes whose clock is set back.
const BACKDATED_BY: Duration = Duration::from_hours(1);

/// Long enough that no node warns of the expiry.
const VALID_FOR: Duration = Duration::from_hours(365 * 24);

/// A root or an intermediate CA.
#[derive(Debug, Clone)]
pub struct Authority {
    identity: Identity,
    /// The chain that follows each certificate that it issues: the intermediate CAs, itself first.
    chain: String,
}

/// A certificate with its private key.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The certificate and the intermediate CAs above it, as PEM.
    pub cert: String,
    /// The key: P-256 in PKCS #8, as PEM.
    pub key: String,
}

/// A certificate's fields. Start from [`Profile::node`] or [`Profile::client`], and change the fields under test.
#[derive(Debug, Clone)]
pub struct Profile {
    /// The CN of the subject.
    pub common_name: String,
    /// The DNS names and IP addresses among the SANs.
    pub hosts: Vec<String>,
    /// The URIs among the SANs.
    pub uris: Vec<String>,
    /// The extended key usages.
    pub usages: Vec<ExtendedKeyUsagePurpose>,
    /// The beginning of its validity.
    pub not_before: SystemTime,
    /// The end of its validity.
    pub not_after: SystemTime,
}

impl Authority {
    /// Creates a root CA with this name.
    ///
    /// # Errors
    /// When no key can be generated.
    pub fn new(name: &str) -> Result<Self> {
        let key = KeyPair::generate()?;
        let cert = authority_params(name)?.self_signed(&key)?.pem();
        Ok(Self { identity: Identity { cert, key: key.serialize_pem() }, chain: String::new() })
    }

    /// Returns the root CA with this certificate and this key in PKCS #8, both as PEM.
    pub const fn from_pem(cert: String, key: String) -> Self {
        Self { identity: Identity { cert, key }, chain: String::new() }
    }

    /// Creates an intermediate CA below this one.
    ///
    /// # Errors
    /// When no key can be generated.
    pub fn intermediate(&self, name: &str) -> Result<Self> {
        let identity = self.sign(&authority_params(name)?)?;
        Ok(Self { chain: identity.cert.clone(), identity })
    }

    /// Returns its certificate, as PEM.
    pub fn cert_pem(&self) -> &str {
        &self.identity.cert
    }

    /// Returns its key, as PEM.
    pub fn key_pem(&self) -> &str {
        &self.identity.key
    }

    /// Issues a certificate for a new key.
    ///
    /// # Errors
    /// When a name is not ASCII.
    pub fn issue(&self, profile: &Profile) -> Result<Identity> {
        self.sign(&profile.params()?)
    }

    /// Issues a client certificate with the subject `CN=name,OU=unit,O=Shop`.
    ///
    /// # Errors
    /// When no key can be generated.
    pub fn issue_in_unit(&self, name: &str, unit: &str) -> Result<Identity> {
        let mut params = Profile::client(name).params()?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "Shop");
        params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
        params.distinguished_name.push(DnType::CommonName, name);
        self.sign(&params)
    }

    fn sign(&self, params: &CertificateParams) -> Result<Identity> {
        let issuer = Issuer::from_ca_cert_pem(self.cert_pem(), KeyPair::from_pem(self.key_pem())?)?;
        let key = KeyPair::generate()?;
        let cert = params.signed_by(&key, &issuer)?.pem() + &self.chain;
        Ok(Identity { cert, key: key.serialize_pem() })
    }
}

impl Profile {
    /// Returns the profile of a node that is reached at these hosts.
    pub fn node(cluster: &str, node_id: u64, hosts: &[&str]) -> Self {
        Self {
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
            uris: vec![format!("skein://{cluster}/node/{node_id}")],
            usages: vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
            ..Self::client(&format!("node-{node_id}"))
        }
    }

    /// Returns the profile of a client that logs in as this user.
    pub fn client(user: &str) -> Self {
        let now = SystemTime::now();
        Self {
            common_name: user.to_owned(),
            hosts: Vec::new(),
            uris: Vec::new(),
            usages: vec![ExtendedKeyUsagePurpose::ClientAuth],
            not_before: now - BACKDATED_BY,
            not_after: now + VALID_FOR,
        }
    }

    /// Moves its validity into the past.
    #[must_use]
    pub fn expired(self) -> Self {
        Self { not_before: self.not_before - BACKDATED_BY, not_after: self.not_before, ..self }
    }

    fn params(&self) -> Result<CertificateParams> {
        let mut params = CertificateParams::new(self.hosts.clone())?;
        for uri in &self.uris {
            params.subject_alt_names.push(SanType::URI(uri.as_str().try_into()?));
        }
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, &self.common_name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages.clone_from(&self.usages);
        // Strict verifiers, such as Python's, refuse a certificate without it.
        params.use_authority_key_identifier_extension = true;
        params.not_before = self.not_before.into();
        params.not_after = self.not_after.into();
        Ok(params)
    }
}

fn authority_params(name: &str) -> Result<CertificateParams> {
    let profile = Profile::client(name);
    let not_after = profile.not_after + VALID_FOR;
    let mut params = Profile { usages: Vec::new(), not_after, ..profile }.params()?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}
