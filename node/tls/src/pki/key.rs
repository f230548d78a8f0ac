//! Keys. rustls reads and uses them, since rcgen reads only PKCS #8, and openssl also writes PKCS #1 and SEC 1.

use rcgen::{CertificateParams, DnType, PublicKeyData, SignatureAlgorithm, SubjectPublicKeyInfo};
use ring::digest;
use rustls::{
    SignatureScheme,
    crypto::ring::sign::any_supported_type,
    pki_types::{PrivateKeyDer, pem::PemObject as _},
    sign::Signer,
};
use x509_parser::{certification_request::X509CertificationRequest, prelude::FromDer as _};

use super::PkiError;

/// How the common name of a signing request begins if it names a data directory.
const DIRECTORY_PREFIX: &str = "directory ";

/// A private key.
pub struct PrivateKey {
    pem: String,
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
    public: PublicKey,
}

/// The key that a certificate is issued for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey(pub(super) SubjectPublicKeyInfo);

/// The verified contents of a certificate signing request.
pub struct SigningRequest {
    /// The public key to certify.
    pub key: PublicKey,
    /// The data directory that the owner of the key will join from.
    pub directory: Option<String>,
}

impl PrivateKey {
    /// Makes an ECDSA P-256 key.
    ///
    /// # Errors
    /// If the operating system gives no random numbers.
    pub fn generate() -> Result<Self, PkiError> {
        Self::from_pem(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem())
    }

    /// Reads the first key of a PEM file.
    ///
    /// # Errors
    /// If there is none, or it is of an unsupported kind.
    pub fn from_pem(pem: &str) -> Result<Self, PkiError> {
        let der = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| PkiError::Key)?;
        let key = any_supported_type(&der).map_err(|_| PkiError::Key)?;
        let schemes = [
            (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
            (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
            (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
            (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
        ];
        let chosen = schemes
            .into_iter()
            .find_map(|(scheme, algorithm)| Some((key.choose_scheme(&[scheme])?, algorithm)));
        let (signer, algorithm) = chosen.ok_or(PkiError::Key)?;
        let public = key.public_key().and_then(|der| SubjectPublicKeyInfo::from_der(&der).ok());
        Ok(Self { pem: pem.to_owned(), signer, algorithm, public: PublicKey(public.ok_or(PkiError::Key)?) })
    }

    /// Returns the key as PEM.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns its public half.
    pub const fn public(&self) -> &PublicKey {
        &self.public
    }

    /// Returns a certificate signing request (PKCS #10, DER) that asks for nothing but this key.
    ///
    /// # Errors
    /// If signing fails.
    pub fn signing_request(&self) -> Result<Vec<u8>, PkiError> {
        Ok(CertificateParams::default().serialize_request(self)?.der().to_vec())
    }

    /// Like [`signing_request`](Self::signing_request), and names the data directory of a node that joins.
    pub fn signing_request_from(&self, directory: &str) -> Result<Vec<u8>, PkiError> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, format!("{DIRECTORY_PREFIX}{directory}"));
        Ok(params.serialize_request(self)?.der().to_vec())
    }
}

impl PublicKeyData for PrivateKey {
    fn der_bytes(&self) -> &[u8] {
        self.public.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl rcgen::SigningKey for PrivateKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

impl PublicKey {
    /// Returns the key of a certificate signing request, and ignores all else that it asks for.
    ///
    /// # Errors
    /// If the request is malformed, or not signed by that key.
    pub fn from_signing_request(der: &[u8]) -> Result<Self, PkiError> {
        Ok(SigningRequest::from_der(der)?.key)
    }

    /// Returns the SHA-256 of the key.
    pub fn digest(&self) -> Vec<u8> {
        digest::digest(&digest::SHA256, self.0.der_bytes()).as_ref().to_vec()
    }
}

impl SigningRequest {
    /// Reads a request, and checks that its key has signed it.
    pub fn from_der(der: &[u8]) -> Result<Self, PkiError> {
        let (_, request) = X509CertificationRequest::from_der(der).map_err(|_| PkiError::Request)?;
        request.verify_signature().map_err(|_| PkiError::Request)?;
        let info = &request.certification_request_info;
        let key = SubjectPublicKeyInfo::from_der(info.subject_pki.raw).map_err(|_| PkiError::Request)?;
        let common_name = info.subject.iter_common_name().next().and_then(|name| name.as_str().ok());
        let directory = common_name.and_then(|name| name.strip_prefix(DIRECTORY_PREFIX)).map(str::to_owned);
        Ok(Self { key: PublicKey(key), directory })
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, prelude::BASE64_STANDARD};

    use super::*;

    #[test]
    fn a_key_is_read_as_openssl_ecparam_writes_it() {
        let key = PrivateKey::generate().unwrap();
        let pkcs8 = PrivateKeyDer::from_pem_slice(key.pem().as_bytes()).unwrap();
        // PKCS #8 wraps the SEC 1 key in a header of this length.
        let sec1 = BASE64_STANDARD.encode(&pkcs8.secret_der()[29..]);
        let section = |label, body| format!("-----BEGIN {label}-----\r\n{body}\r\n-----END {label}-----\r\n");
        let pem = section("EC PARAMETERS", "BggqhkjOPQMBBw==") + &section("EC PRIVATE KEY", &sec1);
        assert_eq!(PrivateKey::from_pem(&pem).unwrap().public(), key.public());
    }

    #[test]
    fn a_signing_request_proves_its_key() {
        let key = PrivateKey::generate().unwrap();
        let mut request = key.signing_request().unwrap();
        assert_eq!(PublicKey::from_signing_request(&request).unwrap(), *key.public());
        assert_eq!(SigningRequest::from_der(&request).unwrap().directory, None);
        let named = SigningRequest::from_der(&key.signing_request_from("c0ffee").unwrap()).unwrap();
        assert_eq!((&named.key, named.directory.as_deref()), (key.public(), Some("c0ffee")));
        *request.last_mut().unwrap() ^= 1;
        assert!(PublicKey::from_signing_request(&request).is_err());
        assert!(PublicKey::from_signing_request(b"").is_err());
    }
}
