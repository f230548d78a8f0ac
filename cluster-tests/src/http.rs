//! Sends single HTTP requests to a node.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use tokio::time;
use tonic::{
    codegen::http::{HeaderValue, Request, header::AUTHORIZATION, request},
    metadata::{Ascii, MetadataValue},
};

use crate::tls::Connector;

/// An answer comes within this time.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// The largest response: more than a node reports about 256 shards.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// How requests are sent. By default in plain text, and without credentials.
#[derive(Debug, Clone, Default)]
pub struct Caller {
    /// Makes the connections, if they have TLS.
    pub tls: Option<Connector>,
    /// The header `authorization`.
    pub authorization: Option<MetadataValue<Ascii>>,
}

impl Caller {
    /// Returns a node's answer to a GET of `/metrics`.
    ///
    /// # Errors
    /// When the node does not answer, or refuses.
    pub async fn metrics(&self, address: SocketAddr) -> Result<String> {
        let (status, text) = self.get(address, "/metrics").await?;
        ensure!(status == 200, "/metrics answers {status}");
        Ok(text)
    }

    /// Returns a metric that a node's `/metrics` shows without labels.
    ///
    /// # Errors
    /// When the node does not answer, or has no such metric.
    pub async fn metric(&self, address: SocketAddr, name: &str) -> Result<u64> {
        let text = self.metrics(address).await?;
        let mut lines = text.lines().filter_map(|line| line.split_once(' '));
        let (_, value) =
            lines.find(|(found, _)| *found == name).with_context(|| format!("there is no {name}"))?;
        value.trim().parse().with_context(|| format!("{name} is {value}"))
    }

    /// Returns the status of a GET, and the whole answer: status line, headers and body.
    ///
    /// # Errors
    /// When there is no answer.
    pub async fn get(&self, address: SocketAddr, path: &str) -> Result<(u16, String)> {
        self.send(Request::get(format!("http://{address}{path}")), Bytes::new()).await
    }

    /// Like [`Self::get`], for any request. Its URI has the scheme `http`, with TLS or without.
    ///
    /// # Errors
    /// When there is no answer.
    pub async fn send(&self, mut request: request::Builder, body: Bytes) -> Result<(u16, String)> {
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization.as_encoded_bytes());
        }
        let request = request.body(Full::new(body))?;
        let get = async {
            let mut client = Client::builder(TokioExecutor::new());
            client.pool_max_idle_per_host(0);
            let answer = match &self.tls {
                Some(connector) => client.build(connector.with_alpn("http/1.1")).request(request),
                None => client.build_http().request(request),
            };
            let answer = answer.await?;
            let status = answer.status();
            let header = |(name, value): (_, &HeaderValue)| {
                format!("{name}: {}\r\n", String::from_utf8_lossy(value.as_bytes()))
            };
            let headers: String = answer.headers().iter().map(header).collect();
            let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
            let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
            Ok((
                status.as_u16(),
                format!("HTTP/1.1 {status}\r\n{headers}\r\n{}", String::from_utf8_lossy(&body)),
            ))
        };
        time::timeout(ANSWER_LIMIT, get).await.context("no answer")?
    }
}

/// Returns the status of a GET in plain text.
///
/// # Errors
/// When there is no answer.
pub async fn status(address: SocketAddr, path: &str) -> Result<u16> {
    Ok(get(address, path).await?.0)
}

/// [`Caller::metrics`] in plain text.
///
/// # Errors
/// When the node does not answer.
pub async fn metrics(address: SocketAddr) -> Result<String> {
    Caller::default().metrics(address).await
}

/// [`Caller::metric`] in plain text.
///
/// # Errors
/// When the node does not answer, or has no such metric.
pub async fn metric(address: SocketAddr, name: &str) -> Result<u64> {
    Caller::default().metric(address, name).await
}

/// [`Caller::get`] in plain text.
///
/// # Errors
/// When there is no answer.
pub async fn get(address: SocketAddr, path: &str) -> Result<(u16, String)> {
    Caller::default().get(address, path).await
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    /// Answers one request with these bytes.
    async fn answering(answer: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let length = stream.read(&mut request).await.unwrap();
            assert!(request[..length].starts_with(b"GET /"));
            stream.write_all(answer.as_bytes()).await.unwrap();
        });
        address
    }

    #[tokio::test]
    async fn reads_the_status_of_an_answer() {
        let address = answering("HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n").await;
        assert_eq!(status(address, "/readyz").await.unwrap(), 503);
    }

    #[tokio::test]
    async fn joins_the_chunks_of_a_body() {
        const TEXT: &str =
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nre\r\n3\r\nady\r\n0\r\n\r\n";
        let (status, text) = get(answering(TEXT).await, "/readyz").await.unwrap();
        assert_eq!((status, &*text), (200, "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nready"));
    }

    #[tokio::test]
    async fn reads_a_figure_among_others() {
        const TEXT: &str = "HTTP/1.1 200 OK\r\n\r\n# HELP skein_a Some.\nskein_a_total 1\nskein_a 27\n";
        assert_eq!(metric(answering(TEXT).await, "skein_a").await.unwrap(), 27);
        assert!(metric(answering(TEXT).await, "skein_b").await.is_err());
    }
}
