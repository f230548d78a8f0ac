//! A connection to one of Kafka's brokers, for requests that only read.

use std::{collections::BTreeMap, num::NonZeroU32, ops::RangeInclusive};

use anyhow::{Context as _, anyhow, bail, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::{Bytes, BytesMut};
use clap::ValueEnum;
use kafka_protocol::{
    ResponseError,
    messages::{
        ApiVersionsRequest, RequestHeader, ResponseHeader, SaslAuthenticateRequest, SaslHandshakeRequest,
    },
    protocol::{Decodable as _, Encodable as _, HeaderVersion as _, Request, StrBytes},
};
use ring::{digest, hmac, pbkdf2};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::source::{ANSWER_BYTES_MAX, Source};
use crate::dialer::Stream;

/// Kafka allows no more iterations of SCRAM. Many more would take minutes.
const ITERATIONS_MAX: u32 = 16_384;

/// A mechanism of SASL.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Mechanism {
    Plain,
    #[value(name = "scram-sha-256")]
    ScramSha256,
    #[value(name = "scram-sha-512")]
    ScramSha512,
}

/// Answers one request at a time.
pub(super) struct KafkaConnection<'a> {
    source: &'a Source,
    stream: Box<dyn Stream>,
    /// The versions that the broker has, by the keys of their APIs.
    versions: BTreeMap<i16, RangeInclusive<i16>>,
    last_id: i32,
}

impl<'a> KafkaConnection<'a> {
    /// Connects, and logs in if the source has a user.
    pub(super) async fn open(
        source: &'a Source,
        address: &str,
        mechanism: Mechanism,
    ) -> anyhow::Result<Self> {
        let versions = BTreeMap::from([(ApiVersionsRequest::KEY, 0..=0)]);
        let mut this = Self { source, stream: source.dialer.connect(address).await?, versions, last_id: 0 };
        let answer = this.call(0..=0, &ApiVersionsRequest::default()).await;
        let answer = answer
            .with_context(|| format!("{address} does not answer as Kafka does; does it need --tls?"))?;
        this.versions =
            answer.api_keys.iter().map(|api| (api.api_key, api.min_version..=api.max_version)).collect();
        if let Some((user, password)) = &source.login {
            let logged_in = this.log_in(mechanism, user, password.expose()).await;
            logged_in.with_context(|| format!("{user:?} cannot log in at {address}"))?;
        }
        Ok(this)
    }

