//! Reads from RabbitMQ's management API, and from its endpoint for Prometheus.

use anyhow::{Context as _, anyhow, bail, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Request, StatusCode, Uri,
    header::{AUTHORIZATION, HOST},
    http::request::Builder,
};
use serde::de::DeserializeOwned;

use super::source::{ANSWER_BYTES_MAX, Source};
use crate::{
    connect::ConnectArgs,
    dialer::{Stream, host_of, send_http},
    output::Output,
};

/// The API of one node.
pub(super) struct ManagementApi {
    source: Source,
    /// `host:port`.
    address: String,
    /// The path before `/api`.
    prefix: String,
}

impl ManagementApi {
    pub(super) fn new(url: &str, flags: &ConnectArgs, output: &Output) -> anyhow::Result<Self> {
        // The error does not quote the URL, which may have a password.
        let invalid = || anyhow!("give the address of the management API, such as http://rabbit-1:15672");
        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let authority = uri.authority().ok_or_else(invalid)?;
        ensure!(!authority.as_str().contains('@'), "give the user with --user, and not in the address");
        ensure!(authority.port_u16().is_some() || authority.as_str() == authority.host(), invalid());
        let (is_tls, default_port) = match uri.scheme_str() {
            None => (false, 15_672),
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            Some(_) => return Err(invalid()),
        };
        let address = format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(default_port));
        let prefix = uri.path().trim_end_matches('/').trim_end_matches("/api").to_owned();
        Ok(Self { source: Source::new(&address, is_tls, flags, output)?, address, prefix })
    }

    pub(super) async fn json<T: DeserializeOwned>(&self, resource: &str) -> anyhow::Result<T> {
        let answer = serde_json::from_slice(&self.get(resource).await?);
        answer.with_context(|| format!("{} does not answer as RabbitMQ's management API does", self.address))
    }

    pub(super) async fn get(&self, resource: &str) -> anyhow::Result<Bytes> {
        let mut request = Request::get(format!("{}/api/{resource}", self.prefix)).header(HOST, &self.address);
        if let Some((user, password)) = &self.source.login {
            let login = BASE64_STANDARD.encode(format!("{user}:{}", password.expose()));
            request = request.header(AUTHORIZATION, format!("Basic {login}"));
        }
        let read =
            self.source.dialer.in_time(send(self.source.dialer.connect(&self.address).await?, request)).await;
        read.with_context(|| format!("cannot read /api/{}", resource.split('?').next().unwrap_or_default()))
    }

    /// Returns the metrics on another port of the same host. It gets no credentials.
    pub(super) async fn metrics(&self, port: u16) -> anyhow::Result<String> {
        let address = format!("{}:{port}", host_of(&self.address));
        let request = Request::get("/metrics").header(HOST, &address);
        let text = self
            .source
            .dialer
            .in_time(send(self.source.dialer.connect_plain(&address).await?, request))
            .await?;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }
}

async fn send(stream: impl Stream + 'static, request: Builder) -> anyhow::Result<Bytes> {
    match send_http(stream, request.body(Full::default())?, ANSWER_BYTES_MAX).await? {
        (StatusCode::OK, body) => Ok(body),
        (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => {
            bail!("it needs --user with the tag administrator")
        }
        (status, _) => bail!("the answer is {status}"),
    }
}
