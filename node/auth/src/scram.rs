//! The arithmetic of SCRAM (RFC 5802 and RFC 7677). Its messages are the business of a listener that speaks SASL.

use std::{borrow::Cow, num::NonZeroU32};

use ring::{digest, hmac, pbkdf2};
use skein_node_core::broker::{FormerPassword, PasswordVerifier, ScramVerifier, SecretBytes};
use subtle::ConstantTimeEq as _;

/// A SCRAM mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mechanism {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

/// The server's parameters for one exchange. They are faked for a user who does not exist, or has no verifier.
pub struct Challenge {
    mechanism: Mechanism,
    verifier: ScramVerifier,
}

/// A client's answer to a [`Challenge`], not verified yet.
#[derive(Clone, PartialEq, Eq)]
pub struct Answer {
    pub(super) user: String,
    pub(super) mechanism: Mechanism,
    pub(super) auth_message: String,
    pub(super) proof: Vec<u8>,
    /// The client's self-reported id; empty if unknown.
    pub(super) client_id: String,
}

impl Answer {
    /// Sets the client's self-reported id, by which the throttle distinguishes clients at the same address.
    pub fn set_client_id(&mut self, client_id: &str) {
        client_id.clone_into(&mut self.client_id);
    }

    /// Whether the client has this replaced password.
    pub(super) fn proves(&self, former: &FormerPassword) -> bool {
        let stored_key = if self.mechanism == Mechanism::Sha256 { &former.sha256 } else { &former.sha512 };
        self.mechanism.is_proof_of(stored_key, self.auth_message.as_bytes(), &self.proof)
    }
}

impl Challenge {
    /// Returns the challenge for a verifier of this mechanism.
    pub const fn new(mechanism: Mechanism, verifier: ScramVerifier) -> Self {
        Self { mechanism, verifier }
    }

    /// Returns the salt to send to the client.
    pub fn salt(&self) -> &[u8] {
        &self.verifier.salt.0
    }

    /// Returns the iteration count to send to the client.
    pub const fn iterations(&self) -> u32 {
        self.verifier.iterations
    }

    /// Computes SCRAM's `ServerSignature` over `auth_message`.
    pub fn server_signature(&self, auth_message: &[u8]) -> Vec<u8> {
        self.mechanism.server_signature(&self.verifier, auth_message)
    }

    /// Builds the answer from the client's proof, without verifying it. The client id is left empty.
    pub const fn answered(&self, user: String, auth_message: String, proof: Vec<u8>) -> Answer {
        Answer { user, mechanism: self.mechanism, auth_message, proof, client_id: String::new() }
    }
}

impl Mechanism {
    /// Returns the verifier of a password. Slow by design: not for the threads of the runtime.
    #[must_use]
    pub fn derive(self, password: &str, salt: &[u8], iterations: u32) -> ScramVerifier {
        // A password that SASLprep prohibits is taken as it is, as PostgreSQL does.
        let prepared = stringprep::saslprep(password).ok().filter(|prepared| !prepared.is_empty());
        let password = prepared.unwrap_or(Cow::Borrowed(password));
        let algorithm = match self {
            Self::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Self::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let rounds = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);
        let mut salted = vec![0; self.algorithm().digest_algorithm().output_len()];
        pbkdf2::derive(algorithm, rounds, salt, password.as_bytes(), &mut salted);
        self.verifier(&salted, salt, rounds.get())
    }

    /// Returns the verifier of a `SaltedPassword`.
    #[must_use]
    pub fn verifier(self, salted: &[u8], salt: &[u8], iterations: u32) -> ScramVerifier {
        ScramVerifier {
            iterations,
            salt: SecretBytes(salt.to_vec()),
            stored_key: SecretBytes(self.hash(&self.hmac(salted, b"Client Key"))),
            server_key: SecretBytes(self.hmac(salted, b"Server Key")),
        }
    }

    /// Whether this is the verifier's password. As slow as [`derive`](Self::derive).
    #[must_use]
    pub fn verify_password(self, verifier: &ScramVerifier, password: &str) -> bool {
        if verifier.is_imported() {
            let salted = [&verifier.salt.0, password.as_bytes()].concat();
            return Self::of(verifier).hash(&salted).ct_eq(&verifier.stored_key.0).into();
        }
        let derived = self.derive(password, &verifier.salt.0, verifier.iterations);
        derived.stored_key.0.ct_eq(&verifier.stored_key.0).into()
    }

    /// Whether a `ClientProof` for this `AuthMessage` shows that the client knows the verifier's password.
    #[must_use]
    pub fn verify_proof(self, verifier: &ScramVerifier, auth_message: &[u8], proof: &[u8]) -> bool {
        self.is_proof_of(&verifier.stored_key, auth_message, proof) && !verifier.is_imported()
    }

