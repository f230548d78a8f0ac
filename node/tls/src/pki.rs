//! Makes and reads certificates: a cluster's CA, the certificates of nodes and users, and the join tokens that pin
//! the CA.

mod authority;
mod certificate;
pub mod files;
mod key;
mod names;
mod token;

pub use self::{
    authority::{Authority, CA_DAYS, CLIENT_DAYS, NODE_DAYS},
    certificate::{Certificate, Fingerprint},
    key::{PrivateKey, PublicKey, SigningRequest},
    names::{Host, NodeName},
    token::JoinToken,
};

/// Why a certificate, a key, a name or a token is refused. No message holds a secret.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PkiError {
    /// The text holds no certificate, or a damaged one.
    #[error("no well-formed certificate in PEM is found")]
    Certificate,
    /// The text holds no key that can sign.
    #[error("no unencrypted private key in PEM is found: RSA of 2048 to 4096 bits, P-256, P-384 or Ed25519")]
    Key,
    /// A signing request is malformed, or not signed by its key.
    #[error("the certificate signing request is malformed, or not signed by its key")]
    Request,
    /// No CA has the key.
    #[error("the key belongs to none of the CA certificates")]
    OtherKey,
    /// The key's certificate may not sign others.
    #[error(
        "the key's certificate is not that of a CA: it needs CA:TRUE, and keyCertSign if it has key usages"
    )]
    NotCa,
    /// The CA has expired.
    #[error("the CA has expired; make a new one")]
    Expired,
    /// The CA's subject cannot be written as the issuer.
    #[error("the CA's subject repeats an attribute, which is not supported; sign with the tool that made it")]
    Subject,
    /// Neither an IP address nor a DNS name.
    #[error("{0:?} is neither a host name nor an IP address")]
    Host(String),
    /// A join token was not copied whole.
    #[error("the join token is damaged; copy all of it, as skein cluster add printed it")]
    Token,
    /// Making a key or a signature failed.
    #[error("signing failed: {0}")]
    Signing(#[from] rcgen::Error),
}
