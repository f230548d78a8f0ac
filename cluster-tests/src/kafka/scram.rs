//! The client's side of SCRAM.

use std::num::NonZeroU32;

use anyhow::{Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use kafka_protocol::messages::SaslHandshakeRequest;
use ring::{digest, hmac, pbkdf2};

use super::{Connection, text};

impl Connection {
    /// Begins an exchange, and returns the node's first message: `r=NONCE,s=SALT,i=ITERATIONS`.
    ///
    /// # Errors
    /// When the node refuses, with its message.
    pub async fn scram_challenge(&mut self, mechanism: &str, user: &str) -> Result<String> {
        self.call(1, &SaslHandshakeRequest::default().with_mechanism(text(mechanism))).await?;
        Ok(String::from_utf8(self.authenticate(format!("n,,n={user},r=client")).await?.into())?)
    }

    /// Logs in by SCRAM-SHA-512.
    ///
    /// # Errors
    /// When the node refuses, with its message, or does not prove that it has the verifier.
    pub async fn log_in_by_scram(&mut self, user: &str, password: &str) -> Result<()> {
        let challenge = self.scram_challenge("SCRAM-SHA-512", user).await?;
        let [nonce, salt, iterations] = challenge.split(',').map(|part| &part[2..]).collect::<Vec<_>>()[..]
        else {
            bail!("the challenge is {challenge:?}");
        };
        let (mut salted, iterations) = ([0; 64], iterations.parse::<NonZeroU32>()?);
        let salt = STANDARD.decode(salt)?;
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA512, iterations, &salt, password.as_bytes(), &mut salted);
        let sign =
            |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA512, key), text.as_bytes());
        let (last, key) = (format!("c=biws,r={nonce}"), sign(&salted, "Client Key"));
        let all = format!("n={user},r=client,{challenge},{last}");
        let signature = sign(digest::digest(&digest::SHA512, key.as_ref()).as_ref(), &all);
        let proof: Vec<_> =
            key.as_ref().iter().zip(signature.as_ref()).map(|(left, right)| left ^ right).collect();
        let verifier = self.authenticate(format!("{last},p={}", STANDARD.encode(proof))).await?;
        let expected = format!("v={}", STANDARD.encode(sign(sign(&salted, "Server Key").as_ref(), &all)));
        ensure!(verifier == expected, "the node's signature is wrong");
        Ok(())
    }
}
