//! `skein-node health`: asks a running node how it is, where there is no other HTTP client, as in a container.

use std::time::Duration;

use anyhow::{Context as _, bail};
use axum::http::{StatusCode, Uri};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::{
    client::legacy::{Client, Error as ClientError},
    rt::TokioExecutor,
};

/// A node on the same machine answers in a thousandth of this. Probes give up later.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// More than a node's answer about 256 shards takes.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// What `skein-node health` takes.
#[derive(clap::Args)]
pub struct HealthOptions {
    /// What to ask: /readyz (every shard has a leader, the disk has room, and the node is not stopping) or /livez (the
    /// node answers), at listen.http.
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7201/readyz", value_parser = parse_url)]
    url: Uri,
}

fn parse_url(text: &str) -> Result<Uri, String> {
    let has_path = text.strip_prefix("http://").is_some_and(|rest| rest.contains('/'));
    let is_whole =
        |url: &Uri| has_path && url.port().is_some() && url.host().is_some_and(|host| !host.is_empty());
    text.parse().ok().filter(is_whole).ok_or_else(|| "write http://host:port/readyz".to_owned())
}

/// Asks a node and prints what it says.
///
/// # Errors
/// When the node does not answer in time, or says that it is not well.
#[expect(clippy::print_stdout, reason = "this is what the program is asked to show")]
pub fn health(options: &HealthOptions) -> anyhow::Result<()> {
    println!("{}", ask(&options.url)?);
    Ok(())
}

fn ask(url: &Uri) -> anyhow::Result<String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("the async runtime does not start")?;
    let answer = runtime.block_on(async { tokio::time::timeout(ANSWER_TIMEOUT, get(url)).await? });
    // A name lookup that hangs is not waited for.
    runtime.shutdown_background();
    let (address, path) = (url.authority().context("the URL has no host")?, url.path());
    let (status, body) = answer.map_err(|error| {
        // The client's own errors after it has connected: what came back, if anything, is not HTTP.
        let advice = if error.downcast_ref::<ClientError>().is_some_and(|error| !error.is_connect()) {
            format!("what answers at {address} is no node, or it closed the connection; give --url its listen.http")
        } else {
            format!(
                "no node answers at {address}; it is down, still starting, or has another listen.http than --url says"
            )
        };
        error.context(advice)
    })?;
    let body = String::from_utf8_lossy(&body);
    let body = body.trim();
    match status {
        StatusCode::OK => Ok(body.to_owned()),
        StatusCode::SERVICE_UNAVAILABLE => bail!("the node is not ready: {body}"),
        StatusCode::NOT_FOUND => bail!("the node knows no {path}; ask for /readyz or /livez"),
        _ => bail!("the node answers {} to {path}: {body}", status.as_u16()),
    }
}

async fn get(url: &Uri) -> anyhow::Result<(StatusCode, Bytes)> {
    let client = Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
    let answer = client.get(url.clone()).await?;
    let status = answer.status();
    let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
    Ok((status, body.map_err(anyhow::Error::from_boxed)?.to_bytes()))
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read as _, Write as _},
        net::TcpListener,
    };

    use super::*;
    use crate::tasks;

    /// Asks a server that answers with these bytes.
    fn asked(answer: &'static str) -> Result<String, String> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/readyz", listener.local_addr().unwrap());
        let answering = tasks::spawn_thread("answering", move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 1024];
            let length = stream.read(&mut request).unwrap();
            assert!(request[..length].starts_with(b"GET /readyz HTTP/1.1\r\n"));
            stream.write_all(answer.as_bytes()).unwrap();
        })
        .unwrap();
        let said = ask(&parse_url(&url).unwrap()).map_err(|error| format!("{error:#}"));
        answering.join().unwrap();
        said
    }

    #[test]
    fn says_what_the_node_says() {
        assert_eq!(asked("HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nready\n").unwrap(), "ready");
        let unready = asked("HTTP/1.1 503 Service Unavailable\r\n\r\nno leader in shard 3, 4\n").unwrap_err();
        assert_eq!(unready, "the node is not ready: no leader in shard 3, 4");
        assert!(asked("HTTP/1.1 404 Not Found\r\n\r\n").unwrap_err().contains("ask for /readyz or /livez"));
        assert!(asked("220 mail.example.org\r\n").unwrap_err().contains("is no node"));
        assert!(asked("").unwrap_err().contains("it closed the connection"));
    }

    #[test]
    fn a_node_that_is_down_is_not_well() {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let said = ask(&parse_url(&format!("http://{address}/livez")).unwrap()).unwrap_err();
        assert!(said.to_string().starts_with(&format!("no node answers at {address}; it is down")), "{said}");
    }

    #[test]
    fn a_url_has_a_host_a_port_and_a_path() {
        let url = parse_url("http://[::1]:7201/livez").unwrap();
        assert_eq!((url.host(), url.port_u16(), url.path()), (Some("[::1]"), Some(7201), "/livez"));
        for url in
            ["", "127.0.0.1:7201/readyz", "https://a:1/readyz", "http://a/readyz", "http://a:1", "http://:1/"]
        {
            assert_eq!(parse_url(url).unwrap_err(), "write http://host:port/readyz", "{url}");
        }
    }
}
