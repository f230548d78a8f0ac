//! Reads certificates and keys from PEM, as tools write it and as editors and shells leave it.

use rustls::pki_types::{
    CertificateDer, PrivateKeyDer,
    pem::{self, PemObject as _},
};

/// What is wrong with a file. The message follows the file's name, and repeats nothing of its contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PemError {
    /// There is no certificate.
    #[error("has no block BEGIN CERTIFICATE; it must be PEM, to which `openssl x509 -inform der` converts")]
    NoCertificate,
    /// There is no key.
    #[error("has no block BEGIN PRIVATE KEY, BEGIN RSA PRIVATE KEY or BEGIN EC PRIVATE KEY; it must be PEM")]
    NoKey,
    /// The key needs a passphrase.
    #[error("is encrypted, and a node has no passphrase; decrypt it with `openssl pkey`")]
    Encrypted,
    /// A block has no end.
    #[error("is cut off: a block has no END line")]
    CutOff,
    /// A block cannot be decoded.
    #[error("has a block that is not valid PEM")]
    Malformed,
}

/// Returns all certificates of a file in their order: one at least. Other blocks and text are ignored.
///
/// # Errors
/// See [`PemError`].
pub fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let text = normalised(file)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match found {
        Ok(found) if found.is_empty() => Err(PemError::NoCertificate),
        found => found.map_err(|_| PemError::Malformed),
    }
}

/// Returns the first private key of a file: PKCS #1, PKCS #8 or SEC1. Other blocks and text are ignored.
///
/// # Errors
/// See [`PemError`].
pub fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    let text = normalised(file)?;
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(PemError::Encrypted);
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound => PemError::NoKey,
        _ => PemError::Malformed,
    })
}

/// Removes byte order marks and indentation, and parts blocks that `cat` has joined on one line.
fn normalised(file: &[u8]) -> Result<String, PemError> {
    let text = String::from_utf8_lossy(file).replace('\u{feff}', "").replace("----------", "-----\n-----");
    let count = |mark: &str| text.matches(mark).count();
    // The parser would skip a block that the next one interrupts.
    if count("-----BEGIN ") != count("-----END ") {
        return Err(PemError::CutOff);
    }
    Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect())
}
