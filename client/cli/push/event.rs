//! Turns a message into a request: a CloudEvent in binary mode, signed as Standard Webhooks specifies.

use std::{env, path::Path, time::SystemTime};

use anyhow::{Context as _, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Request,
    header::{HeaderName, HeaderValue},
    http::{self, request::Builder},
};
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::hmac;
use skein_client::{Delivery, Queue, QueueId};

use crate::{
    output::{timestamp, unix_ms},
    secrets,
};

/// The shortest key that Standard Webhooks allows.
const KEY_BYTES_MIN: usize = 24;

/// The ASCII characters that CloudEvents escapes in a header. Non-ASCII characters are always escaped.
const ESCAPED_IN_ATTRIBUTE: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

pub(super) struct Encoder {
    queue_id: QueueId,
    source: String,
    key: Option<hmac::Key>,
}

impl Encoder {
    pub(super) fn new(queue: &Queue, key: Option<hmac::Key>) -> Self {
        let source = format!("/queues/{}", utf8_percent_encode(&queue.name, ESCAPED_IN_PATH));
        Self { queue_id: queue.id, source, key }
    }

    pub(super) fn encode(
        &self,
        mut request: Builder,
        delivery: &Delivery,
    ) -> http::Result<Request<Full<Bytes>>> {
        let Delivery { message, offset, partition, attempt, published_at, .. } = delivery;
        let published_ms = unix_ms(*published_at);
        // The time keeps ids apart where the rest repeats: in another cluster, or after a restore.
        let id = format!("{}-{}-{offset}-{published_ms}", self.queue_id.get(), partition.unwrap_or(0));
        let (time, attempt) = (timestamp(published_ms), attempt.to_string());
        let attributes = [
            ("ce-specversion", "1.0"),
            ("ce-type", "skein.message"),
            ("ce-source", self.source.as_str()),
            ("ce-id", id.as_str()),
            ("ce-time", time.as_str()),
            ("ce-attempt", attempt.as_str()),
            ("ce-partitionkey", str::from_utf8(&message.key).unwrap_or_default()),
            ("ce-messageid", message.message_id.as_str()),
            ("ce-correlationid", message.correlation_id.as_str()),
            ("ce-replyto", message.reply_to.as_str()),
        ];
        for (name, value) in attributes.into_iter().filter(|(_, value)| !value.is_empty()) {
            request = request.header(name, utf8_percent_encode(value, ESCAPED_IN_ATTRIBUTE).to_string());
        }
        if !message.content_type.is_empty() {
            request = with_valid_header(request, "content-type", message.content_type.as_bytes());
        }
        for (name, value) in &message.headers {
            // The prefix keeps publishers from setting headers such as `host` and `authorization`.
            let prefix =
                if matches!(name.as_str(), "traceparent" | "tracestate") { "" } else { "skein-header-" };
            request = with_valid_header(request, &format!("{prefix}{name}"), value);
        }
        let now_s = unix_ms(SystemTime::now()) / 1_000;
        if let Some(key) = &self.key {
            request = request.header("webhook-signature", signature(key, &id, now_s, &message.body));
        }
        request
            .header("webhook-id", id)
            .header("webhook-timestamp", now_s)
            // hyper would leave it out for an empty body, which some servers refuse.
            .header("content-length", message.body.len())
            .body(Full::new(message.body.clone()))
    }
}

/// Reads the secret from the file, or else from the variable.
pub(super) fn signing_key(file: Option<&Path>) -> anyhow::Result<Option<hmac::Key>> {
    if let Some(file) = file {
        return parse_key(secrets::from_file(file, "--secret-file")?.expose()).map(Some);
    }
    let secret = env::var_os("SKEIN_PUSH_SECRET").filter(|secret| !secret.is_empty());
    secret.map(|secret| parse_key(&secret.to_string_lossy())).transpose()
}

fn parse_key(secret: &str) -> anyhow::Result<hmac::Key> {
    const HINT: &str = "make one with: openssl rand -base64 32";
    // The decoder's error would quote a part of the secret.
    let key = STANDARD.decode(secret.trim().trim_start_matches("whsec_")).ok();
    let key = key.with_context(|| format!("the signing secret is not base64; {HINT}"))?;
    ensure!(key.len() >= KEY_BYTES_MIN, "the signing secret has fewer than {KEY_BYTES_MIN} bytes; {HINT}");
    Ok(hmac::Key::new(hmac::HMAC_SHA256, &key))
}

fn signature(key: &hmac::Key, id: &str, now_s: u64, body: &[u8]) -> String {
    let mut signed = hmac::Context::with_key(key);
    signed.update(format!("{id}.{now_s}.").as_bytes());
    signed.update(body);
    format!("v1,{}", STANDARD.encode(signed.sign()))
}

/// Adds a header, unless HTTP forbids its name or value.
fn with_valid_header(request: Builder, name: &str, value: &[u8]) -> Builder {
    match (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_bytes(value)) {
        (Ok(name), Ok(value)) => request.header(name, value),
        _ => request,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_is_that_of_the_python_package_standardwebhooks() {
        let secret = STANDARD.encode([7_u8; 32]);
        for secret in [format!("whsec_{secret}\n"), secret] {
            let signed = signature(&parse_key(&secret).unwrap(), "1-0-2-3", 1_700_000_000, b"two geese");
            assert_eq!(signed, "v1,InBb3hBj2bGbzStWhaiosixTFC6STAErfeknun9nspE=");
        }
    }

    #[test]
    fn a_secret_is_long_and_in_base64() {
        assert!(parse_key("open sesame").unwrap_err().to_string().contains("not base64"));
        assert!(parse_key("whsec_AAAA").unwrap_err().to_string().contains("fewer than 24"));
    }
}
