//! Fetches an issuer's keys by OpenID Connect Discovery. Each call has a deadline and a bounded answer, goes to a host
//! of the configuration, and follows no redirect.

use std::{error::Error, io, time::Duration};

use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use serde_json::Value;
use skein_node_config::IssuerConfig;
use skein_node_env::Env;
use skein_node_tls::http_client::{self, HttpClient};
use tokio::time;

use super::key_set::{self, KEY_SET_BYTES_MAX, LoadedKeys};

/// How long both requests may take together.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

const DOCUMENT_PATH: &str = "/.well-known/openid-configuration";

/// The most characters of an issuer's text that an error repeats.
const QUOTED_CHARS_MAX: usize = 200;

/// Why the keys of an issuer cannot be fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// It does not answer, or says that it has failed.
    #[error("{0}")]
    Unavailable(String),
    /// It answers, but not as the configuration expects.
    #[error("{0}")]
    Wrong(String),
}

pub(super) struct Discovery {
    pub(super) config: IssuerConfig,
    client: HttpClient,
}

/// Fetches an issuer's keys once, and keeps nothing.
///
/// # Errors
/// See [`FetchError`].
pub async fn check_issuer(env: &Env, config: &IssuerConfig) -> Result<(), FetchError> {
    let (loaded, _) = Discovery::new(env, config).map_err(FetchError::Wrong)?.fetch_keys().await?;
    match loaded.fault.filter(|_| loaded.keys.is_empty()) {
        Some(fault) => Err(FetchError::Wrong(format!("its key set is faulty: {fault}"))),
        None => Ok(()),
    }
}

impl Discovery {
    /// Reads the CAs, which blocks.
    pub(super) fn new(env: &Env, config: &IssuerConfig) -> Result<Self, String> {
        let is_https = config.callable(&config.url)?.scheme_str() == Some("https");
        let tls = is_https.then(|| http_client::trusting(env, config.ca.as_deref())).transpose();
        let tls = tls.map_err(|why| format!("{why}; name the CA of its certificate in `ca`"))?;
        Ok(Self { config: config.clone(), client: http_client::new(env, tls) })
    }

    /// Returns the issuer's keys, and the text that they were read from.
    pub(super) async fn fetch_keys(&self) -> Result<(LoadedKeys, String), FetchError> {
        let fetch = async {
            let url = self.keys_url().await?;
            let text = self.get(&url).await?;
            let loaded = key_set::parse(text.as_bytes());
            Ok((loaded.map_err(|why| FetchError::Wrong(format!("{}: {why}", quoted(&url))))?, text))
        };
        let silent =
            || FetchError::Unavailable(format!("it has not answered in {} s", FETCH_TIMEOUT.as_secs()));
        time::timeout(FETCH_TIMEOUT, fetch).await.unwrap_or_else(|_| Err(silent()))
    }

    async fn keys_url(&self) -> Result<String, FetchError> {
        let url = format!("{}{DOCUMENT_PATH}", self.config.url.trim_end_matches('/'));
        let document: Value = serde_json::from_str(&self.get(&url).await?).unwrap_or_default();
        let Some((issuer, keys_url)) = document["issuer"].as_str().zip(document["jwks_uri"].as_str()) else {
            return Err(FetchError::Wrong(format!(
                "{url} is no discovery document with `issuer` and `jwks_uri`"
            )));
        };
        if issuer != self.config.url {
            return Err(FetchError::Wrong(format!(
                "it calls itself {}; write exactly that as `url`",
                quoted(issuer)
            )));
        }
        Ok(keys_url.to_owned())
    }

    async fn get(&self, url: &str) -> Result<String, FetchError> {
        let wrong = |why: &str| FetchError::Wrong(format!("{} {why}", quoted(url)));
        let unavailable = |why: &str| FetchError::Unavailable(format!("{} {why}", quoted(url)));
        let answer = self.client.get(self.config.callable(url).map_err(|why| wrong(&why))?).await;
        let answer = answer.map_err(|error| {
            let causes = || std::iter::successors(Some(&error as &dyn Error), |&error| error.source());
            match causes().find_map(|cause| skein_node_tls::explain(cause.downcast_ref::<io::Error>()?)) {
                Some(why) => wrong(&format!("is not trusted: {why}; see `ca`")),
                None => unavailable(&format!("cannot be reached: {}", causes().last().unwrap_or(&error))),
            }
        })?;
        match answer.status().as_u16() {
            200 => {}
            status @ (408 | 429 | 500..) => return Err(unavailable(&format!("answers {status}"))),
            status => return Err(wrong(&format!("answers {status}"))),
        }
        match Limited::new(answer.into_body(), KEY_SET_BYTES_MAX).collect().await {
            Ok(body) => Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned()),
            Err(error) if error.is::<LengthLimitError>() => Err(wrong("answers with more than 1 MiB")),
            Err(error) => Err(unavailable(&format!("has closed the connection during its answer: {error}"))),
        }
    }
}

fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(QUOTED_CHARS_MAX).collect::<String>())
}
