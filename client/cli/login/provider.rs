//! Calls the endpoints of an OpenID provider, each with a deadline and a bounded answer.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use hyper::{
    Method, Request, Uri,
    header::{ACCEPT, CONTENT_TYPE, HOST, USER_AGENT},
};
use serde_json::Value;
use skein_client::ConnectOptions;

use super::session::OAuthClient;
use crate::{
    connect,
    dialer::{self, Dialer},
};

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Discovery documents and tokens have a few kilobytes.
const ANSWER_BYTES_MAX: usize = 1 << 20;

pub(super) struct Provider<'a> {
    pub(super) client: &'a OAuthClient,
    dialer: Dialer,
    /// The discovery document.
    document: Value,
}

/// An error as RFC 6749 defines it.
#[derive(Debug, thiserror::Error)]
#[error("the provider answers {code}{}", .description.as_ref().map(|text| format!(" ({text})")).unwrap_or_default())]
pub(super) struct Refusal {
    pub(super) code: String,
    pub(super) description: Option<String>,
}

impl<'a> Provider<'a> {
    pub(super) async fn discover(client: &'a OAuthClient, timeout: Option<Duration>) -> anyhow::Result<Self> {
        let url =
            secure_url(&format!("{}/.well-known/openid-configuration", client.issuer.trim_end_matches('/')))?;
        let mut options = ConnectOptions::default();
        (options.tls, options.ca) = (url.scheme_str() == Some("https"), client.ca.clone());
        let dialer = Dialer::new(&options, timeout.unwrap_or(TIMEOUT_DEFAULT))?;
        let document = call(&dialer, &url, None).await?;
        let issuer =
            document["issuer"].as_str().with_context(|| format!("{url} is no discovery document"))?;
        ensure!(
            issuer == client.issuer,
            "the provider calls itself {issuer:?}; give exactly that as --issuer"
        );
        Ok(Self { client, dialer, document })
    }

    /// Returns the URL that the discovery document has under this name.
    pub(super) fn endpoint(&self, name: &str) -> anyhow::Result<Uri> {
        let url =
            secure_url(self.document[name].as_str().with_context(|| format!("the provider has no {name}"))?)?;
        // The dialer uses TLS only if the issuer does.
        ensure!(
            url.scheme() == secure_url(&self.client.issuer)?.scheme(),
            "{url} has another scheme than the issuer"
        );
        Ok(url)
    }

    /// Exchanges a grant for tokens.
    pub(super) async fn redeem(&self, grant: &[(&str, &str)]) -> anyhow::Result<Value> {
        self.post("token_endpoint", grant).await
    }

    pub(super) async fn revoke(&self, refresh_token: &str) -> anyhow::Result<()> {
        let fields = [("token", refresh_token), ("token_type_hint", "refresh_token")];
        self.post("revocation_endpoint", &fields).await.map(drop)
    }

    pub(super) async fn post(&self, endpoint: &str, fields: &[(&str, &str)]) -> anyhow::Result<Value> {
        call(&self.dialer, &self.endpoint(endpoint)?, Some(self.form(fields))).await
    }

    /// Encodes these fields and the client's id.
    pub(super) fn form(&self, fields: &[(&str, &str)]) -> String {
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("client_id", &self.client.client_id).extend_pairs(fields).finish()
    }
}

impl Refusal {
    /// Returns the code of an error, if the provider has refused the request.
    pub(super) fn code_of(error: &anyhow::Error) -> Option<&str> {
        Some(&error.downcast_ref::<Self>()?.code)
    }
}

fn secure_url(text: &str) -> anyhow::Result<Uri> {
    let is_secure = |url: &Uri| match url.scheme_str() {
        Some("http") => url.host().is_some_and(connect::is_loopback),
        scheme => scheme == Some("https"),
    };
    text.parse()
        .ok()
        .filter(is_secure)
        .with_context(|| format!("{text:?} is no URL that begins with https://"))
}

async fn call(dialer: &Dialer, url: &Uri, form: Option<String>) -> anyhow::Result<Value> {
    let authority = url.authority().context("a URL with a scheme has a host")?;
    let port = url.port_u16().unwrap_or(if url.scheme_str() == Some("https") { 443 } else { 80 });
    let mut request = Request::get(url.path_and_query().map_or("/", |path| path.as_str()))
        .header(HOST, authority.as_str())
        .header(ACCEPT, "application/json")
        .header(USER_AGENT, concat!("skein/", env!("CARGO_PKG_VERSION")));
    if form.is_some() {
        request = request.method(Method::POST).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    }
    let request = request.body(form.unwrap_or_default().into())?;
    let stream = dialer.connect(&format!("{}:{port}", authority.host())).await?;
    let answer = dialer.in_time(dialer::send_http(stream, request, ANSWER_BYTES_MAX)).await;
    let (status, body) = answer.with_context(|| format!("cannot read {url}"))?;
    let json: Value = serde_json::from_slice(&body).unwrap_or_default();
    let text = |name: &str| json[name].as_str().map(str::to_owned);
    match text("error") {
        Some(code) if !status.is_server_error() => {
            bail!(Refusal { code, description: text("error_description") })
        }
        _ if status.is_success() => Ok(json),
        _ => bail!("{url} answers {status}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_sent_in_plain_text_only_to_this_machine() {
        for url in ["https://id.example.org/token", "http://localhost:1/", "http://[::1]:1/"] {
            assert!(secure_url(url).is_ok(), "{url}");
        }
        for url in ["http://id.example.org/", "http://localhost@example.org/", "id.example.org", "file://a/b"]
        {
            assert!(secure_url(url).is_err(), "{url}");
        }
    }
}