    /// Sends a request in the newest of these versions that the broker has.
    pub(super) async fn call<R: Request>(
        &mut self,
        wanted: RangeInclusive<i16>,
        request: &R,
    ) -> anyhow::Result<R::Response> {
        let known = self.versions.get(&R::KEY);
        let version = wanted.rev().find(|version| known.is_some_and(|known| known.contains(version)));
        let version = version.context("this release of Kafka does not have the request")?;
        self.last_id += 1;
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version)
            .with_correlation_id(self.last_id)
            .with_client_id(Some("skein-check".into()));
        let mut frame = BytesMut::zeroed(4);
        header.encode(&mut frame, R::header_version(version))?;
        request.encode(&mut frame, version)?;
        let length = u32::try_from(frame.len() - 4)?;
        frame[..4].copy_from_slice(&length.to_be_bytes());
        let mut answer = self.source.dialer.in_time(exchange(&mut self.stream, &frame, self.last_id)).await?;
        ResponseHeader::decode(&mut answer, R::Response::header_version(version))?;
        R::Response::decode(&mut answer, version)
    }

    async fn log_in(&mut self, mechanism: Mechanism, user: &str, password: &str) -> anyhow::Result<()> {
        let (name, scram) = match mechanism {
            Mechanism::Plain => ("PLAIN", None),
            Mechanism::ScramSha256 => {
                ("SCRAM-SHA-256", Some((pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256)))
            }
            Mechanism::ScramSha512 => {
                ("SCRAM-SHA-512", Some((pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512)))
            }
        };
        let answer = self.call(1..=1, &SaslHandshakeRequest::default().with_mechanism(name.into())).await?;
        if answer.error_code != 0 {
            let offered: Vec<_> = answer.mechanisms.iter().map(StrBytes::as_str).collect();
            bail!("this port does not take {name}, but {offered:?}; see --mechanism");
        }
        match scram {
            Some(algorithms) => self.prove(algorithms, user, password).await,
            None => self.authenticate(format!("\0{user}\0{password}")).await.map(drop),
        }
    }

    /// SCRAM, as in RFC 5802.
    async fn prove(
        &mut self,
        (derivation, algorithm): (pbkdf2::Algorithm, hmac::Algorithm),
        user: &str,
        password: &str,
    ) -> anyhow::Result<()> {
        let own_nonce = format!("{:032x}", rand::random::<u128>());
        let first = format!("n={},r={own_nonce}", user.replace('=', "=3D").replace(',', "=2C"));
        let challenge = self.authenticate(format!("n,,{first}")).await?;
        let field = |name| challenge.split(',').find_map(|part| part.strip_prefix(name)).unwrap_or_default();
        let iterations = field("i=").parse::<NonZeroU32>().ok().filter(|count| count.get() <= ITERATIONS_MAX);
        let iterations =
            iterations.filter(|_| field("r=").starts_with(&own_nonce)).context("the challenge is invalid")?;
        let mut salted = vec![0; algorithm.digest_algorithm().output_len()];
        pbkdf2::derive(
            derivation,
            iterations,
            &BASE64_STANDARD.decode(field("s="))?,
            password.as_bytes(),
            &mut salted,
        );
        let sign = |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(algorithm, key), text.as_bytes());
        let (last, client_key) = (format!("c=biws,r={}", field("r=")), sign(&salted, "Client Key"));
        let exchanged = format!("{first},{challenge},{last}");
        let signature =
            sign(digest::digest(algorithm.digest_algorithm(), client_key.as_ref()).as_ref(), &exchanged);
        let proof: Vec<_> =
            client_key.as_ref().iter().zip(signature.as_ref()).map(|(key, mask)| key ^ mask).collect();
        let verifier = self.authenticate(format!("{last},p={}", BASE64_STANDARD.encode(proof))).await?;
        let expected = BASE64_STANDARD.encode(sign(sign(&salted, "Server Key").as_ref(), &exchanged));
        ensure!(verifier.strip_prefix("v=") == Some(&expected), "the broker does not know the password");
        Ok(())
    }

    async fn authenticate(&mut self, message: String) -> anyhow::Result<String> {
        let answer =
            self.call(0..=1, &SaslAuthenticateRequest::default().with_auth_bytes(message.into())).await?;
        succeeded(answer.error_code)?;
        Ok(String::from_utf8_lossy(&answer.auth_bytes).into_owned())
    }
}

/// Turns the error code of a response into an error.
pub(super) fn succeeded(code: i16) -> anyhow::Result<()> {
    ResponseError::try_from_code(code).map_or(Ok(()), |error| bail!("the broker answers {error}"))
}

async fn exchange(stream: &mut impl Stream, request: &[u8], id: i32) -> anyhow::Result<Bytes> {
    // Not an `io::Error`: a broken pipe would be taken for that of the output, which is no failure.
    let sent = async { stream.write_all(request).await.and(stream.flush().await) }.await;
    sent.map_err(|error| anyhow!("the request cannot be sent: {error}"))?;
    let length =
        stream.read_u32().await.context("the broker has closed the connection; does it need --user?")?;
    ensure!(length as usize <= ANSWER_BYTES_MAX, "the answer is too large");
    let mut answer = Vec::new();
    stream.take(length.into()).read_to_end(&mut answer).await?;
    // The decoder allocates by the counts in an answer, so it must not get that of another protocol.
    ensure!(
        answer.len() == length as usize && answer.starts_with(&id.to_be_bytes()),
        "the answer is malformed"
    );
    Ok(answer.into())
}