    /// Returns the `ServerSignature` for this `AuthMessage`, which shows the client that the server has the verifier.
    #[must_use]
    pub fn server_signature(self, verifier: &ScramVerifier, auth_message: &[u8]) -> Vec<u8> {
        self.hmac(&verifier.server_key.0, auth_message)
    }

    /// Returns this mechanism's verifier of a password; `None` if it has none, as with an imported hash.
    pub fn verifier_in(self, password: &PasswordVerifier) -> Option<&ScramVerifier> {
        let verifier = if self == Self::Sha256 { &password.sha256 } else { &password.sha512 };
        (!verifier.is_imported()).then_some(verifier)
    }

    pub(super) fn of(verifier: &ScramVerifier) -> Self {
        if verifier.stored_key.0.len() == digest::SHA512_OUTPUT_LEN { Self::Sha512 } else { Self::Sha256 }
    }

    pub(super) fn hmac(self, key: &[u8], message: &[u8]) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(self.algorithm(), key), message).as_ref().to_vec()
    }

    fn is_proof_of(self, stored_key: &SecretBytes, auth_message: &[u8], proof: &[u8]) -> bool {
        let signature = self.hmac(&stored_key.0, auth_message);
        let client_key: Vec<u8> = proof.iter().zip(&signature).map(|(left, right)| left ^ right).collect();
        proof.len() == signature.len() && bool::from(self.hash(&client_key).ct_eq(&stored_key.0))
    }

    fn hash(self, bytes: &[u8]) -> Vec<u8> {
        digest::digest(self.algorithm().digest_algorithm(), bytes).as_ref().to_vec()
    }

    fn algorithm(self) -> hmac::Algorithm {
        match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        }
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::STANDARD};

    use super::*;

    /// Runs the exchange of RFC 7677, section 3.
    fn assert_exchange(mechanism: Mechanism, proof: &str, signature: &str) {
        let (salt, nonce) =
            ("W22ZaJ0SNY7soEsUEjb6gQ==", "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0");
        let message = format!("n=user,r=rOprNGfwEbeRWgbNEkqO,r={nonce},s={salt},i=4096,c=biws,r={nonce}");
        let (message, proof) = (message.as_bytes(), STANDARD.decode(proof).unwrap());
        let verifier = mechanism.derive("pencil", &STANDARD.decode(salt).unwrap(), 4_096);
        assert!(mechanism.verify_proof(&verifier, message, &proof));
        assert_eq!(STANDARD.encode(mechanism.server_signature(&verifier, message)), signature);

        assert!(!mechanism.verify_proof(&verifier, b"another exchange", &proof));
        for wrong in [&[], &proof[1..], &[proof.as_slice(), &[0]].concat(), &verifier.stored_key.0[..]] {
            assert!(!mechanism.verify_proof(&verifier, message, wrong));
        }
        assert!(mechanism.verify_password(&verifier, "pencil"));
        assert!(!mechanism.verify_password(&verifier, "Pencil"));
    }

    #[test]
    fn a_verifier_serves_the_exchange_of_rfc_7677() {
        assert_exchange(
            Mechanism::Sha256,
            "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=",
            "6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=",
        );
    }

    /// No RFC has values for SHA-512. These were computed with Python's hashlib and hmac.
    #[test]
    fn a_verifier_serves_the_same_exchange_with_sha_512() {
        assert_exchange(
            Mechanism::Sha512,
            "gMGXRcevScNtxZ6/8lQYpGtnsNAc3mGcmNomv+xnoOMw+3R2xNJdMNnzMlTN8PPC6wdp6dybEmDYXYTxwnYPJQ==",
            "ZQnYEgWQMFmmsM8aQMF0nDDCy/AgCzkwk8CmMZYcMg0vSVlKDanekLtifDSeVGT4+5ZxXnJq199RVG2rR7N7Zw==",
        );
    }

    #[test]
    fn passwords_are_normalised_by_saslprep_or_else_taken_as_they_are() {
        let are_same =
            |set, given| Mechanism::Sha256.verify_password(&Mechanism::Sha256.derive(set, b"salt", 2), given);
        assert!(are_same("IX", "I\u{ad}X") && are_same("IX", "\u{2168}") && are_same("ü", "u\u{308}"));
        assert!(are_same("bell\u{7}", "bell\u{7}") && !are_same("bell\u{7}", "bell\u{8}"));
        assert!(!are_same("\u{ad}", ""), "nothing is left of it, and yet it is not the empty password");
    }
}
